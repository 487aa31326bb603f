//! Tests a server that drops the reply to a transaction and keeps the connection. A member whose data has diverged does
//! so if the transaction writes a node that it lacks: it logs a `NullPointerException` instead of replying.

use std::io;
use std::sync::Arc;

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
}

/// Copies the packets that `keep` accepts. A request starts with its xid and opcode, and its reply with the same xid.
async fn copy_packets(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    keep: impl Fn(&[u8]) -> bool,
) -> io::Result<()> {
    loop {
        let length = from.read_u32().await?;
        let mut packet = vec![0; length as usize];
        from.read_exact(&mut packet).await?;
        if keep(&packet) {
            to.write_all(&[&length.to_be_bytes(), packet.as_slice()].concat())
                .await?;
        }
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
        if *fault.borrow() == Fault::AwaitingTransaction && request[4..8] == MULTI {
            let xid = request[..4].try_into().unwrap();
            fault.send_replace(Fault::AwaitingReply { xid });
        }
        true
    });
    let replies = copy_packets(from_server, to_client, |reply| {
        let xid = reply[..4].try_into().unwrap();
        let is_dropped = *fault.borrow() == Fault::AwaitingReply { xid };
        if is_dropped {
            fault.send_replace(Fault::Dropped);
        }
        !is_dropped
    });
    let _ = tokio::try_join!(requests, replies);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs servers"]
async fn lease_outlasts_a_renewal_whose_reply_is_dropped() {
    let server = Server::start().await;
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
    let record = a.record();
    a.own.claim(&record, false, &mut a.view).await.unwrap();
    assert_done(&a.keeper.commit(&adopt("db1")).await);

    fault.send_replace(Fault::AwaitingTransaction);
    let renewal = a.keeper.renew(&record, &GtidSet::new(), WRITES_ENABLED).await;

    assert_eq!(*fault.borrow(), Fault::Dropped);
    assert_renewed(&renewal);
    let lease = a.keeper.lease().borrow().clone().expect("the lease is held");
    assert!(clock() < lease.until, "the lease expired while the renewal waited");
}
