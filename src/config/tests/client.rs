//! Configurations without a local server, for subcommands that only need ZooKeeper.

use super::super::{Config, Faults, parse_client};
use super::LEAST;
use crate::model::records::DurabilityMode;

const TWO_KEYS: &str = "cluster: orders\nzookeeper: {hosts: ['zk1:2181']}\n";

fn client(text: &str) -> Result<Config, Faults> {
    parse_client(text, "agent.yaml", &|_| None)
}

#[test]
fn two_keys_are_enough() {
    let config = client(TWO_KEYS).unwrap_or_else(|faults| panic!("{faults}"));
    assert!(!config.names_server());
    assert_eq!((config.cluster.as_str(), config.zookeeper.hosts.len()), ("orders", 1));
    assert!(super::read(TWO_KEYS).is_err(), "an agent needs more");
}

#[test]
fn what_stands_there_counts() {
    // Only the router rejects having both listeners off.
    let more = "name: desk\nfailover: {durability: async}\nroute: {writes: off, reads: off}\n";
    let config = client(&format!("{TWO_KEYS}{more}")).unwrap_or_else(|faults| panic!("{faults}"));
    assert!(!config.names_server());
    assert_eq!((config.name.as_str(), config.failover.durability), ("desk", DurabilityMode::Async));
}

#[test]
fn what_is_wrong_or_missing_is_said() {
    for (text, key) in [
        ("cluster: orders\n".to_owned(), "zookeeper.hosts"),
        (TWO_KEYS.replace("cluster", "name"), "cluster"),
        (format!("{TWO_KEYS}failover: {{durability: lossy}}\n"), "failover.durability"),
        (format!("{TWO_KEYS}mysq: {{user: agent}}\n"), "mysq"),
    ] {
        let faults = client(&text).expect_err(&text);
        assert_eq!(faults.faults.iter().map(|fault| fault.key.as_str()).collect::<Vec<_>>(), [key], "{faults}");
    }
}

#[test]
fn a_file_that_names_a_server_is_the_agent_s() {
    assert!(client(LEAST).is_ok_and(|config| config.names_server()));
    for mysql in ["mysql: {user: agent}\n", "mysql:\n"] {
        let text = format!("{TWO_KEYS}{mysql}");
        assert_eq!(client(&text).expect_err(&text), super::read(&text).expect_err(&text));
    }
}
