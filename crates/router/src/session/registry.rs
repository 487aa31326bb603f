//! What the sessions of one router share: keys, connection ids, passwords and the state of a drain.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::sync::{Arc, Mutex, Weak};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use mysql_ha_topology::model::message::Message;
use mysql_ha_topology::model::records::ROUTER_PREFIX;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use super::login::Password;
use super::security::{Security, SessionOptions};
use super::server::Location;
use super::wire::ErrorPacket;
use crate::metrics::locked;
use crate::port::Port;

/// The connection ids that clients get. A server's id would name another session after a move. The range avoids
/// mysqld's ids, which count up from 1, and stays positive for drivers that read the id as a signed number.
const IDS: Range<u32> = 1 << 30..1 << 31;

/// How many large commands of one account the router receives at a time.
const LARGE_COMMANDS: usize = 2;

/// Idle sessions of one port that move at the same time. More would slow down the sessions that are waiting.
const IDLE_MOVES: usize = 2;

/// What all sessions of a router share.
pub struct Sessions {
    pub(super) security: Security,
    pub(super) registry: Registry,
    idle_read_moves: Semaphore,
    idle_write_moves: Semaphore,
    /// Names this router to the primary's agent, and is the name of the lock that acknowledges a drain.
    pub(super) name: String,
    /// Has a receiver for each session of the write port that a drain must wait for.
    pub(super) drain_blockers: watch::Sender<()>,
    pub(super) move_every: u32,
}

impl Sessions {
    /// Loads and generates the keys. Also disables core dumps of this process, which will hold passwords.
    ///
    /// # Errors
    /// A message that names the unusable setting and has a hint.
    pub fn new(options: &SessionOptions) -> Result<Self, Message> {
        let security = Security::new(options)?;
        let name = format!("{ROUTER_PREFIX}{:016x}", random());

        Ok(Self {
            security,
            registry: Registry::default(),
            idle_read_moves: Semaphore::new(IDLE_MOVES),
            idle_write_moves: Semaphore::new(IDLE_MOVES),
            name,
            drain_blockers: watch::Sender::new(()),
            move_every: options.move_every,
        })
    }

    /// Returns the semaphore that limits how many idle sessions of `port` move at the same time.
    pub(super) fn idle_moves(&self, port: &Port) -> &Semaphore {
        if port.is_for_writes() {
            &self.idle_write_moves
        } else {
            &self.idle_read_moves
        }
    }
}

/// Returns a random number. Each `RandomState` hashes with different keys.
fn random() -> u64 {
    RandomState::new().hash_one(0)
}

/// A user and password that a server has accepted. It lives as long as a session uses it.
pub(super) struct Account {
    user: Vec<u8>,
    pub(super) password: Password,
    /// The last login for a move. The first one to a server runs alone: it fills the server's authentication cache,
    /// and a password that has changed is tried only once, which cannot lock the account.
    pub(super) last_login: tokio::sync::Mutex<Option<LastLogin>>,
    /// Bounds the memory for the account's commands, without letting it starve another account.
    pub(super) large_commands: Arc<Semaphore>,
}

pub(super) struct LastLogin {
    pub(super) address: String,
    pub(super) at: Instant,
    pub(super) denial: Option<ErrorPacket>,
}

#[derive(Default)]
pub(super) struct Registry {
    locations: Mutex<HashMap<u32, Location>>,
    accounts: Mutex<Vec<Weak<Account>>>,
}

/// A session's id. It is free again when dropped.
pub(super) struct Registration<'a> {
    registry: &'a Registry,
    pub(super) id: u32,
}

impl Registry {
    /// Gives the session at `location` an unused id. Ids are random, so that a `KILL` that reaches another router
    /// finds nothing.
    pub(super) fn register(&self, location: Location) -> Registration<'_> {
        let mut locations = locked(&self.locations);
        let id = loop {
            let candidate = IDS.start + random() as u32 % IDS.len() as u32;
            if !locations.contains_key(&candidate) {
                break candidate;
            }
        };

        locations.insert(id, location);
        Registration { registry: self, id }
    }

    /// Returns where the session `id` is now, or `None` if this router has no such session.
    pub(super) fn locate(&self, id: u32) -> Option<Location> {
        locked(&self.locations).get(&id).cloned()
    }

    /// Returns the one [`Account`] with this user and password, which a server has just accepted.
    pub(super) fn account(&self, user: &[u8], password: Password) -> Arc<Account> {
        let mut accounts = locked(&self.accounts);
        accounts.retain(|account| account.strong_count() > 0);

        let known = accounts
            .iter()
            .filter_map(Weak::upgrade)
            .find(|account| account.user == user && verify_slices_are_equal(&account.password, &password).is_ok());
        if let Some(account) = known {
            // The password has just worked, so forget an earlier denial.
            if let Ok(mut last_login) = account.last_login.try_lock() {
                last_login.take_if(|login| login.denial.is_some());
            }
            return account;
        }

        let account = Arc::new(Account {
            user: user.to_vec(),
            password,
            last_login: Default::default(),
            large_commands: Arc::new(Semaphore::new(LARGE_COMMANDS)),
        });
        accounts.push(Arc::downgrade(&account));
        account
    }
}

impl Registration<'_> {
    /// Records that the session has a new server connection.
    pub(super) fn relocate(&self, location: Location) {
        locked(&self.registry.locations).insert(self.id, location);
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        locked(&self.registry.locations).remove(&self.id);
    }
}
