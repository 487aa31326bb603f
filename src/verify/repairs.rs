//! The smallest repair for each difference that affects no rows. Each is a statement for the source, so it replicates.

use crate::mysql::checksum::catalog::{self, Object};
use crate::mysql::connection::identifier;

/// Which servers have an object that differs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Presence {
    OnlySource,
    OnlyMember,
    Both,
}

/// Returns the hint for an object in `schema`, which is `None` for accounts and schemas.
pub(super) fn hint(object: &Object, schema: Option<&str>, presence: Presence, source: &str, member: &str) -> String {
    if object.kind == "account" {
        return for_account(object, presence, source, member);
    }

    let kind = object.kind.to_uppercase();
    let name = match schema {
        Some(schema) => format!("{}.{}", identifier(schema), identifier(&object.name)),
        None => identifier(&object.name),
    };

    match (presence, object.kind.as_str()) {
        (Presence::OnlyMember, _) => {
            format!("if it is not needed, drop it everywhere: run on {source}: DROP {kind} IF EXISTS {name}")
        }
        (Presence::OnlySource, "table" | "schema") => {
            format!("run what SHOW CREATE {kind} {name} prints on {source}, with IF NOT EXISTS")
        }
        // Every server would run a replicated ALTER TABLE, and it would fail on one side.
        (_, "table") => format!(
            "compare SHOW CREATE TABLE {name} on both servers, and change it on {member} alone \
             (docs/guides/verify.md#change-one-replica)"
        ),
        (_, "schema") => format!("repeat the options of SHOW CREATE SCHEMA {name} on {source}, with ALTER SCHEMA"),
        _ => format!(
            "save SHOW CREATE {kind} {name} on {source}; then run DROP {kind} IF EXISTS and that statement there"
        ),
    }
}

/// Returns the hint for an account that differs between the servers named `source` and `member`.
fn for_account(account: &Object, presence: Presence, source: &str, member: &str) -> String {
    let name = &account.name;
    match presence {
        Presence::OnlyMember => format!("if it is not needed, run on {source}: DROP USER IF EXISTS {name}"),
        Presence::OnlySource => format!(
            "on {source}, SET print_identified_with_as_hex=ON; run what SHOW CREATE USER {name} prints, with \
             IF NOT EXISTS, and then what SHOW GRANTS prints"
        ),
        Presence::Both if account.subject == catalog::PASSWORD => {
            format!("run on {source}: ALTER USER {name} IDENTIFIED BY <QUOTED PASSWORD>")
        }
        Presence::Both => format!(
            "compare SHOW GRANTS FOR {name} and SHOW CREATE USER on both servers; on {source}, GRANT or ALTER USER \
             what {member} lacks, and GRANT and then REVOKE what only {member} has"
        ),
    }
}
