//! Opens the ports, and routes their clients.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mysql_ha_client::{
    ActiveDsSelector, BinlogDsSelector, GroupDataSource, NamedDataSource, ReadingDsSelector, WatchOptions, ZkWatcher,
};
use mysql_ha_topology::model::message::Message;
use strum::VariantNames;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::balance::LeastConnections;
use super::connect::connect_until_handshake;
use super::metrics::PortMetrics;
use super::port::{Listen, Listener, Options, Port};
use super::session::{self, Reason, Route, Sessions, frame};
use super::socket::Socket;
use super::topology_cache::TopologyCache;
use super::{proxied, relay};

/// Timeout for sending an error packet to a rejected client.
const REFUSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay after a failed `accept`. The usual cause is a lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// `route.wait` for binary log clients. Debezium stops for good when it is refused, so its own timeout decides.
const STREAM_WAIT: Duration = Duration::from_secs(24 * 60 * 60);

/// The longest message, in bytes, that clients show in full.
const MAX_MESSAGE_BYTES: usize = 500;

/// A port cannot listen.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.message())]
pub struct BindError {
    port: &'static str,
    listen: Listen,
    error: io::Error,
    hint: &'static str,
}

impl BindError {
    /// Returns the problem and its hint.
    pub fn message(&self) -> Message {
        Message::new(format!("cannot listen on {}: {}", self.listen, self.error))
            .with_hint(format!("{}, or change route.{}", self.hint, self.port))
    }
}

impl From<BindError> for Message {
    fn from(error: BindError) -> Self {
        error.message()
    }
}

/// A handle to the running ports. Cheap to clone.
#[derive(Clone)]
pub struct Router {
    pub(super) watcher: ZkWatcher,
    pub(super) ports: Vec<Arc<Port>>,
}

impl Router {
    /// Watches `topology` and opens the ports. They accept connections until `tasks` is dropped. With
    /// `sessions`, those move in a switchover.
    pub async fn start(
        mut watching: WatchOptions,
        cache: Option<TopologyCache>,
        options: &Options,
        sessions: Option<Arc<Sessions>>,
        tasks: &mut JoinSet<()>,
    ) -> Result<Self, BindError> {
        if options.max_lag.is_some() || options.changes.is_some() {
            watching = watching.with_lag();
        }
        if let Some(cache) = &cache {
            watching = cache.seed(watching);
        }
        let watcher = &ZkWatcher::start(watching);
        let slots = Arc::new(Semaphore::new(options.max_connections));
        let mut ports = Vec::new();
        for (name, listen) in [
            ("writes", &options.writes),
            ("reads", &options.reads),
            ("changes", &options.changes),
        ] {
            let (writes, streams) = (name == "writes", name == "changes");
            // A binary log stream cannot move.
            let sessions = sessions.clone().filter(|_| !streams);
            let Some(listen) = listen.clone() else { continue };
            let listener = Listener::bind(&listen).await.map_err(|error| {
                let hint = if error.kind() == io::ErrorKind::NotFound {
                    "create the socket's directory"
                } else {
                    "free the address"
                };
                BindError {
                    port: name,
                    listen: listen.clone(),
                    error,
                    hint,
                }
            })?;
            info!(
                event = "listening",
                cluster = watcher.cluster(),
                "listening for {name} on {listen}"
            );
            let moved = sessions.as_ref().map(|_| 0.into());
            let metrics = PortMetrics {
                sessions_moved: moved,
                ..PortMetrics::default()
            };
            // A scraper sees the first increase only of a counter that exists.
            ["max_connections", "no_server"]
                .iter()
                .for_each(|reason| metrics.refused.with(reason, |_| ()));
            let reasons = Reason::VARIANTS.iter().filter(|_| sessions.is_some());
            reasons.for_each(|reason| metrics.sessions_closed.with(reason, |_| ()));
            let group = match (writes, streams) {
                (true, _) => primary(watcher),
                (_, true) => binlog_sources(watcher),
                _ => replicas(watcher, options.max_lag, &metrics),
            };
            let (group, slots) = (group.waiting_up_to(options.wait), Arc::clone(&slots));
            let (watcher, options) = (watcher.clone(), options.clone());
            let port = Arc::new(Port {
                name,
                writes,
                streams,
                watcher,
                listen,
                group,
                slots,
                options,
                metrics,
            });
            tasks.spawn(Arc::clone(&port).serve(listener, sessions));
            ports.push(port);
        }
        if let Some(cache) = cache {
            tasks.spawn(cache.keep_updated(watcher.clone(), primary(watcher)));
        }
        Ok(Self {
            watcher: watcher.clone(),
            ports,
        })
    }
}

// The account options are unused, because clients authenticate themselves.

fn primary(watcher: &ZkWatcher) -> GroupDataSource {
    GroupDataSource::new(watcher, Default::default(), ActiveDsSelector)
}

fn binlog_sources(watcher: &ZkWatcher) -> GroupDataSource {
    GroupDataSource::new(watcher, Default::default(), BinlogDsSelector::new(watcher)).waiting_up_to(STREAM_WAIT)
}

fn replicas(watcher: &ZkWatcher, max_lag: Option<Duration>, metrics: &PortMetrics) -> GroupDataSource {
    let reading = max_lag
        .into_iter()
        .fold(ReadingDsSelector::default().or_primary(), ReadingDsSelector::within);
    let selector = LeastConnections {
        reading,
        open: Arc::clone(&metrics.open),
        next_index: 0.into(),
    };
    GroupDataSource::new(watcher, Default::default(), selector)
}

impl Port {
    async fn serve(self: Arc<Self>, listener: Listener, sessions: Option<Arc<Sessions>>) {
        loop {
            match listener.accept().await {
                Ok(client) => drop(tokio::spawn(Arc::clone(&self).route(client, sessions.clone()))),
                Err(error) => {
                    warn!(event = "accept_failed", %error, "cannot accept a connection");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    async fn route(self: Arc<Self>, client: Socket, sessions: Option<Arc<Sessions>>) {
        let Self {
            writes,
            group,
            options,
            metrics,
            ..
        } = &*self;
        let Ok(_slot) = self.slots.try_acquire() else {
            let limit = options.max_connections;
            let text = format!("Too many connections through this router: route.max_connections is {limit}");
            return self.refuse(&client, "max_connections", 1040, &text).await;
        };
        let proxy_header = &if options.proxy_protocol {
            proxied::header(client.addresses())
        } else {
            Vec::new()
        };
        let own_group = self.streams.then(|| binlog_sources(&self.watcher));
        let waiting = metrics.waiting.count();
        let connect = |address| connect_until_handshake(address, proxy_header, !writes);
        let result = tokio::select! {
            result = own_group.as_ref().unwrap_or(group).open(connect) => result,
            // A client that sends data before the handshake is left for the server to reject.
            Ok(false) | Err(_) = client.wait_for_data() => return,
        };
        drop(waiting);
        let (server, origin) = match result {
            Ok(opened) => opened,
            Err(error) => return self.refuse(&client, "no_server", 2003, &error.to_string()).await,
        };
        metrics.forwarded.fetch_add(1, Ordering::Relaxed);
        if let Some(sessions) = &sessions {
            let route = Route {
                sessions,
                port: &self,
                proxy_header,
            };
            return Box::pin(session::serve(&route, client, server, origin)).await;
        }
        let _counted = metrics.open.with(origin.server().name(), |open| open.count());
        match self.streams {
            true => relay::stream(&client, &server.0, &origin, &self).await,
            false => relay::relay(&client, &server.0, &origin, options.drain, metrics).await,
        }
    }

    /// Sends an error instead of the handshake, best effort. MySQL rejects connections this way, so all clients show
    /// it.
    async fn refuse(&self, client: &Socket, reason: &str, code: u16, text: &str) {
        self.metrics.refused.with(reason, |count| *count += 1);
        let _ = timeout(REFUSE_TIMEOUT, client.write_all(&refusal(code, text))).await;
    }
}

/// Encodes an error packet. It has no SQLSTATE, because that is negotiated in the handshake.
fn refusal(code: u16, text: &str) -> Vec<u8> {
    let end = (0..=MAX_MESSAGE_BYTES)
        .rfind(|end| text.is_char_boundary(*end))
        .unwrap_or(0);
    frame(0, &[&[0xff][..], &code.to_le_bytes(), &text.as_bytes()[..end]].concat()).0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_packet_has_the_right_length() {
        assert_eq!(refusal(1040, "no"), [5, 0, 0, 0, 0xff, 0x10, 0x04, b'n', b'o']);
        let long = refusal(2003, &"ü".repeat(1000));
        assert_eq!(
            (usize::from(long[0]) + 256 * usize::from(long[1]), long.len()),
            (3 + MAX_MESSAGE_BYTES, 4 + 3 + MAX_MESSAGE_BYTES)
        );
    }
}
