//! The `standby` subcommands (`docs/guides/standby.md`). They write a link or a request, and the agents do the rest.

pub(crate) mod follow;
mod source;
pub(crate) mod takeover;

use crate::config::Config;
use crate::operations::session::{self, update_topology};
use crate::os::runtime::exit::SubcommandError;
use mysql_ha_core::model::link::{Link, Remote};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::Topology;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

fn has_writer(snapshot: &ClusterSnapshot) -> bool {
    snapshot
        .agents
        .values()
        .any(|agent| agent.record.server.as_ref().is_some_and(|server| server.writable))
}

/// Changes the link of an active cluster. `edit` is told whether a server is writable, and may refuse.
async fn edit_link(config: &Config, edit: fn(&mut Link, bool) -> Option<Message>) -> Result<(), SubcommandError> {
    let tree = session::open(config).await?;
    let change = |topology: &Topology| match topology.link.clone() {
        Some(Link {
            standby: true, remote, ..
        }) => Err(Message::new(format!("this cluster is the standby of {remote}"))
            .with_hint("to make it writable, run 'mysql-ha-agent standby switchover' or 'standby promote'")),
        Some(mut link) if link.remote != Remote::Removed => match edit(&mut link, has_writer(&tree.now())) {
            Some(why) => Err(why),
            None => Ok(Topology {
                link: Some(link),
                ..topology.clone()
            }),
        },
        _ => Err("this cluster has no standby".into()),
    };
    update_topology(&tree, change).await.map(drop)
}

/// Lets a cluster enable writes without an answer from its standby.
pub(crate) async fn override_standby(config: &Config) -> Result<String, SubcommandError> {
    let edit = |link: &mut Link, is_writable: bool| {
        link.overridden = true;
        is_writable.then(|| Message::new("this cluster is writable already"))
    };
    edit_link(config, edit).await?;
    Ok(
        "this cluster enables writes without asking its standby, once; if that was promoted, both accept writes until \
        they reach each other\n"
            .to_owned(),
    )
}

/// Makes the active cluster forget its standby, or the outside server that it has replaced.
pub(crate) async fn remove(config: &Config) -> Result<String, SubcommandError> {
    let edit = |link: &mut Link, is_writable: bool| {
        link.remote = Remote::Removed;
        (!is_writable).then(|| {
            Message::new("this cluster has no writable primary, and may have been replaced").with_hint("see 'status'")
        })
    };
    edit_link(config, edit).await?;
    Ok(
        "this cluster watches no other site now; a standby that still runs keeps replicating, and its promotion would \
        not fence this cluster\n"
            .to_owned(),
    )
}
