//! A session's connection to its server, and the move to another.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use mysql_ha_client::{GroupDataSource, Origin};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use super::handshake::Request;
use super::login::{self, Verdict};
use super::registry::{Account, LastLogin, Registration, Registry};
use super::security::{Security, SessionOptions};
use super::server::{Reply, Server};
use super::state::{self, Names, SessionState};
use super::tracker::Tracker;
use super::unmovable::{Reason, Unmovable};
use super::values::{Context, Rows};
use super::wire::{self, Capabilities, ErrorPacket, com};
use crate::connect::connect_until_handshake;
use crate::metrics::PortMetrics;

/// The time for one side of a login, and for reading or restoring a session's state. It is below the default
/// `connect_timeout` of mysqld, which waits while a client logs in.
const STEP_TIMEOUT: Duration = Duration::from_secs(8);
/// Idle sessions that move at the same time. More would slow down the sessions that are waiting.
const IDLE_MOVES: usize = 2;
/// How long the result of a login stands for other sessions with the same password.
const LOGIN_MEMORY: Duration = Duration::from_secs(60);
/// Errors that depend only on the account: access denied, account locked, password expired, account blocked.
const ACCOUNT_ERRORS: [u16; 4] = [1045, 3118, 1862, 3955];
/// Errors that may pass: too many connections, shutdown, offline mode.
const TRANSIENT_ERRORS: [u16; 3] = [1040, 1053, 3032];

/// What all sessions of a router share.
pub(crate) struct Sessions {
    pub(super) security: Security,
    pub(super) registry: Registry,
    pub(super) idle_moves: Semaphore,
    pub(super) move_always: bool,
}

impl Sessions {
    /// Loads and generates the keys. The error names the setting and has a hint.
    pub(crate) fn new(options: &SessionOptions) -> Result<Self, String> {
        let security = Security::new(options).map_err(|error| error.to_string())?;
        let (registry, idle_moves) = (Registry::default(), Semaphore::new(IDLE_MOVES));
        Ok(Self { security, registry, idle_moves, move_always: options.move_always })
    }
}

/// Where a client's port leads.
pub(crate) struct Route<'a> {
    pub(crate) sessions: &'a Sessions,
    pub(crate) group: &'a GroupDataSource,
    pub(crate) writes: bool,
    pub(crate) drain: Duration,
    pub(crate) metrics: &'a PortMetrics,
    pub(crate) proxy_header: &'a [u8],
}

/// How a session logs in.
pub(super) struct Login<'a> {
    pub(super) route: &'a Route<'a>,
    pub(super) request: Request,
    pub(super) tls: bool,
}

impl Login<'_> {
    pub(super) async fn on(&self, server: &mut Server, password: &[u8]) -> io::Result<Verdict> {
        let tls = self.tls.then_some(&self.route.sessions.security);
        login::log_in(&mut server.stream, (&server.address, &server.greeting), (&self.request, password), tls).await
    }

    /// Connects and logs in. Returns the connection and the server's OK packet.
    pub(super) async fn at(
        &self,
        address: &str,
        password: &[u8],
    ) -> io::Result<Result<(Server, Vec<u8>), ErrorPacket>> {
        let socket = connect_until_handshake(address, self.route.proxy_header, false).await?;
        Ok(match Server::greeted(socket, address.to_owned()).await? {
            Ok(mut server) => self.on(&mut server, password).await?.map(|ok| (server, ok)),
            Err(error) => Err(error),
        })
    }

    /// Logs in for a move ([`Account::last_login`]). After an I/O error another attempt may succeed.
    async fn again(&self, address: String, account: &Account) -> io::Result<Result<Server, ErrorPacket>> {
        let last = account.last_login.lock().await;
        let first = match last.as_ref().filter(|last| last.address == address && last.at.elapsed() < LOGIN_MEMORY) {
            Some(LastLogin { denial: Some(denial), .. }) => return Ok(Err(denial.clone())),
            Some(_) => {
                drop(last);
                None
            }
            None => Some(last),
        };
        let result = self.at(&address, &account.password).await?;
        let denial = result.as_ref().err().cloned();
        match (denial, first) {
            (Some(error), _) if TRANSIENT_ERRORS.contains(&error.code()) => {
                return Err(io::Error::other(error.to_string()));
            }
            (Some(error), _) if !ACCOUNT_ERRORS.contains(&error.code()) => {}
            (denial, Some(mut last)) => *last = Some(LastLogin { address, at: Instant::now(), denial }),
            (Some(denial), None) => {
                *account.last_login.lock().await =
                    Some(LastLogin { address, at: Instant::now(), denial: Some(denial) });
            }
            (None, None) => {}
        }
        Ok(result.map(|(server, _)| server))
    }
}

/// A session on its current server.
pub(super) struct Link<'a> {
    pub(super) login: Login<'a>,
    pub(super) account: Arc<Account>,
    pub(super) registration: Registration<'a>,
    pub(super) server: Server,
    pub(super) tracker: Tracker,
}

impl Link<'_> {
    pub(super) fn capabilities(&self) -> Capabilities {
        self.login.request.capabilities
    }

    /// Runs the router's own commands in the client's session.
    async fn run(&mut self, commands: &[Vec<u8>]) -> io::Result<Vec<Reply>> {
        self.tracker.interrupt(commands, self.login.request.capabilities);
        self.server.run(commands, self.login.request.capabilities).await
    }

    async fn try_query(&mut self, sql: &str) -> io::Result<Reply> {
        let reply = self.run(&[wire::query(self.capabilities(), sql)]).await?.pop();
        reply.ok_or_else(|| wire::malformed("response"))
    }

    pub(super) async fn query(&mut self, sql: &str) -> Result<Rows, Unmovable> {
        Ok(self.try_query(sql).await??.0)
    }

    /// Reads the status flags again after an error, which may have ended or begun a transaction.
    pub(super) async fn refresh_status(&mut self) -> Result<(), Unmovable> {
        if self.tracker.status_is_stale {
            let reply = self.run(&[vec![com::PING]]).await?.pop().ok_or(Reason::Failed)?;
            self.tracker.set_status(reply?.1.status.ok_or(Reason::Failed)?);
        }
        Ok(())
    }

    pub(super) async fn context(&mut self) -> Result<Context, Unmovable> {
        Ok(Context::read(&self.query(&Context::query()).await?).ok_or(Reason::Failed)?)
    }

    /// Prepares the statement `id` on this server, unless it has been. Returns the server's error, if any.
    pub(super) async fn prepare_again(&mut self, id: u32) -> Result<Option<ErrorPacket>, Unmovable> {
        let Some(statement) = self.tracker.statements.get(&id).filter(|statement| statement.server_id.is_none()) else {
            return Ok(None);
        };
        let (mut commands, mut position) = (vec![statement.command.clone()], 0);
        if let Some(original) = statement.context.clone() {
            let current = self.context().await?;
            if current != *original {
                let enter = original.enter(self.capabilities());
                position = enter.len();
                commands = [enter, commands, current.enter(self.capabilities())].concat();
            }
        }
        let mut replies = self.run(&commands).await?;
        let prepared = replies.remove(position);
        replies.into_iter().try_for_each(|reply| reply.map(drop))?;
        let server_id = prepared.as_ref().ok().and_then(|(_, outcome)| outcome.prepared).map(|(id, _)| id);
        self.tracker.statements.entry(id).and_modify(|statement| statement.server_id = server_id);
        Ok(prepared.err())
    }

    /// Reads the session's state, and checks that it is complete. The session remains usable.
    pub(super) async fn capture(&mut self) -> Result<SessionState, Unmovable> {
        // This comes first, so that a refusal does not remain in the session's warnings.
        let is_listed = match self.try_query(state::LIST_USER_VARIABLES).await? {
            Ok((listed, _)) => state::adopt_names(&mut self.tracker, &listed)?,
            Err(_) => false,
        };
        let names = Names::of(&self.tracker)?;
        let values = self.query(&names.query()).await?;
        let state = names.read(&values)?;
        let limit = state.lift_limit();
        if let Some([lift, _]) = &limit {
            self.query(lift).await?;
        }
        let (counters, seen) = (self.query(state::COUNTERS).await, self.tracker.seen);
        if let Some([_, restore]) = &limit {
            self.query(restore).await?;
        }
        let has_seen_all = state.check(&self.tracker, seen, &counters?)?;
        if is_listed || has_seen_all { Ok(state) } else { Err(Reason::UserVariables.into()) }
    }

    /// Waits for the server that the port leads to, and moves the session there. Returns its new origin, and whether it
    /// has moved: unless `always` is set, it stays if that is its current server. Then `state` is not needed.
    pub(super) async fn follow(
        &mut self,
        state: Result<SessionState, Unmovable>,
        always: bool,
    ) -> Result<(Origin, bool), Unmovable> {
        let Self { login, account, server, .. } = &*self;
        let open = |address: String| {
            let stays = (address == server.address && !always, state.is_err());
            async move {
                match stays {
                    (false, false) => login.again(address, account).await.map(|server| (false, Some(server))),
                    (stays, _) => Ok((stays, None)),
                }
            }
        };
        let opened = login.route.group.open(open).await;
        let ((stays, server), origin) = opened.map_err(|error| Unmovable(Reason::NoServer, error.to_string()))?;
        if stays {
            return Ok((origin, false));
        }
        let state = state?;
        let server = server.ok_or(Reason::Login)?.map_err(|error| Unmovable(Reason::Login, error.to_string()))?;
        in_time(async { Ok(self.move_to(server, &state).await) }).await??;
        Ok((origin, true))
    }

    async fn move_to(&mut self, mut server: Server, state: &SessionState) -> Result<(), Unmovable> {
        // From here on `KILL` goes to the new connection. One that hit the old connection fails the query below.
        self.registration.relocate((server.address.clone(), server.greeting.connection_id));
        let capabilities = self.capabilities();
        let commands = state.restore(capabilities);
        let (restored, locks) = tokio::join!(server.run(&commands, capabilities), self.query(state::RELEASE_LOCKS));
        std::mem::replace(&mut self.server, server).quit().await;
        if !locks?.texts(0).eq(["0"]) {
            return Err(Reason::Lock.into());
        }
        restored?.into_iter().try_for_each(|reply| reply.map(drop))?;
        self.tracker.moved();
        self.tracker.interrupt(&commands, capabilities);
        Ok(())
    }
}

pub(super) async fn in_time<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(STEP_TIMEOUT, work).await?
}
