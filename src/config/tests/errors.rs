//! Invalid files and the errors reported for them.

use super::{MINIMAL, minimal_with, read};

/// A file and its expected errors: line, key, problem substring and hint substring.
struct Case {
    file: String,
    errors: Vec<(usize, &'static str, &'static str, &'static str)>,
}

fn appended(lines: &str, errors: &[(usize, &'static str, &'static str, &'static str)]) -> Case {
    Case {
        file: format!("{MINIMAL}{lines}"),
        errors: errors.to_vec(),
    }
}

fn replaced(line: &str, by: &str, error: (usize, &'static str, &'static str, &'static str)) -> Case {
    Case {
        file: minimal_with(line, by),
        errors: vec![error],
    }
}

fn check(cases: Vec<Case>) {
    for Case { file, errors } in cases {
        let actual = read(&file).expect_err(&file);
        assert_eq!(actual.errors.len(), errors.len(), "{file}\n{actual}");
        for (error, (line, key, what, hint)) in actual.errors.iter().zip(errors) {
            assert_eq!((error.line, error.key.as_str()), (Some(line), key), "{file}\n{actual}");
            let problem = error.message.text();
            let fix = error.message.hints().last().expect(problem);
            assert!(problem.contains(what), "wants `{what}`:\n{file}\n{actual}");
            assert!(fix.contains(hint), "wants `{hint}`:\n{file}\n{actual}");
        }
    }
}

// MINIMAL has 13 lines, so appended text starts at line 14.

#[test]
fn unknown_and_misplaced_keys() {
    check(vec![
        appended(
            "colour: red\n",
            &[(14, "colour", "unknown key", "here are cluster, name, zone, zookeeper")],
        ),
        appended(
            "heartbeat:\n  intervall: 1s\n",
            &[(15, "heartbeat.intervall", "unknown", "`heartbeat.interval`")],
        ),
        appended(
            "heart_beat:\n  interval: 1s\n",
            &[(14, "heart_beat", "unknown key", "did you mean `heartbeat`")],
        ),
        appended(
            "heartbeat:\n  retry-interval: 1s\n",
            &[(15, "heartbeat.retry-interval", "unknown", "retry_interval`?")],
        ),
        appended(
            "session_timeout: 5s\n",
            &[(14, "session_timeout", "unknown", "`zookeeper.session_timeout`")],
        ),
        appended(
            "fencing.budget: 1s\n",
            &[(14, "fencing.budget", "unknown key", "nested")],
        ),
        appended("tags.rack: a\n", &[(14, "tags.rack", "unknown key", "nested")]),
        appended(
            "zookeeper.auth: {user: a}\n",
            &[(14, "zookeeper.auth", "unknown key", "nested")],
        ),
        appended("tags: {a b: c}\n", &[(14, "tags.a b", "valid tag name", "letters")]),
        appended(
            "tags: {\"<name>\": c}\n",
            &[(14, "tags.<name>", "valid tag name", "letters")],
        ),
        appended(
            "hooks: {timeout: 1s, started: x}\n",
            &[(14, "hooks.started", "unknown key", "pre_promote")],
        ),
    ]);
}

#[test]
fn duplicates_name_both_lines() {
    check(vec![
        appended("cluster: b\n", &[(14, "cluster", "set on line 1", "remove one")]),
        appended(
            "# comment\n\nheartbeat:\n  \"retries\": 2\n  # between\n  retries: 3\n",
            &[(19, "heartbeat.retries", "set on line 17", "remove one")],
        ),
    ]);
}

#[test]
fn wrong_types() {
    check(vec![
        replaced("cluster: orders", "cluster: 7", (1, "cluster", "number 7", "quotes")),
        replaced(
            "cluster: orders",
            "cluster: [a]",
            (1, "cluster", "a list", "single string"),
        ),
        replaced("cluster: orders", "cluster:", (1, "cluster", "no value", "set a value")),
        replaced("name: db1", "name: ''", (2, "name", "empty", "remove the line")),
        appended(
            "heartbeat: 1s\n",
            &[(14, "heartbeat", "mapping, found a string", "interval, timeout, retries")],
        ),
        appended(
            "heartbeat:\n  interval: 10\n",
            &[(15, "heartbeat.interval", "no unit", "10s or 10ms")],
        ),
        appended(
            "heartbeat:\n  interval: 1.5\n",
            &[(15, "heartbeat.interval", "`1.5`", "1.5s")],
        ),
        appended(
            "heartbeat:\n  interval: [1s]\n",
            &[(15, "heartbeat.interval", "a list", "500ms")],
        ),
        appended(
            "heartbeat:\n  retries: '3'\n",
            &[(15, "heartbeat.retries", "`3`", "without quotes")],
        ),
        appended(
            "heartbeat:\n  retries: 2.5\n",
            &[(15, "heartbeat.retries", "2.5", "from 0 to 100")],
        ),
        appended(
            "fencing:\n  kill_connections: yes\n",
            &[(15, "fencing.kill_connections", "`yes`", "true or false")],
        ),
        appended(
            "fencing:\n  spare_users: bob\n",
            &[(15, "fencing.spare_users", "expected a list", "use a list")],
        ),
        appended("http:\n  listen: false\n", &[(15, "http.listen", "false", "`off`")]),
        appended("zone:\n", &[(14, "zone", "no value", "remove the line")]),
        appended(
            "hooks:\n  fenced: ~\n",
            &[(15, "hooks.fenced", "no value", "remove the line")],
        ),
        appended(
            "rotation:\n  stage: reconnected\n",
            &[(15, "rotation.stage", "`reconnected`", "finished")],
        ),
        appended("tags:\n  rack: 12\n", &[(15, "tags.rack", "number 12", "quotes")]),
    ]);
}

#[test]
fn invalid_values() {
    check(vec![
        replaced(
            "cluster: orders",
            "cluster: Orders",
            (1, "cluster", "`Orders`", "lower-case"),
        ),
        replaced("cluster: orders", "cluster: a/b", (1, "cluster", "`a/b`", "lower-case")),
        replaced("cluster: orders", "cluster: ..", (1, "cluster", "`..`", "lower-case")),
        replaced("name: db1", "name: db 1", (2, "name", "valid agent name", "letters")),
        replaced(
            "advertise: db1:3306",
            "advertise: db1",
            (8, "mysql.advertise", "no port", "host:port"),
        ),
        replaced(
            "advertise: db1:3306",
            "advertise: db1:70000",
            (8, "mysql.advertise", "1 to 65535", "host:port"),
        ),
        replaced(
            "durability: lossless",
            "durability: lossy",
            (13, "failover.durability", "`lossy`", "lossless, async"),
        ),
        replaced(
            "[zk1:2181, zk2:2181]",
            "zk1:2181",
            (4, "zookeeper.hosts", "expected a list", "[zk1:2181"),
        ),
        replaced(
            "[zk1:2181, zk2:2181]",
            "[]",
            (4, "zookeeper.hosts", "empty list", "at least one"),
        ),
        replaced(
            "[zk1:2181, zk2:2181]",
            "[a:1, b:1, a:1]",
            (4, "zookeeper.hosts", "listed twice", "remove one"),
        ),
        replaced(
            " [zk1:2181, zk2:2181]",
            "\n    - a:1\n    # c\n    - b\n",
            (4, "zookeeper.hosts", "`b` has no port", "host:port"),
        ),
        appended(
            "heartbeat:\n  interval: 0s\n",
            &[(15, "heartbeat.interval", "0s", "from 50ms to 5m")],
        ),
        appended(
            "heartbeat:\n  retries: -1\n",
            &[(15, "heartbeat.retries", "-1", "from 0 to 100")],
        ),
        appended(
            "heartbeat:\n  recover_after: 0\n",
            &[(15, "heartbeat.recover_after", "0", "from 1")],
        ),
        appended(
            "heartbeat:\n  schema: my-ha\n",
            &[(15, "heartbeat.schema", "`my-ha`", "letters")],
        ),
        appended(
            "state_dir: state\n",
            &[(14, "state_dir", "not an absolute path", "leading slash")],
        ),
        appended(
            "log:\n  level: loud\n",
            &[(15, "log.level", "`loud`", "error, warn, info")],
        ),
        appended(
            "http:\n  listen: ':8008'\n",
            &[(15, "http.listen", "no host", "host:port")],
        ),
        appended(
            "hooks:\n  fenced: echo $X | mail\n",
            &[(15, "hooks.fenced", "shell", "argument list")],
        ),
        appended(
            "hooks:\n  fenced: []\n",
            &[(15, "hooks.fenced", "is empty", "set a command")],
        ),
        replaced(
            "durability: lossless",
            "durability: async\n  sync_replicas: 0",
            (14, "failover.sync_replicas", "0", "from 1"),
        ),
        replaced(
            "durability: lossless",
            "durability: async\n  priority: 10001",
            (14, "failover.priority", "10001", "0 to 10000"),
        ),
        replaced(
            "durability: lossless",
            "durability: async\n  priority: -1",
            (14, "failover.priority", "-1", "0 to 10000"),
        ),
        replaced(
            "hosts:",
            "root: mysql-ha\n  hosts:",
            (4, "zookeeper.root", "valid ZooKeeper path", "/mysql-ha"),
        ),
        replaced(
            "hosts:",
            "root: /ha/\n  hosts:",
            (4, "zookeeper.root", "valid ZooKeeper path", "trailing slash"),
        ),
        replaced(
            "hosts:",
            "root: /zookeeper/x\n  hosts:",
            (4, "zookeeper.root", "reserved", "another parent"),
        ),
        replaced(
            "hosts:",
            "auth: {readers: [bob]}\n  hosts:",
            (4, "zookeeper.auth.readers", "`bob`", "digest"),
        ),
    ]);
}

#[test]
fn cross_key_rules() {
    check(vec![
        replaced(
            "user: agent",
            "socket: /s\n  host: h\n  user: agent",
            (7, "mysql.host", "conflicts with mysql.socket", "socket or TCP"),
        ),
        replaced(
            "user: agent",
            "port: 3306\n  user: agent",
            (6, "mysql.port", "without mysql.host", "add mysql.host"),
        ),
        replaced(
            "password: hunter2",
            "password: a\n  password_env: SET",
            (8, "mysql.password_env", "conflicts with mysql.password", "keep one"),
        ),
        replaced(
            "hosts:",
            "auth: {user: u}\n  hosts:",
            (4, "zookeeper.auth.password", "missing", "password_file"),
        ),
        replaced(
            "hosts:",
            "auth: {password: p}\n  hosts:",
            (4, "zookeeper.auth.user", "required", "add the user"),
        ),
        replaced(
            "hosts:",
            "tls: {ca_file: /a, cert_file: /c}\n  hosts:",
            (4, "zookeeper.tls.key_file", "required with", "set both"),
        ),
        replaced(
            "hosts:",
            "tls: {ca_file: /a, key_file: /c}\n  hosts:",
            (4, "zookeeper.tls.cert_file", "required with", "set both"),
        ),
        replaced(
            "hosts:",
            "tls: {cert_file: /c, key_file: /k}\n  hosts:",
            (4, "zookeeper.tls.ca_file", "required with", "CA bundle"),
        ),
    ]);
}

#[test]
fn fast_takeover_requires_lossless() {
    let file = |durability: &str| minimal_with("lossless", &format!("{durability}\n  fast_takeover: true"));
    assert!(read(&file("lossless")).unwrap().failover.fast_takeover);
    let errors = read(&file("async")).unwrap_err().to_string();
    assert!(
        errors.contains("failover.fast_takeover") && errors.contains("durability to lossless"),
        "{errors}"
    );
}

#[test]
fn replica_source_must_be_another_member_of_a_non_sync_replica() {
    let file = |keys: &str| minimal_with("failover:", &format!("replica: {{{keys}}}\nfailover:"));
    let config = read(&file("sync: false, source: other")).unwrap();
    assert_eq!(
        (config.replica.sync, config.replica.source.as_deref()),
        (false, Some("other"))
    );
    let errors = read(&file("source: other")).unwrap_err().to_string();
    assert!(errors.contains("requires replica.sync: false"), "{errors}");
    let errors = read(&file(&format!("sync: false, source: '{}'", config.name)))
        .unwrap_err()
        .to_string();
    assert!(
        errors.contains("replica.source") && errors.contains("own name"),
        "{errors}"
    );
}

#[test]
fn the_timing_hint_warns_if_the_failsafe_does_not_fit() {
    let warns = |timeout: &str, durability: &str| {
        let file = minimal_with(
            "hosts:",
            &format!("session_timeout: {timeout}\n  op_timeout: 1200ms\n  hosts:"),
        ) + "heartbeat: {interval: 1s, timeout: 1s}\nfencing: {budget: 1s}\n";
        let errors = read(&file.replace("lossless", durability)).unwrap_err();
        errors.errors[0]
            .message
            .hints()
            .last()
            .unwrap()
            .contains("failover.failsafe is unavailable")
    };
    assert!(warns("4s", "lossless"));
    assert!(!warns("5s", "lossless"));
    assert!(!warns("4s", "async"));
    assert!(!warns("4s", "lossless\n  failsafe: false"));
}

#[test]
fn any_session_timeout_works_on_its_own() {
    for ms in (1_000..=12_000).step_by(37).chain([600_000]) {
        let config = read(&minimal_with("hosts:", &format!("session_timeout: {ms}ms\n  hosts:"))).unwrap();
        assert!(
            config.failsafe_window(config.zookeeper.session_timeout).is_some(),
            "{ms} ms"
        );
    }
}

#[test]
fn only_omitted_timings_follow_the_session_timeout() {
    let timings = |keys: &str| {
        let super::super::Config {
            zookeeper,
            heartbeat,
            fencing,
            ..
        } = read(&minimal_with("hosts:", &format!("{keys}\n  hosts:"))).unwrap();
        [
            zookeeper.renew_interval,
            zookeeper.op_timeout,
            heartbeat.interval,
            heartbeat.timeout,
            fencing.budget,
        ]
        .map(|timing| timing.as_millis())
    };
    assert_eq!(timings("session_timeout: 4s"), [400, 600, 400, 800, 800]);
    assert_eq!(
        timings("session_timeout: 4s\n  renew_interval: 1s"),
        [1000, 600, 400, 800, 800]
    );
    assert_eq!(timings("session_timeout: 1m"), [1000, 1200, 1000, 1000, 1000]);
}

#[test]
fn default_session_timeout_is_short_only_with_a_working_failsafe() {
    let seconds = |from: &str, to: &str| {
        read(&minimal_with(from, to))
            .unwrap()
            .zookeeper
            .session_timeout
            .as_secs()
    };
    assert_eq!(seconds("lossless", "lossless"), 4);
    assert_eq!(seconds("lossless", "async"), 10);
    assert_eq!(seconds("lossless", "lossless\n  failsafe: false"), 10);
    assert_eq!(seconds("hosts:", "session_timeout: 10s\n  hosts:"), 10);
    assert_eq!(seconds("hosts:", "renew_interval: 1s\n  hosts:"), 4);
    // These were valid with the default of 0.2.0, and need a longer lease or failsafe window.
    assert_eq!(seconds("hosts:", "op_timeout: 1200ms\n  hosts:"), 10);
    assert_eq!(seconds("failover:", "heartbeat: {timeout: 2s}\nfailover:"), 10);
}

#[test]
fn timing_error_shows_the_sum_and_the_keys() {
    check(vec![
        replaced(
            "hosts:",
            "session_timeout: 5s\n  renew_interval: 1s\n  op_timeout: 1200ms\n  hosts:",
            (
                4,
                "zookeeper.session_timeout",
                "1s + 3 × op_timeout 1.2s + fencing.budget 1s + drift 0.1s = 5.7s > session_timeout 5s",
                "lower zookeeper.op_timeout to 960ms or less, or raise zookeeper.session_timeout to 5800ms",
            ),
        ),
        // With the default session timeout, the error points at the key that was changed.
        appended(
            "fencing:\n  budget: 6s\n",
            &[(
                15,
                "fencing.budget",
                "= 10.8s > session_timeout 10s",
                "op_timeout to 930ms",
            )],
        ),
    ]);
}

#[test]
fn missing_key_is_reported_at_its_section() {
    check(vec![
        Case {
            file: "name: db1\nmysql:\n  user: a\n  replication: {}\n".into(),
            errors: vec![
                (1, "cluster", "missing", "the cluster's name"),
                (1, "zookeeper.hosts", "missing", "ZooKeeper servers"),
                (1, "failover.durability", "missing", "lossless or async"),
                (2, "mysql.advertise", "missing", "replicas and clients"),
                (2, "mysql.password", "missing", "mysql.password_file"),
                (4, "mysql.replication.user", "missing", "replication account"),
                (
                    4,
                    "mysql.replication.password",
                    "missing",
                    "mysql.replication.password_env",
                ),
            ],
        },
        Case {
            file: "- a\n- b\n".into(),
            errors: vec![(1, "", "mapping, found a list", "agent.yaml.example")],
        },
    ]);
}

#[test]
fn all_errors_are_reported_in_line_order() {
    let file = "cluster: A\nname: b c\nzookeeper: {hosts: [x], op_timeout: 3}\nmysql: {usr: x}\nlog: {level: all}\n";
    let errors = read(file).unwrap_err();
    let lines: Vec<usize> = errors.errors.iter().filter_map(|f| f.line).collect();
    assert!(lines.is_sorted(), "{errors}");
    for key in [
        "cluster",
        "name",
        "zookeeper.hosts",
        "zookeeper.op_timeout",
        "mysql.usr",
        "log.level",
        "mysql.advertise",
    ] {
        assert!(errors.errors.iter().any(|f| f.key == key), "{key} in\n{errors}");
    }
    assert_eq!(errors.to_string().lines().count(), errors.errors.len(), "{errors}");
}

#[test]
fn error_shows_file_line_key_and_hint() {
    let errors = read(&minimal_with("durability: lossless", "durability: lossy")).unwrap_err();
    assert_eq!(
        errors.to_string(),
        "agent.yaml:13: failover.durability: invalid value: `lossy`; hint: use one of lossless, async"
    );
}

#[test]
fn invalid_yaml_reports_its_line() {
    for (file, line) in [
        ("cluster: a\n\tname: b\n", 2),
        ("a: 'x\nb: 1\n", 3),
        ("a: !tag x\n", 1),
        ("a: 1\n---\nb: 1\n", 1),
    ] {
        let errors = read(file).unwrap_err();
        assert_eq!(errors.errors.len(), 1, "{errors}");
        assert!(errors.errors[0].message.text().starts_with("invalid YAML"), "{errors}");
        assert!(errors.errors[0].line.is_none_or(|l| l <= line), "{file}: {errors}");
    }
}

#[test]
fn missing_file_gives_a_hint() {
    let errors = super::super::load(std::path::Path::new("/nowhere/agent.yaml"))
        .unwrap_err()
        .to_string();
    assert!(errors.starts_with("/nowhere/agent.yaml: cannot be read: "), "{errors}");
    assert!(errors.contains("--config"), "{errors}");
}
