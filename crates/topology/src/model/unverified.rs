//! Why data may differ although the GTIDs are equal (`docs/guides/verify.md#unverified-data`).

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Why a member's data is unverified until `verify` has compared it.
///
/// ZooKeeper stores the sentence that `Display` writes, because older agents show it to the operator as it is.
#[derive(Debug, Clone, PartialEq, Eq)]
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
    /// A cause that another version of the agent has recorded.
    Unknown(String),
}

impl Unverified {
    /// Returns the cause that is stored as `sentence`. Storing the result gives the same sentence again.
    fn from_stored(sentence: String) -> Self {
        let mut candidates = vec![
            Self::OriginUnrecorded,
            Self::NotCloned,
            Self::CloneAbandoned,
            Self::UpstreamReplaced,
            Self::UnloggedWritesOnSource,
        ];

        if let Some(rest) = sentence.strip_prefix(UNLOGGED_WRITES_PREFIX)
            && let Some(member) = rest.strip_suffix(UNLOGGED_WRITES_SUFFIX)
        {
            let member = member.to_owned();
            candidates.push(Self::UnloggedWrites { member });
        }

        for defect in UpstreamDefect::ALL {
            if let Some((member, _)) = sentence.rsplit_once(&format!(" {defect} ")) {
                let member = member.to_owned();
                candidates.push(Self::FaultyUpstream { member, defect });
            }
        }

        let known = candidates.into_iter().find(|cause| cause.to_string() == sentence);
        known.unwrap_or(Self::Unknown(sentence))
    }
}

const UNLOGGED_WRITES_PREFIX: &str = "a session on ";
const UNLOGGED_WRITES_SUFFIX: &str = " turned off sql_log_bin, as a dump does";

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
            Self::UnloggedWrites { member } => write!(f, "{UNLOGGED_WRITES_PREFIX}{member}{UNLOGGED_WRITES_SUFFIX}"),
            Self::Unknown(sentence) => f.write_str(sentence),
        }
    }
}

impl Serialize for Unverified {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Unverified {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(Self::from_stored)
    }
}

/// Why a member's data or binary log may not be its cluster's, so that a standby must not replicate from it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpstreamDefect {
    /// `verify` has found rows that differ.
    RowsDiffer,
    /// It has errant transactions.
    ErrantTransactions,
    /// It may not have applied or logged every transaction.
    MissingTransactions,
}

impl UpstreamDefect {
    const ALL: [Self; 3] = [Self::RowsDiffer, Self::ErrantTransactions, Self::MissingTransactions];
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

    use super::{Unverified, UpstreamDefect};

    #[test]
    fn each_cause_is_stored_as_a_sentence() {
        let faulty = |defect| Unverified::FaultyUpstream {
            member: "db2".into(),
            defect,
        };
        let cases = [
            (
                Unverified::OriginUnrecorded,
                "an older agent has not recorded its origin",
            ),
            (Unverified::NotCloned, "it is not a clone"),
            (Unverified::CloneAbandoned, "its clone was given up"),
            (
                faulty(UpstreamDefect::RowsDiffer),
                "db2 was found to differ while the standby replicated from it",
            ),
            (
                faulty(UpstreamDefect::ErrantTransactions),
                "db2 had errant transactions while the standby replicated from it",
            ),
            (
                faulty(UpstreamDefect::MissingTransactions),
                "db2 may have left out transactions while the standby replicated from it",
            ),
            (
                Unverified::UpstreamReplaced,
                "it replicated from a server that was replaced before its data could be checked",
            ),
            (
                Unverified::UnloggedWritesOnSource,
                "a session on the source turned off sql_log_bin (verify the source first)",
            ),
            (
                Unverified::UnloggedWrites { member: "db1".into() },
                "a session on db1 turned off sql_log_bin, as a dump does",
            ),
            (
                Unverified::Unknown("db2 was found to differ twice".into()),
                "db2 was found to differ twice",
            ),
        ];

        for (cause, sentence) in cases {
            assert_eq!(to_value(&cause).unwrap(), json!(sentence));
            assert_eq!(from_value::<Unverified>(json!(sentence)).unwrap(), cause);
        }
    }
}
