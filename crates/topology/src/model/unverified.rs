//! Why data may differ although the GTIDs are equal (`docs/guides/verify.md#unverified-data`).

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Why a member's data is unverified until `verify` has compared it.
///
/// A record has it as `unverified_cause`, beside a sentence for people in `unverified`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "code", rename_all = "snake_case")]
pub enum Unverified {
    /// An older agent created the link, and did not record where the standby's data came from.
    OriginUnrecorded,
    /// The cluster kept its data when it became a standby.
    NotCloned,
    /// The standby's clone of the source was abandoned.
    CloneAbandoned,
    /// The standby replicated from a member that had a defect.
    FaultyUpstream {
        /// The member's name.
        member: String,
        /// What was wrong with it.
        defect: UpstreamDefect,
    },
    /// The standby replicated from a server that was replaced before its data could be checked.
    UpstreamReplaced,
    /// The source's primary may have writes that are not in its binary log.
    UnloggedWritesOnSource,
    /// A primary of this cluster may have writes that are not in its binary log.
    UnloggedWrites {
        /// The member's name.
        member: String,
    },
    /// What another release has recorded, to be shown and stored as it is.
    #[serde(skip)]
    Other {
        /// Its `unverified`.
        sentence: String,
        /// Its `unverified_cause`. Releases before 0.5.0 store none.
        cause: Option<Value>,
    },
}

impl fmt::Display for Unverified {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OriginUnrecorded => f.write_str("an older agent has not recorded its origin"),
            Self::NotCloned => f.write_str("it is not a clone"),
            Self::CloneAbandoned => f.write_str("its clone was given up"),
            Self::FaultyUpstream { member, defect } => {
                write!(f, "{member} {defect} while the standby replicated from it")
            }
            Self::UpstreamReplaced => {
                f.write_str("it replicated from a server that was replaced before its data could be checked")
            }
            Self::UnloggedWritesOnSource => {
                f.write_str("a session on the source turned off sql_log_bin (verify the source first)")
            }
            Self::UnloggedWrites { member } => {
                write!(f, "a session on {member} turned off sql_log_bin, as a dump does")
            }
            Self::Other { sentence, .. } => f.write_str(sentence),
        }
    }
}

/// The two fields in which a record has an `Option<Unverified>`.
#[derive(Serialize, Deserialize)]
struct Stored {
    /// The outer `None` is a missing field, and the inner one is null.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    unverified: Option<Option<String>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unverified_cause: Option<Value>,
}

fn present<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Option<String>>, D::Error> {
    Option::deserialize(deserializer).map(Some)
}

impl Stored {
    fn of(why: Option<&Unverified>) -> Self {
        let cause = match why {
            Some(Unverified::Other { cause, .. }) => cause.clone(),
            Some(known) => serde_json::to_value(known).ok(),
            None => None,
        };
        Self {
            unverified: Some(why.map(Unverified::to_string)),
            unverified_cause: cause,
        }
    }

    fn read(self) -> Option<Unverified> {
        let sentence = self.unverified.flatten()?;
        let cause = self.unverified_cause;

        // A cause with a field that we do not know must be written back whole.
        let known = cause.as_ref().and_then(|cause| Unverified::deserialize(cause).ok());
        let is_whole = |known: &Unverified| serde_json::to_value(known).ok() == cause;
        Some(known.filter(is_whole).unwrap_or(Unverified::Other { sentence, cause }))
    }
}

/// The stored form of `Topology::unverified`, which is left out if there is no suspicion.
pub(super) mod in_topology {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::{Stored, Unverified};

    pub(crate) fn serialize<S: Serializer>(why: &Option<Unverified>, serializer: S) -> Result<S::Ok, S::Error> {
        why.as_ref().map(|why| Stored::of(Some(why))).serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Unverified>, D::Error> {
        Stored::deserialize(deserializer).map(Stored::read)
    }
}

/// The stored form of `Link::unverified`, which is null if there is no suspicion. A link of 0.3.0 lacks the field.
pub(super) mod in_link {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::{Stored, Unverified};

    pub(crate) fn serialize<S: Serializer>(why: &Option<Unverified>, serializer: S) -> Result<S::Ok, S::Error> {
        Stored::of(why.as_ref()).serialize(serializer)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Unverified>, D::Error> {
        let stored = Stored::deserialize(deserializer)?;
        if stored.unverified.is_none() {
            return Ok(Some(Unverified::OriginUnrecorded));
        }
        Ok(stored.read())
    }
}

/// Why a member's data or binary log may not be its cluster's, so that a standby must not replicate from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpstreamDefect {
    /// `verify` has found rows that differ.
    RowsDiffer,
    /// It has errant transactions.
    ErrantTransactions,
    /// It may not have applied or logged every transaction.
    MissingTransactions,
}

/// Writes the words that follow the member's name.
impl fmt::Display for UpstreamDefect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::RowsDiffer => "was found to differ",
            Self::ErrantTransactions => "had errant transactions",
            Self::MissingTransactions => "may have left out transactions",
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json, to_value};

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Record {
        #[serde(flatten, with = "in_topology")]
        why: Option<Unverified>,
    }

    fn read(stored: &Value) -> Option<Unverified> {
        from_value::<Record>(stored.clone()).unwrap().why
    }

    fn write(why: Option<Unverified>) -> Value {
        to_value(Record { why }).unwrap()
    }

    #[test]
    fn each_cause_is_read_from_its_code_whatever_the_sentence_says() {
        let faulty = |defect, code| {
            let member = "db2".into();
            let stored = json!({"code": "faulty_upstream", "member": "db2", "defect": code});
            (Unverified::FaultyUpstream { member, defect }, stored)
        };
        let cases = [
            (Unverified::OriginUnrecorded, json!({"code": "origin_unrecorded"})),
            (Unverified::NotCloned, json!({"code": "not_cloned"})),
            (Unverified::CloneAbandoned, json!({"code": "clone_abandoned"})),
            faulty(UpstreamDefect::RowsDiffer, "rows_differ"),
            faulty(UpstreamDefect::ErrantTransactions, "errant_transactions"),
            faulty(UpstreamDefect::MissingTransactions, "missing_transactions"),
            (Unverified::UpstreamReplaced, json!({"code": "upstream_replaced"})),
            (
                Unverified::UnloggedWritesOnSource,
                json!({"code": "unlogged_writes_on_source"}),
            ),
            (
                Unverified::UnloggedWrites { member: "db1".into() },
                json!({"code": "unlogged_writes", "member": "db1"}),
            ),
        ];

        for (why, cause) in cases {
            let stored = json!({"unverified": why.to_string(), "unverified_cause": cause});
            assert_eq!(write(Some(why.clone())), stored);
            assert_eq!(
                read(&json!({"unverified": "reworded", "unverified_cause": cause})),
                Some(why)
            );
        }
        assert_eq!((write(None), read(&json!({}))), (json!({}), None));
    }

    #[test]
    fn the_cause_of_another_release_is_shown_and_kept() {
        for stored in [
            json!({"unverified": "it is odd"}),
            json!({"unverified": "it is odd", "unverified_cause": {"code": "newer", "table": "t"}}),
            json!({"unverified": "it is odd", "unverified_cause": {"code": "not_cloned", "table": "t"}}),
        ] {
            let why = read(&stored);
            assert_eq!(why.as_ref().unwrap().to_string(), "it is odd");
            assert_eq!(write(why), stored);
        }
    }
}
