//! What we tell an operator: a statement, and hints on what to do about it.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A statement and its hints. They stay separate until the message is printed or stored.
///
/// In ZooKeeper, state files and JSON output, a message is one string: `text; hint: first; hint: second`. `Display`
/// writes the same. To put a message inside another, use [`Self::context`] or [`Self::and`], not `format!`.
#[derive(Clone, Default, Eq, thiserror::Error)]
pub struct Message {
    text: String,
    hints: Vec<String>,
}

impl Message {
    /// Precedes each hint in the one-line form.
    pub const HINT_SEPARATOR: &str = "; hint: ";

    /// Returns a message without hints.
    pub fn new(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            hints: Vec::new(),
        }
    }

    /// Adds a hint, unless it is empty or the message already has it.
    #[must_use]
    pub fn with_hint(mut self, hint: impl Into<String>) -> Self {
        let hint = hint.into();
        if !hint.is_empty() && !self.hints.contains(&hint) {
            self.hints.push(hint);
        }
        self
    }

    /// Says what the message is about, such as a member or an operation: `subject: text`.
    #[must_use]
    pub fn context(self, subject: impl fmt::Display) -> Self {
        self.map_text(|text| format!("{subject}: {text}"))
    }

    /// Builds a longer sentence around the text, and keeps the hints.
    #[must_use]
    pub fn map_text(self, build: impl FnOnce(&str) -> String) -> Self {
        Self {
            text: build(&self.text),
            hints: self.hints,
        }
    }

    /// Appends another message: `text; other text`, with the hints of both.
    #[must_use]
    pub fn and(self, other: impl Into<Self>) -> Self {
        let other = other.into();

        let mut joined = self.map_text(|text| format!("{text}; {}", other.text));
        for hint in other.hints {
            joined = joined.with_hint(hint);
        }
        joined
    }

    /// Joins messages as [`Self::and`] does. Returns `None` if there are none.
    pub fn merge(messages: impl IntoIterator<Item = Self>) -> Option<Self> {
        messages.into_iter().reduce(Self::and)
    }

    /// Returns the statement without its hints.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns the hints, in the order in which they were added.
    pub fn hints(&self) -> &[String] {
        &self.hints
    }

    /// Returns whether the message says nothing.
    pub fn is_empty(&self) -> bool {
        self.text.is_empty() && self.hints.is_empty()
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)?;
        for hint in &self.hints {
            write!(f, "{}{hint}", Self::HINT_SEPARATOR)?;
        }
        Ok(())
    }
}

impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.to_string(), f)
    }
}

/// Compares the one-line forms. A record must equal its stored copy, even if a text quotes the separator. Otherwise an
/// agent would write it again and again.
impl PartialEq for Message {
    fn eq(&self, other: &Self) -> bool {
        self.to_string() == other.to_string()
    }
}

impl From<String> for Message {
    fn from(text: String) -> Self {
        Self::new(text)
    }
}

impl From<&str> for Message {
    fn from(text: &str) -> Self {
        Self::new(text)
    }
}

impl Serialize for Message {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Message {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let line = String::deserialize(deserializer)?;
        let mut parts = line.split(Self::HINT_SEPARATOR).map(str::to_owned);

        Ok(Self {
            text: parts.next().unwrap_or_default(),
            hints: parts.collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Message;

    #[test]
    fn hints_follow_all_statements_and_appear_once() {
        let messages = [
            Message::new("a").with_hint("x").context("db1"),
            Message::new("b").with_hint("x"),
            Message::new("c").with_hint("y"),
        ];

        let merged = Message::merge(messages).unwrap();
        assert_eq!(merged.to_string(), "db1: a; b; c; hint: x; hint: y");
        assert_eq!(Message::merge([]), None);
    }

    #[test]
    fn a_message_is_stored_as_one_string() {
        let message = Message::new("a; b").with_hint("x; y").with_hint("z");

        let json = serde_json::to_string(&message).unwrap();
        assert_eq!(json, r#""a; b; hint: x; y; hint: z""#);
        assert_eq!(serde_json::from_str::<Message>(&json).unwrap().hints(), ["x; y", "z"]);
    }

    #[test]
    fn a_message_equals_its_stored_copy_whatever_it_quotes() {
        let message = Message::new("the hook printed 'no; hint: later'");

        let json = serde_json::to_string(&message).unwrap();
        assert_eq!(serde_json::from_str::<Message>(&json).unwrap(), message);
    }
}
