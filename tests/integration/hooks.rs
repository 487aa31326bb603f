//! Runs the packaged hooks against real services. `live/hooks.rs` tests `virtual-ip` on a full cluster.

use std::process::{Command, Output, Stdio};

use support::dns::Bind;
use support::repository;

/// Runs a hook with the tools of the tests on its PATH.
fn hook(name: &str, args: &[&str], environment: &[(&str, &str)]) -> Output {
    let path = format!(
        "{}:{}",
        repository().join("target/servers/bin").display(),
        std::env::var("PATH").unwrap()
    );
    let mut command = Command::new(repository().join("packaging/hooks").join(name));
    command
        .args(args)
        .env("PATH", path)
        .env_remove("MYSQL_HA_EVENT")
        .envs(environment.iter().copied());
    command.stdin(Stdio::null()).output().unwrap()
}

/// Runs `dns-name` as a `post_promote` hook.
fn promoted(bind: &Bind, name: &str, address: &str) -> Output {
    let (key, port) = (bind.path("key").display().to_string(), bind.port.to_string());
    let environment = [
        ("MYSQL_HA_EVENT", "post_promote"),
        ("MYSQL_HA_NEW_PRIMARY_ADDRESS", address),
    ];
    hook("dns-name", &[name, "127.0.0.1", &key, "5", &port], &environment)
}

#[test]
#[ignore = "needs servers"]
fn a_dns_name_follows_the_primary() {
    let bind = Bind::start();
    for (address, expected) in [
        ("192.0.2.1:3306", "192.0.2.1"),
        // Changing the record type must remove the previous record.
        ("ns.example.org:3306", "ns.example.org.\n127.0.0.1"),
        ("192.0.2.2:3306", "192.0.2.2"),
    ] {
        let output = promoted(&bind, "db.example.org", address);
        assert!(output.status.success(), "{output:?}");
        assert_eq!(bind.address("db"), expected);
    }
    // If the key may not update the name, the hook fails with the server's error.
    let refused = promoted(&bind, "ns.example.org", "192.0.2.3:3306");
    assert!(
        !refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains("REFUSED"),
        "{refused:?}"
    );
    assert_eq!(bind.address("ns"), "127.0.0.1");
}

#[test]
fn invalid_arguments_are_rejected() {
    for (name, args) in [
        ("virtual-ip", &["10.0.0.100/24"][..]),
        ("virtual-ip", &["10.0.0.100/24", "eth0"]),
        ("dns-name", &["db.example.org"]),
        ("dns-name", &["db.example.org", "ns1", "key"]),
    ] {
        let output = hook(name, args, &[("MYSQL_HA_EVENT", "pre_promote")]);
        assert_eq!(output.status.code(), Some(2), "{name} {args:?}: {output:?}");
        assert!(!output.stderr.is_empty());
    }
}
