//! Names chosen by database users cannot break out of the agent's quoting.

use mysql_async::prelude::Queryable;
use mysql_async::{Conn, OptsBuilder};
use mysql_ha_agent::mysql::actions::events;
use mysql_ha_agent::mysql::connection::Connection;
use support::mysqld::{LONG, Server};

#[tokio::test]
#[ignore = "needs servers"]
async fn events_are_enabled_unchanged_in_any_character_set() {
    let (server, replica) = tokio::join!(Server::start(), Server::start());
    let mut root = Conn::new(
        OptsBuilder::default()
            .user(Some("root"))
            .socket(server.socket().to_str()),
    )
    .await
    .unwrap();
    root.query_drop("SET sql_mode = 'ANSI_QUOTES,NO_BACKSLASH_ESCAPES', time_zone = '+03:00'")
        .await
        .unwrap();
    let cases: [(&str, &[u8], &[u8]); 6] = [
        ("gbk", b"\xd6\xd0", b"\xd6\xd0"),
        ("gbk", b"\xd6\xd0`` DO DROP DATABASE app -- x", b"x"),
        ("sjis", b"\x95\x5c", b"\x95\x5c"),
        ("latin1", b"caf\xe9", b"\xe9"),
        ("utf8mb4", b"a'\"``\\", b"x"),
        // The second byte is a backtick: this event is enabled in utf8mb4.
        ("big5", b"\xa4\x60", b"x"),
    ];
    for (charset, name, text) in cases {
        root.query_drop(format!("SET NAMES {charset}")).await.unwrap();
        let create = [
            b"CREATE EVENT app.`",
            name,
            b"` ON SCHEDULE EVERY 1 DAY DO SET @a = '",
            text,
            b"'",
        ]
        .concat();
        root.query_drop(create).await.unwrap();
    }
    let definitions = "(SELECT GROUP_CONCAT(EVENT_NAME, STATUS, DEFINER, SQL_MODE, TIME_ZONE, EVENT_DEFINITION, \
         COLLATION_CONNECTION, '/', CHARACTER_SET_CLIENT ORDER BY EVENT_NAME) FROM information_schema.EVENTS)";
    let before = server.value(definitions).await;
    // With another server_id the events look as if a former primary had created them.
    server.root_runs(&["SET GLOBAL server_id = 9999"]).await;
    assert!(!events::enable(server.agent(), "mysql_ha".into()).await);
    assert_eq!(
        server
            .value("(SELECT SUM(ORIGINATOR = 9999) FROM information_schema.EVENTS)")
            .await,
        "6"
    );
    assert_eq!(server.value(definitions).await, before.replace("/big5", "/utf8mb4"));
    replica.replicate_from(&server).await;

    server.root_runs(&["SET GLOBAL init_connect = 'SET NAMES gbk'"]).await;
    let mut session = Connection::open(&server.app(), LONG).await.unwrap();
    let row = session
        .row("SELECT @@character_set_client AS charset", LONG)
        .await
        .unwrap();
    assert_eq!(row.text_or_empty("charset"), "utf8mb4");
}
