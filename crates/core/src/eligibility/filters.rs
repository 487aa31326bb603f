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

/// Returns the value of `Topology::filters` that the primary should record.
///
/// Filters become shared once all members have them. They stay shared while the primary has them, and under an
/// unfiltered primary while any member may have them: promoting that server must not disqualify all the others.
/// Non-sync replicas have no say.
pub(crate) fn to_record(topology: &Topology, ctx: &Context<'_>) -> Vec<String> {
    let Some(local) = ctx.facts().map(ServerFacts::replication_filters) else {
        return topology.filters.clone();
    };
    let agrees = |name: &String| {
        let server = ctx.server_of(name);
        name == ctx.me()
            || non_sync::is_outside(&ctx.view.snapshot, name)
            || server.is_some_and(|server| server.filters == local)
    };
    if topology.members.keys().all(agrees) {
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
    database_excluded(filters, "Binlog", schema).map(|(setting, fix)| {
        let problem = format!("{setting} keeps the heartbeat schema {schema} out of the binary log");
        Message::new(problem).with_hint(format!("{fix} in my.cnf on every member and restart mysqld"))
    })
}

/// Returns why the replication filters drop the heartbeat table; `None` if it is applied.
///
/// Source: MySQL manual, "How Servers Evaluate Replication Filtering Rules".
pub fn heartbeat_not_applied(filters: &[String], schema: &str) -> Option<Message> {
    let rewritten = values(filters, "Replicate_Rewrite_DB").contains(&format!("({schema}").as_str());
    let rewrite = rewritten.then(|| {
        (
            "replicate_rewrite_db".to_owned(),
            format!("remove the rule for {schema}"),
        )
    });
    let (setting, fix) = rewrite
        .or_else(|| database_excluded(filters, "Replicate", schema))
        .or_else(|| table_excluded(filters, schema, "heartbeat"))?;
    Some(
        Message::new(format!(
            "{setting} drops {schema}.heartbeat on replicas: lag is unknown, and switchovers are refused"
        ))
        .with_hint(format!(
            "{fix} in my.cnf on every member, restart mysqld, and copy {schema} to replicas that lack it"
        )),
    )
}

/// Returns the filter that keeps changes of `schema`, or of its `table`, from a replica's copy of it.
pub fn excluding(filters: &[String], schema: &str, table: Option<&str>) -> Option<String> {
    let rewrites = values(filters, "Replicate_Rewrite_DB");
    if rewrites.iter().any(|part| part.trim_matches(['(', ')']) == schema) {
        return Some("replicate_rewrite_db".to_owned());
    }
    // A rule for all tables of a schema also applies to `CREATE SCHEMA`.
    let wild: Vec<String> = filters
        .iter()
        .filter(|filter| filter.starts_with("Replicate_Wild"))
        .cloned()
        .collect();
    let by_table = || match table {
        Some(table) => table_excluded(filters, schema, table),
        None => table_excluded(&wild, schema, ""),
    };
    let by_schema = ["Binlog", "Replicate"]
        .into_iter()
        .find_map(|prefix| database_excluded(filters, prefix, schema));
    by_schema.or_else(by_table).map(|(setting, _)| setting)
}

/// Evaluates `<prefix>_Do_DB` and `<prefix>_Ignore_DB`. MySQL consults the second only if the first is empty.
fn database_excluded(filters: &[String], prefix: &str, schema: &str) -> Option<(String, String)> {
    let [only, ignored] = ["Do", "Ignore"].map(|kind| values(filters, &format!("{prefix}_{kind}_DB")));
    let option = prefix.to_lowercase();
    if only.is_empty() {
        let setting = format!("{option}_ignore_db={schema}");
        return ignored
            .contains(&schema)
            .then(|| (setting.clone(), format!("remove {setting}")));
    }
    let fix = format!("add {option}_do_db={schema}, or remove {option}_do_db,");
    (!only.contains(&schema)).then(|| (format!("{option}_do_db={}", only.join(",")), fix))
}

fn table_excluded(filters: &[String], schema: &str, table: &str) -> Option<(String, String)> {
    let table = format!("{schema}.{table}");
    let mut allow_list = None;
    for kind in ["Do", "Ignore", "Wild_Do", "Wild_Ignore"] {
        let name = format!("Replicate_{kind}_Table");
        let allows = kind.ends_with("Do");
        for rule in values(filters, &name) {
            let setting = format!("{}={rule}", name.to_lowercase());
            if rule == table || (kind.starts_with("Wild") && like(rule.as_bytes(), table.as_bytes())) {
                return (!allows).then(|| (setting.clone(), format!("remove {setting}")));
            }
            allow_list = allow_list.or(allows.then_some(setting));
        }
    }
    allow_list.map(|setting| (setting, format!("add replicate_wild_do_table={schema}.%")))
}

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

/// Returns the mark that the previous agent process published, for recovery from a lost `state_dir`.
pub fn inherited(ctx: &Context<'_>) -> Option<FilteredData> {
    let record = ctx
        .agent(ctx.me())
        .filter(|record| record.instance != ctx.view.config.instance)?;
    let server = record.server.as_ref()?;
    // We may publish before the first reading. That reading drops a mark with another UUID (`FilteredData::after`).
    server.filtered.as_ref().map(|filters| FilteredData {
        uuid: server.server_uuid.clone(),
        filters: filters.clone(),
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
