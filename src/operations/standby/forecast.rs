//! What `standby promote` would lose.

use crate::config::Config;
use crate::local_server::target::{control_settings, own_target};
use crate::mysql::actions::control::Control;
use crate::mysql::admin::standby;
use crate::mysql::connection::STATEMENT_TIMEOUT;
use crate::mysql::facts::Reading;
use crate::os::runtime::exit::{Exit, SubcommandError, refused};
use mysql_ha_core::findings;
use mysql_ha_core::model::link::Remote;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::snapshot::ClusterSnapshot;
use mysql_ha_core::standby::{forced, trust};

/// Reads the standby leader's server, and describes the loss if it took over from `remote`. The reading is newer than
/// `snapshot`, so a member that replicates from the standby leader cannot seem to be ahead.
pub(super) async fn describe(
    config: &Config,
    snapshot: &ClusterSnapshot,
    leader: &str,
    remote: &Remote,
    discard_unapplied: bool,
) -> Result<String, SubcommandError> {
    let topology = findings::topology(snapshot).map_err(refused)?;
    let agent = findings::agent(snapshot, leader).map_err(|why| refused(why.context(leader)))?;
    let target = own_target(config).at(&agent.address).map_err(refused)?;

    let mut server = Control::new(target, control_settings(config));
    let facts = match server.read("", STATEMENT_TIMEOUT).await {
        Ok(Reading::Facts(facts)) => facts,
        Ok(Reading::Unsupported(_)) => return Err(refused(format!("the server of {leader} is not supported"))),
        Err(error) => return Err(SubcommandError::new(Exit::MysqlUnreachable, error)),
    };
    let received = facts.received();
    let unapplied = received.subtract(&facts.executed);
    let failed_channel = facts
        .channel
        .as_ref()
        .filter(|channel| !unapplied.is_empty() && !channel.sql_running && !channel.sql_error.is_empty());

    let (kept, last) = match failed_channel {
        Some(_) => ("applied", standby::last_applied(&mut server.conn).await),
        None => ("received", standby::last_received(&mut server.conn).await),
    };
    let last = match last.map_err(|error| SubcommandError::new(Exit::MysqlUnreachable, error))? {
        Some((gtid, age)) => format!("{gtid}, committed {:.1} s ago", age.as_secs_f64()),
        // MySQL forgets that transaction when replication is restarted.
        None => match facts.heartbeat_age {
            Some(age) if remote.is_cluster() => format!(
                "unknown; the last applied heartbeat was written {:.1} s ago",
                age.as_secs_f64()
            ),
            _ => format!("unknown, because it has {kept} none since its channel was started"),
        },
    };
    let condition = match failed_channel {
        Some(_) if !discard_unapplied => " only if its applier recovers, or with --discard-unapplied",
        _ => "",
    };

    let mut lines = vec![
        format!(
            "{leader} would become the primary{condition}. Whatever {remote} has committed after the last {kept} \
             transaction would be lost."
        ),
        format!("last {kept} transaction: {last}"),
    ];
    if let Some(channel) = failed_channel {
        let error = Message::new(&channel.sql_error);
        let blocked = forced::describe_blocked(leader, &unapplied, error);
        if discard_unapplied {
            lines.push(blocked.text().to_owned());
            lines.push(format!("{leader} would save them to files, and go on without them"));
        } else {
            lines.push(blocked.to_string());
        }
    } else if !unapplied.is_empty() {
        lines.push(format!(
            "{leader} would first apply {} in its relay log",
            forced::describe(&unapplied)
        ));
    }

    if let Some(why) = trust::unverified_data(topology, leader) {
        lines.push(format!("more may be lost: {}", why.text()));
    }
    lines.extend(forced::caveats(snapshot, leader, &received));
    Ok(lines.join("\n"))
}
