//! Tests a server that mishandles transactions, and answers all other requests as usual.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use mysql_ha_core::model::gtid::GtidSet;
use support::zookeeper::*;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::{WRITES_ENABLED, assert_done, assert_renewed};

/// The opcode of a transaction (`ZooDefs.OpCode.multi`).
const MULTI: [u8; 4] = 14_i32.to_be_bytes();

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    None,
    AwaitingTransaction,
    AwaitingReply { xid: [u8; 4] },
    Dropped,
    SlowTransactions(Duration),
}

/// What the relay does with a packet.
enum Handling {
    Forward,
    /// Later packets wait too.
    Delay(Duration),
    Drop,
}

/// Copies packets as `handle` says. A request starts with its xid and opcode, and its reply with the same xid.
async fn copy_packets(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    handle: impl Fn(&[u8]) -> Handling,
) -> io::Result<()> {
    loop {
        let length = from.read_u32().await?;
        let mut packet = vec![0; length as usize];
        from.read_exact(&mut packet).await?;

        match handle(&packet) {
            Handling::Forward => {}
            Handling::Delay(delay) => tokio::time::sleep(delay).await,
            Handling::Drop => continue,
        }
        to.write_all(&[&length.to_be_bytes(), packet.as_slice()].concat())
            .await?;
    }
}

/// Relays one connection, and injects `fault`.
async fn relay(mut client: TcpStream, server_port: u16, fault: Arc<watch::Sender<Fault>>) {
    // The server may still be starting.
    let Ok(mut server) = TcpStream::connect(("127.0.0.1", server_port)).await else {
        return;
    };
    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();

    let requests = copy_packets(from_client, to_server, |request| {
        if request[4..8] != MULTI {
            return Handling::Forward;
        }

        let current = *fault.borrow();
        match current {
            Fault::SlowTransactions(delay) => Handling::Delay(delay),
            Fault::AwaitingTransaction => {
                let xid = request[..4].try_into().unwrap();
                fault.send_replace(Fault::AwaitingReply { xid });
                Handling::Forward
            }
            _ => Handling::Forward,
        }
    });
    let replies = copy_packets(from_server, to_client, |reply| {
        let xid = reply[..4].try_into().unwrap();
        if *fault.borrow() != (Fault::AwaitingReply { xid }) {
            return Handling::Forward;
        }

        fault.send_replace(Fault::Dropped);
        Handling::Drop
    });
    let _ = tokio::try_join!(requests, replies);
}

/// Connects db1 through a relay, and gives it the lease. The sender sets the relay's fault.
async fn holder_behind_relay(server: &Server) -> (Agent, Arc<watch::Sender<Fault>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut options = server.options();
    options.hosts = vec![listener.local_addr().unwrap().to_string()];

    let fault = Arc::new(watch::Sender::new(Fault::None));
    let server_port = server.port;
    let relay_fault = fault.clone();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay(client, server_port, relay_fault.clone()));
        }
    });

    let mut a = Agent::new(options, "db1").await;
    a.writer.prepare().await.unwrap();
    a.own.claim(&a.record(), false, &mut a.view).await.unwrap();
    assert_done(&a.keeper.commit(&adopt("db1")).await);
    (a, fault)
}

/// A member whose data has diverged drops the reply if the transaction writes a node that it lacks. It logs a
/// `NullPointerException`, and keeps the connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn lease_outlasts_a_renewal_whose_reply_is_dropped() {
    let server = Server::start().await;
    let (a, fault) = holder_behind_relay(&server).await;

    fault.send_replace(Fault::AwaitingTransaction);
    let renewal = a.keeper.renew(&a.record(), &GtidSet::new(), WRITES_ENABLED).await;

    assert_eq!(*fault.borrow(), Fault::Dropped);
    assert_renewed(&renewal);
    let lease = a.keeper.lease().borrow().clone().expect("the lease is held");
    assert!(clock() < lease.until, "the lease expired while the renewal waited");
}

/// On a slow network a write takes several round trips between the servers. The connection is silent meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn lease_is_renewed_through_a_server_that_is_silent_during_each_write() {
    let server = Server::start().await;
    let (mut a, fault) = holder_behind_relay(&server).await;
    let first_connection = a.now().session;

    let write_time = server.options().op_timeout.mul_f64(1.3);
    fault.send_replace(Fault::SlowTransactions(write_time));
    a.keeper.renew(&a.record(), &GtidSet::new(), WRITES_ENABLED).await;
    let reconnected = a.until(|view| view.complete && view.session != first_connection).await;

    for _ in 0..3 {
        assert_renewed(&a.keeper.renew(&a.record(), &GtidSet::new(), WRITES_ENABLED).await);
    }
    assert_eq!(a.now().session, reconnected.session, "the connection has ended again");
}
