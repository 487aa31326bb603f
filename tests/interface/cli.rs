//! Tests subcommands with an invalid configuration, or without ZooKeeper and MySQL.

use std::fs::{Permissions, set_permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

const FILE: &str = "cluster: c
name: db1
zookeeper: {hosts: ['127.0.0.1:1'], op_timeout: 100ms}
mysql:
  socket: /nowhere/s
  user: agent
  password: agent-secret
  advertise: 127.0.0.1:3306
  replication: {user: repl, password: repl-secret}
failover: {durability: lossless}
tags: {rack: '7'}
";

/// Writes `text` to `agent.yaml` in a temporary directory.
fn folder(text: &str) -> (tempfile::TempDir, PathBuf) {
    let folder = tempfile::tempdir().expect("the directory can be created");
    let file = folder.path().join("agent.yaml");
    let own = format!("state_dir: {0}\nrun_dir: {0}\n", folder.path().display());
    let text = if text.is_empty() {
        String::new()
    } else {
        format!("{text}{own}")
    };
    std::fs::write(&file, text).expect("the file can be written");
    (folder, file)
}

/// Runs a subcommand and returns its exit code, stdout and stderr. It times out after a minute with code 124.
fn subcommand(file: &Path, args: &[&str]) -> (Option<i32>, String, String) {
    subcommand_by(&[], file, args)
}

/// Like `verb`, but runs under the wrapper command `by`.
fn subcommand_by(by: &[&str], file: &Path, args: &[&str]) -> (Option<i32>, String, String) {
    let mut command = Command::new("timeout");
    command
        .arg("60")
        .args(by)
        .arg(env!("CARGO_BIN_EXE_mysql-ha-agent"))
        .args(args)
        .arg("--config")
        .arg(file);
    let Output { status, stdout, stderr } = command.output().expect("the program starts");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (status.code(), text(&stdout), text(&stderr))
}

/// `packaging/build` takes the second word as the packages' version.
#[test]
fn version_names_the_release_and_the_commit() {
    let print = |args: &[&str]| subcommand(Path::new("unused.yaml"), args).1;
    let output = print(&["--version"]);
    let rest = output
        .strip_prefix(concat!("mysql-ha-agent ", env!("CARGO_PKG_VERSION")))
        .unwrap();
    assert!(print(&["status", "--version"]).ends_with(&format!("{}{rest}", env!("CARGO_PKG_VERSION"))));

    let is_commit = |name: &str| {
        let mut git = Command::new("git");
        git.args([
            "--git-dir",
            concat!(env!("CARGO_MANIFEST_DIR"), "/.git"),
            "cat-file",
            "commit",
            name,
        ]);
        git.output().is_ok_and(|output| output.status.success())
    };
    // A tarball has no repository to compare with.
    if is_commit("HEAD") {
        assert!(is_commit(rest.trim().trim_matches(['(', ')'])), "{output}");
    }
}

/// Nagios expects stdout and its own exit codes, even for a configuration error.
#[test]
fn nagios_reports_an_invalid_file_in_one_line() {
    let faulty = "cluster: c\nnonsense: 1\n";
    for (text, part) in [
        (Some(faulty), "nonsense"),
        (Some(""), "is empty"),
        (None, "cannot be read"),
    ] {
        let (_folder, mut file) = folder(text.unwrap_or_default());
        if text.is_none() {
            file = file.with_file_name("missing.yaml");
        }
        let (code, stdout, stderr) = subcommand(&file, &["check", "--nagios"]);
        assert_eq!(code, Some(3), "{stdout}{stderr}");
        assert!(
            stdout.starts_with("UNKNOWN: ") && stdout.lines().count() == 1,
            "{stdout}"
        );
        assert!(stderr.contains(part), "{stderr}");
        let (code, stdout, _) = subcommand(&file, &["check"]);
        assert_eq!(
            (code, stdout.as_str()),
            (Some(2), ""),
            "without --nagios, nothing goes to stdout"
        );
    }
    let (_folder, file) = folder("");
    let (_, _, stderr) = subcommand(&file, &["status"]);
    assert!(
        stderr.contains("is empty") && stderr.contains("agent.yaml.example"),
        "{stderr}"
    );
}

/// The package installs the example as `agent.yaml`.
#[test]
fn the_unedited_example_leads_to_init() {
    let (_folder, file) = folder("");
    std::fs::write(&file, include_str!("../../agent.yaml.example")).expect("the file can be written");
    for name in ["status", "history", "check", "promote", "pause", "run", "route"] {
        let (code, _, stderr) = subcommand(&file, &[name]);
        assert!(
            code == Some(2) && stderr.contains("mysql-ha-agent init"),
            "{name}: {stderr}"
        );
        assert!(!stderr.contains("example.org"), "{name}: {stderr}");
    }
    assert_eq!(subcommand(&file, &["check", "--nagios"]).0, Some(3));
    assert_eq!(subcommand(&file, &["config", "show"]).0, Some(0));
}

#[test]
fn config_show_supports_json() {
    let (_folder, file) = folder(FILE);
    let (code, stdout, _) = subcommand(&file, &["config", "show", "--json"]);
    let shown: serde_json::Value = serde_json::from_str(&stdout).unwrap_or_else(|error| panic!("{error}: {stdout}"));
    assert_eq!(code, Some(0));
    assert_eq!(
        (&shown["cluster"], &shown["tags"]["rack"]),
        (&"c".into(), &"7".into()),
        "{shown}"
    );
    assert!(
        shown["mysql"]["password"] == "***" && !stdout.contains("secret"),
        "{shown}"
    );
    let (_, yaml, _) = subcommand(&file, &["config", "show"]);
    assert!(yaml.starts_with("cluster: c"), "{yaml}");
}

#[test]
fn status_without_zookeeper_shows_the_lease_file() {
    use mysql_ha_agent::os::clock;
    use mysql_ha_agent::os::files::lease_file::{LeaseFile, LeaseState};
    let (folder, file) = folder(FILE);
    let (code, stdout, stderr) = subcommand(&file, &["status"]);
    assert_eq!((code, stdout.as_str()), (Some(3), ""), "{stderr}");
    assert!(
        stderr.contains("ZooKeeper cannot be reached") && stderr.contains("does not allow writes"),
        "{stderr}"
    );
    let state = LeaseState {
        sequence: 1,
        until: Some(clock::now() + std::time::Duration::from_mins(10)),
        pid: 1,
        budget: Duration::from_secs(1),
        boot_id: clock::boot_id().expect("the boot id is readable"),
        instance: "agent".into(),
    };
    std::fs::write(LeaseFile::path_in(folder.path(), "c", "db1"), state.encode()).expect("the file is writable");
    let (code, _, stderr) = subcommand(&file, &["status"]);
    assert!(
        code == Some(3) && stderr.contains("allows writes for another 5"),
        "{stderr}"
    );
    let (_, stdout, _) = subcommand(&file, &["check", "--verbose"]);
    assert!(stdout.contains("allows writes for another 5"), "{stdout}");
}

/// These subcommands work from any host. They need no MySQL settings and do not mention a local server.
#[test]
fn zookeeper_only_subcommands_need_two_keys() {
    let (_folder, file) = folder("");
    std::fs::write(&file, "cluster: c\nzookeeper: {hosts: ['127.0.0.1:1']}\n").expect("the file can be written");
    let file = file.as_path();
    let subcommands: [&[&str]; 5] = [
        &["status"],
        &["history"],
        &["promote", "--dry-run"],
        &["pause"],
        &["resume"],
    ];
    // Run in parallel, because each waits for the default ZooKeeper timeout.
    std::thread::scope(|scope| {
        let asked = subcommands.map(|args| (args, scope.spawn(move || subcommand(file, args))));
        for (args, ended) in asked {
            let (code, stdout, stderr) = ended.join().expect("the subcommand exits");
            assert_eq!((code, stdout.as_str()), (Some(3), ""), "{args:?}: {stderr}");
            assert!(stderr.contains("ZooKeeper cannot be reached"), "{args:?}: {stderr}");
            assert!(!stderr.contains("local lease"), "{args:?}: {stderr}");
        }
    });
    let (code, _, stderr) = subcommand(file, &["check"]);
    assert!(
        code == Some(2) && stderr.contains("mysql.user: is missing"),
        "the subcommand must require server credentials: {stderr}"
    );
}

#[test]
fn check_warns_about_world_readable_passwords() {
    let (_folder, file) = folder(FILE);
    for (mode, verdict) in [(0o644, "warn"), (0o640, "pass")] {
        set_permissions(&file, Permissions::from_mode(mode)).expect("the permissions can be set");
        let (_, stdout, stderr) = subcommand(&file, &["check", "--json"]);
        let report: serde_json::Value =
            serde_json::from_str(&stdout).unwrap_or_else(|error| panic!("{error}: {stdout}{stderr}"));
        let findings = report["findings"].as_array().expect("a list");
        let secrets = findings
            .iter()
            .find(|finding| finding["rule"] == "secrets")
            .expect("the rule has a finding");
        assert_eq!(secrets["verdict"], verdict, "{mode:o}: {secrets}");
    }
}

/// Triggers the `check` rules that need no server.
#[test]
fn check_reports_local_problems() {
    let tls = "tls: {ca_file: /no/such}";
    let text = FILE
        .replace("op_timeout: 100ms", &format!("op_timeout: 100ms, {tls}"))
        .replace(
            "mysql:\n",
            &format!("mysql:\n  {tls}\n  service_unit: no-such.service\n"),
        );
    let (folder, file) = folder(&format!("{text}hooks: {{post_promote: /no/such}}\n"));
    set_permissions(folder.path(), Permissions::from_mode(0o777)).expect("the permissions can be set");
    let (_, stdout, stderr) = subcommand(&file, &["check", "--json"]);
    let report: serde_json::Value = serde_json::from_str(&stdout).expect(&stderr);
    let findings = report["findings"].as_array().expect("a list");
    for rule in [
        "directories",
        "zookeeper-tls-files",
        "mysql-tls-files",
        "hooks",
        "service-unit",
    ] {
        let named = findings
            .iter()
            .any(|finding| finding["rule"] == rule && finding["verdict"] != "pass");
        assert!(named, "{rule}: {stdout}{stderr}");
    }
}

/// systemd restarts the agent after exit code 1 but not 2, so the agent recovers with the disk. The failing `config
/// test` keeps an upgrade from stopping a running agent.
#[test]
fn disk_failure_exits_with_a_restartable_code() {
    let (folder, file) = folder(FILE);
    // Simulate a failing disk: the lock file exists but cannot be opened.
    let _lock = UnixListener::bind(folder.path().join("lock")).expect("the socket can be created");
    for (args, expected) in [(&["run"][..], 1), (&["config", "test"][..], 5)] {
        let (code, _, stderr) = subcommand(&file, args);
        assert!(
            code == Some(expected) && stderr.contains("cannot open"),
            "{args:?}: {code:?} {stderr}"
        );
    }
}

/// `ProtectSystem=strict` makes an unlisted `state_dir` read-only. The agent starts if the lock file exists. Here it
/// then exits, because it refuses `observe` mode on a primary.
#[test]
#[ignore = "needs root"]
fn reports_a_read_only_state_dir() {
    use mysql_ha_agent::os::clock;
    use mysql_ha_agent::os::files::lease_file::LeaseFile;
    let can_mount = Command::new("unshare")
        .args(["--mount", "true"])
        .output()
        .is_ok_and(|ended| ended.status.success());
    assert!(can_mount, "this test needs root, to create a mount namespace");
    let (folder, file) = folder(&FILE.replace("lossless", "lossless, mode: observe"));
    let boot_id = clock::boot_id().expect("the boot id is readable");
    let lease = LeaseFile::open(
        &LeaseFile::path_in(folder.path(), "c", "db1"),
        &boot_id,
        "agent",
        Duration::from_secs(1),
    );
    let until = clock::now() + std::time::Duration::from_mins(10);
    lease
        .and_then(|mut lease| lease.write(Some(until)))
        .expect("the file is writable");
    let script = "mount --bind \"$0\" \"$0\" && mount -o remount,bind,ro \"$0\" && exec \"$@\"";
    let by = [
        "unshare",
        "--mount",
        "sh",
        "-c",
        script,
        folder.path().to_str().expect("a plain path"),
    ];
    for (expected, part) in [(2, "Read-only file system"), (5, "state_dir is read-only")] {
        let (code, _, stderr) = subcommand_by(&by, &file, &["run"]);
        assert!(code == Some(expected) && stderr.contains(part), "{code:?} {stderr}");
        std::fs::write(folder.path().join("lock"), "").expect("the file is writable");
    }
}

/// Another local user could forge a lease file that keeps the server writable.
#[test]
fn agent_and_guard_refuse_directories_writable_by_others() {
    let (folder, file) = folder(FILE);
    set_permissions(folder.path(), Permissions::from_mode(0o777)).expect("the permissions can be set");
    for args in [&["run"][..], &["guard"], &["config", "test"]] {
        let (code, _, stderr) = subcommand(&file, args);
        assert!(
            code == Some(5) && stderr.contains("chmod go-w"),
            "{args:?}: {code:?} {stderr}"
        );
    }
}
