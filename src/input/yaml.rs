//! Refuses YAML that would take much time or memory to read.

use std::cell::Cell;
use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use serde::de::{DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess, Visitor};

const MAX_BYTES: usize = 256 << 10;
/// The parser's time grows with the square of the nesting. Counting the brackets needs no parser.
const MAX_BRACKETS: usize = 1000;
/// Of keys and values, each time that an alias repeats them.
const MAX_NODES: usize = 10_000;

/// Reads a text file, but only as far as [`check`] needs to refuse a large one.
pub(crate) fn read(path: &Path) -> io::Result<String> {
    io::read_to_string(File::open(path)?.take(MAX_BYTES as u64 + 1))
}

/// Says which limit `text` exceeds. Invalid YAML is left to the caller's parser.
pub(crate) fn check(text: &str) -> Result<(), String> {
    if text.len() > MAX_BYTES {
        return Err(format!("is larger than {} KiB", MAX_BYTES >> 10));
    }
    if text.matches(['[', '{']).count() > MAX_BRACKETS {
        return Err(format!("has more than {MAX_BRACKETS} opening brackets"));
    }

    let size = Size::default();
    let _ = (&size).deserialize(serde_yaml::Deserializer::from_str(text));
    if size.is_too_large() {
        return Err(format!(
            "has more than {MAX_NODES} keys and values or {} KiB of text, once its aliases are expanded",
            MAX_BYTES >> 10
        ));
    }
    Ok(())
}

/// Measures a document without keeping it, and stops at the limits.
#[derive(Default)]
struct Size {
    nodes: Cell<usize>,
    bytes: Cell<usize>,
}

impl Size {
    fn is_too_large(&self) -> bool {
        self.nodes.get() > MAX_NODES || self.bytes.get() > MAX_BYTES
    }
}

impl<'t> DeserializeSeed<'t> for &Size {
    type Value = ();

    fn deserialize<D: Deserializer<'t>>(self, input: D) -> Result<(), D::Error> {
        self.nodes.update(|nodes| nodes + 1);
        if self.is_too_large() {
            return Err(D::Error::custom("too large"));
        }
        input.deserialize_any(self)
    }
}

impl<'t> Visitor<'t> for &Size {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_i128<E>(self, _: i128) -> Result<(), E> {
        Ok(())
    }

    fn visit_u128<E>(self, _: u128) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E>(self, text: &str) -> Result<(), E> {
        self.bytes.update(|bytes| bytes + text.len());
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'t>>(self, mut items: A) -> Result<(), A::Error> {
        while items.next_element_seed(self)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'t>>(self, mut entries: A) -> Result<(), A::Error> {
        while entries.next_entry_seed(self, self)?.is_some() {}
        Ok(())
    }

    /// Called for a value with a tag.
    fn visit_enum<A: EnumAccess<'t>>(self, tagged: A) -> Result<(), A::Error> {
        let ((), value) = tagged.variant_seed(self)?;
        value.newtype_variant_seed(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_limit_is_named() {
        let aliases = |anchored: &str| format!("a: &a {anchored}\nb:\n{}", "- *a\n".repeat(2000));
        let list = format!("[{}]", "1,".repeat(2000));

        for (text, limit) in [
            ("#".repeat(MAX_BYTES + 1), "larger than 256 KiB"),
            (format!("a: {}", "[".repeat(100_000)), "1000 opening brackets"),
            (aliases(&list), "aliases"),
            (format!("first: !tag 1\n{}", aliases(&list)), "aliases"),
            (aliases(&"x".repeat(100_000)), "aliases"),
        ] {
            assert!(check(&text).unwrap_err().contains(limit), "{limit}");
        }
        assert!(check(&read(Path::new("/dev/zero")).unwrap()).is_err());
    }

    #[test]
    fn ordinary_files_pass() {
        for text in [
            include_str!("../../agent.yaml.example"),
            "a: &tls {b: c}\nd: *tls",
            "",
            "a: [1",
        ] {
            assert_eq!(check(text), Ok(()));
        }
    }
}
