//! A YAML tree that preserves duplicate keys, and whose keys are slices of the text, which gives their lines.
//!
//! `serde_yaml::Value` does neither, and its parse errors can quote a password.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_yaml::{Mapping, Value};

#[derive(Debug)]
pub(super) struct Node<'t> {
    /// The value. A mapping is empty here.
    pub(super) value: Value,
    /// The entries of a mapping in file order, including duplicates.
    pub(super) entries: Vec<(&'t str, Node<'t>)>,
}

/// Returns the 1-based line of `key`, which must come from a [`Node`] that was parsed from `text`.
pub(super) fn line_of(text: &str, key: &str) -> usize {
    // `key` is a slice of `text`, so the difference of their addresses is its position.
    let offset = key.as_ptr().addr() - text.as_ptr().addr();
    1 + text[..offset].matches('\n').count()
}

impl<'t> Deserialize<'t> for Node<'t> {
    fn deserialize<D: Deserializer<'t>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

/// Returns a node without entries. It never fails: the `Result` is what the visitor's methods return.
fn leaf<'t, E>(value: impl Into<Value>) -> Result<Node<'t>, E> {
    Ok(Node {
        value: value.into(),
        entries: Vec::new(),
    })
}

struct NodeVisitor;

impl<'t> Visitor<'t> for NodeVisitor {
    type Value = Node<'t>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value without a tag")
    }

    fn visit_unit<E>(self) -> Result<Node<'t>, E> {
        leaf(Value::Null)
    }

    /// Called for a document that is empty or has only comments.
    fn visit_none<E>(self) -> Result<Node<'t>, E> {
        leaf(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Node<'t>, E> {
        leaf(value)
    }

    fn visit_i64<E>(self, value: i64) -> Result<Node<'t>, E> {
        leaf(value)
    }

    fn visit_u64<E>(self, value: u64) -> Result<Node<'t>, E> {
        leaf(value)
    }

    fn visit_i128<E>(self, value: i128) -> Result<Node<'t>, E> {
        leaf(value as f64)
    }

    fn visit_u128<E>(self, value: u128) -> Result<Node<'t>, E> {
        leaf(value as f64)
    }

    fn visit_f64<E>(self, value: f64) -> Result<Node<'t>, E> {
        leaf(value)
    }

    fn visit_str<E>(self, value: &str) -> Result<Node<'t>, E> {
        leaf(value)
    }

    fn visit_seq<A: SeqAccess<'t>>(self, mut items: A) -> Result<Node<'t>, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element::<Node<'t>>()? {
            list.push(item.value);
        }
        leaf(Value::Sequence(list))
    }

    fn visit_map<A: MapAccess<'t>>(self, mut map: A) -> Result<Node<'t>, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = map.next_entry::<&'t str, Node<'t>>()? {
            entries.push(entry);
        }
        Ok(Node {
            value: Value::Mapping(Mapping::new()),
            entries,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Resolves a dotted path. The last duplicate key wins.
    fn key<'t>(node: &Node<'t>, path: &str) -> &'t str {
        let (first, rest) = path.split_once('.').unwrap_or((path, ""));
        let (name, child) = node.entries.iter().rfind(|(name, _)| *name == first).expect(first);
        if rest.is_empty() { name } else { key(child, rest) }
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
        let root: Node<'_> = serde_yaml::from_str(text).unwrap();
        for (path, line) in [
            ("b", 4),
            ("b.c", 5),
            ("b.e", 7),
            ("b.h", 10),
            ("empty", 15),
            ("a", 16),
            ("last.p", 17),
            ("last.q", 18),
        ] {
            assert_eq!(line_of(text, key(&root, path)), line, "{path}");
        }
    }

    #[test]
    fn lines_survive_multibyte_characters_and_crlf() {
        let text = "# größer × 2\r\na: é\r\nb: 1\r\n";
        assert_eq!(line_of(text, key(&serde_yaml::from_str(text).unwrap(), "b")), 3);
    }

    #[test]
    fn a_syntax_error_names_its_line() {
        let error = serde_yaml::from_str::<Node<'_>>("a: 1\nb: [1, 2\nc: 3\n").unwrap_err();
        assert!(error.location().is_some_and(|at| at.line() >= 2), "{error}");
    }
}
