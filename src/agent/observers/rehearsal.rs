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
use crate::mysql::admin::restored::has_stale_login;
use crate::mysql::connection::error::MysqlError;
use crate::mysql::connection::{Connection, LazyConnection, Target};
use crate::mysql::probe::rehearsal::{Failure, LocalServer, Login};
use mysql_ha_core::model::facts::{IoThread, ServerFacts};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{Mode, Rehearsal, Rehearsals, SourceState, Topology};
use mysql_ha_core::model::snapshot::{ClusterSnapshot, Versioned};
use mysql_ha_core::model::timing;

/// The pause between rounds. With two attempts and the next publication, a break shows within 10 s.
const INTERVAL: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(3);
/// The delay of the round after a change of `topology`, so that it does not compete with a role change.
const SETTLE_DELAY: Duration = Duration::from_millis(250);

const RETRY_HINT: &str = "correct mysql.replication in agent.yaml and restart the agent, or run 'mysql-ha-agent \
     init' on that server to repair its accounts or certificate; the login is tried again after an account \
     statement or FLUSH LOCAL PRIVILEGES on that server";

/// Runs until the program ends. `configs` changes with each rotation of secrets.
pub(crate) async fn rehearse(ctx: TaskContext, configs: watch::Receiver<Config>) {
    let (own, server, mut snapshots) = (ctx.target, ctx.shared.server, ctx.snapshot);
    let (mut conn, mut peers, mut denied_at) = (LazyConnection::new(own.clone()), BTreeMap::new(), None);
    let (rehearses, mut failed) = (configs.borrow().failover.mode != Mode::Observe, false);
    server.update(|server| server.rehearsals = rehearses.then(Rehearsals::default));
    loop {
        let config = configs.borrow().clone();
        let snapshot = snapshots.borrow().clone();
        let process = server
            .inspect(|server| Some(server.facts.as_ref()?.0.incarnation.clone()))
            .unwrap_or_default();
        let local = LocalServer::read(&mut conn, &config.heartbeat.schema, &process, TIMEOUT).await;
        if let Err(error @ MysqlError::AccessDenied { .. }) = &local {
            report_own_login(&server, Some(error.message()));
            denied_at = None;
        }
        let local = local.ok();
        // The probes report why. Old results must not stand in for new ones.
        if std::mem::replace(&mut failed, local.is_none()) && failed {
            server.update(|server| {
                server
                    .rehearsals
                    .iter_mut()
                    .for_each(|rehearsals| rehearsals.results.clear())
            });
        }
        check_own_login(&own, &server, local.as_ref(), &mut denied_at).await;
        if let Some(local) = local.filter(|_| rehearses) {
            server.update(|server| server.rehearsals.get_or_insert_default().source = local.state.clone());
            let topology = snapshot
                .topology
                .present()
                .filter(|topology| topology.record.primary.is_some());
            if let Some(topology) = topology.filter(|_| snapshot.is_usable()) {
                let facts = server.inspect(|server| server.facts.as_ref().map(|(facts, _)| facts.clone()));
                let round = Round {
                    config: &config,
                    own: &own,
                    local,
                    facts,
                    snapshot: &snapshot,
                    topology,
                };
                let results = round.run(&mut peers).await;
                server.update(|server| server.rehearsals.get_or_insert_default().results = results);
            }
        }
        let version = |snapshot: &ClusterSnapshot| snapshot.topology.present().map(|topology| topology.version);
        let changed = snapshots.wait_for(|next| version(next) != version(&snapshot));
        if timeout(INTERVAL, changed).await.is_ok() {
            sleep(SETTLE_DELAY).await;
        }
    }
}

/// Checks that the agent can still log in locally. After a denial it waits for an account to change.
async fn check_own_login(
    own: &Target,
    server: &ServerCell,
    local: Option<&LocalServer>,
    denied_at: &mut Option<String>,
) {
    let Some(changes) = local
        .map(|local| &local.state.accounts_version)
        .filter(|now| Some(*now) != denied_at.as_ref())
    else {
        return;
    };
    let login = Connection::open(own, TIMEOUT).await;
    server.update(|server| {
        server
            .service
            .logins
            .record(matches!(login, Err(MysqlError::Timeout { .. })))
    });

    let refused = match login {
        Ok(mut conn) => {
            let is_stale = has_stale_login(&mut conn, TIMEOUT).await;
            server.update(|server| server.has_replaced_accounts = is_stale);
            None
        }
        Err(error) => {
            server.update(|server| server.has_replaced_accounts = false);
            let Some(error) = Some(error).filter(MysqlError::is_login_refused) else {
                return;
            };
            Some(error)
        }
    };
    *denied_at = matches!(refused, Some(MysqlError::AccessDenied { .. })).then(|| changes.clone());
    report_own_login(server, refused.map(|error| error.message()));
}

fn report_own_login(server: &ServerCell, refused: Option<Message>) {
    if server.update(|server| std::mem::replace(&mut server.login_refused, refused.clone())) != refused {
        match refused {
            Some(why) => warn!(event = "login_refused", %why, "MySQL rejects new logins"),
            None => info!(event = "login_accepted", "MySQL accepts logins again"),
        }
    }
}

/// What is known about another member.
#[derive(Default)]
struct Peer {
    attempt: Option<Attempt>,
    /// What the member had published in the previous round.
    source: Option<SourceState>,
    result: Option<Rehearsal>,
}

/// The last login, and the conditions at that time.
struct Attempt {
    result: Result<(), Failure>,
    topology_version: i32,
    accounts_version: Option<String>,
    login: Login,
}

struct Round<'a> {
    config: &'a Config,
    own: &'a Target,
    local: LocalServer,
    facts: Option<ServerFacts>,
    snapshot: &'a ClusterSnapshot,
    topology: &'a Versioned<Topology>,
}

impl Round<'_> {
    async fn run(&self, peers: &mut BTreeMap<String, Peer>) -> BTreeMap<String, Rehearsal> {
        let others = self
            .topology
            .record
            .members
            .keys()
            .filter(|name| **name != self.config.name);
        *peers = others
            .map(|name| (name.clone(), peers.remove(name).unwrap_or_default()))
            .collect();
        let material = match self.own.tls() {
            Some(files) => files.current().await.map(Some),
            None => Ok(None),
        };
        let login = match &material {
            Ok(material) => Ok(self
                .local
                .login(self.config.mysql.replication.tls, material.as_deref())
                .await),
            Err(error) => Err(error.message()),
        };
        let rehearsals = peers.iter_mut().map(async |(name, peer)| {
            let result = match &login {
                Ok(login) => self.toward(name, peer, login.as_ref()).await,
                Err(why) => Rehearsal::Refused(why.clone()),
            };
            if let Rehearsal::Refused(why) = &result
                && !matches!(peer.result, Some(Rehearsal::Refused(_)))
            {
                warn!(event = "replication_account", server = %name, %why, "could not replicate from {name}");
            }
            (name.clone(), peer.result.insert(result).clone())
        });
        join_all(rehearsals).await.into_iter().collect()
    }

    async fn toward(&self, name: &str, peer: &mut Peer, login: Option<&Login>) -> Rehearsal {
        let agent = self.snapshot.agents.get(name);
        let server = agent.and_then(|agent| agent.record.server.as_ref());
        let source = server.and_then(|server| Some(server.rehearsals.as_ref()?.source.clone()));
        let previous = std::mem::replace(&mut peer.source, source);
        // Where the agent cannot log in as the channel does, the channel itself is the only evidence.
        let channel = self.facts.as_ref().and_then(|facts| facts.channel.as_ref());
        if login.is_none() && channel.is_some_and(|channel| channel.io != IoThread::Yes) {
            return Rehearsal::Unproven("its IO thread is not connected, and its login cannot be rehearsed".into());
        }
        // A server that has evicted us unlocks the account when it is promoted again.
        let login = login.filter(|_| !self.topology.record.durability.is_locked_at(&self.config.name, name));
        // It may come back with other accounts.
        if server.is_some_and(|server| !server.healthy) {
            peer.attempt = None;
            return Rehearsal::Unproven("the server is unavailable".into());
        }
        if let Some(login) = login {
            // Only two replicas need recent evidence, and a standby's leader is one. The other pairs are prepared for the
            // next role change.
            let is_primary = |name: &str| self.topology.record.writer().is_some_and(|writer| writer == name);
            let is_regular = server.is_some() && !is_primary(name) && !is_primary(&self.config.name);
            self.log_in(name, peer, login, is_regular, previous.as_ref()).await;
        }
        match peer
            .attempt
            .as_ref()
            .filter(|_| login.is_some())
            .map(|attempt| &attempt.result)
        {
            Some(Err(Failure::Denied(why))) => return Rehearsal::Refused(why.clone().with_hint(RETRY_HINT)),
            Some(Err(Failure::Refused(why))) => return Rehearsal::Refused(why.clone()),
            Some(Err(Failure::NoAnswer(why))) => return Rehearsal::Unproven(why.clone()),
            Some(Ok(()) | Err(Failure::Unverifiable)) | None => {}
        }
        let own = self
            .snapshot
            .agents
            .get(&self.config.name)
            .and_then(|agent| agent.record.server.as_ref());
        if let Some((own, _)) = own.zip(server).filter(|(own, other)| own.server_id == other.server_id) {
            let problem = format!("both have server_id {}", own.server_id);
            return Rehearsal::Refused(Message::new(problem).with_hint("set a unique one"));
        }
        if agent.is_some_and(|agent| timing::has_missed(agent, 3, self.config.zookeeper.op_timeout * 2, now())) {
            return Rehearsal::Silent;
        }
        // The previous round's state, because our own reading may be older than the latest purge.
        previous
            .and_then(|source| self.mismatch(&source))
            .map_or(Rehearsal::Passed, Rehearsal::Refused)
    }

    /// Logs in, if that is due and can do no harm.
    async fn log_in(
        &self,
        name: &str,
        peer: &mut Peer,
        login: &Login,
        is_regular: bool,
        previous: Option<&SourceState>,
    ) {
        let [changes, earlier] = [peer.source.as_ref(), previous].map(|source| Some(source?.accounts_version.clone()));
        if let Some(last) = &peer.attempt {
            let is_new_topology = last.topology_version != self.topology.version;
            // Only a change on either side can end a denial. Several statements in a row count as one change.
            let has_changed = changes.as_ref().map_or(is_new_topology, |_| {
                changes != last.accounts_version && changes == earlier
            });
            let is_denied = matches!(last.result, Err(Failure::Denied(_) | Failure::Unverifiable));
            if !(is_regular || is_new_topology) || (is_denied && !has_changed && *login == last.login) {
                return;
            }
        }
        let (address, account) = (
            &self.topology.record.members[name].address,
            &self.config.mysql.replication,
        );
        let result = match self.own.account_at(address, &account.user, account.password.reveal()) {
            Ok(target) => match login.attempt(target.clone(), TIMEOUT).await {
                // One slow answer is not a break.
                Err(Failure::NoAnswer(_)) if is_regular => login.attempt(target, TIMEOUT).await,
                result => result,
            },
            Err(error) => Err(Failure::Refused(error.message())),
        };
        let topology_version = self.topology.version;
        peer.attempt = Some(Attempt {
            result,
            topology_version,
            accounts_version: changes,
            login: login.clone(),
        });
    }

    /// Returns why attaching to `source` would fail although the login succeeds.
    fn mismatch(&self, source: &SourceState) -> Option<Message> {
        if let Some(wanted) = self
            .local
            .unsupported_compression(source)
            .filter(|_| !source.compression.is_empty())
        {
            let problem = format!("its protocol_compression_algorithms does not include the channel's ({wanted})");
            return Some(problem.into());
        }
        // The agent connects too, to compare GTIDs.
        if source.requires_tls && self.own.tls().is_none() {
            return Some(Message::new("require_secure_transport is ON").with_hint("set mysql.tls in agent.yaml"));
        }
        let missing = source
            .purged
            .subtract(&self.facts.as_ref()?.received())
            .first_intervals(3);
        (!missing.is_empty()).then(|| format!("it has purged binary logs that this replica needs ({missing})").into())
    }
}
