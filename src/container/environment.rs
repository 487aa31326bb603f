//! What the chart or the Compose file tells a member.

use super::files::{self, SETTINGS};
use super::plan::Restore;
use mysql_ha_core::model::message::Message;

/// Returns an environment variable. An empty one counts as unset.
pub(super) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns this member's name.
pub(super) fn name() -> String {
    variable("HOSTNAME").unwrap_or_else(|| rustix::system::uname().nodename().to_string_lossy().into_owned())
}

/// Returns the names of all members. There is at least one.
pub(super) fn members() -> Result<Vec<String>, Message> {
    let path = format!("{SETTINGS}/members");
    let members = words(&files::read(&path)?);
    if members.is_empty() {
        return Err(Message::new(format!("{path} is empty")).with_hint("write each member's name on a line"));
    }
    Ok(members)
}

/// Returns the members, present or future, that get a replication account in a new cluster.
pub(super) fn replicas() -> Result<Vec<String>, Message> {
    match variable("MYSQL_HA_ACCOUNTS") {
        Some(names) => Ok(words(&names)),
        None => members(),
    }
}

pub(super) fn restore() -> Result<Option<Restore>, Message> {
    match variable("MYSQL_HA_RESTORE").as_deref() {
        None => Ok(None),
        Some("dump") => Ok(Some(Restore::Dump)),
        Some("volumes") => Ok(Some(Restore::Volumes)),
        Some(other) => Err(format!("restore must be dump or volumes, not '{other}'").into()),
    }
}

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}
