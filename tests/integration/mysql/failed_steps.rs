//! Makes each statement of an action fail in turn, and checks that the replica is left as it was found.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use mysql_ha_agent::mysql::actions::control::Control;
use mysql_ha_core::model::action::MysqlAction;
use support::mysqld::Server;
use tokio::io::{self, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::control::{settings, status};

const COM_QUERY: u8 = 3;
const CLIENT_SSL: u16 = 0x0800;

async fn read_packet(stream: &mut (impl AsyncReadExt + Unpin)) -> io::Result<Vec<u8>> {
    let mut packet = vec![0; 4];
    stream.read_exact(&mut packet).await?;
    let length = u32::from_le_bytes([packet[0], packet[1], packet[2], 0]);
    packet.resize(4 + length as usize, 0);
    stream.read_exact(&mut packet[4..]).await?;
    Ok(packet)
}

/// Relays one connection. Garbles the statement at which `countdown` reaches 0.
async fn relay(client: TcpStream, server: String, countdown: Arc<AtomicI64>) -> io::Result<()> {
    client.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = TcpStream::connect(server).await?.into_split();

    // Offer no TLS, which would hide the statements. The flags follow the version, an id and 9 further bytes.
    let mut greeting = read_packet(&mut from_server).await?;
    let flags = 5 + greeting[5..].iter().position(|byte| *byte == 0).unwrap() + 14;
    greeting[flags + 1] &= !(CLIENT_SSL >> 8) as u8;
    to_client.write_all(&greeting).await?;
    tokio::spawn(async move { io::copy(&mut from_server, &mut to_client).await });

    loop {
        let mut packet = read_packet(&mut from_client).await?;
        let is_statement = packet[3] == 0 && packet[4] == COM_QUERY;
        if is_statement && countdown.fetch_sub(1, Ordering::Relaxed) == 0 {
            // The first bytes may count the query attributes.
            packet[7..].fill(b'?');
        }
        to_server.write_all(&packet).await?;
    }
}

/// Returns whether each thread runs, and whether the server is read-only.
async fn state(server: &Server) -> (bool, String, String) {
    (
        status(server, "Replica_IO_Running").await != "No",
        status(server, "Replica_SQL_Running").await,
        server.value("@@global.super_read_only").await,
    )
}

/// Runs `setup` and then `action` on a replica, once with a failure at each statement.
async fn fail_each_step(setup: &[&str], action: impl Fn(String, String) -> MysqlAction) {
    let (primary, replica) = tokio::join!(Server::start(), Server::start());
    replica.replicate_from(&primary).await;
    replica.catch_up(&primary).await;
    let action = action(primary.address(), primary.uuid().await);

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = replica.agent().at(&listener.local_addr().unwrap().to_string()).unwrap();
    let countdown = Arc::new(AtomicI64::new(-1));
    let (address, shared) = (replica.address(), countdown.clone());
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay(client, address.clone(), shared.clone()));
        }
    });

    let mut failures = 0;
    for step in 0.. {
        let mut root = replica.login().await;
        for sql in setup {
            // The last attempt may have failed before it changed what this resets.
            let _ = root.run(sql, support::mysqld::LONG).await;
        }
        let before = state(&replica).await;
        let mut control = Control::new(target.clone(), settings(false));
        assert!(control.warm(support::mysqld::LONG).await);

        countdown.store(step, Ordering::Relaxed);
        let result = control.execute(&action).await;
        let has_passed_all_steps = countdown.swap(-1, Ordering::Relaxed) >= 0;
        assert_eq!(state(&replica).await, before, "step {step}: {result:?}");

        failures += usize::from(result.is_err());
        if has_passed_all_steps {
            result.unwrap();
            break;
        }
    }
    assert!(failures >= 5, "only {failures} steps have failed");
}

const ADOPTED: [&str; 3] = [
    "STOP REPLICA IO_THREAD",
    "CHANGE REPLICATION SOURCE TO SOURCE_RETRY_COUNT=10",
    "START REPLICA",
];

#[tokio::test]
#[ignore = "needs servers"]
async fn reconfiguring_the_channel() {
    let replicate = |address, server_uuid| MysqlAction::Replicate {
        address,
        server_uuid,
        via: None,
        known: Default::default(),
        acknowledge: true,
    };
    fail_each_step(&ADOPTED, replicate).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn setting_the_retry_options() {
    fail_each_step(&ADOPTED, |_, _| MysqlAction::SetRetryOptions).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn encrypting_the_channel() {
    let in_clear_text = [ADOPTED[0], "CHANGE REPLICATION SOURCE TO SOURCE_SSL=0", ADOPTED[2]];
    fail_each_step(&in_clear_text, |_, _| MysqlAction::EncryptChannel).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn enabling_acknowledgements() {
    fail_each_step(&[], |_, _| MysqlAction::Acknowledge { on: true }).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn loading_a_plugin() {
    let setup = [
        "SET GLOBAL super_read_only=OFF",
        "UNINSTALL PLUGIN clone",
        "SET GLOBAL super_read_only=ON",
    ];
    let load = |_, _| MysqlAction::LoadPlugins {
        lift: true,
        semi_sync: false,
    };
    fail_each_step(&setup, load).await;
}

#[tokio::test]
#[ignore = "needs servers"]
async fn lifting_a_delay() {
    let setup = [
        "STOP REPLICA",
        "CHANGE REPLICATION SOURCE TO SOURCE_DELAY=60",
        "START REPLICA SQL_THREAD",
    ];
    fail_each_step(&setup, |_, _| MysqlAction::LiftDelay).await;
}
