//! Replication and binary log filters. Each is a string such as `Replicate_Ignore_DB: a,b`, with sorted values.
//!
//! A filter on one replica makes its data incomplete. Filters that every member has define what the cluster
//! replicates, so they disqualify nobody. The primary records them in `topology`, where they outlive its host.

use super::non_sync;
use crate::context::Context;
use crate::model::facts::ServerFacts;
use crate::model::filtered::FilteredData;
use crate::model::message::Message;
use crate::model::records::Topology;

/// A filter that excludes a schema or a table.
struct Exclusion {
    /// The responsible option, as it is spelled in `my.cnf`.
    setting: String,
    /// The change to `my.cnf` that ends the exclusion.
    fix: String,
}

impl Exclusion {
    /// Returns the exclusion by an ignore rule, whose fix is to remove it.
    fn ignored_by(setting: String) -> Self {
        let fix = format!("remove {setting}");
        Self { setting, fix }
    }
}

/// Returns the value of `Topology::filters` that the primary should record.
///
/// Filters become shared once all members have them. They stay shared while the primary has them, and under an
/// unfiltered primary while any member may have them: promoting that server must not disqualify all the others.
/// Non-sync replicas have no say.
pub(crate) fn to_record(topology: &Topology, ctx: &Context<'_>) -> Vec<String> {
    let Some(local) = ctx.facts().map(ServerFacts::replication_filters) else {
        return topology.filters.clone();
    };

    let all_members_agree = topology
        .members
        .keys()
        .filter(|name| *name != ctx.me() && !non_sync::is_outside_sync_set(&ctx.view.snapshot, name))
        .all(|name| ctx.server_of(name).is_some_and(|server| server.filters == local));

    if all_members_agree {
        local.to_vec()
    } else if local.is_empty() || topology.filters == local {
        topology.filters.clone()
    } else {
        Vec::new()
    }
}

/// Returns the replication filters that all members share. Before adoption, compares the running agents.
pub(crate) fn shared<'a>(ctx: &Context<'a>) -> &'a [String] {
    if let Some(topology) = ctx.topology() {
        return &topology.record.filters;
    }

    let local = ctx.facts().map(ServerFacts::replication_filters).unwrap_or_default();
    let identical = ctx
        .others()
        .filter(|agent| !agent.non_sync)
        .filter_map(|agent| agent.server.as_ref())
        .all(|server| server.filters == local);
    if identical { local } else { &[] }
}

/// Returns why the binary log filters exclude `schema`; `None` if it is logged.
pub fn heartbeat_not_logged(filters: &[String], schema: &str) -> Option<Message> {
    let Exclusion { setting, fix } = database_excluded(filters, "Binlog", schema)?;

    let problem = format!("{setting} keeps the heartbeat schema {schema} out of the binary log");
    Some(Message::new(problem).with_hint(format!("{fix} in my.cnf on every member and restart mysqld")))
}

/// Returns why the replication filters drop the heartbeat table; `None` if it is applied.
pub fn heartbeat_not_applied(filters: &[String], schema: &str) -> Option<Message> {
    let Exclusion { setting, fix } = heartbeat_excluded(filters, schema)?;

    let problem =
        format!("{setting} drops {schema}.heartbeat on replicas: lag is unknown, and switchovers are refused");
    let hint = format!("{fix} in my.cnf on every member, restart mysqld, and copy {schema} to replicas that lack it");
    Some(Message::new(problem).with_hint(hint))
}

/// Returns the first replication filter that drops the heartbeat table in `schema`.
///
/// Source: MySQL manual, "How Servers Evaluate Replication Filtering Rules".
fn heartbeat_excluded(filters: &[String], schema: &str) -> Option<Exclusion> {
    // `values` splits each rule `(from,to)` at its comma.
    let rule_start = format!("({schema}");
    if values(filters, "Replicate_Rewrite_DB").contains(&rule_start.as_str()) {
        return Some(Exclusion {
            setting: "replicate_rewrite_db".to_owned(),
            fix: format!("remove the rule for {schema}"),
        });
    }

    if let Some(exclusion) = database_excluded(filters, "Replicate", schema) {
        return Some(exclusion);
    }
    table_excluded(filters, schema, "heartbeat")
}

/// Returns the filter that keeps changes of `schema`, or of its `table`, from a replica's copy of it.
pub fn excluding(filters: &[String], schema: &str, table: Option<&str>) -> Option<String> {
    let rewrites = values(filters, "Replicate_Rewrite_DB");
    if rewrites.iter().any(|part| part.trim_matches(['(', ')']) == schema) {
        return Some("replicate_rewrite_db".to_owned());
    }

    for prefix in ["Binlog", "Replicate"] {
        if let Some(exclusion) = database_excluded(filters, prefix, schema) {
            return Some(exclusion.setting);
        }
    }

    let exclusion = match table {
        Some(table) => table_excluded(filters, schema, table),
        None => {
            // A rule for all tables of a schema also applies to `CREATE SCHEMA`.
            let mut wildcard_filters = filters.to_vec();
            wildcard_filters.retain(|filter| filter.starts_with("Replicate_Wild"));
            table_excluded(&wildcard_filters, schema, "")
        }
    };
    exclusion.map(|exclusion| exclusion.setting)
}

/// Returns how `<prefix>_Do_DB` or `<prefix>_Ignore_DB` excludes `schema`, or `None` if it passes. MySQL consults the
/// second only if the first is empty.
fn database_excluded(filters: &[String], prefix: &str, schema: &str) -> Option<Exclusion> {
    let allowed = values(filters, &format!("{prefix}_Do_DB"));
    let ignored = values(filters, &format!("{prefix}_Ignore_DB"));
    let option = prefix.to_lowercase();

    if allowed.contains(&schema) {
        return None;
    }
    if !allowed.is_empty() {
        return Some(Exclusion {
            setting: format!("{option}_do_db={}", allowed.join(",")),
            fix: format!("add {option}_do_db={schema}, or remove {option}_do_db,"),
        });
    }
    if ignored.contains(&schema) {
        return Some(Exclusion::ignored_by(format!("{option}_ignore_db={schema}")));
    }
    None
}

/// Returns how the table filters exclude a table, or `None` if it passes. The first matching rule decides.
fn table_excluded(filters: &[String], schema: &str, table: &str) -> Option<Exclusion> {
    let table = format!("{schema}.{table}");
    let mut first_do_rule = None;

    for kind in ["Do", "Ignore", "Wild_Do", "Wild_Ignore"] {
        let name = format!("Replicate_{kind}_Table");
        let is_do_rule = kind.ends_with("Do");
        let is_pattern = kind.starts_with("Wild");

        for rule in values(filters, &name) {
            let setting = format!("{}={rule}", name.to_lowercase());
            let matches = rule == table || (is_pattern && like(rule.as_bytes(), table.as_bytes()));
            if matches && is_do_rule {
                return None;
            }
            if matches {
                return Some(Exclusion::ignored_by(setting));
            }
            if is_do_rule && first_do_rule.is_none() {
                first_do_rule = Some(setting);
            }
        }
    }

    // A table that matches no rule is excluded if there is any "do" rule.
    first_do_rule.map(|setting| Exclusion {
        setting,
        fix: format!("add replicate_wild_do_table={schema}.%"),
    })
}

/// Returns the comma-separated values of the filter `name`, such as `a` and `b` for `Replicate_Ignore_DB: a,b`.
fn values<'a>(filters: &'a [String], name: &str) -> Vec<&'a str> {
    let lists = filters
        .iter()
        .filter_map(|filter| filter.strip_prefix(name)?.strip_prefix(": "));
    lists.flat_map(|list| list.split(',')).collect()
}

/// Matches `text` against an SQL `LIKE` pattern.
fn like(pattern: &[u8], text: &[u8]) -> bool {
    match pattern {
        [] => text.is_empty(),
        [b'%', rest @ ..] => (0..=text.len()).any(|skip| like(rest, &text[skip..])),
        [b'_', rest @ ..] => !text.is_empty() && like(rest, &text[1..]),
        [b'\\', byte, rest @ ..] | [byte, rest @ ..] => text.first() == Some(byte) && like(rest, &text[1..]),
    }
}

/// Returns the record of past filters that the previous agent process published, for recovery from a lost `state_dir`.
pub fn inherited(ctx: &Context<'_>) -> Option<FilteredData> {
    let agent = ctx.agent(ctx.me())?;
    if agent.instance == ctx.view.config.instance {
        return None;
    }

    // We may publish before the first reading. That reading drops a record with another UUID (`FilteredData::after`).
    let server = agent.server.as_ref()?;
    Some(FilteredData {
        uuid: server.server_uuid.clone(),
        filters: server.filtered.clone()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_filters_that_drop_the_heartbeat() {
        for (filters, expected) in [
            ("Binlog_Do_DB: app", Some("binlog_do_db=app")),
            ("Binlog_Do_DB: app,mysql_ha;Binlog_Ignore_DB: mysql_ha", None),
            ("Binlog_Ignore_DB: a,mysql_ha", Some("binlog_ignore_db=mysql_ha")),
            ("Replicate_Ignore_DB: mysql", None),
            ("Replicate_Do_DB: app", Some("replicate_do_db=app")),
            ("Replicate_Do_Table: app.t", Some("replicate_do_table=app.t")),
            (r"Replicate_Do_Table: app.t;Replicate_Wild_Do_Table: mysql\_ha.%", None),
            (
                "Replicate_Wild_Ignore_Table: mysql%.%",
                Some("replicate_wild_ignore_table=mysql%.%"),
            ),
            ("Replicate_Wild_Ignore_Table: mysql.%", None),
            ("Replicate_Rewrite_DB: (a,b),(mysql_ha,c)", Some("replicate_rewrite_db")),
        ] {
            let filters: Vec<String> = filters.split(';').map(str::to_owned).collect();
            let found = heartbeat_not_logged(&filters, "mysql_ha").or(heartbeat_not_applied(&filters, "mysql_ha"));
            assert_eq!(
                found.as_ref().and_then(|found| found.text().split(' ').next()),
                expected,
                "{filters:?}"
            );
        }
    }
}
