//! One member's version of an object, and how it relates to another's.

use serde::Serialize;

/// How one version of an object differs from another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, strum::Display, strum::EnumString)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Kind {
    /// A definition or an account differs. No row is affected.
    Definition,
    /// It has all rows of the other, and more.
    ExtraRows,
    /// The other has all its rows, and more.
    MissingRows,
    /// Each may have rows that the other lacks.
    ChangedRows,
}

impl Kind {
    /// Returns the kind of an object that differs in both ways.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        match (self, other) {
            (Self::Definition, kind) | (kind, Self::Definition) => kind,
            _ if self == other => self,
            _ => Self::ChangedRows,
        }
    }

    /// Returns the same difference as seen from the other side.
    fn reversed(self) -> Self {
        match self {
            Self::ExtraRows => Self::MissingRows,
            Self::MissingRows => Self::ExtraRows,
            kind => kind,
        }
    }
}

/// How a member differs from the source of a comparison in one object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deviation {
    /// How the member's version differs from the source's.
    pub kind: Kind,
    /// Identifies the difference. It is new in each comparison, and the same on members that differ in the same way.
    pub id: u64,
}

impl Deviation {
    /// Combines two deviations that are recorded under one name.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self {
            kind: self.kind.and(other.kind),
            id: self.id.wrapping_add(other.id),
        }
    }

    /// Returns the token for `topology`, given the source's. Its form is `ID:KIND:ID OF THE SOURCE'S VARIANT`.
    pub(super) fn token(self, source: Option<&String>) -> String {
        format!("{:016x}:{}:{}", self.id, self.kind, Variant::parse(source).id)
    }
}

/// A parsed token. A member without one has the original variant, whose `id` is empty.
struct Variant<'a> {
    id: &'a str,
    /// How it differs from `base`.
    kind: Kind,
    /// The id of the variant with which it was compared. `None` for the original variant.
    base: Option<&'a str>,
}

impl<'a> Variant<'a> {
    /// Parses the result of [`Deviation::token`]. A missing or unknown kind counts as [`Kind::ChangedRows`].
    fn parse(token: Option<&'a String>) -> Self {
        let mut parts = token.map_or("", String::as_str).split(':');
        let id = parts.next().unwrap_or_default();
        let kind = parts
            .next()
            .and_then(|kind| kind.parse().ok())
            .unwrap_or(Kind::ChangedRows);
        Self {
            id,
            kind,
            base: parts.next(),
        }
    }
}

/// Returns how the variant with the token `one` differs from `other`, or `None` if they are the same.
pub(super) fn relation(one: Option<&String>, other: Option<&String>) -> Option<Kind> {
    if one == other {
        return None;
    }

    let one = Variant::parse(one);
    let other = Variant::parse(other);

    // One of them was compared directly with the other.
    if one.base == Some(other.id) {
        return Some(one.kind);
    }
    if other.base == Some(one.id) {
        return Some(other.kind.reversed());
    }

    // Both were compared with the same third variant.
    if one.base == other.base {
        return Some(one.kind.and(other.kind.reversed()));
    }

    // A definition is never recorded under the same name as rows.
    if one.kind == Kind::Definition || other.kind == Kind::Definition {
        return Some(Kind::Definition);
    }

    // Nothing relates the two, so each may have rows that the other lacks.
    Some(Kind::ChangedRows)
}
