//! Checks the documented settings. The router's loader is used because it knows all keys but requires only two.

use mysql_ha_agent::config::{Program, load_as};
use support::doc_blocks::{block_in, blocks};

/// Applications pass `mysql_async` types to the library, so the versions must match.
#[test]
fn documented_dependency_matches_the_library() {
    let own = include_str!("../../Cargo.toml");
    let printed = block_in("toml", &["mysql-ha-client"]);
    let version = printed
        .lines()
        .find_map(|line| line.strip_prefix("mysql_async = "))
        .expect("the documentation lists the dependency");
    assert!(
        own.contains(&format!("\nmysql_async = {{ version = {version},")),
        "the documentation has {version}"
    );
}

/// The snippet must come from the example, which `python_example_follows_the_primary` runs on a real ensemble.
#[test]
fn documented_python_matches_the_example() {
    let printed = block_in("python", &["def take("]);
    let method: String = printed.lines().map(|line| format!("    {line}\n")).collect();
    assert!(
        include_str!("../../crates/client/examples/follow.py").contains(&method),
        "missing from the example: {method}"
    );
}

/// Catches renamed keys and invalid values.
#[test]
fn documented_settings_are_valid() {
    let folder = tempfile::tempdir().expect("the directory can be created");
    let [password, file] = ["password", "router.yaml"].map(|name| folder.path().join(name));
    std::fs::write(&password, "secret").expect("the file is writable");
    let mut settings = blocks("yaml");
    // Skip the Prometheus configuration.
    settings.retain(|block| !block.starts_with("scrape_configs:"));
    assert!(
        settings.len() > 1,
        "the router's configuration with ZooKeeper TLS: {settings:?}"
    );
    for block in settings {
        let cluster = if block.starts_with("cluster:") {
            ""
        } else {
            "cluster: orders\n"
        };
        let ensemble = if block.contains("zookeeper:") {
            ""
        } else {
            "zookeeper: {hosts: [zk1:2181]}\n"
        };
        let block = block.replace(
            "/etc/mysql-ha-agent/zookeeper.password",
            &password.display().to_string(),
        );
        std::fs::write(&file, format!("{cluster}{ensemble}{block}")).expect("the file is writable");
        load_as(&file, Program::Router).unwrap_or_else(|faults| panic!("{faults}\n{block}"));
    }
}
