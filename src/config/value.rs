//! Validates a YAML value against its type in the key table.

use std::time::Duration;

use super::address::HostPort;
use super::document::Node;
use super::secret::{Secret, SecretOrigin};
use crate::model::duration;

/// A string validator. The error is `(problem, hint)`.
pub(super) type Rule = fn(&str) -> Result<(), (String, String)>;

/// The type of a key.
#[derive(Clone, Copy)]
pub(super) enum Kind {
    /// A duration in this inclusive range, in milliseconds.
    Duration(u64, u64),
    /// An integer in this inclusive range.
    Integer(u64, u64),
    Flag,
    /// One of these words.
    Choice(&'static [&'static str]),
    /// A string that passes this validator.
    Text(Rule),
    Address,
    /// `host:port` or `off`.
    AddressOrOff,
    /// `host:port`, the path of a Unix socket, or `off`.
    Listen,
    /// A list of `host:port`, not empty.
    Addresses,
    /// A list of strings.
    Texts,
    /// A program and its arguments, as a list or a whitespace-separated string.
    Command,
    /// `world`, or a list of digest identities.
    Readers,
    /// `password`.
    Secret,
    /// `password_file`.
    SecretFile,
    /// `password_env`.
    SecretEnv,
}

/// A validated value.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Value {
    Duration(Duration),
    Integer(u64),
    Flag(bool),
    Text(String),
    Address(HostPort),
    Addresses(Vec<HostPort>),
    Texts(Vec<String>),
    Secret(Secret),
}

#[derive(Debug)]
pub(super) struct ValueError {
    /// The index of the invalid list item, or `None` for the whole value.
    pub(super) item: Option<usize>,
    pub(super) what: String,
    pub(super) hint: String,
}

fn invalid<T>(what: impl Into<String>, hint: impl Into<String>) -> Result<T, Vec<ValueError>> {
    Err(vec![ValueError { item: None, what: what.into(), hint: hint.into() }])
}

/// Looks up an environment variable.
pub(super) type Environment<'e> = &'e dyn Fn(&str) -> Option<String>;

impl Kind {
    pub(super) fn read(self, node: &Node, env: Environment<'_>) -> Result<Value, Vec<ValueError>> {
        match self {
            Kind::Duration(min, max) => read_duration(node, min, max),
            Kind::Integer(min, max) => read_integer(node, min, max),
            Kind::Flag => match node {
                Node::Flag(flag) => Ok(Value::Flag(*flag)),
                other => invalid(format!("expected a boolean, found {}", describe(other)), "use true or false"),
            },
            Kind::Choice(choices) => match node {
                Node::Text(text) if choices.contains(&text.as_str()) => Ok(Value::Text(text.clone())),
                other => {
                    invalid(format!("invalid value: {}", describe(other)), format!("use one of {}", choices.join(", ")))
                }
            },
            Kind::Text(rule) => {
                let text = text(node)?;
                rule(text).or_else(|(what, hint)| invalid(what, hint))?;
                Ok(Value::Text(text.to_owned()))
            }
            Kind::Address => address(node).map(Value::Address),
            Kind::AddressOrOff => address_or_off(node),
            Kind::Listen => match node {
                Node::Text(path) if path.starts_with('/') => Ok(Value::Text(path.clone())),
                other => address_or_off(other),
            },
            Kind::Addresses => addresses(node),
            Kind::Texts => texts(node).map(Value::Texts),
            Kind::Command => command(node).map(Value::Texts),
            Kind::Readers => readers(node),
            Kind::Secret => match node {
                Node::Text(secret) if !secret.is_empty() => {
                    Ok(Value::Secret(Secret::new(secret.clone(), SecretOrigin::Inline)))
                }
                Node::Text(_) => invalid("is empty", "set the password, or use the _file or _env form"),
                other => invalid(format!("expected a string, found {}", other.kind()), "put the value in quotes"),
            },
            Kind::SecretFile => secret_from_file(text(node)?).map(Value::Secret),
            Kind::SecretEnv => secret_from_environment(text(node)?, env).map(Value::Secret),
        }
    }
}

/// Describes a value for an error message. Includes the content of scalars, so never pass a secret.
fn describe(node: &Node) -> String {
    match node {
        Node::Text(text) => format!("`{text}`"),
        Node::Integer(number) => format!("the number {number}"),
        Node::Float(number) => format!("the number {number}"),
        Node::Flag(flag) => flag.to_string(),
        other => other.kind().to_owned(),
    }
}

fn text(node: &Node) -> Result<&str, Vec<ValueError>> {
    match node {
        Node::Text(text) if text.is_empty() => invalid("is empty", "set a value, or remove the line"),
        Node::Text(text) => Ok(text),
        Node::Null => invalid("has no value", "set a value, or remove the line"),
        other @ (Node::Integer(_) | Node::Float(_) | Node::Flag(_)) => {
            invalid(format!("expected a string, found {}", describe(other)), "put the value in quotes")
        }
        other => invalid(format!("expected a string, found {}", other.kind()), "use a single string"),
    }
}

fn read_duration(node: &Node, min: u64, max: u64) -> Result<Value, Vec<ValueError>> {
    let read = match node {
        Node::Text(text) => duration::parse(text),
        Node::Integer(number) => duration::parse(&number.to_string()),
        Node::Float(number) => duration::parse(&number.to_string()),
        other => {
            return invalid(
                format!("expected a duration, found {}", other.kind()),
                "use a value such as 500ms, 3s, 2m or 1h",
            );
        }
    };
    let length = read.or_else(|error| invalid(error.what, error.hint))?;
    let (min, max) = (Duration::from_millis(min), Duration::from_millis(max));
    if (min..=max).contains(&length) {
        return Ok(Value::Duration(length));
    }
    invalid(
        format!("{} is out of range", duration::written(length)),
        format!("use a value from {} to {}", duration::written(min), duration::written(max)),
    )
}

fn read_integer(node: &Node, min: u64, max: u64) -> Result<Value, Vec<ValueError>> {
    if let Node::Integer(number) = node
        && let Some(number) = u64::try_from(*number).ok().filter(|n| (min..=max).contains(n))
    {
        return Ok(Value::Integer(number));
    }
    invalid(format!("invalid value: {}", describe(node)), format!("use an integer from {min} to {max}, without quotes"))
}

fn address(node: &Node) -> Result<HostPort, Vec<ValueError>> {
    let bad_address = |what: String| invalid(what, "use host:port, for example db1.example.org:3306 or [::1]:3306");
    match node {
        Node::Text(text) => text.parse().or_else(|e: super::address::AddressError| bad_address(e.to_string())),
        other => bad_address(format!("expected an address, found {}", other.kind())),
    }
}

fn address_or_off(node: &Node) -> Result<Value, Vec<ValueError>> {
    match node {
        Node::Text(off) if off == "off" => Ok(Value::Text("off".into())),
        Node::Flag(false) => invalid("expected an address, found false", "use `off` to disable the listener"),
        other => address(other).map(Value::Address),
    }
}

/// Applies `read` to every list item and collects all errors.
fn items<T>(list: &[Node], read: impl Fn(&Node) -> Result<T, Vec<ValueError>>) -> Result<Vec<T>, Vec<ValueError>> {
    let (mut values, mut errors) = (Vec::new(), Vec::new());
    for (index, node) in list.iter().enumerate() {
        match read(node) {
            Ok(value) => values.push(value),
            Err(item_errors) => errors.extend(item_errors.into_iter().map(|o| ValueError { item: Some(index), ..o })),
        }
    }
    if errors.is_empty() { Ok(values) } else { Err(errors) }
}

fn addresses(node: &Node) -> Result<Value, Vec<ValueError>> {
    let Node::List(list) = node else {
        return invalid(
            format!("expected a list, found {}", describe(node)),
            "use a list: [zk1:2181, zk2:2181, zk3:2181]",
        );
    };
    if list.is_empty() {
        return invalid("is an empty list", "add at least one host:port");
    }
    let read = items(list, address)?;
    // An unresponsive server listed twice would time out twice, which the lease timing does not allow for.
    for (index, entry) in read.iter().enumerate() {
        if read[..index].contains(entry) {
            let what = format!("`{entry}` is listed twice");
            return Err(vec![ValueError { item: Some(index), what, hint: "remove one of them".into() }]);
        }
    }
    Ok(Value::Addresses(read))
}

fn texts(node: &Node) -> Result<Vec<String>, Vec<ValueError>> {
    match node {
        Node::List(list) => items(list, |item| text(item).map(str::to_owned)),
        other => invalid(format!("expected a list, found {}", describe(other)), "use a list: [one, two]"),
    }
}

fn readers(node: &Node) -> Result<Value, Vec<ValueError>> {
    const HINT: &str = "use world, or a list of ZooKeeper digest identities: [\"user:base64\"]";
    match node {
        Node::Text(world) if world == "world" => Ok(Value::Text("world".into())),
        Node::List(list) if !list.is_empty() => items(list, |item| {
            let identity = text(item)?;
            match identity.split_once(':') {
                Some((user, digest)) if !user.is_empty() && !digest.is_empty() => Ok(identity.to_owned()),
                _ => invalid(format!("`{identity}` is not a digest identity"), HINT),
            }
        })
        .map(Value::Texts),
        other => invalid(format!("invalid value: {}", describe(other)), HINT),
    }
}

/// Parses a command. Rejects shell syntax in the string form, because commands run without a shell.
fn command(node: &Node) -> Result<Vec<String>, Vec<ValueError>> {
    let argv = match node {
        Node::List(_) => texts(node)?,
        other => {
            let line = text(other)?;
            if line.contains(['\'', '"', '`', '$', '|', '&', ';', '<', '>', '\\', '*']) {
                return invalid(
                    "contains shell syntax, but commands run without a shell",
                    "use an argument list: [program, \"an argument\"], or [sh, -c, \"…\"]",
                );
            }
            line.split_whitespace().map(str::to_owned).collect()
        }
    };
    if argv.is_empty() {
        return invalid("the command is empty", "set a command, or remove the line");
    }
    Ok(argv)
}

fn secret_from_file(path: &str) -> Result<Secret, Vec<ValueError>> {
    let content = std::fs::read_to_string(path).or_else(|e| {
        invalid(format!("`{path}` cannot be read: {e}"), "create the file, readable only by the agent's user")
    })?;
    let secret = content.strip_suffix('\n').unwrap_or(&content);
    let secret = secret.strip_suffix('\r').unwrap_or(secret);
    if secret.is_empty() {
        return invalid(format!("`{path}` is empty"), "put the password in the file");
    }
    Ok(Secret::new(secret.to_owned(), SecretOrigin::File(path.to_owned())))
}

fn secret_from_environment(name: &str, env: Environment<'_>) -> Result<Secret, Vec<ValueError>> {
    match env(name).filter(|secret| !secret.is_empty()) {
        Some(secret) => Ok(Secret::new(secret, SecretOrigin::Environment(name.to_owned()))),
        None => invalid(
            format!("the environment variable `{name}` is not set or empty"),
            "set it for the service (systemd: EnvironmentFile=), or use the _file form",
        ),
    }
}

impl Value {
    /// Converts the value back to YAML. A secret becomes `***`, or the name of its file or variable.
    pub(super) fn to_yaml(&self) -> serde_yaml::Value {
        let list = |items: Vec<String>| items.into_iter().map(serde_yaml::Value::from).collect::<Vec<_>>().into();
        match self {
            Value::Duration(length) => duration::written(*length).into(),
            Value::Integer(number) => (*number).into(),
            Value::Flag(flag) => (*flag).into(),
            Value::Text(text) => text.clone().into(),
            Value::Address(address) => address.to_string().into(),
            Value::Addresses(entries) => list(entries.iter().map(ToString::to_string).collect()),
            Value::Texts(entries) => list(entries.clone()),
            Value::Secret(secret) => match secret.origin() {
                SecretOrigin::Inline => secret.to_string().into(),
                SecretOrigin::File(origin) | SecretOrigin::Environment(origin) => origin.clone().into(),
            },
        }
    }
}
