//! Names, paths and choices, for `#[serde(deserialize_with)]`.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer};
use serde_yaml::Value;

use super::address::host_name;
use super::value::{checked, choice, ensure, text};
use mysql_ha_core::model::message::Message;

const NAME_HINT: &str = "use 1 to 64 letters, digits, `.`, `_` or `-`";

/// Deserializes a string for which `is_valid` holds. The error says "`<string>` `why`".
fn string<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    input: D,
    is_valid: fn(&str) -> bool,
    why: &str,
    hint: &str,
) -> Result<T, D::Error> {
    checked(input, |value| {
        text(value).and_then(|text| ensure(is_valid(text), format!("`{text}` {why}"), hint))
    })
}

/// Accepts 1 to 64 letters, digits and `others`.
fn is_word(text: &str, others: &str) -> bool {
    (1..=64).contains(&text.len()) && text.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c))
}

/// Names appear in ZooKeeper paths and file names, where `.` and `..` are special.
pub(super) fn is_name(text: &str) -> bool {
    is_word(text, "._-") && text != "." && text != ".."
}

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

pub(super) fn tags<'de, D: Deserializer<'de>>(input: D) -> Result<BTreeMap<String, String>, D::Error> {
    let tag = |(name, value): (String, Value)| -> Result<(String, String), Message> {
        ensure(is_name(&name), format!("`{name}` is not a valid tag name"), NAME_HINT)?;
        Ok((name, text(&value)?.to_owned()))
    };
    let tags = BTreeMap::<String, Value>::deserialize(input)?;
    tags.into_iter()
        .map(|entry| tag(entry).map_err(D::Error::custom))
        .collect()
}

pub(super) fn root<'de, D: Deserializer<'de>>(input: D) -> Result<String, D::Error> {
    checked(input, |value| {
        let path = text(value)?;
        let is_node = |name: &str| !["", ".", ".."].contains(&name) && !name.contains(char::is_control);
        let valid = path == "/"
            || path
                .strip_prefix('/')
                .is_some_and(|nodes| nodes.split('/').all(is_node));
        let hint = "use an absolute path without a trailing slash, such as /mysql-ha";
        ensure(valid, format!("`{path}` is not a valid ZooKeeper path"), hint)?;
        let hint = "choose another parent, for example /mysql-ha";
        ensure(
            path.split('/').nth(1) != Some("zookeeper"),
            format!("`{path}` is reserved by ZooKeeper"),
            hint,
        )
    })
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
    let is_valid = |text: &str| text.chars().count() <= 32;
    string(
        input,
        is_valid,
        "has more than 32 characters",
        "use a shorter user name; this is MySQL's limit",
    )
}

/// The schema name appears unquoted in SQL statements.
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

/// Omits `reconnected`, which only an agent can report.
pub(super) fn stage<'de, D: Deserializer<'de>, T: DeserializeOwned>(input: D) -> Result<T, D::Error> {
    choice(input, &["prepared", "switching", "finished"])
}
