//! Makes sure that a replica's data can be had back once a restore has erased it.
//!
//! `restore --rejoin` gets it from a clone, unless no other member has it. The replica loads the clone plugin itself.
//! The donor needs it too, and only a writable server can be given it.

use super::error::RestoreError;
use super::restorer::Restorer;
use super::sources::{Source, Sources};
use crate::local_server::saved_rows;
use crate::local_server::target::own_target;
use crate::mysql::actions::clone;
use crate::mysql::admin::grants;
use crate::mysql::connection::{LazyConnection, STATEMENT_TIMEOUT};
use crate::operations::Reporter;
use mysql_ha_core::findings;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::rejoin::ClonePlan;
use mysql_ha_core::recovery::gate;

/// The other members, by whether they have loaded the clone plugin.
struct Donors<'a> {
    ready: Vec<&'a str>,
    lacking: Vec<&'a str>,
}

impl<'a> Donors<'a> {
    async fn ask(own_name: &str, sources: &'a Sources) -> Self {
        let mut donors = Self {
            ready: Vec::new(),
            lacking: Vec::new(),
        };
        for Source { name, target, .. } in sources.all.iter().filter(|source| source.name != own_name) {
            match clone::has_plugin(target).await {
                Ok(true) => donors.ready.push(name),
                Ok(false) => donors.lacking.push(name),
                Err(_) => {}
            }
        }
        donors
    }
}

/// Fails if no member could be the donor. Warns of each member that could not be cloned in turn, because that
/// is best fixed while all members are in service.
pub(super) async fn check(restorer: &Restorer<'_>, sources: &Sources) -> Result<(), RestoreError> {
    let donors = Donors::ask(restorer.name(), sources).await;
    for name in &donors.lacking {
        let problem = format!("{name} has not loaded the clone plugin, which is needed to take the whole cluster back");
        let warning = Message::new(problem).with_hint("see its agent's log for the reason");
        restorer.reporter.note(&format!("warning: {warning}"));
    }
    if !donors.ready.is_empty() {
        return Ok(());
    }

    let primary = Source::primary(restorer.config, &restorer.cluster()).await?;
    let grants = grants::of_session(&mut LazyConnection::new(primary.target), STATEMENT_TIMEOUT).await?;
    if grants.can_insert("mysql", "plugin") {
        return Ok(());
    }
    Err(RestoreError::obstacle(
        format!(
            "no clone could undo the restore, because {} lacks the plugin",
            primary.name
        ),
        format!("run there: {}", clone::INSTALL),
    ))
}

/// Returns the member to clone, or `None` if the agent may choose any.
pub(super) async fn donor(restorer: &Restorer<'_>) -> Result<Option<String>, RestoreError> {
    let cluster = restorer.cluster();
    let sources = Sources::read(restorer.config, &cluster).await?;
    let donors = Donors::ask(restorer.name(), &sources).await;
    if donors.lacking.is_empty() {
        return Ok(None);
    }

    let primary = findings::primary(findings::topology(&cluster)?)?;
    Ok(Some(donors.ready.first().copied().unwrap_or(primary).to_owned()))
}

/// Saves the rows that the primary lacks, unless a comparison has already shown that there are none.
pub(super) async fn save_rows(restorer: &Restorer<'_>) -> Result<(), RestoreError> {
    let Restorer { config, reporter, .. } = restorer;
    let cluster = restorer.cluster();
    let topology = findings::topology(&cluster)?;
    let plan = ClonePlan {
        primary: topology.members[findings::primary(topology)?].address.clone(),
        unproven: gate::unproven_rows(&cluster, topology, restorer.name()),
        ..ClonePlan::default()
    };
    if plan.unproven.is_empty() {
        return Ok(());
    }

    let progress = |table| reporter.progress(&format!("looking for rows that the primary lacks, {table}"));
    match saved_rows::save(config, &own_target(config), &plan, progress).await {
        Ok(None) => {}
        Ok(Some(file)) => reporter.note(&format!("warning: rows that the primary lacks are saved in {file}")),
        Err(why) => {
            let problem = why.context(format!("{} may have rows that the primary lacks", restorer.name()));
            if !restorer.options.allow_data_loss {
                let hint = "run 'mysql-ha-agent verify' first, use another replica, or add --allow-data-loss";
                return Err(problem.with_hint(hint).into());
            }
            reporter.note(&format!("warning: {problem}"));
        }
    }
    Ok(())
}
