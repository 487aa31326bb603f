//! A YAML tree that preserves duplicate keys and can report line numbers.
//!
//! `serde_yaml` exposes positions only in errors, so [`Document::line_of`] parses again and deliberately fails at the
//! requested node. This costs one parse per error, but avoids a second YAML parser that could disagree with the first.

use std::fmt;

use serde::de::{self, Deserialize, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_yaml::{Mapping, Value};

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Node {
    /// `~`, `null` or nothing at all after the colon.
    Null,
    Flag(bool),
    Integer(i128),
    Float(f64),
    /// Any other scalar.
    Text(String),
    List(Vec<Node>),
    /// A mapping in file order, including duplicate keys.
    Map(Vec<(String, Node)>),
}

impl Node {
    /// Returns the type name for error messages. Never reveals the value.
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Node::Null => "nothing",
            Node::Flag(_) => "a boolean",
            Node::Integer(_) | Node::Float(_) => "a number",
            Node::Text(_) => "a string",
            Node::List(_) => "a list",
            Node::Map(_) => "a mapping",
        }
    }

    /// Describes the value for an error message. Includes the content of scalars, so never call it on a secret.
    pub(super) fn describe(&self) -> String {
        match self {
            Node::Text(text) => format!("`{text}`"),
            Node::Integer(number) => format!("the number {number}"),
            Node::Float(number) => format!("the number {number}"),
            Node::Flag(flag) => flag.to_string(),
            other => other.kind().to_owned(),
        }
    }

    /// Says that the value is not of the `expected` type. Never call it on a secret.
    pub(super) fn unexpected(&self, expected: &str) -> String {
        format!("expected {expected}, found {}", self.describe())
    }

    /// Converts the value of a key for serde. No key takes a mapping, so its content is dropped.
    pub(super) fn to_value(&self) -> Value {
        match self {
            Node::Null => Value::Null,
            Node::Flag(flag) => Value::Bool(*flag),
            Node::Integer(number) => i64::try_from(*number).map_or(Value::from(*number as f64), Value::from),
            Node::Float(number) => Value::from(*number),
            Node::Text(text) => Value::String(text.clone()),
            Node::List(items) => Value::Sequence(items.iter().map(Node::to_value).collect()),
            Node::Map(_) => Value::Mapping(Mapping::new()),
        }
    }
}

/// The path to a node: its index in the enclosing map or list at each level.
pub(super) type Address = Vec<usize>;

/// A parsed document with its text.
pub(super) struct Document<'t> {
    text: &'t str,
    pub(super) root: Node,
}

impl<'t> Document<'t> {
    /// Parses `text`. The error holds the line number, if known, and the parser's message.
    pub(super) fn parse(text: &'t str) -> Result<Self, (Option<usize>, String)> {
        match serde_yaml::from_str::<Node>(text) {
            Ok(root) => Ok(Self { text, root }),
            Err(e) => Err((e.location().map(|l| l.line()), e.to_string())),
        }
    }

    /// Returns the 1-based line of the key or list item at `address`.
    pub(super) fn line_of(&self, address: &[usize]) -> Option<usize> {
        let probe = Probe(address).deserialize(serde_yaml::Deserializer::from_str(self.text));
        probe.err().and_then(|e| e.location()).map(|l| l.line())
    }
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value without a tag")
    }

    fn visit_unit<E>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    /// Called for a document that is empty or has only comments.
    fn visit_none<E>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Node, E> {
        Ok(Node::Flag(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Node, E> {
        Ok(Node::Integer(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Node, E> {
        Ok(Node::Integer(value.into()))
    }

    fn visit_i128<E>(self, value: i128) -> Result<Node, E> {
        Ok(Node::Integer(value))
    }

    fn visit_u128<E>(self, value: u128) -> Result<Node, E> {
        Ok(Node::Integer(i128::try_from(value).unwrap_or(i128::MAX)))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Node, E> {
        Ok(Node::Float(value))
    }

    fn visit_str<E>(self, value: &str) -> Result<Node, E> {
        Ok(Node::Text(value.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Node, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element()? {
            list.push(item);
        }
        Ok(Node::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Node, A::Error> {
        let mut map = Vec::new();
        while let Some(key) = entries.next_key::<Node>()? {
            let key = match key {
                Node::Text(text) => text,
                Node::Integer(number) => number.to_string(),
                Node::Flag(flag) => flag.to_string(),
                other => return Err(de::Error::custom(format!("a key must be a string, not {}", other.kind()))),
            };
            map.push((key, entries.next_value()?));
        }
        Ok(Node::Map(map))
    }
}

/// Parses up to an address and fails there, so that the error carries the position.
struct Probe<'a>(&'a [usize]);

impl<'de> DeserializeSeed<'de> for Probe<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

/// Descends into maps and lists along the address. At a scalar, the trait's default methods raise the intended error.
impl<'de> Visitor<'de> for Probe<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("to fail here")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let Some((index, rest)) = self.0.split_first() else { return Err(de::Error::custom("here")) };
        for _ in 0..*index {
            items.next_element::<IgnoredAny>()?;
        }
        items.next_element_seed(Probe(rest)).map(drop)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        let Some((index, rest)) = self.0.split_first() else { return Err(de::Error::custom("here")) };
        for _ in 0..*index {
            entries.next_entry::<IgnoredAny, IgnoredAny>()?;
        }
        if rest.is_empty() {
            // Use the key's line: a section's value starts a line later, and a missing value has no line.
            return entries.next_key_seed(Probe(rest)).map(drop);
        }
        entries.next_key::<IgnoredAny>()?;
        entries.next_value_seed(Probe(rest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Resolves a dotted path. Numbers index lists, and the last duplicate key wins.
    fn address(root: &Node, path: &str) -> Address {
        let mut node = root;
        let mut address = Vec::new();
        for step in path.split('.') {
            let index = match node {
                Node::Map(map) => map.iter().rposition(|(key, _)| key == step).expect(step),
                Node::List(_) => step.parse().unwrap(),
                other => panic!("{other:?} has no {step}"),
            };
            node = match node {
                Node::Map(map) => &map[index].1,
                Node::List(list) => &list[index],
                _ => unreachable!(),
            };
            address.push(index);
        }
        address
    }

    #[test]
    fn finds_the_line_of_each_key() {
        let text = "# a comment: with a colon\n\
                    a: 1\n\
                    \n\
                    \"b\":   # quoted key\n\
                    \x20 c: [x, {d: y},\n\
                    \x20     z]\n\
                    \x20 'e': |\n\
                    \x20   f: not a key\n\
                    \x20   g: nor this\n\
                    \x20 h:\n\
                    \x20   - one\n\
                    \x20   # between\n\
                    \x20   - two: 2\n\
                    \x20     three: 3\n\
                    empty:\n\
                    a: 2\n\
                    last: {p: 1,\n\
                    \x20 q: 2}\n";
        let document = Document::parse(text).unwrap();
        for (path, line) in [
            ("b", 4),
            ("b.c", 5),
            ("b.c.0", 5),
            ("b.c.1.d", 5),
            ("b.c.2", 6),
            ("b.e", 7),
            ("b.h", 10),
            ("b.h.0", 11),
            ("b.h.1", 13),
            ("b.h.1.three", 14),
            ("empty", 15),
            ("a", 16),
            ("last.p", 17),
            ("last.q", 18),
        ] {
            assert_eq!(document.line_of(&address(&document.root, path)), Some(line), "{path}");
        }
    }

    #[test]
    fn a_syntax_error_names_its_line() {
        let (line, message) = Document::parse("a: 1\nb: [1, 2\nc: 3\n").map(|d| d.root).unwrap_err();
        assert!(line.is_some_and(|l| l >= 2), "{line:?} {message}");
    }
}
