//! Repairs the accounts of a running cluster (`docs/reference/init.md#repair`). An account is broken if a login with
//! this host's configuration fails, or lacks a privilege.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::observe::LOCK_WAIT;
use super::verdict::POLL;
use crate::check::privileges;
use crate::config::Config;
use crate::local_server::fingerprint::{self, TLS};
use crate::local_server::target::own_target;
use crate::mysql::admin::rotation::ALLOW_REUSE;
use crate::mysql::admin::{grants, provision};
use crate::mysql::connection::error::{MysqlError, code};
use crate::mysql::connection::{Connection, LazyConnection, Row, STATEMENT_TIMEOUT, Target, identifier, literal};
use crate::mysql::sessions::unlogged::{DISABLE_LOGGING, ENABLE_LOGGING};
use crate::operations::session::Tree;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::AgentRecord;
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// A denied login hides missing privileges, and the agent's fence may interrupt a pass on a replica.
const PASSES: usize = 4;
/// How long the replicas get to reconnect, and to apply the repair.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(20);
/// The error for an account that has exceeded its `FAILED_LOGIN_ATTEMPTS`.
const BLOCKED: u16 = 3955;
const NO_LIMITS: &str = "WITH MAX_QUERIES_PER_HOUR 0 MAX_UPDATES_PER_HOUR 0 MAX_CONNECTIONS_PER_HOUR 0 \
     MAX_USER_CONNECTIONS 0 PASSWORD EXPIRE NEVER";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Login {
    NoAnswer,
    Works,
    LacksPrivileges,
    Denied,
}

/// The repair of one user. Has no `Debug`, because statements contain passwords.
pub(super) struct Repair {
    pub user: String,
    statements: Vec<String>,
    /// The result of its login on each member.
    logins: BTreeMap<String, Login>,
}

pub(crate) struct Repairer<'a> {
    pub config: &'a Config,
    /// The administrator's account on the local server.
    pub admin: Target,
}

impl Repairer<'_> {
    /// Returns the repairs, with the agent's account last: an agent that can log in fences a replica at once.
    ///
    /// # Errors
    /// A repair could lock out another host.
    pub(super) async fn find(&self, cluster: &ClusterSnapshot) -> Result<Vec<Repair>, Message> {
        let (config, mysql) = (self.config, &self.config.mysql);
        let password = mysql.replication.password.reveal();
        let mut users = BTreeSet::from([&mysql.replication.user]);
        let has_password =
            |agent: &&AgentRecord| fingerprint::agent_uses(config, agent, &agent.replication_user, password);
        users.extend(
            agents(cluster)
                .filter(has_password)
                .map(|agent| &agent.replication_user),
        );
        let users = users
            .into_iter()
            .map(|user| (user, password))
            .chain([(&mysql.user, mysql.password.reveal())]);
        let mut repairs = Vec::new();
        for (user, password) in users {
            repairs.extend(self.examine(cluster, user, password).await?);
        }
        Ok(repairs)
    }

    async fn examine(&self, cluster: &ClusterSnapshot, user: &str, password: &str) -> Result<Option<Repair>, Message> {
        let (config, me) = (self.config, &self.config.name);
        let Some(topology) = cluster.topology.record() else {
            return Ok(None);
        };
        let sql = format!(
            "SELECT Host, ssl_type, plugin, Host = '%' OR Host IN (SELECT Host FROM mysql.user WHERE User = {}) \
             AS covers_us FROM mysql.user WHERE User = {}",
            literal(&config.mysql.replication.user),
            literal(user)
        );
        let accounts = LazyConnection::new(self.admin.clone())
            .rows(&sql, STATEMENT_TIMEOUT)
            .await?;
        let (is_agent, is_primary) = (user == config.mysql.user, topology.primary.as_ref() == Some(me));
        let owners = agents(cluster)
            .filter(|it| it.replication_user == user)
            .map(|it| &it.name);
        let owners = owners.chain((user == config.mysql.replication.user).then_some(me));
        let locks: Vec<_> = owners
            .filter_map(|name| topology.durability.evicted.get(name))
            .flatten()
            .collect();
        // A login from here says nothing about an account for another subnet, or for mysqld's client certificate.
        let is_open = |row: &Row| {
            row.is_on("covers_us") && row.text_or_empty("Host").contains(['%', '/']) && !needs_certificate(row)
        };
        // A replica may still receive the CREATE USER, and would stop at it.
        let may_create = !locks.contains(&me) && (is_primary || topology.primary.is_none());
        if !(is_agent || accounts.iter().any(is_open) || (accounts.is_empty() && may_create)) {
            return Ok(None);
        }
        let mut logins = BTreeMap::new();
        for (name, member) in topology.members.iter().filter(|(name, _)| !locks.contains(name)) {
            let target = own_target(config).account_at(&member.address, user, password);
            let mut login = self.log_in(target?).await;
            if is_agent && name == me {
                login = login.max(self.log_in(own_target(config)).await);
            }
            logins.insert(name.clone(), login);
        }
        // The primary's repair also reaches its replicas.
        let worst = logins
            .iter()
            .filter(|(name, _)| is_primary || *name == me)
            .map(|(_, login)| *login)
            .max();
        let statements = match worst {
            Some(Login::Denied) => {
                let primary = topology.primary.as_ref().filter(|_| !is_primary);
                if primary.and_then(|name| logins.get(name)) != Some(&Login::Works) {
                    self.is_shared(cluster, user, password, &logins)?;
                }
                self.reset(cluster, user, password, &accounts, locks.is_empty())
            }
            Some(Login::LacksPrivileges) => accounts
                .iter()
                .flat_map(|row| self.grants(user, password, &row.text_or_empty("Host")))
                .collect(),
            _ => return Ok(None),
        };
        Ok(Some(Repair {
            user: user.to_owned(),
            statements,
            logins,
        }))
    }

    async fn log_in(&self, target: Target) -> Login {
        let is_agent = target.user() == self.config.mysql.user;
        let read = async |target| grants::of_session(&mut LazyConnection::new(target), STATEMENT_TIMEOUT).await;
        let mut result = read(target.clone()).await;
        // A channel may use TLS although the agent does not.
        if result.is_err() && !is_agent && self.config.mysql.replication.tls != Some(false) {
            result = read(target.encrypted()).await.or(result);
        }
        match result {
            Ok(grants) if is_agent && privileges::missing(&grants, &self.config.heartbeat.schema).1.is_empty() => {
                Login::Works
            }
            Ok(grants) if !is_agent && grants.has("REPLICATION SLAVE") => Login::Works,
            Ok(_) => Login::LacksPrivileges,
            Err(error) if is_agent && error.code() == Some(code::OFFLINE_MODE) => Login::LacksPrivileges,
            Err(MysqlError::AccessDenied { .. } | MysqlError::Server { code: BLOCKED, .. }) => Login::Denied,
            // The account's own limit, and not the server's.
            Err(MysqlError::TooManyConnections { message, .. }) if message.contains("'max_") => Login::Denied,
            Err(_) => Login::NoAnswer,
        }
    }

    /// Proves that the account is wrong, and not this host's file.
    fn is_shared(
        &self,
        cluster: &ClusterSnapshot,
        user: &str,
        password: &str,
        logins: &BTreeMap<String, Login>,
    ) -> Result<(), Message> {
        let (config, me) = (self.config, &self.config.name);
        let key = if user == config.mysql.user {
            "mysql.password"
        } else {
            "mysql.replication.password"
        };
        let mut users = agents(cluster).filter(|agent| fingerprint::has_user(config, agent, user));
        let is_alone = agents(cluster).all(|agent| agent.name == *me);
        let is_silent = |(name, login): &(&String, &Login)| {
            is_alone && *name != me && [Login::Denied, Login::NoAnswer].contains(login)
        };
        match (
            users.find(|it| fingerprint::needs_another(config, it, user, password)),
            logins.iter().find(is_silent),
        ) {
            (Some(AgentRecord { name, .. }), _) => Err(Message::new(format!(
                "MySQL denies {user} with this host's {key}, and the agent or guard on {name} has another"
            ))
            .with_hint("correct the agent.yaml that is wrong, restart that host's agent and guard, and try again")),
            (None, Some((name, _))) => Err(Message::new(format!(
                "MySQL denies {user} with this host's {key}, and no other agent confirms that login"
            ))
            .with_hint(format!(
                "start the agent on {name} and repeat the command, or set the password with ALTER USER if that \
                 host is gone"
            ))),
            (None, None) => Ok(()),
        }
    }

    /// Returns the statements that let `user` log in. Any replica can apply them, whatever accounts it has.
    fn reset(&self, cluster: &ClusterSnapshot, user: &str, password: &str, all: &[Row], unlocks: bool) -> Vec<String> {
        let (mysql, is_agent) = (&self.config.mysql, user == self.config.mysql.user);
        let with_tls = agents(cluster).filter(|agent| agent.fingerprints.contains(TLS)).count();
        let has_tls = mysql.tls().is_some() && with_tls == cluster.agents.len();
        let mut hosts: BTreeMap<_, _> = all.iter().map(|row| (row.text_or_empty("Host"), Some(row))).collect();
        if hosts.keys().all(|host| host == "localhost") {
            hosts.insert("%".to_owned(), None);
        }
        if is_agent && has_tls {
            hosts.entry("localhost".to_owned()).or_default();
        }
        let mut statements = Vec::new();
        for (host, row) in hosts {
            let plugin = row
                .and_then(|row| row.text("plugin"))
                .filter(|plugin| plugin == "mysql_native_password");
            let plugin = plugin.as_deref().unwrap_or("caching_sha2_password");
            let login = format!(
                "{}@{} IDENTIFIED WITH {plugin} BY {}",
                literal(user),
                literal(&host),
                literal(password)
            );
            let is_plain = if is_agent {
                mysql.tls().is_none()
            } else {
                mysql.replication.tls == Some(false)
            };
            let require = match host == "localhost" || (is_plain && with_tls == 0) {
                true => "REQUIRE NONE",
                false if has_tls && !row.is_some_and(needs_certificate) => "REQUIRE SSL",
                false => "",
            };
            // Locked until it has its privileges, because an open session would not gain them.
            let (lock, unlock) = if unlocks {
                ("ACCOUNT LOCK", "ACCOUNT UNLOCK")
            } else {
                ("", "")
            };
            statements.push(format!("CREATE USER IF NOT EXISTS {login} {ALLOW_REUSE} {lock}"));
            statements.extend(self.grants(user, password, &host).into_iter().filter(|_| row.is_none()));
            statements.push(format!(
                "ALTER USER {login} {require} {NO_LIMITS} {ALLOW_REUSE} {unlock}"
            ));
        }
        statements
    }

    fn grants(&self, user: &str, password: &str, host: &str) -> Vec<String> {
        let statements = match user == self.config.mysql.user {
            true => provision::agent_account(user, password, &self.config.heartbeat.schema),
            false => provision::replication_account(user, password),
        };
        statements
            .iter()
            .map(|sql| sql.replace("@'%'", &format!("@{}", literal(host))))
            .collect()
    }

    /// Repairs until every login works. The error may quote a password.
    pub(crate) async fn run(&self, tree: &Tree) -> Result<(), Message> {
        let mut result = Ok(());
        for pass in 0..=PASSES {
            let cluster = tree.now();
            let repairs = self.find(&cluster).await?;
            let Some(Repair { user, logins, .. }) = repairs.last() else {
                break;
            };
            if pass == PASSES || matches!(result, Err(MysqlError::Timeout { .. })) {
                let hosts = logins
                    .iter()
                    .filter(|(_, login)| **login > Login::Works)
                    .map(|(name, _)| name.as_str());
                let hosts = Vec::from_iter(hosts).join(", ");
                let broken = match result {
                    Ok(()) => Message::new(format!("{user} is still broken")),
                    Err(error) => error
                        .message()
                        .map_text(|why| format!("{user} is still broken ({why})")),
                };
                return Err(broken.with_hint(format!("run 'mysql-ha-agent init' on {hosts}")));
            }
            result = self.apply(&cluster, &repairs).await;
        }
        Ok(())
    }

    /// Hides the passwords in an error, because MySQL may quote the statement.
    pub(crate) fn mask(&self, message: Message) -> Message {
        let mysql = &self.config.mysql;
        let hide = |text: &str| {
            text.replace(mysql.password.reveal(), "***")
                .replace(mysql.replication.password.reveal(), "***")
        };

        let mut masked = Message::new(hide(message.text()));
        for hint in message.hints() {
            masked = masked.with_hint(hide(hint));
        }
        masked
    }

    async fn apply(&self, cluster: &ClusterSnapshot, repairs: &[Repair]) -> Result<(), MysqlError> {
        let Some(topology) = cluster.topology.record() else {
            return Ok(());
        };
        let mut admin = Connection::open_waiting(&self.admin, STATEMENT_TIMEOUT, LOCK_WAIT).await?;
        let state = admin
            .row(
                "SELECT @@read_only AS is_on, @@super_read_only AS is_super",
                STATEMENT_TIMEOUT,
            )
            .await?;
        let replicates = !state.is_on("is_on") && topology.primary.as_ref() == Some(&self.config.name);
        let mut run = async |first: &[&str], repairs: &[Repair]| {
            let statements = repairs.iter().flat_map(|repair| &repair.statements).map(String::as_str);
            for sql in first.iter().copied().chain(statements) {
                admin.run(sql, REPLICA_TIMEOUT).await?;
            }
            Ok::<(), MysqlError>(())
        };
        // Unlogged first. A logged account statement would block the logins of the replicas that must acknowledge it.
        let lift = if state.is_on("is_super") {
            "SET GLOBAL super_read_only=OFF"
        } else {
            "DO 0"
        };
        let result = run(&[DISABLE_LOGGING, lift], repairs).await;
        if state.is_on("is_super") {
            run(&["SET GLOBAL super_read_only=ON"], &[]).await?;
        }
        result?;
        if replicates {
            // Changes nothing, but is logged, and so proves that commits are acknowledged.
            let marker = format!(
                "DROP TABLE IF EXISTS {}.never_created",
                identifier(&self.config.heartbeat.schema)
            );
            run(&[ENABLE_LOGGING, &marker], repairs).await?;
        }
        let deadline = tokio::time::Instant::now() + REPLICA_TIMEOUT;
        let mut result = Ok(());
        for Repair { user, logins, .. } in repairs {
            let (mysql, is_agent) = (&self.config.mysql, *user == self.config.mysql.user);
            let password = if is_agent {
                &mysql.password
            } else {
                &mysql.replication.password
            }
            .reveal();
            let is_reached = |name: &String| replicates || *name == self.config.name;
            for (name, before) in logins
                .iter()
                .filter(|(name, login)| **login > Login::Works && is_reached(name))
            {
                let address = &topology.members[name].address;
                let Ok(target) = own_target(self.config).account_at(address, user, password) else {
                    continue;
                };
                while result.is_ok() && self.log_in(target.clone()).await == *before {
                    tokio::time::sleep(POLL).await;
                    if tokio::time::Instant::now() > deadline {
                        result = Err(MysqlError::Timeout {
                            at: name.clone(),
                            after: REPLICA_TIMEOUT,
                        });
                    }
                }
                if is_agent && *before == Login::LacksPrivileges {
                    reconnect(target).await;
                }
            }
        }
        result
    }
}

/// Ends the other sessions of this user, which keep the roles and privileges of their login.
pub(super) async fn reconnect(target: Target) {
    let sql = format!(
        "SELECT ID FROM information_schema.PROCESSLIST WHERE ID <> CONNECTION_ID() AND USER = {}",
        literal(target.user())
    );
    let mut conn = LazyConnection::new(target);
    for id in conn
        .rows(&sql, STATEMENT_TIMEOUT)
        .await
        .iter()
        .flatten()
        .filter_map(|row| row.number("ID"))
    {
        // It may have ended already.
        let _ = conn.run(&format!("KILL {id}"), STATEMENT_TIMEOUT).await;
    }
}

fn needs_certificate(account: &Row) -> bool {
    matches!(account.text_or_empty("ssl_type").as_str(), "X509" | "SPECIFIED")
}

/// Returns the running agents of the members. A removed host must not get its account back.
fn agents(cluster: &ClusterSnapshot) -> impl Iterator<Item = &AgentRecord> {
    let is_member = |name: &String| {
        cluster
            .topology
            .record()
            .is_some_and(|it| it.members.contains_key(name))
    };
    cluster
        .agents
        .values()
        .map(|node| &node.record)
        .filter(move |agent| is_member(&agent.name))
}
