//! Forwards a local port to the agents' HTTP API. As root, their addresses exist only in the demo's namespaces.

use std::net::TcpListener;
use std::sync::Arc;

use test_support::{Cluster, Host, open_connection};
use tokio::net::TcpStream;

/// Binds the port. Call it before entering the demo's network: a socket stays in the namespace that created it.
pub(crate) fn listen() -> TcpListener {
    let listener = TcpListener::bind("127.0.0.1:8008").or_else(|_| TcpListener::bind("127.0.0.1:0"));
    listener.unwrap_or_else(|error| panic!("cannot listen for the dashboard: {error}"))
}

/// Starts forwarding, and returns the dashboard's URL.
pub(crate) fn serve(listener: TcpListener, cluster: &Cluster) -> String {
    let listener = listener
        .set_nonblocking(true)
        .and_then(|()| tokio::net::TcpListener::from_std(listener));
    let listener = listener.expect("a bound socket can be registered");
    let url = format!(
        "http://{}/ui",
        listener.local_addr().expect("a bound socket has an address")
    );

    let hosts = cluster.hosts.clone();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(forward(client, hosts.clone()));
        }
    });
    url
}

/// Uses the first agent that is running, so that the page survives the loss of any host.
async fn forward(mut client: TcpStream, hosts: Vec<Arc<Host>>) {
    for host in hosts {
        if let Ok(mut agent) = open_connection(&host).await {
            let _ = tokio::io::copy_bidirectional(&mut client, &mut agent).await;
            return;
        }
    }
}
