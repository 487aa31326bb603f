//! One connection through a router with `keep_sessions`. It never reconnects or prepares its statement again.

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Statement};
use serde_json::json;
use test_support::test_bed::LIMIT;
use test_support::{Cluster, Router, wait_for};

/// A connection, its open prepared statement and its router.
pub(crate) struct Session {
    conn: Conn,
    statement: Statement,
    _router: Router,
}

impl Session {
    /// Starts a router, connects to its write port and prepares the statement.
    pub(crate) async fn open(cluster: &Cluster) -> Self {
        let router = cluster.start_router(json!({"keep_sessions": true}));
        let connect = async || router.writes().await.map_err(|error| error.to_string());
        let mut conn = wait_for("the router accepts a connection", LIMIT, connect).await;
        let statement = conn
            .prep("SELECT CONCAT(?, @@server_id)")
            .await
            .expect("the statement can be prepared");
        Self {
            conn,
            statement,
            _router: router,
        }
    }

    /// Executes the statement, and returns the name of the server that ran it.
    pub(crate) async fn execute(&mut self) -> Result<String, String> {
        let answer = tokio::time::timeout(LIMIT, self.conn.exec_first(&self.statement, ("db",))).await;
        let row = answer
            .map_err(|_| format!("no answer within {LIMIT:?}"))?
            .map_err(|error| error.to_string())?;
        row.ok_or_else(|| "no row".to_owned())
    }
}
