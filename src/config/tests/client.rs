//! Configurations without a local server, for subcommands that only need ZooKeeper.

use super::super::{Config, ConfigErrors, Program, read};
use super::MINIMAL;
use mysql_ha_core::model::records::DurabilityMode;

const TWO_KEYS: &str = "cluster: orders\nzookeeper: {hosts: ['zk1:2181']}\n";

fn client(text: &str) -> Result<Config, ConfigErrors> {
    read(text, "agent.yaml", &|_| None, Program::Client)
}

#[test]
fn client_needs_only_two_keys() {
    let config = client(TWO_KEYS).unwrap_or_else(|errors| panic!("{errors}"));
    assert!(!config.names_server());
    assert_eq!((config.cluster.as_str(), config.zookeeper.hosts.len()), ("orders", 1));
    assert!(super::read(TWO_KEYS).is_err(), "an agent needs more");
}

#[test]
fn client_uses_optional_keys() {
    // Only the router rejects having both listeners off.
    let more = "name: desk\nfailover: {durability: async}\nroute: {writes: off, reads: off}\n";
    let config = client(&format!("{TWO_KEYS}{more}")).unwrap_or_else(|errors| panic!("{errors}"));
    assert!(!config.names_server());
    assert_eq!(
        (config.name.as_str(), config.failover.durability),
        ("desk", DurabilityMode::Async)
    );
}

#[test]
fn client_reports_invalid_and_missing_keys() {
    for (text, key) in [
        ("cluster: orders\n".to_owned(), "zookeeper.hosts"),
        (TWO_KEYS.replace("cluster", "name"), "cluster"),
        (
            format!("{TWO_KEYS}failover: {{durability: lossy}}\n"),
            "failover.durability",
        ),
        (format!("{TWO_KEYS}mysq: {{user: agent}}\n"), "mysq"),
    ] {
        let errors = client(&text).expect_err(&text);
        assert_eq!(
            errors.errors.iter().map(|error| error.key.as_str()).collect::<Vec<_>>(),
            [key],
            "{errors}"
        );
    }
}

#[test]
fn file_with_a_mysql_section_is_validated_as_an_agent() {
    assert!(client(MINIMAL).is_ok_and(|config| config.names_server()));
    for mysql in ["mysql: {user: agent}\n", "mysql:\n"] {
        let text = format!("{TWO_KEYS}{mysql}");
        assert_eq!(client(&text).expect_err(&text), super::read(&text).expect_err(&text));
    }
}
