//! Compares a candidate's variables, plugins and components with the primary's
//! (`docs/reference/channels.md#different-settings`).

use crate::mysql::facts::setup::Setup;

/// What is not compared. Keep the list in the documentation equal.
const IGNORED: &str = "\
    hostname server_id server_uuid port *_port *socket *_address report_* \
    *dir *_directory *_log_file log_error relay_log *ssl_ca *ssl_cert *ssl_key *_key_path \
    build_id innodb_version version_* performance_schema_error_size performance_schema_max_* \
    innodb_buffer_pool_instances innodb_log_writer_threads innodb_numa_interleave innodb_page_cleaners \
    innodb_parallel_read_threads innodb_purge_threads innodb_read_io_threads large_page_size open_files_limit \
    server_memory temptable_max_ram \
    gtid_executed gtid_owned gtid_purged event_scheduler innodb_buffer_pool_dump_now innodb_buffer_pool_load_now \
    read_only super_read_only offline_mode skip_replica_start binlog_error_action rpl_semi_sync_* clone clone_* \
    binlog_group_commit_sync_delay \
    slave_* *_slave* master_* sync_master_info";

/// Variables that clients notice. They are listed first. Other text values are not shown, because they may be secret.
const NOTABLE: &str = "version sql_* *time_zone *_server transaction_isolation transaction_read_only autocommit \
    lower_case_table_names max_allowed_packet max_connections max_user_connections max_execution_time wait_timeout \
    binlog_format binlog_row_image binlog_encryption require_secure_transport tls_version innodb_redo_log_enabled";

/// How many differences are explained. The others are only named.
const EXPLAINED: usize = 8;

/// The kinds of difference, most important first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    MissingAuthenticationPlugin,
    MissingPlugin,
    ExtraPlugin,
    NotableVariable,
    OtherVariable,
}

/// A variable, plugin or component that differs. Differences sort by kind, then by name.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Difference<'a> {
    kind: Kind,
    name: &'a str,
    explanation: String,
}

/// Describes how `candidate` differs from `primary`, most important first. `accepted` are patterns to leave out.
/// Returns `None` if no difference remains.
pub(super) fn describe(primary: &Setup, candidate: &Setup, accepted: &[String]) -> Option<String> {
    let mut differences = plugin_differences(primary, candidate);
    differences.extend(variable_differences(primary, candidate));

    for pattern in IGNORED.split(' ').chain(accepted.iter().map(String::as_str)) {
        differences.retain(|difference| !matches(pattern, difference.name));
    }
    if differences.is_empty() {
        return None;
    }

    differences.sort();
    let only_named = differences.split_off(EXPLAINED.min(differences.len()));

    let mut parts: Vec<String> = differences
        .into_iter()
        .map(|difference| difference.explanation)
        .collect();
    if !only_named.is_empty() {
        let names: Vec<&str> = only_named.iter().map(|difference| difference.name).collect();
        parts.push(format!("{} more: {}", names.len(), names.join(", ")));
    }
    Some(parts.join("; "))
}

/// Returns the plugins and components that only one of the two servers has.
fn plugin_differences<'a>(primary: &'a Setup, candidate: &'a Setup) -> Vec<Difference<'a>> {
    let mut differences = Vec::new();

    for (name, plugin_type) in &primary.plugins {
        if candidate.plugins.contains_key(name) {
            continue;
        }

        if plugin_type == "AUTHENTICATION" {
            differences.push(Difference {
                kind: Kind::MissingAuthenticationPlugin,
                name,
                explanation: format!("accounts that use {name} cannot log in (the plugin is not active)"),
            });
        } else {
            differences.push(Difference {
                kind: Kind::MissingPlugin,
                name,
                explanation: format!("{name} is not loaded"),
            });
        }
    }

    for name in candidate.plugins.keys() {
        if !primary.plugins.contains_key(name) {
            differences.push(Difference {
                kind: Kind::ExtraPlugin,
                name,
                explanation: format!("{name} is loaded in addition"),
            });
        }
    }

    differences
}

/// Returns the variables that have different values on the two servers, except for paths.
fn variable_differences<'a>(primary: &'a Setup, candidate: &Setup) -> Vec<Difference<'a>> {
    let mut differences = Vec::new();

    for (name, old) in &primary.variables {
        // A variable that one server lacks comes with a version or a plugin, and those are compared.
        let Some(new) = candidate.variables.get(name) else {
            continue;
        };
        let are_paths = old.starts_with('/') && new.starts_with('/');
        if old == new || are_paths {
            continue;
        }

        let is_notable = NOTABLE.split(' ').any(|pattern| matches(pattern, name));
        let kind = if is_notable {
            Kind::NotableVariable
        } else {
            Kind::OtherVariable
        };

        let may_show_values = is_notable || (is_switch_or_number(old) && is_switch_or_number(new));
        let explanation = if may_show_values {
            format!("{name} changes from '{old}' to '{new}'")
        } else {
            format!("{name} changes")
        };
        differences.push(Difference {
            kind,
            name,
            explanation,
        });
    }

    differences
}

fn is_switch_or_number(value: &str) -> bool {
    matches!(value, "ON" | "OFF") || value.parse::<f64>().is_ok()
}

/// Returns whether `name` matches `pattern`, which may begin or end with the wildcard `*`.
fn matches(pattern: &str, name: &str) -> bool {
    let literal = pattern.trim_matches('*');

    if pattern.starts_with('*') && pattern.ends_with('*') {
        name.contains(literal)
    } else if pattern.starts_with('*') {
        name.ends_with(literal)
    } else if pattern.ends_with('*') {
        name.starts_with(literal)
    } else {
        name == literal
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn setup(variables: &[(&str, &str)], plugins: &[(&str, &str)]) -> Setup {
        let map = |pairs: &[(&str, &str)]| pairs.iter().map(|&(name, value)| (name.into(), value.into())).collect();
        Setup {
            variables: map(variables),
            plugins: map(plugins),
            ..Setup::default()
        }
    }

    #[test]
    fn host_and_role_settings_may_differ() {
        let primary = [
            ("server_id", "1"),
            ("read_only", "OFF"),
            ("log_bin_index", "/a/1"),
            ("removed", "ON"),
        ];
        let replica = [
            ("server_id", "2"),
            ("read_only", "ON"),
            ("log_bin_index", "/b/1"),
            ("added", "ON"),
        ];
        assert_eq!(
            describe(&setup(&primary, &[("clone", "CLONE")]), &setup(&replica, &[]), &[]),
            None
        );
    }

    #[test]
    fn a_lock_out_comes_first_and_every_difference_is_named() {
        let names: Vec<String> = (10..20).map(|number| format!("a_{number}")).collect();
        let with = |value| {
            names
                .iter()
                .map(String::as_str)
                .chain(["version"])
                .map(|name| (name, value))
                .collect()
        };
        let (old, new): (Vec<_>, Vec<_>) = (with("8.0"), with("8.4"));
        let primary = setup(&old, &[("mysql_native_password", "AUTHENTICATION"), ("audit", "AUDIT")]);
        let text = describe(&primary, &setup(&new, &[]), &[]).unwrap();
        let start = "accounts that use mysql_native_password cannot log in (the plugin is not active); \
            audit is not loaded; version changes from '8.0' to '8.4'; a_10 changes from";
        assert!(
            text.starts_with(start) && text.ends_with("; 5 more: a_15, a_16, a_17, a_18, a_19"),
            "{text}"
        );
        let accepted = ["a_*", "version", "audit", "mysql_native_password"].map(String::from);
        assert_eq!(describe(&primary, &setup(&new, &[]), &accepted), None);
    }

    #[test]
    fn free_text_is_not_shown() {
        let with = |value| setup(&[("init_connect", value), ("report_password", value)], &[]);
        assert_eq!(
            describe(&with(""), &with("SET @key = 'secret'"), &[]).unwrap(),
            "init_connect changes"
        );
    }

    #[test]
    fn the_ignored_names_are_documented() {
        let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/channels.md")).unwrap();
        for pattern in IGNORED.split(' ') {
            assert!(page.contains(&format!("`{pattern}`")), "{pattern}");
        }
    }
}
