//! How values other than names and paths (`rule`) are written in the file.
//!
//! Everything is read as a [`Node`] first, because serde's own errors have no hint. An error's text is
//! `<problem>; hint: <fix>`.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::address::{AddressError, HostPort};
use super::document::Node;
use crate::model::duration;

pub(super) fn invalid<T>(what: impl fmt::Display, hint: &str) -> Result<T, String> {
    Err(format!("{what}; hint: {hint}"))
}

pub(super) fn ensure(valid: bool, what: impl fmt::Display, hint: &str) -> Result<(), String> {
    if valid { Ok(()) } else { invalid(what, hint) }
}

fn parsed<'de, D: Deserializer<'de>, T>(input: D, parse: impl Fn(&Node) -> Result<T, String>) -> Result<T, D::Error> {
    parse(&Node::deserialize(input)?).map_err(D::Error::custom)
}

/// Deserializes a value that passes `check`. The field can be of any type that fits, including an `Option`.
pub(super) fn checked<'de, D: Deserializer<'de>, T: DeserializeOwned>(
    input: D,
    check: impl Fn(&Node) -> Result<(), String>,
) -> Result<T, D::Error> {
    let value = parsed(input, |node| check(node).map(|()| node.to_value()))?;
    serde_yaml::from_value(value).map_err(D::Error::custom)
}

/// Returns a string that is not empty.
pub(super) fn text(node: &Node) -> Result<&str, String> {
    match node {
        Node::Text(text) if text.is_empty() => invalid("is empty", "set a value, or remove the line"),
        Node::Text(text) => Ok(text),
        Node::List(_) | Node::Map(_) => invalid(node.unexpected("a string"), "use a single string"),
        _ => invalid(node.unexpected("a string"), "put the value in quotes"),
    }
}

fn list(node: &Node) -> Result<Vec<String>, String> {
    let Node::List(items) = node else { return invalid(node.unexpected("a list"), "use a list: [one, two]") };
    items.iter().map(|item| text(item).map(str::to_owned)).collect()
}

pub(super) fn texts<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<String>, D::Error> {
    parsed(input, list)
}

pub(super) fn flag<'de, D: Deserializer<'de>, T: DeserializeOwned>(input: D) -> Result<T, D::Error> {
    checked(input, |node| ensure(matches!(node, Node::Flag(_)), node.unexpected("a boolean"), "use true or false"))
}

/// Deserializes one of `words`.
pub(super) fn choice<'de, D: Deserializer<'de>, T: DeserializeOwned>(input: D, words: &[&str]) -> Result<T, D::Error> {
    checked(input, |node| {
        let valid = matches!(node, Node::Text(word) if words.contains(&word.as_str()));
        ensure(valid, format!("invalid value: {}", node.describe()), &format!("use one of {}", words.join(", ")))
    })
}

/// For `#[serde(with)]`: an integer in this inclusive range.
pub(super) struct Integer<const MIN: i128, const MAX: i128>;

impl<const MIN: i128, const MAX: i128> Integer<MIN, MAX> {
    pub(super) fn deserialize<'de, D: Deserializer<'de>, T: DeserializeOwned>(input: D) -> Result<T, D::Error> {
        checked(input, |node| {
            let valid = matches!(node, Node::Integer(number) if (MIN..=MAX).contains(number));
            let hint = format!("use an integer from {MIN} to {MAX}, without quotes");
            ensure(valid, format!("invalid value: {}", node.describe()), &hint)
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
        parsed(input, |node| {
            let written = match node {
                Node::Text(text) => text.clone(),
                Node::Integer(number) => number.to_string(),
                Node::Float(number) => number.to_string(),
                _ => return invalid(node.unexpected("a duration"), "use a value such as 500ms, 3s, 2m or 1h"),
            };
            let length = duration::parse(&written).map_err(|error| error.to_string())?;
            let (min, max) = (Duration::from_millis(MIN), Duration::from_millis(MAX));
            let hint = format!("use a value from {} to {}", duration::written(min), duration::written(max));
            ensure((min..=max).contains(&length), format!("{} is out of range", duration::written(length)), &hint)?;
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

/// For `#[serde(with)]`: a listener, or `off` for `None`.
pub(super) struct OrOff;

impl OrOff {
    pub(super) fn deserialize<'de, D: Deserializer<'de>, T: DeserializeOwned>(input: D) -> Result<Option<T>, D::Error> {
        parsed(input, |node| match node {
            Node::Text(off) if off == "off" => Ok(None),
            Node::Flag(false) => invalid(node.unexpected("an address"), "use `off` to disable the listener"),
            _ => serde_yaml::from_value(node.to_value()).map(Some).map_err(|error| error.to_string()),
        })
    }

    pub(super) fn serialize<T: ToString, S: Serializer>(listener: &Option<T>, output: S) -> Result<S::Ok, S::Error> {
        output.serialize_str(&listener.as_ref().map_or_else(|| "off".to_owned(), T::to_string))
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

fn address(node: &Node) -> Result<HostPort, String> {
    const HINT: &str = "use host:port, for example db1.example.org:3306 or [::1]:3306";
    let Node::Text(text) = node else { return invalid(node.unexpected("an address"), HINT) };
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
    parsed(input, |node| {
        let Node::List(items) = node else {
            return invalid(node.unexpected("a list"), "use a list: [zk1:2181, zk2:2181, zk3:2181]");
        };
        ensure(!items.is_empty(), "is an empty list", "add at least one host:port")?;
        let mut hosts: Vec<HostPort> = Vec::new();
        for item in items {
            let host = address(item)?;
            // An unresponsive server listed twice would time out twice, which the lease timing does not allow for.
            ensure(!hosts.contains(&host), format!("`{host}` is listed twice"), "remove one of them")?;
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
        parsed(input, |node| match node {
            Node::Text(path) if path.starts_with('/') => Ok(Self::Socket(path.into())),
            _ => address(node).map(Self::Tcp),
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
        parsed(input, |node| match node {
            Node::Text(world) if world == "world" => Ok(Self::World),
            Node::List(items) if !items.is_empty() => {
                let identities = list(node)?;
                for identity in &identities {
                    let valid = identity.split_once(':').is_some_and(|(id, hash)| !id.is_empty() && !hash.is_empty());
                    ensure(valid, format!("`{identity}` is not a digest identity"), HINT)?;
                }
                Ok(Self::Digests(identities))
            }
            _ => invalid(format!("invalid value: {}", node.describe()), HINT),
        })
    }
}

/// A program with its arguments, run without a shell. Never empty.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct CommandLine(pub Vec<String>);

/// Accepts a list, or a string to split at whitespace.
impl<'de> Deserialize<'de> for CommandLine {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        parsed(input, |node| {
            let argv: Vec<String> = match node {
                Node::List(_) => list(node)?,
                Node::Text(line) if line.contains(['\'', '"', '`', '$', '|', '&', ';', '<', '>', '\\', '*']) => {
                    let hint = "use an argument list: [program, \"an argument\"], or [sh, -c, \"…\"]";
                    return invalid("contains shell syntax, but commands run without a shell", hint);
                }
                _ => text(node)?.split_whitespace().map(str::to_owned).collect(),
            };
            ensure(!argv.is_empty(), "the command is empty", "set a command, or remove the line")?;
            Ok(Self(argv))
        })
    }
}
