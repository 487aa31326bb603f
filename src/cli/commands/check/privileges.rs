//! Checks the privileges of the agent's account.

use super::report::{QUERY_TIMEOUT, RUN_GRANTS, Report, Verdict};
use crate::config::Config;
use crate::mysql::admin::grants::{self, Grants};
use crate::mysql::connection::LazyConnection;

/// A privilege on `*.*`, and what it is needed for.
struct Privilege {
    /// Any of these is enough: the name has changed, or another one covers it.
    one_of: &'static [&'static str],
    /// [`Verdict::Fail`] if a guarantee depends on the privilege.
    severity: Verdict,
    purpose: &'static str,
}

const fn must(one_of: &'static [&'static str], purpose: &'static str) -> Privilege {
    Privilege { one_of, severity: Verdict::Fail, purpose }
}

const fn should(one_of: &'static [&'static str], purpose: &'static str) -> Privilege {
    Privilege { one_of, severity: Verdict::Warn, purpose }
}

/// The global privileges in `packaging/grants.sql`, except those for eviction ([`eviction_privileges`]).
const GLOBAL: &[Privilege] = &[
    must(&["RELOAD"], "reset replication during a promotion"),
    must(&["PROCESS"], "distinguish a semi-sync wait from a hung server"),
    must(&["REPLICATION CLIENT"], "read the replication status"),
    must(&["REPLICATION SLAVE"], "list connected replicas"),
    must(&["REPLICATION_SLAVE_ADMIN"], "start, stop and configure replication"),
    must(&["SYSTEM_VARIABLES_ADMIN"], "enable and disable writes"),
    must(&["PERSIST_RO_VARIABLES_ADMIN"], "persist skip_replica_start"),
    must(&["CONNECTION_ADMIN"], "kill sessions that block fencing and stay connected in offline_mode"),
    must(&["SESSION_VARIABLES_ADMIN", "SYSTEM_VARIABLES_ADMIN"], "distinguish a full disk from a semi-sync wait"),
    should(&["SYSTEM_USER"], "kill privileged sessions instead of mysqld when fencing"),
    should(&["EVENT"], "enable replicated events on a new primary"),
    // Before 8.2, `grants.sql` gives SUPER. Its earlier versions gave SET_USER_ID.
    should(&["SET_ANY_DEFINER", "SET_USER_ID", "SUPER"], "enable events of other definers on a new primary"),
    should(&["SHUTDOWN"], "restart mysqld after a clone"),
    should(&["BACKUP_ADMIN"], "enable events on a new primary, and use this server as a clone donor"),
    should(&["CLONE_ADMIN"], "rebuild this server with a clone"),
];

/// The privileges needed on `heartbeat.schema`.
const ON_HEARTBEAT: &[(&str, Verdict, &str)] = &[
    ("SELECT", Verdict::Fail, "read the heartbeat to measure lag"),
    ("INSERT", Verdict::Fail, "write the heartbeat"),
    ("UPDATE", Verdict::Warn, "write the heartbeat in future versions"),
    ("DELETE", Verdict::Fail, "write the heartbeat"),
    ("CREATE", Verdict::Fail, "create the heartbeat table"),
    ("ALTER", Verdict::Warn, "upgrade the heartbeat table"),
    ("DROP", Verdict::Warn, "drop the heartbeat schema in 'leave'"),
];

/// Returns the worst verdict and a description of each missing privilege.
fn missing(grants: &Grants, schema: &str) -> (Verdict, Vec<String>) {
    let performance_schema = ("SELECT", Verdict::Fail, "find sessions that block fencing");
    let global = GLOBAL
        .iter()
        .filter(|privilege| !privilege.one_of.iter().any(|name| grants.has(name)))
        .map(|privilege| (privilege.severity, format!("{} (to {})", privilege.one_of.join(" or "), privilege.purpose)));
    let on = |schema: &str, (name, verdict, purpose): (&str, Verdict, &str)| {
        (!grants.has_on(schema, name)).then(|| (verdict, format!("{name} ON {schema}.* (to {purpose})")))
    };
    let local = ON_HEARTBEAT.iter().filter_map(|privilege| on(schema, *privilege));
    let mut all: Vec<(Verdict, String)> =
        global.chain(local).chain(on("performance_schema", performance_schema)).collect();
    all.sort_by_key(|(verdict, _)| std::cmp::Reverse(*verdict));
    let worst = all.first().map_or(Verdict::Pass, |(verdict, _)| *verdict);
    (worst, all.into_iter().map(|(_, descriptions)| descriptions).collect())
}

pub(super) async fn privileges(config: &Config, conn: &mut LazyConnection, report: &mut Report) {
    let grants = match grants::of_session(conn, QUERY_TIMEOUT).await {
        Ok(grants) => grants,
        Err(error) => return report.fail("privileges", error, RUN_GRANTS),
    };
    let (verdict, missing) = missing(&grants, &config.heartbeat.schema);
    let message = match missing.is_empty() {
        true => "the agent's account has all required privileges".to_owned(),
        false => format!("missing privileges: {}", missing.join("; ")),
    };
    report.add("privileges", verdict, message, RUN_GRANTS);
    eviction_privileges(&grants, report);
}

/// Checks the privileges for eviction. Without them, an unreachable member stays in the sync set.
fn eviction_privileges(grants: &Grants, report: &mut Report) {
    let mut missing: Vec<&str> =
        ["CREATE USER", "SYSTEM_USER", "CONNECTION_ADMIN"].into_iter().filter(|name| !grants.has(name)).collect();
    if !grants.has("SYSTEM_VARIABLES_ADMIN") && !grants.has("SESSION_VARIABLES_ADMIN") {
        missing.push("SESSION_VARIABLES_ADMIN");
    }
    if !grants.reads("mysql", "user", &["User", "Host", "account_locked"]) {
        missing.push("SELECT (User, Host, account_locked) ON mysql.user");
    }
    let message = if missing.is_empty() {
        "the agent has the privileges to evict a replica from the sync set".to_owned()
    } else {
        format!("missing privileges to evict a replica from the sync set: {}", missing.join(", "))
    };
    report.should("shut-out-privileges", missing.is_empty(), message, RUN_GRANTS);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all() -> Vec<String> {
        vec![
            "GRANT RELOAD, SHUTDOWN, PROCESS, REPLICATION SLAVE, REPLICATION CLIENT, EVENT ON *.* TO `a`@`%`"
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
        let without =
            |name: &str| missing(&Grants::of(all().into_iter().map(|line| line.replace(name, "USAGE"))), "ha");
        for (name, verdict) in [("EVENT", Verdict::Warn), ("SYSTEM_USER", Verdict::Warn), ("PROCESS", Verdict::Fail)] {
            let (actual, descriptions) = without(name);
            assert!(
                actual == verdict && descriptions.len() == 1 && descriptions[0].starts_with(name),
                "{name}: {descriptions:?}"
            );
        }
        let (verdict, descriptions) = without("SYSTEM_VARIABLES_ADMIN");
        assert_eq!((verdict, descriptions.len()), (Verdict::Fail, 2), "{descriptions:?}");
        let (verdict, descriptions) = missing(&Grants::of(all()), "elsewhere");
        assert!(verdict == Verdict::Fail && descriptions[0].starts_with("SELECT ON elsewhere.*"), "{descriptions:?}");
    }
}
