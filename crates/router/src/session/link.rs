//! A session's connection to its server, and the move to another.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mysql_ha_client::Origin;
use tokio::time::{Instant, timeout};

use super::counters;
use super::end::{End, Reason};
use super::handshake::Request;
use super::login::{self, Verdict};
use super::registry::{Account, LastLogin, Registration, Sessions};
use super::reports::{self, Reports, TRACKING};
use super::server::{Reply, Server};
use super::sql::Effects;
use super::state::{self, SessionState};
use super::tracker::Tracker;
use super::values::{COLLATION, Rows};
use super::wire::{self, Capabilities, ErrorPacket, Outcome};
use crate::connect::connect_until_handshake;
use crate::port::Port;

/// The time for one side of a login, and for reading or restoring a session's state. It is below the default
/// `connect_timeout` of mysqld, which waits while a client logs in.
const STEP_TIMEOUT: Duration = Duration::from_secs(8);
/// How long the result of a login stands for other sessions with the same password.
const LOGIN_MEMORY: Duration = Duration::from_secs(60);
/// Errors that depend only on the account: access denied, account locked, password expired, account blocked.
const ACCOUNT_ERRORS: [u16; 4] = [1045, 3118, 1862, 3955];
/// Errors that may pass: too many connections, shutdown, offline mode.
const TRANSIENT_ERRORS: [u16; 3] = [1040, 1053, 3032];
/// The client's own tracking settings, which are read before the router changes them, and two more.
const SETTINGS: [&str; 4] = [
    reports::VARIABLES,
    reports::TRANSACTIONS,
    "max_allowed_packet",
    "init_connect",
];
/// Has a row if an agent has disabled writes. Otherwise it leaves `FOUND_ROWS()` as in a new session.
pub(super) const IS_READ_ONLY: &str = "SELECT 1 FROM DUAL WHERE @@super_read_only LIMIT 1";
/// Releases the user locks and counts them. It is the only way to count them, so it runs last.
const RELEASE_LOCKS: &str = "SELECT CAST(RELEASE_ALL_LOCKS() AS BINARY) LIMIT 1";

/// Where a client's port leads.
pub(crate) struct Route<'a> {
    pub(crate) sessions: &'a Sessions,
    pub(crate) port: &'a Port,
    pub(crate) proxy_header: &'a [u8],
}

/// How a session logs in.
pub(super) struct Login<'a> {
    pub(super) route: &'a Route<'a>,
    pub(super) request: Request,
    pub(super) tls: bool,
}

impl Login<'_> {
    pub(super) async fn on(&self, server: &mut Server, password: &[u8]) -> Verdict {
        login::log_in(
            server,
            &self.request,
            password,
            self.tls.then_some(&self.route.sessions.security),
        )
        .await
    }

    /// Connects and logs in. Returns the connection and the server's OK packet.
    pub(super) async fn at(&self, address: &str, password: &[u8]) -> Verdict<(Server, Vec<u8>)> {
        let connected = connect_until_handshake(address.to_owned(), self.route.proxy_header, false).await?;
        Ok(match Server::greeted(connected).await? {
            Ok(mut server) => self.on(&mut server, password).await?.map(|ok| (server, ok)),
            Err(error) => Err(error),
        })
    }

    /// Logs in for a move ([`Account::last_login`]). After an I/O error another attempt may succeed.
    async fn again(&self, address: String, account: &Account) -> Verdict<Server> {
        let last = account.last_login.lock().await;
        let known = last
            .as_ref()
            .filter(|last| last.address == address && last.at.elapsed() < LOGIN_MEMORY);
        if let Some(denial) = known.and_then(|last| last.denial.clone()) {
            return Ok(Err(denial));
        }
        let is_first = known.is_none();
        let first = Some(last).filter(|_| is_first);
        let result = self.at(&address, &account.password).await?;
        let denial = result.as_ref().err().cloned();
        if let Some(error) = denial.as_ref().filter(|error| TRANSIENT_ERRORS.contains(&error.code())) {
            return Err(io::Error::other(error.to_string()));
        }
        if denial
            .as_ref()
            .map_or(is_first, |error| ACCOUNT_ERRORS.contains(&error.code()))
        {
            let mut last = if let Some(last) = first {
                last
            } else {
                account.last_login.lock().await
            };
            *last = Some(LastLogin {
                address,
                at: Instant::now(),
                denial,
            });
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
    pub(super) async fn run(&mut self, commands: Vec<Vec<u8>>) -> io::Result<Vec<Reply>> {
        let capabilities = self.capabilities();
        self.tracker.reports.is_expected = true;
        let replies = self
            .server
            .run(&commands, capabilities, &mut self.tracker.reports)
            .await?;
        for (command, reply) in commands.into_iter().zip(&replies) {
            // These statements are well-formed, so the server counts them unless it lacks a variable.
            let failed = |error: &ErrorPacket| Outcome {
                completed: (error.code() != 1193).into(),
                warnings: 1,
                ..Default::default()
            };
            let outcome = reply.as_ref().map_or_else(failed, |result| result.outcome);
            self.tracker
                .interrupt(&self.tracker.read(command, capabilities), outcome);
        }
        Ok(replies)
    }

    pub(super) async fn queries<const N: usize>(&mut self, queries: [&str; N]) -> io::Result<[Reply; N]> {
        let replies = self
            .run(queries.map(|sql| wire::query(self.capabilities(), sql)).to_vec())
            .await?;
        replies.try_into().map_err(|_| wire::malformed("response"))
    }

    pub(super) async fn query(&mut self, sql: &str) -> Result<Rows, End> {
        let [rows] = self.queries([sql]).await?;
        Ok(rows?)
    }

    /// Turns the trackers on: all of them in a new session, else the one whose variable the client has just set.
    /// Returns whether the server is read-only.
    pub(super) async fn track(&mut self, is_new: bool) -> io::Result<bool> {
        let set = reports::track(if is_new { &TRACKING } else { &TRACKING[..1] });
        let read = format!(
            "SELECT {} LIMIT 1",
            SETTINGS.map(|name| format!("CAST(@@{name} AS BINARY)")).join(", ")
        );
        // The last statement also clears the warnings about deprecated values.
        let replies = self
            .queries([&read, &set, IS_READ_ONLY, "SET autocommit = @@autocommit"])
            .await?;
        let [Ok(settings), Ok(_), Ok(read_only), Ok(_)] = replies else {
            // A session with an expired password can run no query.
            self.tracker.reports.are_incomplete = true;
            return Ok(false);
        };
        let setting = |at| settings.texts(at).collect::<String>();
        self.tracker.reports.wanted_variables = setting(0);
        self.tracker.max_allowed_packet = setting(2).parse().map_err(io::Error::other)?;
        if is_new {
            self.tracker.reports.wants_transactions = setting(1) != "OFF";
            self.tracker
                .note_names(&Effects::of(setting(3).as_bytes(), &self.tracker.reports.context));
            if !setting(3).is_empty()
                && let [Ok(counters)] = self.queries([counters::QUERY]).await?
            {
                self.tracker.seen = Default::default();
                self.tracker.seen.add_initial(&counters);
            }
            self.tracker.lost = 0;
        }
        Ok(!read_only.rows.is_empty())
    }

    /// Has the server report the collation after a `SET NAMES`, because statements are prepared with it. The row count
    /// stays 0, and the next command must replace the warnings.
    pub(super) async fn complete_context(&mut self) -> io::Result<()> {
        let lost = self.tracker.lost;
        self.queries([&reports::track(&[])])
            .await
            .map(|_| self.tracker.lost = lost)
    }

    /// Prepares the statement `id` on this server. Returns the server's error, if any.
    pub(super) async fn prepare_again(&mut self, id: u32) -> Result<Option<ErrorPacket>, End> {
        let (statement, current) = (&self.tracker.statements[&id], &self.tracker.reports.context);
        let (mut commands, mut position) = (vec![statement.command.clone()], 0);
        if statement.context != *current {
            // The session must be able to return. It cannot leave a schema without entering another.
            let is_without_schema = current.schema.is_empty() && !statement.context.schema.is_empty();
            if self.tracker.reports.are_incomplete || is_without_schema || current.get(COLLATION).is_empty() {
                return Err(Reason::Unsupported.because("a statement cannot be prepared as it was"));
            }
            let enter = statement.context.enter(self.capabilities());
            position = enter.len();
            commands = [enter, commands, current.enter(self.capabilities())].concat();
        }
        let mut replies = self.run(commands).await?;
        let prepared = replies.remove(position);
        replies.into_iter().try_for_each(|reply| reply.map(drop))?;
        let server_id = prepared
            .as_ref()
            .ok()
            .and_then(|result| result.outcome.prepared)
            .map(|(id, _)| id);
        self.tracker
            .statements
            .entry(id)
            .and_modify(|statement| statement.server_id = server_id);
        Ok(prepared.err())
    }

    /// Reads the session's state, and checks that it is complete. The session remains usable.
    pub(super) async fn capture(&mut self) -> Result<SessionState, End> {
        let check = |it: &Tracker| {
            it.unfinished()
                .or(it.reports.are_incomplete.then_some(Reason::Unsupported))
        };
        check(&self.tracker).map_or(Ok(()), Err)?;
        // The list comes first, so that a refusal does not remain in the session's warnings. `DO` gets the last
        // reports.
        let [listed, differences, _] = self
            .queries([state::LIST_USER_VARIABLES, state::LIST_DIFFERENCES, "DO 0"])
            .await?;
        check(&self.tracker).map_or(Ok(()), Err)?;
        let listed = listed.ok().filter(|listed| !listed.rows.is_empty());
        if let Some(listed) = &listed {
            self.tracker.user_variables = listed.texts(0).filter(|name| !name.is_empty()).collect();
        }
        let mut state = SessionState::new(&self.tracker.reports, &self.tracker.user_variables, &differences?)?;
        let values = self.query(&state.query()).await?;
        state.read(&values)?;
        let limit = state.lift_limit();
        if let Some([lift, _]) = &limit {
            self.query(lift).await?;
        }
        let (counters, seen) = (self.query(counters::QUERY).await, self.tracker.seen.clone());
        if let Some([_, restore]) = &limit {
            self.query(restore).await?;
        }
        let is_explained = seen.check(&counters?, self.tracker.reports.is_autocommit)?;
        let has_all_names = listed.is_some() || (is_explained && !self.tracker.has_unread_names);
        if has_all_names {
            Ok(state)
        } else {
            Err(Reason::UserVariables.into())
        }
    }

    /// Waits for the server that the port leads to, and moves the session there. Returns its new origin. Unless
    /// `always` is set, it stays if that is its current server. Then `state` is not needed.
    pub(super) async fn follow(&mut self, state: Result<SessionState, End>, always: bool) -> Result<Origin, End> {
        let Self {
            login, account, server, ..
        } = &*self;
        let open = |address: String| {
            let (stays, ready) = (address == server.address && !always, state.is_ok());
            async move {
                Ok((
                    stays,
                    if ready && !stays {
                        Some(login.again(address, account).await?)
                    } else {
                        None
                    },
                ))
            }
        };
        let Route { port, sessions, .. } = login.route;
        let opened = port.group.open(open).await;
        let ((stays, server), origin) = opened.map_err(|error| Reason::NoServer.because(error))?;
        let withdraw = format!("DO RELEASE_LOCK('{}')", sessions.name);
        if stays {
            return Ok(in_time(self.queries([&withdraw])).await.map(|_| origin)?);
        }
        let (state, server) = (
            state?,
            server
                .ok_or(Reason::Login)?
                .map_err(|error| Reason::Login.because(error))?,
        );
        in_time(async { Ok(self.move_to(server, &state, &withdraw).await) }).await??;
        port.metrics
            .sessions_moved
            .as_ref()
            .map(|count| count.fetch_add(1, Ordering::Relaxed));
        Ok(origin)
    }

    async fn move_to(&mut self, server: Server, state: &SessionState, withdraw: &str) -> Result<(), End> {
        // From here on `KILL` goes to the new connection. One that hit the old connection fails the query below.
        self.registration
            .relocate((server.address.clone(), server.greeting.connection_id));
        let (capabilities, mut old) = (self.capabilities(), std::mem::replace(&mut self.server, server));
        let release = [withdraw, RELEASE_LOCKS].map(|sql| wire::query(capabilities, sql));
        self.tracker.moved();
        let (restore, mut unused) = (
            [
                vec![wire::query(capabilities, counters::QUERY)],
                state.restore(capabilities),
            ]
            .concat(),
            Reports::default(),
        );
        let (restored, released) = tokio::join!(self.run(restore), old.run(&release, capabilities, &mut unused));
        let _ = old.quit().await;
        if !released?.pop().ok_or(Reason::Failed)??.texts(0).eq(["0"]) {
            return Err(Reason::Lock.into());
        }
        let mut restored = restored?;
        self.tracker.seen.add_initial(&restored.swap_remove(0)?);
        state.verify(&restored.swap_remove(0)?)
    }
}

pub(super) async fn in_time<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(STEP_TIMEOUT, work).await?
}
