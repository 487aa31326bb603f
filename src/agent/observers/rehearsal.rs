//! Rehearses the logins that a failover needs (`docs/reference/readiness.md#rehearsals`). Open connections hide a
//! changed password, an expired certificate or a full server until then.
//!
//! The logins also fill the `caching_sha2_password` cache, which saves a new primary's first write 60 to 180 ms.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::agent::context::TaskContext;
use crate::agent::shared::{ServerCell, now};
use crate::config::Config;
use crate::mysql::admin::restored::StaleLoginCheck;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{Connection, LazyConnection, Target};
use crate::mysql::probe::rehearsal::{Failure, LocalServer, Login};
use mysql_ha_core::model::facts::{IoThread, ServerFacts};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{Mode, Rehearsal, Rehearsals, ServerRecord, SourceState, Topology};
use mysql_ha_core::model::snapshot::{ClusterSnapshot, Versioned};
use mysql_ha_core::model::timing;

/// The pause between rounds. With two attempts and the next publication, a broken login shows within 10 s.
const INTERVAL: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(3);
/// The delay of the round after a change of `topology`, so that it does not compete with a role change.
const SETTLE_DELAY: Duration = Duration::from_millis(250);
/// An agent counts as silent once it has missed this many reports.
const MISSED_REPORTS: u32 = 3;
/// How many intervals of missing GTIDs a message lists.
const LISTED_INTERVALS: usize = 3;

const RETRY_HINT: &str = "correct mysql.replication in agent.yaml and restart the agent, or run 'mysql-ha-agent \
     init' on that server to repair its accounts or certificate; the login is tried again after an account \
     statement or FLUSH LOCAL PRIVILEGES on that server";

/// Rehearses the agent's own login and, except in `observe` mode, the replication login at every other member. Runs
/// until the program ends. `configs` changes with each rotation of secrets.
pub(crate) async fn rehearse(ctx: TaskContext, configs: watch::Receiver<Config>) {
    let server = &ctx.shared.server;
    let mut snapshots = ctx.snapshot.clone();
    let mut local_check = LocalCheck {
        target: &ctx.target,
        server,
        conn: LazyConnection::new(ctx.target.clone()),
        last_read_failed: false,
        denied_version: None,
        stale_login: StaleLoginCheck::default(),
    };
    let mut peers = BTreeMap::new();

    let rehearses_peers = configs.borrow().failover.mode != Mode::Observe;
    server.update(|server| server.rehearsals = rehearses_peers.then(Rehearsals::default));

    loop {
        let config = configs.borrow().clone();
        let snapshot = snapshots.borrow().clone();

        if let Some(local) = local_check.read_server(&config.heartbeat.schema).await {
            local_check.check_login(&local).await;
            if rehearses_peers {
                server.update(|server| server.rehearsals.get_or_insert_default().source = local.state.clone());
                rehearse_peers(&ctx, &config, &snapshot, local, &mut peers).await;
            }
        }

        let topology_changed = snapshots.wait_for(|next| topology_version(next) != topology_version(&snapshot));
        if timeout(INTERVAL, topology_changed).await.is_ok() {
            sleep(SETTLE_DELAY).await;
        }
    }
}

fn topology_version(snapshot: &ClusterSnapshot) -> Option<i32> {
    snapshot.topology.present().map(|topology| topology.version)
}

/// Runs one round and publishes its results. Does nothing without a usable snapshot that names a primary.
async fn rehearse_peers(
    ctx: &TaskContext,
    config: &Config,
    snapshot: &ClusterSnapshot,
    local: LocalServer,
    peers: &mut BTreeMap<String, Peer>,
) {
    let Some(topology) = snapshot.topology.present() else {
        return;
    };
    if topology.record.primary.is_none() || !snapshot.is_usable() {
        return;
    }

    let server = &ctx.shared.server;
    let facts = server.inspect(|server| server.facts.as_ref().map(|(facts, _)| facts.clone()));
    let round = Round {
        config,
        local_target: &ctx.target,
        local,
        facts,
        snapshot,
        topology,
    };

    let results = round.run(peers).await;
    server.update(|server| server.rehearsals.get_or_insert_default().results = results);
}

/// Reads the local server, and checks the agent's login to it.
struct LocalCheck<'a> {
    target: &'a Target,
    server: &'a ServerCell,
    conn: LazyConnection,
    last_read_failed: bool,
    /// The server's `accounts_version` when it denied the last login, if it did.
    denied_version: Option<String>,
    stale_login: StaleLoginCheck,
}

impl LocalCheck<'_> {
    /// Reads what a round needs to know about the local server. Returns `None` on failure, and the probes report why.
    async fn read_server(&mut self, schema: &str) -> Option<LocalServer> {
        let incarnation = self.server.inspect(|server| match &server.facts {
            Some((facts, _)) => facts.incarnation.clone(),
            None => String::new(),
        });
        let result = LocalServer::read(&mut self.conn, schema, &incarnation, TIMEOUT).await;

        if let Err(error @ MysqlError::AccessDenied { .. }) = &result {
            self.report_login(Some(error.message()));
            self.denied_version = None;
        }

        // A waiting account statement blocks this reading as well as every login.
        let commits_wait = self.server.inspect(|server| server.unacknowledged.is_some());
        if commits_wait && matches!(result, Err(MysqlError::Timeout { .. })) {
            self.server.update(|server| server.service.logins.record(true));
        }

        // Old results must not stand in for new ones, so the second failure in a row removes them.
        if result.is_err() && self.last_read_failed {
            self.server.update(|server| {
                if let Some(rehearsals) = &mut server.rehearsals {
                    rehearsals.results.clear();
                }
            });
        }
        self.last_read_failed = result.is_err();
        result.ok()
    }

    /// Checks that the agent can still log in locally. After a denial it waits for an account to change.
    async fn check_login(&mut self, local: &LocalServer) {
        let accounts_version = &local.state.accounts_version;
        if self.denied_version.as_ref() == Some(accounts_version) {
            return;
        }

        let login = Connection::open(self.target, TIMEOUT).await;
        let timed_out = matches!(login, Err(MysqlError::Timeout { .. }));
        self.server.update(|server| server.service.logins.record(timed_out));

        let refusal = match login {
            Ok(mut conn) => {
                let is_stale = self.stale_login.run(&mut conn, accounts_version, TIMEOUT).await;
                self.server.update(|server| server.has_replaced_accounts = is_stale);
                None
            }
            Err(error) => {
                self.server.update(|server| server.has_replaced_accounts = false);
                if !error.is_login_refused() {
                    return;
                }
                Some(error)
            }
        };

        self.denied_version = match refusal {
            Some(MysqlError::AccessDenied { .. }) => Some(accounts_version.clone()),
            _ => None,
        };
        self.report_login(refusal.map(|error| error.message()));
    }

    /// Publishes why the server refuses the agent's login, or `None` if it accepts it. Logs a change.
    fn report_login(&self, refusal: Option<Message>) {
        let previous = self
            .server
            .update(|server| std::mem::replace(&mut server.login_refused, refusal.clone()));
        if previous == refusal {
            return;
        }

        match refusal {
            Some(why) => warn!(event = "login_refused", %why, "MySQL rejects new logins"),
            None => info!(event = "login_accepted", "MySQL accepts logins again"),
        }
    }
}

/// What is known about another member.
#[derive(Default)]
struct Peer {
    attempt: Option<Attempt>,
    /// The state that the member publishes for its replicas.
    source: Option<SourceState>,
    /// The value of `source` one round earlier.
    previous_source: Option<SourceState>,
    result: Option<Rehearsal>,
}

/// The last login, and the conditions at that time.
struct Attempt {
    result: Result<(), Failure>,
    epoch: u64,
    topology_version: i32,
    accounts_version: Option<String>,
    login: Login,
}

/// One test of whether the local server could replicate from each of the other members.
struct Round<'a> {
    config: &'a Config,
    local_target: &'a Target,
    local: LocalServer,
    facts: Option<ServerFacts>,
    snapshot: &'a ClusterSnapshot,
    topology: &'a Versioned<Topology>,
}

impl Round<'_> {
    /// Rehearses with all other members at once, and returns the results by name.
    async fn run(&self, peers: &mut BTreeMap<String, Peer>) -> BTreeMap<String, Rehearsal> {
        let members = &self.topology.record.members;
        peers.retain(|name, _| members.contains_key(name));
        for name in members.keys() {
            if *name != self.config.name {
                peers.entry(name.clone()).or_default();
            }
        }

        let login = self.channel_login().await;
        let rehearsals = peers.iter_mut().map(async |(name, peer)| {
            let result = match &login {
                Ok(login) => self.rehearse_peer(name, peer, login.as_ref()).await,
                Err(why) => Rehearsal::Refused(why.clone()),
            };

            let was_refused = matches!(peer.result, Some(Rehearsal::Refused(_)));
            if !was_refused && let Rehearsal::Refused(why) = &result {
                warn!(event = "replication_account", server = %name, %why, "could not replicate from {name}");
            }
            peer.result = Some(result.clone());
            (name.clone(), result)
        });
        join_all(rehearsals).await.into_iter().collect()
    }

    /// Returns how the IO thread would log in, or `None` if the agent cannot do the same. Fails if the TLS files are
    /// unusable.
    async fn channel_login(&self) -> Result<Option<Login>, Message> {
        let tls_material = match self.local_target.tls() {
            Some(files) => Some(files.current().await.map_err(|error| error.message())?),
            None => None,
        };
        let uses_tls = self.config.mysql.replication.tls;
        Ok(self.local.login(uses_tls, tls_material.as_deref()).await)
    }

    /// Returns whether the local server could replicate from the member `name`.
    async fn rehearse_peer(&self, name: &str, peer: &mut Peer, login: Option<&Login>) -> Rehearsal {
        let server = self.published_server(name);
        let rehearsals = server.and_then(|server| server.rehearsals.as_ref());
        peer.previous_source = peer.source.take();
        peer.source = rehearsals.map(|rehearsals| rehearsals.source.clone());

        // Where the agent cannot log in as the channel does, the channel itself is the only evidence.
        let channel = self.facts.as_ref().and_then(|facts| facts.channel.as_ref());
        if login.is_none() && channel.is_some_and(|channel| channel.io != IoThread::Yes) {
            return Rehearsal::Unproven("its IO thread is not connected, and its login cannot be tested".into());
        }

        if server.is_some_and(|server| !server.healthy) {
            // The server may come back with other accounts.
            peer.attempt = None;
            return Rehearsal::Unproven("the server is unavailable".into());
        }

        // Skip the login at a server that has evicted us. It unlocks the account when it is promoted again.
        let is_account_locked = self.topology.record.durability.is_locked_at(&self.config.name, name);
        if !is_account_locked && let Some(login) = login {
            if self.is_login_due(name, peer, login) {
                self.log_in(name, peer, login).await;
            }
            match peer.attempt.as_ref().map(|attempt| &attempt.result) {
                Some(Err(Failure::Denied(why))) => return Rehearsal::Refused(why.clone().with_hint(RETRY_HINT)),
                Some(Err(Failure::Refused(why))) => return Rehearsal::Refused(why.clone()),
                Some(Err(Failure::NoAnswer(why))) => return Rehearsal::Unproven(why.clone()),
                Some(Ok(()) | Err(Failure::Unverifiable)) | None => {}
            }
        }

        self.check_published_state(name, peer)
    }

    /// Returns what the agent `name` has published about its server, if anything.
    fn published_server(&self, name: &str) -> Option<&ServerRecord> {
        self.snapshot.agents.get(name)?.record.server.as_ref()
    }

    /// Returns whether to log in to `name` in every round. Only two replicas need recent evidence, and a standby leader
    /// counts as a replica. Other pairs log in once per epoch, to prepare for the next role change.
    fn needs_recent_login(&self, name: &str) -> bool {
        let is_primary = |name: &str| self.topology.record.writer().is_some_and(|writer| writer == name);
        self.published_server(name).is_some() && !is_primary(name) && !is_primary(&self.config.name)
    }

    /// Returns whether a login to `name` is due and can do no harm.
    fn is_login_due(&self, name: &str, peer: &Peer, login: &Login) -> bool {
        let Some(last) = &peer.attempt else {
            return true;
        };

        let is_new_topology = last.topology_version != self.topology.version;
        if last.result.is_ok() {
            // After a change of the password, each further login counts towards `FAILED_LOGIN_ATTEMPTS`.
            return self.needs_recent_login(name) || last.epoch != self.topology.record.epoch;
        }
        if !is_new_topology && !self.needs_recent_login(name) {
            return false;
        }

        let was_denied = matches!(last.result, Err(Failure::Denied(_) | Failure::Unverifiable));
        if !was_denied {
            return true;
        }

        // Only a change on either side can end a denial.
        if *login != last.login {
            return true;
        }
        let Some(source) = &peer.source else {
            return is_new_topology;
        };

        // Several account statements in a row count as one change, so wait until two rounds see the same version.
        let version = Some(&source.accounts_version);
        let previous_version = peer.previous_source.as_ref().map(|source| &source.accounts_version);
        version != last.accounts_version.as_ref() && version == previous_version
    }

    /// Logs in to `name` with the replication account, and records the attempt in `peer`.
    async fn log_in(&self, name: &str, peer: &mut Peer, login: &Login) {
        let address = &self.topology.record.members[name].address;
        let account = &self.config.mysql.replication;
        let target = self
            .local_target
            .account_at(address, &account.user, account.password.reveal());

        let result = match target {
            Ok(target) => match login.attempt(target.clone(), TIMEOUT).await {
                // One slow answer does not show that the login is broken.
                Err(Failure::NoAnswer(_)) if self.needs_recent_login(name) => login.attempt(target, TIMEOUT).await,
                result => result,
            },
            Err(error) => Err(Failure::Refused(error.message())),
        };

        peer.attempt = Some(Attempt {
            result,
            epoch: self.topology.record.epoch,
            topology_version: self.topology.version,
            accounts_version: peer.source.as_ref().map(|source| source.accounts_version.clone()),
            login: login.clone(),
        });
    }

    /// Looks for obstacles other than the login, in what the agent `name` has published.
    fn check_published_state(&self, name: &str, peer: &Peer) -> Rehearsal {
        if let Some(local) = self.published_server(&self.config.name)
            && let Some(other) = self.published_server(name)
            && local.server_id == other.server_id
        {
            let problem = format!("both have server_id {}", local.server_id);
            return Rehearsal::Refused(Message::new(problem).with_hint("set a unique one"));
        }

        let delivery_margin = self.config.zookeeper.op_timeout * 2;
        if let Some(agent) = self.snapshot.agents.get(name)
            && timing::has_missed(agent, MISSED_REPORTS, delivery_margin, now())
        {
            return Rehearsal::Silent;
        }

        // Use the previous round's state, because our own reading may be older than the latest purge.
        if let Some(source) = &peer.previous_source
            && let Some(why) = self.mismatch(source)
        {
            return Rehearsal::Refused(why);
        }
        Rehearsal::Passed
    }

    /// Returns why attaching to `source` would fail although the login succeeds.
    fn mismatch(&self, source: &SourceState) -> Option<Message> {
        if !source.compression.is_empty()
            && let Some(wanted) = self.local.unsupported_compression(source)
        {
            let problem = format!("its protocol_compression_algorithms does not include the channel's ({wanted})");
            return Some(problem.into());
        }

        if source.requires_tls && self.local.replicates_in_clear_text(self.config.mysql.replication.tls) {
            let hint = "set mysql.replication.tls: true in agent.yaml";
            return Some(Message::new("require_secure_transport is ON").with_hint(hint));
        }

        let received = self.facts.as_ref()?.received();
        let missing = source.purged.subtract(&received).first_intervals(LISTED_INTERVALS);
        if missing.is_empty() {
            return None;
        }
        Some(format!("it has purged binary logs that this replica needs ({missing})").into())
    }
}
