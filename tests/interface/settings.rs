//! The settings that the documentation prints, read as the router reads its file: it knows the same keys as the agent, and needs two of them alone.

use mysql_ha_agent::config::load_router;
use support::doc_blocks::{block_in, blocks};

/// Applications give the library types of `mysql_async`, and of no other version.
#[test]
fn the_printed_dependency_is_the_one_of_the_library() {
    let own = include_str!("../../Cargo.toml");
    let printed = block_in("toml", &["mysql-ha-agent"]);
    let version = printed.lines().find_map(|line| line.strip_prefix("mysql_async = ")).expect("it is printed");
    assert!(own.contains(&format!("\nmysql_async = {{ version = {version},")), "the documentation has {version}");
}

/// The example is tried on a real ensemble (`another_language_follows`), and what is printed is a method of it.
#[test]
fn the_printed_python_is_that_of_the_example() {
    let printed = block_in("python", &["def take("]);
    let method: String = printed.lines().map(|line| format!("    {line}\n")).collect();
    assert!(include_str!("../../examples/follow.py").contains(&method), "it is not there: {method}");
}

/// A key that is called otherwise by now, or a value that cannot work, is a fault of the file.
#[test]
fn printed_settings_are_read_as_they_stand() {
    let folder = tempfile::tempdir().expect("a folder can be made");
    let [password, file] = ["password", "router.yaml"].map(|name| folder.path().join(name));
    std::fs::write(&password, "secret").expect("it can be written");
    let mut settings = blocks("yaml");
    // Of Prometheus' own file.
    settings.retain(|block| !block.starts_with("scrape_configs:"));
    assert!(settings.len() > 1, "the router's file, and TLS to ZooKeeper: {settings:?}");
    for block in settings {
        let cluster = if block.starts_with("cluster:") { "" } else { "cluster: orders\n" };
        let block = block.replace("/etc/mysql-ha-agent/zookeeper.password", &password.display().to_string());
        std::fs::write(&file, format!("{cluster}{block}")).expect("it can be written");
        load_router(&file).unwrap_or_else(|faults| panic!("{faults}\n{block}"));
    }
}
