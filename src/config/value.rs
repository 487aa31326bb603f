//! How values other than names and paths (`rule`) are written in the file.
//!
//! Everything is read as a [`Value`] first, because serde's own errors have no hint.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_yaml::Value;

use super::address::{AddressError, HostPort};
use mysql_ha_core::model::duration;
use mysql_ha_core::model::message::Message;

/// Fails with this problem and hint.
pub(super) fn invalid<T>(what: impl fmt::Display, hint: &str) -> Result<T, Message> {
    Err(Message::new(what.to_string()).with_hint(hint))
}

/// Fails with this problem and hint, unless `valid`.
pub(super) fn ensure(valid: bool, what: impl fmt::Display, hint: &str) -> Result<(), Message> {
    if valid { Ok(()) } else { invalid(what, hint) }
}

/// Returns the message that a deserializer failed with. A serde error can carry it only in its serialized form.
pub(super) fn message_of(error: serde_yaml::Error) -> Message {
    let line = error.to_string();
    serde_yaml::from_value(Value::from(line.as_str())).unwrap_or_else(|_| Message::new(line))
}

/// Returns the type name for error messages. Never reveals the value.
pub(super) fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "nothing",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Sequence(_) => "a list",
        Value::Mapping(_) | Value::Tagged(_) => "a mapping",
    }
}

/// Describes the value for an error message. Includes the content of scalars, so never call it on a secret.
fn describe(value: &Value) -> String {
    match value {
        Value::String(text) => format!("`{text}`"),
        Value::Number(number) => format!("the number {number}"),
        Value::Bool(flag) => flag.to_string(),
        other => kind(other).to_owned(),
    }
}

/// Says that the value is not of the `expected` type. Never call it on a secret.
fn unexpected(value: &Value, expected: &str) -> String {
    format!("expected {expected}, found {}", describe(value))
}

/// Deserializes any YAML value, and converts it with `parse`.
fn parsed<'de, D: Deserializer<'de>, T>(input: D, parse: impl Fn(&Value) -> Result<T, Message>) -> Result<T, D::Error> {
    let value = Value::deserialize(input)?;
    parse(&value).map_err(D::Error::custom)
}

/// Deserializes a value that passes `check`. The field can be of any type that fits, including an `Option`.
pub(super) fn checked<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    input: D,
    check: impl Fn(&Value) -> Result<(), Message>,
) -> Result<T, D::Error> {
    let value = Value::deserialize(input)?;
    check(&value).map_err(D::Error::custom)?;
    serde_yaml::from_value(value).map_err(D::Error::custom)
}

/// Returns the value as a string. Fails if it is empty or of another type.
pub(super) fn text(value: &Value) -> Result<&str, Message> {
    match value {
        Value::String(text) if text.is_empty() => invalid("is empty", "set a value, or remove the line"),
        Value::String(text) => Ok(text),
        Value::Sequence(_) | Value::Mapping(_) => invalid(unexpected(value, "a string"), "use a single string"),
        _ => invalid(unexpected(value, "a string"), "put the value in quotes"),
    }
}

/// Returns the value as a list of non-empty strings.
fn list(value: &Value) -> Result<Vec<String>, Message> {
    let Value::Sequence(items) = value else {
        return invalid(unexpected(value, "a list"), "use a list: [one, two]");
    };
    items.iter().map(|item| text(item).map(str::to_owned)).collect()
}

/// Deserializes a list of non-empty strings.
pub(super) fn texts<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<String>, D::Error> {
    parsed(input, list)
}

/// Deserializes a boolean, or an optional one.
pub(super) fn flag<'de, D: Deserializer<'de>, T: DeserializeOwned>(input: D) -> Result<T, D::Error> {
    checked(input, |value| {
        ensure(value.is_bool(), unexpected(value, "a boolean"), "use true or false")
    })
}

/// Deserializes one of `words`.
pub(super) fn choice<'de, D: Deserializer<'de>, T: DeserializeOwned>(input: D, words: &[&str]) -> Result<T, D::Error> {
    checked(input, |value| {
        let valid = value.as_str().is_some_and(|word| words.contains(&word));
        ensure(
            valid,
            format!("invalid value: {}", describe(value)),
            &format!("use one of {}", words.join(", ")),
        )
    })
}

/// For `#[serde(with)]`: an integer in this inclusive range.
pub(super) struct Integer<const MIN: i64, const MAX: i64>;

impl<const MIN: i64, const MAX: i64> Integer<MIN, MAX> {
    pub(super) fn deserialize<'de, D: Deserializer<'de>, T: DeserializeOwned>(input: D) -> Result<T, D::Error> {
        checked(input, |value| {
            let valid = value.as_i64().is_some_and(|number| (MIN..=MAX).contains(&number));
            let hint = format!("use an integer from {MIN} to {MAX}, without quotes");
            ensure(valid, format!("invalid value: {}", describe(value)), &hint)
        })
    }

    pub(super) fn serialize<T: Serialize, S: Serializer>(number: &T, output: S) -> Result<S::Ok, S::Error> {
        number.serialize(output)
    }
}

/// For `#[serde(with)]`: a duration, or an optional one, in this inclusive range of milliseconds.
pub(super) struct Millis<const MIN: u64, const MAX: u64>;

impl<const MIN: u64, const MAX: u64> Millis<MIN, MAX> {
    pub(super) fn deserialize<'de, D: Deserializer<'de>, T: From<Duration>>(input: D) -> Result<T, D::Error> {
        parsed(input, |value| {
            let length = parse_duration(value)?;

            let min = Duration::from_millis(MIN);
            let max = Duration::from_millis(MAX);
            if !(min..=max).contains(&length) {
                let hint = format!(
                    "use a value from {} to {}",
                    duration::written(min),
                    duration::written(max)
                );
                return invalid(format!("{} is out of range", duration::written(length)), &hint);
            }
            Ok(T::from(length))
        })
    }

    pub(super) fn serialize<T: Copy + Into<Option<Duration>>, S: Serializer>(
        length: &T,
        output: S,
    ) -> Result<S::Ok, S::Error> {
        let length: Option<Duration> = (*length).into();
        length.map(duration::written).serialize(output)
    }
}

/// Parses a string such as `500ms`, or a YAML number, as a duration.
fn parse_duration(value: &Value) -> Result<Duration, Message> {
    let written = match value {
        Value::String(text) => text.clone(),
        Value::Number(number) => number.as_f64().unwrap_or_default().to_string(),
        _ => {
            let hint = "use a value such as 500ms, 3s, 2m or 1h";
            return invalid(unexpected(value, "a duration"), hint);
        }
    };
    crate::input::duration::parse(&written)
}

/// For `#[serde(with)]`: a listener, or `off` for `None`.
pub(super) struct OrOff;

impl OrOff {
    pub(super) fn deserialize<'de, D: Deserializer<'de>, T: DeserializeOwned>(input: D) -> Result<Option<T>, D::Error> {
        parsed(input, |value| match value {
            Value::String(off) if off == "off" => Ok(None),
            Value::Bool(false) => invalid(unexpected(value, "an address"), "use `off` to disable the listener"),
            _ => serde_yaml::from_value(value.clone()).map(Some).map_err(message_of),
        })
    }

    pub(super) fn serialize<T: ToString, S: Serializer>(listener: &Option<T>, output: S) -> Result<S::Ok, S::Error> {
        match listener {
            Some(listener) => output.serialize_str(&listener.to_string()),
            None => output.serialize_str("off"),
        }
    }
}

/// For `#[serde(with)]`: a log level in lower case.
pub(super) struct LogLevel;

impl LogLevel {
    pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<tracing::Level, D::Error> {
        let word: String = choice(input, &["error", "warn", "info", "debug", "trace"])?;
        word.parse::<tracing::Level>().map_err(D::Error::custom)
    }

    pub(super) fn serialize<S: Serializer>(level: &tracing::Level, output: S) -> Result<S::Ok, S::Error> {
        output.serialize_str(&level.as_str().to_lowercase())
    }
}

fn address(value: &Value) -> Result<HostPort, Message> {
    const HINT: &str = "use host:port, for example db1.example.org:3306 or [::1]:3306";
    let Value::String(text) = value else {
        return invalid(unexpected(value, "an address"), HINT);
    };
    text.parse().or_else(|error: AddressError| invalid(error, HINT))
}

impl<'de> Deserialize<'de> for HostPort {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        parsed(input, address)
    }
}

impl Serialize for HostPort {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        output.serialize_str(&self.to_string())
    }
}

/// Deserializes `zookeeper.hosts`.
pub(super) fn hosts<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<HostPort>, D::Error> {
    parsed(input, |value| {
        let Value::Sequence(items) = value else {
            return invalid(
                unexpected(value, "a list"),
                "use a list: [zk1:2181, zk2:2181, zk3:2181]",
            );
        };
        ensure(!items.is_empty(), "is an empty list", "add at least one host:port")?;

        let mut hosts: Vec<HostPort> = Vec::new();
        for item in items {
            let host = address(item)?;
            // An unresponsive server listed twice would time out twice, which the lease timing does not allow for.
            ensure(
                !hosts.contains(&host),
                format!("`{host}` is listed twice"),
                "remove one of them",
            )?;
            hosts.push(host);
        }
        Ok(hosts)
    })
}

/// A listener of the router.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Listen {
    Tcp(HostPort),
    Socket(PathBuf),
}

impl<'de> Deserialize<'de> for Listen {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        parsed(input, |value| match value {
            Value::String(path) if path.starts_with('/') => Ok(Self::Socket(path.into())),
            _ => address(value).map(Self::Tcp),
        })
    }
}

impl fmt::Display for Listen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            Self::Socket(path) => path.display().fmt(f),
        }
    }
}

/// `zookeeper.auth.readers`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Readers {
    /// Everybody.
    #[default]
    World,
    /// These digest identities, `user:base64`.
    #[serde(untagged)]
    Digests(Vec<String>),
}

impl<'de> Deserialize<'de> for Readers {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        const HINT: &str = "use world, or a list of ZooKeeper digest identities: [\"user:base64\"]";
        parsed(input, |value| match value {
            Value::String(world) if world == "world" => Ok(Self::World),
            Value::Sequence(items) if !items.is_empty() => {
                let identities = list(value)?;
                for identity in &identities {
                    let valid = identity
                        .split_once(':')
                        .is_some_and(|(id, hash)| !id.is_empty() && !hash.is_empty());
                    ensure(valid, format!("`{identity}` is not a digest identity"), HINT)?;
                }
                Ok(Self::Digests(identities))
            }
            _ => invalid(format!("invalid value: {}", describe(value)), HINT),
        })
    }
}

/// The characters which suggest that a command was written for a shell.
const SHELL_SYNTAX: [char; 11] = ['\'', '"', '`', '$', '|', '&', ';', '<', '>', '\\', '*'];

/// A program with its arguments, run without a shell. Never empty.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CommandLine(pub Vec<String>);

/// Accepts a list, or a string to split at whitespace.
impl<'de> Deserialize<'de> for CommandLine {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        parsed(input, |value| {
            let argv: Vec<String> = match value {
                Value::Sequence(_) => list(value)?,
                Value::String(line) if line.contains(SHELL_SYNTAX) => {
                    let hint = "use an argument list: [program, \"an argument\"], or [sh, -c, \"…\"]";
                    return invalid("contains shell syntax, but commands run without a shell", hint);
                }
                _ => text(value)?.split_whitespace().map(str::to_owned).collect(),
            };
            ensure(
                !argv.is_empty(),
                "the command is empty",
                "set a command, or remove the line",
            )?;
            Ok(Self(argv))
        })
    }
}
