//! Accounts without administrative privileges cannot mislead the agent. See
//! `docs/reference/security.md#database-accounts`.

use mysql_ha_agent::mysql::actions::events;
use mysql_ha_agent::mysql::connection::{Connection, LazyConnection};
use mysql_ha_agent::mysql::sessions::blockers;
use mysql_ha_core::health::detector::Outcome;
use support::mysqld::{LONG, Server};
use support::stalled_client::{BINLOG_DUMP, DAEMON, query, stall};

use super::fence::session;
use super::probe::{LIMIT, no_acknowledgement, outcome, primary, prober};

async fn until_process(server: &Server, condition: &str) {
    server
        .until(&format!(
            "EXISTS (SELECT 1 FROM performance_schema.processlist WHERE {condition})"
        ))
        .await;
}

/// `app` may alter the events of `owner`. It may not alter root's, but it can drop their schema.
#[tokio::test]
#[ignore = "needs servers"]
async fn an_event_that_is_replaced_during_a_promotion_keeps_its_new_definer() {
    const CREATE: &str = "CREATE EVENT app.last ON SCHEDULE EVERY 1 DAY DO DO 'injected'";
    let attacks: [(&str, &[&str]); 2] = [
        ("owner", &["ALTER EVENT app.last DO DO 'injected'"]),
        ("root@localhost", &["DROP DATABASE app", "CREATE DATABASE app", CREATE]),
    ];
    for (definer, attack) in attacks {
        let server = Server::start().await;
        let event = |name: String, definer| {
            format!("CREATE DEFINER={definer} EVENT app.{name} ON SCHEDULE EVERY 1 DAY DO DO 1")
        };
        let mut setup = vec!["CREATE USER owner".to_owned()];
        setup.extend((0..500).map(|number| event(format!("e{number:03}"), "app")));
        // With another server_id the events look as if a former primary had created them.
        setup.extend([event("last".into(), definer), "SET GLOBAL server_id = 9999".into()]);
        server
            .root_runs(&setup.iter().map(String::as_str).collect::<Vec<_>>())
            .await;
        let mut app = Connection::open_waiting(&server.app(), LONG, 60).await.unwrap();
        let attacking = async {
            server
                .until("EXISTS (SELECT 1 FROM information_schema.EVENTS WHERE ORIGINATOR = 9999)")
                .await;
            for sql in attack {
                app.run(sql, LONG).await.unwrap();
            }
        };
        tokio::join!(events::enable(server.agent(), "mysql_ha".into()), attacking);
        // The agent repeats this if the attacker's DDL was in the way.
        assert!(!events::enable(server.agent(), "mysql_ha".into()).await);
        let injected = "(SELECT DEFINER FROM information_schema.EVENTS WHERE EVENT_DEFINITION LIKE '%injected%')";
        assert_eq!(server.value(injected).await, "app@%");
        assert_eq!(
            server
                .value("(SELECT SUM(ORIGINATOR <> 9999) FROM information_schema.EVENTS)")
                .await,
            "0"
        );
    }
}

/// The new primary's only replica may be one that it evicted earlier.
#[tokio::test]
#[ignore = "needs servers"]
async fn enabling_events_does_not_block_an_account_change_while_commits_wait() {
    let server = primary().await;
    server
        .root_runs(&[
            "CREATE EVENT app.e ON SCHEDULE EVERY 1 DAY DO DO 1",
            "SET GLOBAL server_id = 9999",
        ])
        .await;
    no_acknowledgement(&server).await;
    tokio::spawn(events::enable(server.agent(), "mysql_ha".into()));
    until_process(&server, "STATE LIKE 'Waiting for semi-sync ACK%'").await;
    server
        .root_runs(&["SET sql_log_bin = 0", "ALTER USER repl ACCOUNT UNLOCK"])
        .await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn a_lock_holder_cannot_pose_as_a_server_thread() {
    let server = primary().await;
    server
        .root_runs(&["CREATE USER locker", "GRANT ALL ON app.* TO locker"])
        .await;
    for (table, command, name) in [("t", BINLOG_DUMP, "Binlog Dump"), ("x", DAEMON, "Daemon")] {
        let _client = stall(
            &server.socket(),
            "locker",
            &[&format!("LOCK TABLES app.{table} WRITE")],
            command,
        );
        until_process(
            &server,
            &format!("USER = 'locker' AND COMMAND = '{name}' AND TIME >= 2"),
        )
        .await;
        let found = blockers::long_blockers(&mut LazyConnection::new(server.agent()), LONG)
            .await
            .unwrap();
        assert_eq!(
            found.iter().map(|session| &session.user).collect::<Vec<_>>(),
            ["locker"],
            "{name}"
        );
    }
}

/// The probe would otherwise miss that a backup blocks its own write, and report a stalled server.
#[tokio::test]
#[ignore = "needs servers"]
async fn a_client_cannot_pose_as_the_heartbeat() {
    let server = primary().await;
    server.root_runs(&["CREATE USER nobody"]).await;
    let forged = query("REPLACE INTO `mysql_ha`.heartbeat VALUES ()");
    let _client = stall(&server.socket(), "nobody", &[], &forged);
    until_process(&server, "USER = 'nobody' AND INFO LIKE 'REPLACE%' AND TIME >= 1").await;
    let _backup = session(&server.root(), &["FLUSH TABLES WITH READ LOCK"]).await;
    let outcome = outcome(&mut prober(&server), LIMIT * 2).await;
    assert!(
        matches!(&outcome, Outcome::Blocked { by } if by.to_string().contains("global read lock")),
        "{outcome:?}"
    );
}

/// MySQL locks the tables that a trigger names before it checks any privilege on them.
#[tokio::test]
#[ignore = "needs servers"]
async fn a_lock_on_the_process_list_is_not_a_stall() {
    let server = primary().await;
    server
        .root_runs(&["SET GLOBAL log_bin_trust_function_creators = ON"])
        .await;
    let mut prober = prober(&server);
    assert_eq!(outcome(&mut prober, LONG).await, Outcome::Success);
    let trigger = "CREATE TRIGGER app.g BEFORE INSERT ON app.x FOR EACH ROW \
                   BEGIN DELETE FROM mysql_ha.heartbeat; DELETE FROM performance_schema.threads; END";
    let _client = session(&server.app(), &[trigger, "LOCK TABLES app.x WRITE"]).await;
    let outcome = outcome(&mut prober, LIMIT * 4).await;
    assert!(
        matches!(&outcome, Outcome::Blocked { by } if by.to_string().contains("performance_schema")),
        "{outcome:?}"
    );
}
