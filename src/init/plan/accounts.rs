//! Plans the MySQL accounts of the agent and of replication.
//!
//! Only the primary logs account statements, and its replicas receive them. A new server gets unlogged accounts, which
//! let its agent clone the primary. No server gets an errant GTID.

use std::collections::BTreeSet;

use super::input::{Account, Input, is_same_host};
use super::role::Role;
use super::steps::{Action, Plan};
use crate::config::{Config, Secret};
use crate::init::options::Options;
use crate::init::settings::replication_user;
use crate::mysql::admin::provision;
use crate::mysql::connection::literal;
use mysql_ha_core::model::message::Message;

/// An account that the cluster needs.
pub(crate) struct WantedAccount<'a> {
    pub user: String,
    pub password: &'a Secret,
    /// Whether this is the agent's account, as opposed to a replication account.
    is_agent: bool,
}

/// What the plan does about one account.
enum Change {
    Skip,
    /// Creates the account, or completes one that exists.
    Create,
    /// Gives an existing account our password, and then completes it.
    Overwrite,
}

/// Returns the agent's account, this host's replication account, and those for `--replicas`, in that order.
pub(crate) fn wanted_accounts<'a>(args: &Options, config: &'a Config) -> Vec<WantedAccount<'a>> {
    let mysql = &config.mysql;
    let agent_account = WantedAccount {
        user: mysql.user.clone(),
        password: &mysql.password,
        is_agent: true,
    };
    let replication_account = |user| WantedAccount {
        user,
        password: &mysql.replication.password,
        is_agent: false,
    };

    let mut accounts = vec![agent_account, replication_account(mysql.replication.user.clone())];
    for name in &args.replicas {
        if !is_same_host(name, &config.name) {
            accounts.push(replication_account(replication_user(name)));
        }
    }
    accounts
}

impl Plan {
    /// On a member, repairs the accounts that are broken. Fails if a repair is not safe.
    pub(super) fn repair_broken_accounts(&mut self, input: &Input<'_>) -> Result<(), Message> {
        if self.role != Role::Member {
            return Ok(());
        }

        let broken = input.broken.clone()?.join(", ");
        if !broken.is_empty() {
            self.add(format!("repair the MySQL accounts {broken}"), Action::RepairAccounts);
        }
        Ok(())
    }

    /// Adds one step that creates all accounts that are missing or incomplete.
    pub(super) fn create_accounts(&mut self, input: &Input<'_>) -> Result<(), Message> {
        let wanted = wanted_accounts(input.args, input.config);
        let mut seen = BTreeSet::new();
        let mut users = Vec::new();
        let mut statements = Vec::new();
        for account in &wanted {
            let user = account.user.as_str();
            if !seen.insert(user) {
                let hint = "list host names that differ before their first dot in --replicas, or choose others with \
                            --set name=NAME";
                return Err(Message::new(format!("two hosts would share the account {user}")).with_hint(hint));
            }

            match self.change_for(input, account)? {
                Change::Skip => continue,
                Change::Create => {}
                Change::Overwrite => statements.push(account.reset_password_sql()),
            }
            users.push(user);
            statements.extend(account.create_sql(&input.config.heartbeat.schema));
            if self.accounts_require_tls(input) {
                statements.extend(account.require_tls_sql());
            }
        }
        if users.is_empty() {
            return Ok(());
        }

        // During a rotation, a new account would get only one of the two passwords.
        let is_primary = self.is_primary(input);
        if is_primary && let Some(rotation) = input.unfinished_rotation() {
            return Err(rotation);
        }

        let scope = if is_primary { "replicated" } else { "not logged" };
        let text = format!("create the MySQL accounts {} ({scope})", users.join(", "));
        self.add(
            text,
            Action::Sql {
                statements,
                logged: is_primary,
            },
        );
        Ok(())
    }

    /// Decides what to do about `account`. Fails if the account is unusable and this host must not change it.
    fn change_for(&self, input: &Input<'_>, account: &WantedAccount<'_>) -> Result<Change, Message> {
        let user = &account.user;
        let repaired_users = match &input.broken {
            Ok(users) if self.role == Role::Member => users.as_slice(),
            _ => &[],
        };
        if repaired_users.contains(user) {
            return Ok(Change::Skip);
        }

        match input.accounts.get(user) {
            Some(Account::Ready) => {
                let lacks_tls = self.accounts_require_tls(input) && input.server.plaintext_users.contains(user);
                if lacks_tls && self.is_primary(input) {
                    return Ok(Change::Create);
                }
                Ok(Change::Skip)
            }
            Some(Account::Foreign) => self.change_for_foreign(input, account),
            // A run on the primary completes it.
            Some(Account::Incomplete) if self.role == Role::Member && !self.is_primary(input) => Ok(Change::Skip),
            Some(Account::Incomplete) | None => {
                if self.is_primary(input) || self.role == Role::NotYetReplicating {
                    return Ok(Change::Create);
                }
                // The account exists on the primary, and replication will bring it.
                if self.role == Role::Replica || !repaired_users.is_empty() {
                    return Ok(Change::Skip);
                }
                Err(Message::new(format!("the account {user} is missing")).with_hint("run this command on the primary"))
            }
        }
    }

    /// Decides what to do about an existing account that rejects our password.
    fn change_for_foreign(&self, input: &Input<'_>, account: &WantedAccount<'_>) -> Result<Change, Message> {
        // An eviction may have locked the account.
        if self.role == Role::Member {
            return Ok(Change::Skip);
        }

        // An earlier run may have created the account, and the clone replaces it anyway.
        let user = &account.user;
        let existing = &input.server.accounts;
        let has_host_specific_account = existing.iter().any(|(name, host)| name == user && host != "%");
        if self.will_clone(input) && !has_host_specific_account {
            return Ok(Change::Overwrite);
        }

        let other = if account.is_agent {
            "--set mysql.user=NAME"
        } else {
            "another name for that host"
        };
        Err(
            Message::new(format!("the MySQL account {user} exists and has another password"))
                .with_hint(format!("drop it, or use {other}")),
        )
    }

    /// Returns whether this server is the writable primary, or will be the first one.
    fn is_primary(&self, input: &Input<'_>) -> bool {
        match self.role {
            Role::Primary => true,
            Role::Member => {
                let topology = input.cluster.topology.record();
                let primary = topology.and_then(|topology| topology.primary.as_ref());
                primary == Some(&input.config.name) && !input.server.is_on("read_only")
            }
            Role::Replica | Role::NotYetReplicating => false,
        }
    }

    /// Returns whether the accounts should have `REQUIRE SSL`.
    fn accounts_require_tls(&self, input: &Input<'_>) -> bool {
        if self.role != Role::Member {
            return input.tls.is_some();
        }

        // In a running cluster, `rotate` adds the requirement once every member uses TLS.
        let mysql = &input.config.mysql;
        let uses_tls = mysql.tls().is_some() && mysql.replication.tls == Some(true);
        let agent_account_requires_tls = !input.server.plaintext_users.contains(&mysql.user);
        uses_tls && agent_account_requires_tls
    }
}

impl WantedAccount<'_> {
    fn reset_password_sql(&self) -> String {
        let user = literal(&self.user);
        let password = literal(self.password.reveal());
        format!("ALTER USER {user}@'%' IDENTIFIED BY {password} ACCOUNT UNLOCK")
    }

    fn create_sql(&self, heartbeat_schema: &str) -> Vec<String> {
        if self.is_agent {
            provision::agent_account(&self.user, self.password.reveal(), heartbeat_schema)
        } else {
            provision::replication_account(&self.user, self.password.reveal())
        }
    }

    fn require_tls_sql(&self) -> Vec<String> {
        let mut statements = Vec::new();
        // The unix socket has no TLS, so the agent needs a separate account there.
        if self.is_agent {
            statements.extend(provision::local_account(&self.user, self.password.reveal()));
        }
        statements.push(format!("ALTER USER {}@'%' REQUIRE SSL", literal(&self.user)));
        statements
    }
}
