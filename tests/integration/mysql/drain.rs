//! Tests which transactions a drain waits for.

use std::time::Duration;

use mysql_ha_agent::mysql::actions::control::{ActionResult, Control};
use mysql_ha_core::model::action::MysqlAction;
use mysql_ha_core::model::time::Moment;
use mysql_ha_core::model::timers::switchover::NOTICE;
use support::mysqld::{LONG, Server};

use super::control::control;
use super::fence::session;

async fn drain(control: &mut Control, announced: u64, limit: Duration) -> ActionResult {
    control
        .execute(&MysqlAction::Drain {
            announced: Moment(announced),
            limit,
        })
        .await
        .unwrap()
}

#[tokio::test]
#[ignore = "needs servers"]
async fn drain_waits_only_for_earlier_transactions() {
    let server = Server::start().await;
    server
        .root_runs(&["CREATE TABLE app.x (id INT AUTO_INCREMENT PRIMARY KEY)"])
        .await;
    let insert = "INSERT INTO app.x VALUES ()";
    let mut control = control(&server);
    let cases: [(&[&str], &[&str]); 4] = [
        (&["BEGIN"], &["COMMIT"]),
        (&["SET autocommit = 0", insert], &["ROLLBACK"]),
        (
            &["XA START 'a'", insert],
            &["XA END 'a'", "XA PREPARE 'a'", "XA COMMIT 'a'"],
        ),
        (&["XA START 'b'", insert], &["XA END 'b'", "XA ROLLBACK 'b'"]),
    ];
    for (announced, (begin, end)) in (1..).zip(cases) {
        let mut early = session(&server.app(), begin).await;
        assert_eq!(
            drain(&mut control, announced, NOTICE * 2).await,
            ActionResult::Draining,
            "{begin:?}"
        );
        let mut late = session(&server.app(), &["BEGIN", insert]).await;
        assert_eq!(
            drain(&mut control, announced, Duration::ZERO).await,
            ActionResult::Draining,
            "{begin:?}"
        );
        for statement in end {
            early.run(statement, LONG).await.unwrap();
        }
        assert_eq!(
            drain(&mut control, announced, LONG).await,
            ActionResult::Done,
            "{begin:?}"
        );
        late.run("COMMIT", LONG).await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs servers"]
async fn drain_ends_if_transactions_are_not_tracked() {
    let server = Server::start().await;
    // Its row stays ACTIVE once the consumer is disabled.
    let _open = session(&server.app(), &["BEGIN"]).await;
    let disable =
        "UPDATE performance_schema.setup_consumers SET ENABLED = 'NO' WHERE NAME = 'events_transactions_current'";
    server.root_runs(&[disable]).await;
    assert_eq!(drain(&mut control(&server), 1, LONG).await, ActionResult::Done);
}
