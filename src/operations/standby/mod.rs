//! The `standby` subcommands (`docs/guides/standby.md`). They write a link or a request, and the agents do the rest.

pub(crate) mod follow;
mod forecast;
mod pending;
mod source;
pub(crate) mod takeover;

use crate::config::Config;
use crate::operations::session::{self, update_topology};
use crate::os::runtime::exit::SubcommandError;
use mysql_ha_core::model::link::{Link, Remote};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Topology;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// Returns whether any agent reports that its server is writable.
fn has_writer(snapshot: &ClusterSnapshot) -> bool {
    snapshot
        .agents
        .values()
        .any(|agent| agent.record.server.as_ref().is_some_and(|server| server.writable))
}

/// Lets a cluster enable writes without an answer from its standby.
pub(crate) async fn override_standby(config: &Config) -> Result<String, SubcommandError> {
    edit_link(config, |link, snapshot| {
        if has_writer(snapshot) {
            return Err(Message::new("this cluster is writable already"));
        }
        link.overridden = true;
        Ok(())
    })
    .await?;

    let text = "this cluster enables writes without asking its standby, once; if that was promoted, both accept writes \
        until they reach each other\n";
    Ok(text.to_owned())
}

/// Makes the active cluster forget its standby, or the external source that it has replaced.
pub(crate) async fn remove(config: &Config) -> Result<String, SubcommandError> {
    edit_link(config, |link, snapshot| {
        if !has_writer(snapshot) {
            let why = Message::new("this cluster has no writable primary, and may have been replaced");
            return Err(why.with_hint("see 'status'"));
        }
        link.remote = Remote::Removed;
        Ok(())
    })
    .await?;

    let text = "this cluster watches no other site now; a standby that still runs keeps replicating, and its promotion \
        would not fence this cluster\n";
    Ok(text.to_owned())
}

/// Applies `edit` to the link of an active cluster, and stores the result. An error from `edit` is a refusal.
async fn edit_link(
    config: &Config,
    edit: fn(&mut Link, &ClusterSnapshot) -> Result<(), Message>,
) -> Result<(), SubcommandError> {
    let tree = session::open(config).await?;

    let change = |topology: &Topology| {
        let mut link = active_link(topology)?.clone();
        edit(&mut link, &tree.now())?;
        Ok(Topology {
            link: Some(link),
            ..topology.clone()
        })
    };
    update_topology(&tree, change).await?;
    Ok(())
}

/// Returns the cluster's link to another site. Fails if it has none, or is the standby side.
fn active_link(topology: &Topology) -> Result<&Link, Message> {
    match &topology.link {
        Some(link) if link.standby => {
            let hint = "to make it writable, run 'mysql-ha-agent standby switchover' or 'standby promote'";
            Err(Message::new(format!("this cluster is the standby of {}", link.remote)).with_hint(hint))
        }
        Some(link) if link.remote != Remote::Removed => Ok(link),
        _ => Err("this cluster has no standby".into()),
    }
}
