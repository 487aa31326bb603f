//! The `standby` subcommands (`docs/guides/standby.md`). They write a link or a request, and the agents do the rest.

pub(crate) mod follow;
mod source;
pub(crate) mod takeover;

use crate::config::Config;
use crate::operations::session::{self, update_topology as update};
use crate::os::runtime::exit::ExitMessage;
use mysql_ha_core::model::link::{Link, Remote};
use mysql_ha_core::model::records::Topology;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

fn has_writer(snapshot: &ClusterSnapshot) -> bool {
    snapshot.agents.values().any(|agent| agent.record.server.as_ref().is_some_and(|server| server.writable))
}

/// Returns the link of an active cluster.
fn active_link(topology: &Topology) -> Result<Link, String> {
    match &topology.link {
        Some(link) if !link.standby && link.remote != Remote::Removed => Ok(link.clone()),
        Some(link) if link.standby => Err(format!(
            "this cluster is the standby of {}; hint: to make it writable, run 'mysql-ha-agent standby switchover' or \
             'standby promote'",
            link.remote
        )),
        _ => Err("this cluster has no standby".to_owned()),
    }
}

/// Lets a cluster enable writes without an answer from its standby.
pub(crate) async fn override_standby(config: &Config) -> Result<String, ExitMessage> {
    let tree = session::open(config).await?;
    let change = |topology: &Topology| {
        let mut link = active_link(topology)?;
        if has_writer(&tree.now()) {
            return Err("this cluster is writable already".to_owned());
        }
        link.overridden = true;
        Ok(Topology { link: Some(link), ..topology.clone() })
    };
    update(&tree, change).await?;
    Ok("this cluster enables writes without asking its standby, once; if that was promoted, both accept writes until \
        they reach each other\n"
        .to_owned())
}

/// Makes the active cluster forget its standby, or the outside server that it has replaced.
pub(crate) async fn remove(config: &Config) -> Result<String, ExitMessage> {
    let tree = session::open(config).await?;
    let change = |topology: &Topology| {
        let mut link = active_link(topology)?;
        if !has_writer(&tree.now()) {
            return Err(
                "this cluster has no writable primary, and may have been replaced; hint: see 'status'".to_owned()
            );
        }
        link.remote = Remote::Removed;
        Ok(Topology { link: Some(link), ..topology.clone() })
    };
    update(&tree, change).await?;
    Ok("this cluster watches no other site now; a standby that still runs keeps replicating, and its promotion would \
        not fence this cluster\n"
        .to_owned())
}
