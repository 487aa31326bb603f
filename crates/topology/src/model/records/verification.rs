//! The results of `verify`, which are part of `topology`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::serde_helpers::is_false;
use crate::model::time::Wall;
use crate::model::unknown::UnknownFields;

/// Maps a database object to a token that stands for its contents, and reveals none of its data.
///
/// The key for rows is `schema.table` or `schema`. For anything else it is `NAME (KIND)`. Two members differ in an
/// object if their tokens differ, or if only one of them has a token.
pub type Variants = BTreeMap<String, String>;

/// What is known about the data of one member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Verification {
    /// The server that was compared.
    pub server_uuid: String,
    /// When the last comparison of all its data began. `None` if only parts have been compared.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub at: Option<Wall>,
    /// Its variant of each object that differs between members, or from a standby's source.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub variants: Variants,
    /// The objects in which an operator has accepted that it differs.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub accepted: BTreeSet<String>,
    /// The time at which the member had the primary's data, apart from `variants`, as proven by a clone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copied_at: Option<Wall>,
    /// The clone that its data came from, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clone: Option<CloneOrigin>,
    /// It may have writes that the GTIDs do not show, and has been neither compared nor cloned since.
    #[serde(skip_serializing_if = "is_false")]
    pub may_have_unlogged_writes: bool,
    /// When its last comparison ceased to be proof, unless a complete one has begun since. That happens when it fails as
    /// the primary, has an unlogged session as a replica, or has a difference in its rows cleared by a partial comparison.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outdated_at: Option<Wall>,
    /// Its applier has met a data conflict, and no complete comparison has begun since.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conflict: Option<Conflict>,
    /// The fields of other releases.
    #[serde(flatten)]
    pub unknown: UnknownFields,
}

impl Verification {
    /// Identifies the server from which this one descends through clones. That may be itself.
    #[must_use]
    pub fn origin(&self) -> &str {
        self.clone.as_ref().map_or(&self.server_uuid, |clone| &clone.origin)
    }
}

/// The clone that a member's data came from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloneOrigin {
    /// The donor's [`Verification::origin`].
    pub origin: String,
    /// When the clone began.
    pub began: Wall,
    /// The fields of other releases.
    #[serde(flatten)]
    pub unknown: UnknownFields,
}

/// The data conflicts of a member's applier: a row that it should change was missing, or one that it should insert was
/// there.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Conflict {
    /// When the latest one happened.
    pub at: Wall,
    /// The affected tables, as far as they are known. Each is `schema.table`.
    pub tables: BTreeSet<String>,
    /// The fields of other releases.
    #[serde(flatten)]
    pub unknown: UnknownFields,
}

/// How far an automatic comparison of all data has come, so that another process can continue it.
///
/// A pass takes the tables in the order of their names. It begins after the last table of an abandoned pass and wraps
/// around, so that every table gets its turn however often a suspicion starts a new pass.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pass {
    /// When it began.
    pub began: Wall,
    /// The `server_uuid` of each server that takes part, with the schemas and tables that could not be compared there.
    /// Empty if the pass is abandoned.
    pub servers: BTreeMap<String, BTreeSet<String>>,
    /// The table that was read last, as `schema.table`.
    pub last: String,
    /// How many tables it has read.
    pub done: usize,
    /// A checksum of their names. It changes if an unread table is renamed to lie among them.
    pub checksum: u32,
    /// It has read every table, apart from those in `servers`.
    pub has_read_all: bool,
    /// The fields of other releases.
    #[serde(flatten)]
    pub unknown: UnknownFields,
}
