//! Names, paths and choices, for `#[serde(deserialize_with)]`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer};
use serde_yaml::Value;

use super::address::host_name;
use super::value::{checked, choice, ensure, invalid, text};
use mysql_ha_core::model::message::Message;

/// The longest name of a cluster, an agent, a tag or a schema.
const MAX_NAME_CHARS: usize = 64;
/// MySQL's limit for a user name.
const MAX_USER_CHARS: usize = 32;

const NAME_HINT: &str = "use 1 to 64 letters, digits, `.`, `_` or `-`";

/// Deserializes a string for which `is_valid` holds. The error says "`<string>` `why`".
fn string<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    input: D,
    is_valid: fn(&str) -> bool,
    why: &str,
    hint: &str,
) -> Result<T, D::Error> {
    checked(input, |value| {
        let text = text(value)?;
        ensure(is_valid(text), format!("`{text}` {why}"), hint)
    })
}

/// Returns whether `text` has 1 to 64 characters, each of which is a letter, a digit or in `punctuation`.
fn is_word(text: &str, punctuation: &str) -> bool {
    let is_allowed = |character: char| character.is_ascii_alphanumeric() || punctuation.contains(character);
    (1..=MAX_NAME_CHARS).contains(&text.len()) && text.chars().all(is_allowed)
}

/// Returns whether `text` is a valid name. Names appear in ZooKeeper and file paths, where `.` and `..` are special.
pub(super) fn is_name(text: &str) -> bool {
    is_word(text, "._-") && text != "." && text != ".."
}

/// Deserializes any non-empty string.
pub(super) fn any<'de, D: Deserializer<'de>, T: DeserializeOwned>(input: D) -> Result<T, D::Error> {
    checked(input, |value| text(value).map(|_| ()))
}

pub(super) fn cluster<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
    let is_valid = |text: &str| is_name(text) && text == text.to_lowercase();
    string(
        input,
        is_valid,
        "is not a valid cluster name",
        "use 1 to 64 lower-case letters, digits, `.`, `_` or `-`",
    )
}

pub(super) fn name<'de, D: Deserializer<'de>, T: DeserializeOwned>(input: D) -> Result<T, D::Error> {
    string(input, is_name, "is not a valid agent name", NAME_HINT)
}

/// Deserializes `tags`, which maps valid names to non-empty strings.
pub(super) fn tags<'de, D: Deserializer<'de>>(input: D) -> Result<BTreeMap<String, String>, D::Error> {
    let mut tags = BTreeMap::new();
    for (name, value) in BTreeMap::<String, Value>::deserialize(input)? {
        if !is_name(&name) {
            let problem = Message::new(format!("`{name}` is not a valid tag name"));
            return Err(D::Error::custom(problem.with_hint(NAME_HINT)));
        }

        let value = text(&value).map_err(D::Error::custom)?;
        tags.insert(name, value.to_owned());
    }
    Ok(tags)
}

/// Deserializes `zookeeper.root`, which is an absolute path outside `/zookeeper`.
pub(super) fn root<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
    checked(input, |value| {
        let path = text(value)?;
        if !is_znode_path(path) {
            let hint = "use an absolute path without a trailing slash, such as /mysql-ha";
            return invalid(format!("`{path}` is not a valid ZooKeeper path"), hint);
        }

        let top_node = path.split('/').nth(1);
        if top_node == Some("zookeeper") {
            let hint = "choose another parent, for example /mysql-ha";
            return invalid(format!("`{path}` is reserved by ZooKeeper"), hint);
        }
        Ok(())
    })
}

/// Returns whether `path` is an absolute ZooKeeper path. Only the root may end with a slash.
fn is_znode_path(path: &str) -> bool {
    if path == "/" {
        return true;
    }
    let Some(nodes) = path.strip_prefix('/') else {
        return false;
    };

    let is_node_name = |name: &str| !["", ".", ".."].contains(&name) && !name.contains(char::is_control);
    nodes.split('/').all(is_node_name)
}

pub(super) fn path<'de, D: Deserializer<'de>, T: DeserializeOwned>(input: D) -> Result<T, D::Error> {
    string(
        input,
        |text| text.starts_with('/'),
        "is not an absolute path",
        "use the full path, with a leading slash",
    )
}

pub(super) fn host<'de, D: Deserializer<'de>>(input: D) -> Result<Option<String>, D::Error> {
    let is_valid = |text: &str| text.parse::<IpAddr>().is_ok() || host_name(text).is_ok();
    string(
        input,
        is_valid,
        "is not a valid host",
        "use a host name or IP address, and set the port in mysql.port",
    )
}

pub(super) fn user<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
    let is_valid = |text: &str| text.chars().count() <= MAX_USER_CHARS;
    string(
        input,
        is_valid,
        "has more than 32 characters",
        "use a shorter user name; this is MySQL's limit",
    )
}

/// Deserializes a schema name that is safe to use unquoted in SQL statements.
pub(super) fn schema<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
    let is_valid = |text: &str| is_word(text, "_$") && !text.bytes().all(|b| b.is_ascii_digit());
    let hint = "use 1 to 64 letters, digits, `_` or `$`, with at least one non-digit";
    string(input, is_valid, "is not a valid schema name", hint)
}

pub(super) fn unit<'de, D: Deserializer<'de>>(input: D) -> Result<Option<String>, D::Error> {
    let is_valid = |text: &str| !text.starts_with('-') && !text.contains(|c: char| c == '/' || c.is_whitespace());
    string(
        input,
        is_valid,
        "is not a valid systemd unit name",
        "use a name such as mysql.service",
    )
}

pub(super) fn mode<'de, D: Deserializer<'de>, T: DeserializeOwned>(input: D) -> Result<T, D::Error> {
    choice(input, &["automatic", "manual", "observe"])
}

pub(super) fn durability<'de, D: Deserializer<'de>, T: DeserializeOwned>(input: D) -> Result<T, D::Error> {
    choice(input, &["lossless", "async"])
}

pub(super) fn policy<'de, D: Deserializer<'de>, T: DeserializeOwned>(input: D) -> Result<T, D::Error> {
    choice(input, &["auto", "clone", "manual"])
}

/// Deserializes `rotation.stage`. Rejects `reconnected`, which only an agent can report.
pub(super) fn stage<'de, D: Deserializer<'de>, T: DeserializeOwned>(input: D) -> Result<T, D::Error> {
    choice(input, &["prepared", "switching", "finished"])
}
