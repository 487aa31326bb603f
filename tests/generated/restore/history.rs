//! What happens to a cluster before the mistake.

use fixtures::rng::Rng;
use support::test_bed::{LIMIT, at_rest};
use support::{Cluster, Host, Kind};

use super::backup::Backup;
use crate::hosts::catch_up;

/// Draws a backup and other events, such as `ddl,backup2,clone3,crash`. A digit names a host.
pub(super) fn draw(rng: &mut Rng) -> String {
    let mut events = Vec::new();
    for _ in 0..rng.between(3, 7) {
        let host = rng.between(1, 4);
        events.push(match rng.between(0, 7) {
            0 => "crash".to_owned(),
            1 => "ddl".to_owned(),
            2 => format!("promote{host}"),
            3 | 4 => format!("clone{host}"),
            _ => format!("purge{host}"),
        });
    }
    events.insert(rng.between(0, 3) as usize, format!("backup{}", rng.between(1, 4)));
    events.join(",")
}

/// Returns the host with this number, or another one if that is the primary.
pub(super) async fn replica<'a>(cluster: &'a Cluster, number: &str) -> &'a Host {
    let primary = cluster.writable_host().await;
    let named = cluster.host(&format!("db{number}"));
    [named]
        .into_iter()
        .chain(&cluster.hosts)
        .find(|host| host.name != primary.name)
        .expect("there is a replica")
}

/// Applies the event with this index, and waits until the cluster is at rest. A backup goes to `../backup`.
pub(super) async fn apply(cluster: &Cluster, index: usize, event: &str, backup: Backup<'_>) {
    let (kind, number) = event.split_at(event.trim_end_matches(char::is_numeric).len());
    let named = || cluster.host(&format!("db{number}"));
    let primary = cluster.writable_host().await;

    match kind {
        "backup" => backup.take(named(), &primary).await,
        "ddl" => define_objects(&primary, index).await,
        "purge" => {
            named().execute(&["FLUSH BINARY LOGS"]).await;
            catch_up(&primary, cluster).await;
            let logs: Vec<(String, u64, String)> = named().query("SHOW BINARY LOGS").await;
            named()
                .execute(&[&format!("PURGE BINARY LOGS TO '{}'", logs[logs.len() - 1].0)])
                .await;
        }
        "clone" => {
            cluster
                .subcommand(&replica(cluster, number).await.name, &["rejoin", "--clone"])
                .await
                .expect_code(0);
        }
        "promote" => {
            cluster
                .subcommand("db1", &["promote", &replica(cluster, number).await.name])
                .await
                .expect_code(0);
        }
        "crash" => {
            primary.kill(Kind::Mysqld);
            let has_failed_over =
                |it: &serde_json::Value| it["primary"].as_str().is_some_and(|name| name != primary.name);
            let topology = cluster
                .wait_for_topology("there is another primary", LIMIT, has_failed_over)
                .await;
            cluster
                .comes_back(&primary.name, topology["primary"].as_str().unwrap_or_default(), LIMIT)
                .await;
        }
        _ => panic!("unknown event {event}"),
    }

    let primary = cluster.writable_host().await;
    at_rest(cluster, &primary.name).await;
    catch_up(&primary, cluster).await;
}

/// Creates one of everything, with statements that fail if they are replayed twice.
pub(super) async fn define_objects(primary: &Host, index: usize) {
    let statements = format!(
        "CREATE TABLE gen.t{index} (id INT PRIMARY KEY, value JSON); CREATE VIEW gen.v{index} AS SELECT * FROM gen.t{index}; \
         CREATE TRIGGER gen.g{index} BEFORE INSERT ON gen.t{index} FOR EACH ROW SET NEW.id = NEW.id + 1; \
         CREATE PROCEDURE gen.p{index}() DO\n1; CREATE EVENT gen.e{index} ON SCHEDULE EVERY 1 HOUR DO DO 1; \
         CREATE USER gen{index}; GRANT SELECT ON gen.* TO gen{index}; FLUSH BINARY LOGS; \
         SET binlog_transaction_compression=ON; INSERT INTO gen.t{index} VALUES (1, JSON_ARRAY(REPEAT('x', 999)))"
    );
    primary.execute(&statements.split("; ").collect::<Vec<_>>()).await;
}
