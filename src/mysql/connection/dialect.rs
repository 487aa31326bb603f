//! Differences between MySQL versions, and detection of unsupported servers.
//!
//! MySQL and Percona Server are supported from 8.0.26, the first release with source/replica terminology throughout,
//! including 8.4 and 9.x. MariaDB has incompatible GTIDs. Group Replication manages roles itself and would conflict.

use std::fmt;

use mysql_ha_core::model::message::Message;

/// `@@version`, compared by its numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version(pub u16, pub u16, pub u16);

impl Version {
    pub(crate) const OLDEST: Version = Version(8, 0, 26);

    /// Reads `8.0.36-28.1`, `9.7.4`, `8.4.0-commercial`.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.split(|c: char| !c.is_ascii_digit()).map(str::parse);
        let major = numbers.next()?.ok()?;
        let minor = numbers.next()?.ok()?;
        let patch = numbers.next()?.ok()?;
        Some(Self(major, minor, patch))
    }

    /// Returns the statement that shows the binlog position. 8.2 added the new form, and 8.4 removed the old one.
    #[must_use]
    pub(crate) fn binary_log_status(self) -> &'static str {
        if self >= Version(8, 2, 0) {
            "SHOW BINARY LOG STATUS"
        } else {
            "SHOW MASTER STATUS"
        }
    }

    /// Returns the statement that deletes the binary logs and the GTIDs. It was renamed in the same versions.
    #[must_use]
    pub(crate) fn reset_binary_logs(self) -> &'static str {
        if self >= Version(8, 2, 0) {
            "RESET BINARY LOGS AND GTIDS"
        } else {
            "RESET MASTER"
        }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.0, self.1, self.2)
    }
}

/// Which of the two generations of semi-sync plugins a server has loaded; their variables are named after them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SemiSync {
    /// `rpl_semi_sync_source`, `rpl_semi_sync_replica`: since 8.0.26, the only one in 9.x.
    New,
    /// `rpl_semi_sync_master`, `rpl_semi_sync_slave`.
    Old,
}

impl SemiSync {
    /// The prefix of the source side's variables and status.
    #[must_use]
    pub(crate) fn source(self) -> &'static str {
        match self {
            Self::New => "rpl_semi_sync_source",
            Self::Old => "rpl_semi_sync_master",
        }
    }

    /// The prefix of the replica side's variables and status.
    #[must_use]
    pub(crate) fn replica(self) -> &'static str {
        match self {
            Self::New => "rpl_semi_sync_replica",
            Self::Old => "rpl_semi_sync_slave",
        }
    }

    /// What the source side's variables call a replica.
    #[must_use]
    pub(crate) fn replica_term(self) -> &'static str {
        match self {
            Self::New => "replica",
            Self::Old => "slave",
        }
    }
}

/// The properties that determine whether a server is supported.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Flavor {
    /// `@@version`.
    pub version: String,
    /// `@@version_comment`.
    pub comment: String,
    /// `@@gtid_mode`.
    pub gtid_mode: String,
    /// Member of a replication group that is not OFFLINE.
    pub group_member: bool,
}

impl Flavor {
    pub(crate) fn is_mariadb(&self) -> bool {
        [&self.version, &self.comment]
            .iter()
            .any(|text| text.to_ascii_lowercase().contains("mariadb"))
    }

    /// Returns why the server is unsupported, with a hint, or `None` if it is supported.
    pub(crate) fn unsupported(&self) -> Option<Message> {
        let version = &self.version;
        if self.is_mariadb() {
            let problem = Message::new(format!("MariaDB ({version}) is not supported"));
            return Some(problem.with_hint("point mysql.* to a MySQL server"));
        }

        if Version::parse(version).is_none_or(|version| version < Version::OLDEST) {
            let problem = Message::new(format!("MySQL {version} is older than {}", Version::OLDEST));
            return Some(problem.with_hint("upgrade the server"));
        }

        if self.group_member {
            let hint = "run STOP GROUP_REPLICATION and set up asynchronous replication, or remove the agent";
            return Some(Message::new("Group Replication is not supported").with_hint(hint));
        }

        if self.gtid_mode != "ON" {
            let hint = "set enforce_gtid_consistency=ON and gtid_mode=ON on all servers \
                        (online: step through OFF_PERMISSIVE, ON_PERMISSIVE, ON)";
            return Some(Message::new(format!("gtid_mode is {}", self.gtid_mode)).with_hint(hint));
        }

        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn good() -> Flavor {
        Flavor {
            version: "8.0.36-28.1".into(),
            comment: "Percona Server (GPL)".into(),
            gtid_mode: "ON".into(),
            ..Flavor::default()
        }
    }

    #[test]
    fn versions_are_compared_by_number() {
        assert!(Version::parse("8.0.26").unwrap() < Version::parse("8.0.100-x").unwrap());
        assert!(Version::parse("8.4.0-commercial").unwrap() < Version::parse("9.7.4").unwrap());
        assert_eq!(Version::parse("unknown"), None);
        assert_eq!(Version(8, 0, 40).binary_log_status(), "SHOW MASTER STATUS");
        assert_eq!(Version(9, 7, 4).binary_log_status(), "SHOW BINARY LOG STATUS");
    }

    #[test]
    fn unsupported_servers_get_a_hint() {
        assert_eq!(good().unsupported(), None);
        let cases = [
            (
                Flavor {
                    version: "11.4.2-MariaDB".into(),
                    ..good()
                },
                "MariaDB",
            ),
            (
                Flavor {
                    version: "8.0.25".into(),
                    ..good()
                },
                "upgrade",
            ),
            (
                Flavor {
                    version: "?".into(),
                    ..good()
                },
                "upgrade",
            ),
            (
                Flavor {
                    group_member: true,
                    ..good()
                },
                "STOP GROUP_REPLICATION",
            ),
            (
                Flavor {
                    gtid_mode: "OFF_PERMISSIVE".into(),
                    ..good()
                },
                "gtid_mode=ON",
            ),
        ];
        for (flavor, part) in cases {
            let text = flavor.unsupported().unwrap().to_string();
            assert!(text.contains(part), "{text}");
        }
    }
}
