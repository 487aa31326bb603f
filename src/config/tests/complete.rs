//! Valid files: defaults, special values, `config show` and reloads.

use std::time::Duration;

use super::super::sections::{CommandLine, Endpoint, Mode, Readers, RejoinPolicy};
use super::super::{Differences, HostPort};
use super::{config_with, minimal_with, read};
use mysql_ha_core::model::records::DurabilityMode;

#[test]
fn minimal_file_has_the_documented_defaults() {
    let config = config_with("");
    assert_eq!(config.zookeeper.root, "/mysql-ha");
    assert_eq!(config.zookeeper.session_timeout, Duration::from_secs(4));
    assert_eq!(
        config.timing(config.zookeeper.session_timeout).sum(),
        Duration::from_millis(3080)
    );
    assert_eq!(config.zookeeper.auth.readers, Readers::World);
    assert!(config.zookeeper.auth().is_none() && config.zookeeper.tls().is_none() && config.mysql.tls().is_none());
    assert!(matches!(config.mysql.endpoint(), Endpoint::Socket(_)));
    assert_eq!((config.heartbeat.retries, config.heartbeat.recover_after), (3, 3));
    assert_eq!(config.heartbeat.exit_grace, Duration::ZERO);
    assert_eq!(
        (config.failover.mode, config.failover.durability),
        (Mode::Automatic, DurabilityMode::Lossless)
    );
    assert_eq!((config.failover.sync_replicas, config.failover.priority), (1, 100));
    assert_eq!(config.degrade.check_period, Duration::from_secs(2));
    assert_eq!(config.degrade.allow_times, 0);
    assert!(config.fencing.kill_connections && config.rejoin.rewind && config.failover.failsafe);
    assert_eq!(config.rejoin.policy, RejoinPolicy::Auto);
    assert_eq!(
        config.http.listen.map(|a| a.to_string()).as_deref(),
        Some("127.0.0.1:8008")
    );
    assert_eq!(config.log.level, tracing::Level::INFO);
    assert!(config.tags.is_empty());
}

#[test]
fn name_defaults_to_the_host_name() {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    assert_eq!(read(&minimal_with("name: db1\n", "")).unwrap().name, host.trim_end());
}

#[test]
fn special_value_forms() {
    let config = config_with(
        "http: {listen: off}\ndegrade: {check_period: 0, allow_times: 0}\ntags: {rack.unit: '1'}\n\
         hooks: {fenced: /bin/tell me, pre_promote: [/bin/ask, 'may I?']}\nheartbeat:\n",
    );
    assert_eq!(config.http.listen, None);
    assert_eq!(
        (config.degrade.check_period, config.degrade.allow_times),
        (Duration::ZERO, 0)
    );
    assert_eq!(config.tags["rack.unit"], "1");
    assert_eq!(
        config.hooks.fenced,
        Some(CommandLine(vec!["/bin/tell".into(), "me".into()]))
    );
    assert_eq!(
        config.hooks.pre_promote,
        Some(CommandLine(vec!["/bin/ask".into(), "may I?".into()]))
    );
}

#[test]
fn only_a_detected_socket_may_change() {
    assert_eq!(
        config_with("").usual_sockets(),
        ["/run/mysqld/mysqld.sock", "/var/lib/mysql/mysql.sock"]
    );
    for given in ["socket: /run/mysqld/mysqld.sock", "host: db1"] {
        let config = read(&minimal_with("user: agent", &format!("{given}\n  user: agent"))).unwrap();
        assert!(config.usual_sockets().is_empty(), "{given}");
    }
}

#[test]
fn port_defaults_to_3306() {
    for (given, port) in [("host: ::1", 3306), ("host: '::1'\n  port: 3307", 3307)] {
        let config = read(&minimal_with("user: agent", &format!("{given}\n  user: agent"))).unwrap();
        assert_eq!(
            config.mysql.endpoint(),
            Endpoint::Tcp(HostPort {
                host: "::1".into(),
                port
            })
        );
    }
}

#[test]
fn config_show_round_trips() {
    let config =
        config_with("tags: {rack: a, x.y: 'true'}\nfencing: {spare_users: [a, b]}\nzone: '7'\nhttp: {listen: off}\n");
    let shown = config.masked_yaml();
    assert_eq!(shown.matches("'***'").count(), 2, "{shown}");
    let again = read(&shown.replacen("'***'", "hunter2", 1).replacen("'***'", "hunter3", 1)).unwrap();
    assert_eq!(config.reload_differences(&again), Differences::default(), "{shown}");
    assert_eq!(again.masked_yaml(), shown);
}

#[test]
fn reload_applies_only_reloadable_keys() {
    let old = config_with("tags: {rack: a, row: b}\n");
    let changed = minimal_with("cluster: orders", "cluster: others");
    let new = read(&format!(
        "{changed}tags: {{rack: c}}\nhooks: {{fenced: /bin/x}}\nstate_dir: /elsewhere\n"
    ))
    .unwrap();
    let differences = old.reload_differences(&new);
    assert_eq!(differences.applied, ["hooks.fenced", "tags.rack", "tags.row"]);
    assert_eq!(differences.needs_restart, ["cluster", "state_dir"]);

    let merged = old.reloaded(&new);
    assert_eq!((merged.cluster.as_str(), &merged.state_dir), ("orders", &old.state_dir));
    assert_eq!((&merged.tags, &merged.hooks), (&new.tags, &new.hooks));
    assert_eq!(old.reload_differences(&old.clone()), Differences::default());
    assert_eq!(merged.reload_differences(&new).needs_restart, differences.needs_restart);
    assert!(merged.reload_differences(&new).applied.is_empty());
}

#[test]
fn byte_order_mark_is_ignored() {
    read(&format!("\u{feff}{}", super::MINIMAL)).unwrap();
}

#[test]
fn reload_applies_passwords_only_with_a_rotation() {
    let (old, changed) = (config_with(""), minimal_with("hunter2", "new"));
    let password = |text: &str| old.reloaded(&read(text).unwrap()).mysql.password.reveal().to_owned();
    let rotated = format!("{changed}rotation: {{id: a, stage: switching}}\n");
    assert_eq!([password(&changed), password(&rotated)], ["hunter2", "new"]);
    let other_user = read(&rotated.replace("user: agent", "user: other")).unwrap();
    assert_eq!(old.reloaded(&other_user), old);
}

#[test]
fn reload_compares_meanings_and_password_contents() {
    let old = config_with("hooks: {fenced: a b, timeout: 1m}\n");
    assert_eq!(
        old.reload_differences(&config_with("hooks: {fenced: [a, b], timeout: 60s}\n")),
        Differences::default()
    );
    let new = read(&minimal_with("hunter2", "other")).unwrap();
    assert_eq!(
        config_with("").reload_differences(&new).needs_restart,
        ["mysql.password"]
    );
}

#[test]
fn sections_may_be_null_and_tags_are_not_secrets() {
    let config = config_with("heartbeat: ~\nrotation:\ntags: {password: a, 7: b}\n");
    assert_eq!(
        (config.tags["password"].as_str(), config.tags["7"].as_str()),
        ("a", "b")
    );
    assert!(config.masked_yaml().contains("password: a\n"));
}
