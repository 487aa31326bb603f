//! Checks the privileges of the agent's account.

use super::report::Verdict::{Fail, Warn};
use super::report::{RUN_GRANTS, Report, Verdict};
use crate::config::Config;
use crate::mysql::admin::grants::Grants;
use crate::mysql::connection::error::MysqlError;

/// The privilege's name, [`Fail`] if a guarantee depends on it, and what it is needed for. Of several names one is
/// enough: the name has changed, or another privilege covers it.
type Privilege = (&'static str, Verdict, &'static str);

/// The global privileges in `packaging/grants.sql`, except those for eviction ([`eviction_privileges`]).
const GLOBAL: &[Privilege] = &[
    ("RELOAD", Fail, "reset replication during a promotion"),
    ("PROCESS", Fail, "distinguish a semi-sync wait from a hung server"),
    ("REPLICATION CLIENT", Fail, "read the replication status"),
    ("REPLICATION SLAVE", Fail, "list connected replicas"),
    ("REPLICATION_SLAVE_ADMIN", Fail, "start, stop and configure replication"),
    ("SYSTEM_VARIABLES_ADMIN", Fail, "enable and disable writes"),
    ("PERSIST_RO_VARIABLES_ADMIN", Fail, "persist skip_replica_start"),
    (
        "CONNECTION_ADMIN",
        Fail,
        "kill sessions that block fencing and stay connected in offline_mode",
    ),
    (
        "SESSION_VARIABLES_ADMIN or SYSTEM_VARIABLES_ADMIN",
        Fail,
        "distinguish a full disk from a semi-sync wait",
    ),
    (
        "SYSTEM_USER",
        Warn,
        "kill privileged sessions instead of mysqld when fencing",
    ),
    ("EVENT", Warn, "enable replicated events on a new primary"),
    // Before 8.2, `grants.sql` gives SUPER. Its earlier versions gave SET_USER_ID.
    (
        "SET_ANY_DEFINER or SET_USER_ID or SUPER",
        Warn,
        "enable events of other definers on a new primary",
    ),
    ("SHUTDOWN", Warn, "restart mysqld after a clone"),
    (
        "BACKUP_ADMIN",
        Warn,
        "enable events on a new primary, and use this server as a clone donor",
    ),
    ("CLONE_ADMIN", Warn, "rebuild this server with a clone"),
    ("SELECT", Warn, "compare rows in 'verify'"),
    ("TRIGGER", Warn, "compare triggers in 'verify'"),
];

/// The privileges needed on `heartbeat.schema`.
const ON_HEARTBEAT: &[Privilege] = &[
    ("SELECT", Fail, "read the heartbeat to measure lag"),
    ("INSERT", Fail, "write the heartbeat"),
    ("UPDATE", Warn, "write the heartbeat in future versions"),
    ("DELETE", Fail, "write the heartbeat"),
    ("CREATE", Fail, "create the heartbeat table"),
    ("ALTER", Warn, "upgrade the heartbeat table"),
    ("DROP", Warn, "drop the heartbeat schema in 'leave'"),
];

/// The privileges needed on `performance_schema`.
const ON_PERFORMANCE_SCHEMA: &[Privilege] = &[("SELECT", Fail, "find sessions that block fencing")];

/// Returns the worst verdict and a description of each missing privilege, the most serious first.
pub(crate) fn missing(grants: &Grants, heartbeat_schema: &str) -> (Verdict, Vec<String>) {
    let mut missing = Vec::new();
    for &(names, verdict, purpose) in GLOBAL {
        let is_granted = names.split(" or ").any(|name| grants.has(name));
        if !is_granted {
            missing.push((verdict, format!("{names} (to {purpose})")));
        }
    }

    for (schema, privileges) in [
        (heartbeat_schema, ON_HEARTBEAT),
        ("performance_schema", ON_PERFORMANCE_SCHEMA),
    ] {
        for &(name, verdict, purpose) in privileges {
            if !grants.has_on(schema, name) {
                missing.push((verdict, format!("{name} ON {schema}.* (to {purpose})")));
            }
        }
    }

    missing.sort_by_key(|(verdict, _)| std::cmp::Reverse(*verdict));
    let worst = missing.first().map_or(Verdict::Pass, |(verdict, _)| *verdict);
    let descriptions = missing.into_iter().map(|(_, description)| description).collect();
    (worst, descriptions)
}

/// Reports the privileges that the agent's account lacks, or the error with which reading its `grants` has failed.
pub(super) fn privileges(config: &Config, report: &mut Report, grants: &Result<Grants, MysqlError>) {
    let grants = match grants {
        Ok(grants) => grants,
        Err(error) => return report.fail("privileges", error.message(), RUN_GRANTS),
    };

    let (verdict, missing) = missing(grants, &config.heartbeat.schema);
    let message = if missing.is_empty() {
        "the agent's account has all required privileges".to_owned()
    } else {
        format!("missing privileges: {}", missing.join("; "))
    };
    report.add("privileges", verdict, message, RUN_GRANTS);

    eviction_privileges(grants, report);
}

/// Checks the privileges for eviction. Without them, an unreachable member stays in the sync set.
fn eviction_privileges(grants: &Grants, report: &mut Report) {
    let mut missing: Vec<&str> = ["CREATE USER", "SYSTEM_USER", "CONNECTION_ADMIN"]
        .into_iter()
        .filter(|name| !grants.has(name))
        .collect();
    if !grants.has("SYSTEM_VARIABLES_ADMIN") && !grants.has("SESSION_VARIABLES_ADMIN") {
        missing.push("SESSION_VARIABLES_ADMIN");
    }
    if !grants.reads("mysql", "user", &["User", "Host", "account_locked"]) {
        missing.push("SELECT (User, Host, account_locked) ON mysql.user");
    }

    let message = if missing.is_empty() {
        "the agent has the privileges to evict a replica from the sync set".to_owned()
    } else {
        format!(
            "missing privileges to evict a replica from the sync set: {}",
            missing.join(", ")
        )
    };
    report.should("shut-out-privileges", missing.is_empty(), message, RUN_GRANTS);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all() -> Vec<String> {
        vec![
            "GRANT RELOAD, SHUTDOWN, PROCESS, REPLICATION SLAVE, REPLICATION CLIENT, EVENT, SELECT, TRIGGER ON *.* TO `a`@`%`"
                .to_owned(),
            "GRANT BACKUP_ADMIN,CLONE_ADMIN,CONNECTION_ADMIN,PERSIST_RO_VARIABLES_ADMIN,REPLICATION_SLAVE_ADMIN,\
             SET_USER_ID,SYSTEM_USER,SYSTEM_VARIABLES_ADMIN ON *.* TO `a`@`%`"
                .to_owned(),
            "GRANT SELECT, INSERT, UPDATE, DELETE, CREATE, DROP, ALTER ON `ha`.* TO `a`@`%`".to_owned(),
            "GRANT SELECT ON `performance_schema`.* TO `a`@`%`".to_owned(),
        ]
    }

    #[test]
    fn missing_safety_privileges_fail_and_others_warn() {
        assert_eq!(missing(&Grants::of(all()), "ha"), (Verdict::Pass, vec![]));
        let with_super = all().into_iter().map(|line| line.replace("SET_USER_ID", "SUPER"));
        assert_eq!(missing(&Grants::of(with_super), "ha"), (Verdict::Pass, vec![]));
        let without = |name: &str| {
            missing(
                &Grants::of(all().into_iter().map(|line| line.replace(name, "USAGE"))),
                "ha",
            )
        };
        for (name, verdict) in [
            ("EVENT", Verdict::Warn),
            ("SYSTEM_USER", Verdict::Warn),
            ("PROCESS", Verdict::Fail),
        ] {
            let (actual, descriptions) = without(name);
            assert!(
                actual == verdict && descriptions.len() == 1 && descriptions[0].starts_with(name),
                "{name}: {descriptions:?}"
            );
        }
        let (verdict, descriptions) = without("SYSTEM_VARIABLES_ADMIN");
        assert_eq!((verdict, descriptions.len()), (Verdict::Fail, 2), "{descriptions:?}");
        let (verdict, descriptions) = missing(&Grants::of(all()), "elsewhere");
        assert!(
            verdict == Verdict::Fail && descriptions[0].starts_with("INSERT ON elsewhere.*"),
            "{descriptions:?}"
        );
    }
}
