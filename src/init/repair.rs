//! Repairs the accounts of a running cluster (`docs/reference/init.md#repair`). An account is broken if a login with
//! this host's configuration fails, or lacks a privilege.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::observe::LOCK_WAIT;
use super::verdict::POLL;
use crate::check::privileges;
use crate::check::report::Verdict;
use crate::config::Config;
use crate::local_server::fingerprint::{self, TLS};
use crate::local_server::target::own_target;
use crate::mysql::admin::rotation::ALLOW_REUSE;
use crate::mysql::admin::{grants, provision};
use crate::mysql::connection::error::{MysqlError, code};
use crate::mysql::connection::queries::Queries;
use crate::mysql::connection::{Connection, LazyConnection, Row, STATEMENT_TIMEOUT, Target, identifier, literal};
use crate::mysql::sessions::unlogged::{DISABLE_LOGGING, ENABLE_LOGGING};
use crate::operations::session::Tree;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{AgentRecord, Topology};
use mysql_ha_core::model::snapshot::ClusterSnapshot;

/// How often to apply repairs. Once is not enough: a denied login hides missing privileges, and the agent's fence may
/// interrupt a pass on a replica.
const PASSES: usize = 4;
/// How long the replicas get to reconnect, and to apply the repair.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(20);
/// The error for an account that has exceeded its `FAILED_LOGIN_ATTEMPTS`.
const BLOCKED: u16 = 3955;
const NO_LIMITS: &str = "WITH MAX_QUERIES_PER_HOUR 0 MAX_UPDATES_PER_HOUR 0 MAX_CONNECTIONS_PER_HOUR 0 \
     MAX_USER_CONNECTIONS 0 PASSWORD EXPIRE NEVER";

/// The result of a login, in ascending order of how much the account needs a repair.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Login {
    NoAnswer,
    Works,
    /// The agent works, but `check` warns.
    LacksOptionalPrivileges,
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

impl Repair {
    /// Returns the members on which the account is broken, and the result of the login there.
    fn failed_logins(&self) -> impl Iterator<Item = (&str, Login)> {
        let logins = self.logins.iter().map(|(name, login)| (name.as_str(), *login));
        logins.filter(|(_, login)| *login > Login::Works)
    }
}

/// Finds and repairs the broken accounts of the agent and of replication.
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
        let config = self.config;
        let mysql = &config.mysql;
        let replication_password = mysql.replication.password.reveal();

        let mut replication_users = BTreeSet::from([&mysql.replication.user]);
        for agent in member_agents(cluster) {
            if fingerprint::agent_uses(config, agent, &agent.replication_user, replication_password) {
                replication_users.insert(&agent.replication_user);
            }
        }

        let mut repairs = Vec::new();
        for user in replication_users {
            repairs.extend(self.examine(cluster, user, replication_password).await?);
        }
        repairs.extend(self.examine(cluster, &mysql.user, mysql.password.reveal()).await?);
        Ok(repairs)
    }

    /// Returns the repair that `user` needs, or `None` if the account works or this host cannot judge it.
    async fn examine(&self, cluster: &ClusterSnapshot, user: &str, password: &str) -> Result<Option<Repair>, Message> {
        let Some(topology) = cluster.topology.record() else {
            return Ok(None);
        };
        let me = &self.config.name;
        let is_primary = topology.primary.as_ref() == Some(me);
        let accounts = self.read_accounts(user).await?;
        let locked_on = self.eviction_locks(cluster, topology, user);

        // A replica may still receive the CREATE USER, and would stop at it.
        let may_create = !locked_on.contains(me) && (is_primary || topology.primary.is_none());
        let is_testable = self.is_agent(user) || accounts.iter().any(admits_this_host);
        let may_repair = is_testable || (accounts.is_empty() && may_create);
        if !may_repair {
            return Ok(None);
        }

        let logins = self.log_in_to_members(topology, &locked_on, user, password).await?;
        // The primary's repair also reaches its replicas.
        let worst = if is_primary {
            logins.values().max()
        } else {
            logins.get(me)
        };

        let login_on_primary = topology.primary.as_ref().and_then(|primary| logins.get(primary));
        let works_on_primary = login_on_primary == Some(&Login::Works);

        let statements = match worst {
            Some(Login::Denied) => {
                let primary_confirms_password = !is_primary && works_on_primary;
                if !primary_confirms_password {
                    self.check_password_is_shared(cluster, user, password, &logins)?;
                }

                let may_unlock = locked_on.is_empty();
                self.reset_statements(cluster, user, password, &accounts, may_unlock)
            }
            // A repair here could get a healthy replica fenced, and the primary's repair will reach it anyway.
            Some(Login::LacksOptionalPrivileges) if !is_primary && !works_on_primary => return Ok(None),
            Some(Login::LacksOptionalPrivileges | Login::LacksPrivileges) => accounts
                .iter()
                .flat_map(|account| self.grants(user, password, &account.text_or_empty("Host")))
                .collect(),
            Some(Login::Works | Login::NoAnswer) | None => return Ok(None),
        };
        Ok(Some(Repair {
            user: user.to_owned(),
            statements,
            logins,
        }))
    }

    fn is_agent(&self, user: &str) -> bool {
        user == self.config.mysql.user
    }

    /// Returns the rows of `user` in the local `mysql.user`. The column `covers_us` says whether the account's host is
    /// `%`, or is one for which our own replication user has an account.
    async fn read_accounts(&self, user: &str) -> Result<Vec<Row>, MysqlError> {
        let sql = format!(
            "SELECT Host, ssl_type, plugin, Host = '%' OR Host IN (SELECT Host FROM mysql.user WHERE User = {}) \
             AS covers_us FROM mysql.user WHERE User = {}",
            literal(&self.config.mysql.replication.user),
            literal(user)
        );
        LazyConnection::new(self.admin.clone())
            .rows(&sql, STATEMENT_TIMEOUT)
            .await
    }

    /// Returns the members that lock `user` on purpose, because a member that replicates as `user` was evicted.
    fn eviction_locks(&self, cluster: &ClusterSnapshot, topology: &Topology, user: &str) -> BTreeSet<String> {
        let mut owners: Vec<&String> = member_agents(cluster)
            .filter(|agent| agent.replication_user == user)
            .map(|agent| &agent.name)
            .collect();
        if user == self.config.mysql.replication.user {
            owners.push(&self.config.name);
        }

        owners
            .into_iter()
            .filter_map(|owner| topology.durability.evicted.get(owner))
            .flatten()
            .cloned()
            .collect()
    }

    /// Logs in to every member except those in `locked_on`. Returns the results by member.
    async fn log_in_to_members(
        &self,
        topology: &Topology,
        locked_on: &BTreeSet<String>,
        user: &str,
        password: &str,
    ) -> Result<BTreeMap<String, Login>, Message> {
        let mut logins = BTreeMap::new();
        for (name, member) in &topology.members {
            if locked_on.contains(name) {
                continue;
            }

            let target = own_target(self.config).account_at(&member.address, user, password)?;
            let mut login = self.log_in(target).await;
            // The agent's local connection must work too. The worse result counts.
            if self.is_agent(user) && *name == self.config.name {
                login = login.max(self.log_in(own_target(self.config)).await);
            }
            logins.insert(name.clone(), login);
        }
        Ok(logins)
    }

    /// Logs in to `target`, and checks the session's privileges.
    async fn log_in(&self, target: Target) -> Login {
        let is_agent = self.is_agent(target.user());
        let read_grants = async |target| grants::of_session(&mut LazyConnection::new(target), STATEMENT_TIMEOUT).await;

        let mut result = read_grants(target.clone()).await;
        // A replication channel may use TLS although the agent does not.
        let may_need_tls = !is_agent && self.config.mysql.replication.tls != Some(false);
        if result.is_err() && may_need_tls {
            result = read_grants(target.encrypted()).await.or(result);
        }

        match result {
            Ok(grants) if is_agent => match privileges::missing(&grants, &self.config.heartbeat.schema) {
                (Verdict::Pass, _) => Login::Works,
                (Verdict::Warn, _) => Login::LacksOptionalPrivileges,
                (Verdict::Fail, _) => Login::LacksPrivileges,
            },
            Ok(grants) if grants.has("REPLICATION SLAVE") => Login::Works,
            Ok(_) => Login::LacksPrivileges,
            Err(error) if is_agent && error.code() == Some(code::OFFLINE_MODE) => Login::LacksPrivileges,
            Err(MysqlError::AccessDenied { .. } | MysqlError::Server { code: BLOCKED, .. }) => Login::Denied,
            // The account has reached its own limit, and not the server's.
            Err(MysqlError::TooManyConnections { message, .. }) if message.contains("'max_") => Login::Denied,
            Err(_) => Login::NoAnswer,
        }
    }

    /// Checks that the other hosts use `password` too. A denied login then means that the account is wrong, and not
    /// this host's `agent.yaml`.
    fn check_password_is_shared(
        &self,
        cluster: &ClusterSnapshot,
        user: &str,
        password: &str,
        logins: &BTreeMap<String, Login>,
    ) -> Result<(), Message> {
        let config = self.config;
        let key = if self.is_agent(user) {
            "mysql.password"
        } else {
            "mysql.replication.password"
        };

        for agent in member_agents(cluster) {
            if fingerprint::has_user(config, agent, user) && fingerprint::needs_another(config, agent, user, password) {
                let name = &agent.name;
                return Err(Message::new(format!(
                    "MySQL denies {user} with this host's {key}, and the agent or guard on {name} has another"
                ))
                .with_hint(
                    "correct the agent.yaml that is wrong, restart that host's agent and guard, and try again",
                ));
            }
        }
        if member_agents(cluster).any(|agent| agent.name != config.name) {
            return Ok(());
        }

        // No other agent is running, so every other server must accept the password.
        for (name, login) in logins {
            if *name != config.name && matches!(login, Login::Denied | Login::NoAnswer) {
                return Err(Message::new(format!(
                    "MySQL denies {user} with this host's {key}, and no other agent confirms that login"
                ))
                .with_hint(format!(
                    "start the agent on {name} and repeat the command, or set the password with ALTER USER if that \
                     host is gone"
                )));
            }
        }
        Ok(())
    }

    /// Returns the statements that let `user` log in. Any replica can apply them, whatever accounts it has. `accounts`
    /// are the user's rows in the local `mysql.user`.
    fn reset_statements(
        &self,
        cluster: &ClusterSnapshot,
        user: &str,
        password: &str,
        accounts: &[Row],
        may_unlock: bool,
    ) -> Vec<String> {
        // The hosts for which the user needs an account, each with the existing account if there is one.
        let mut hosts: BTreeMap<String, Option<&Row>> = accounts
            .iter()
            .map(|account| (account.text_or_empty("Host"), Some(account)))
            .collect();
        if hosts.keys().all(|host| host == "localhost") {
            hosts.insert("%".to_owned(), None);
        }
        if self.is_agent(user) && self.all_agents_use_tls(cluster) {
            hosts.entry("localhost".to_owned()).or_insert(None);
        }

        // A new account stays locked until it has its privileges, because an open session would not gain them.
        let lock = if may_unlock { "ACCOUNT LOCK" } else { "" };
        let unlock = if may_unlock { "ACCOUNT UNLOCK" } else { "" };

        let mut statements = Vec::new();
        for (host, existing) in hosts {
            let plugin = match existing.and_then(|account| account.text("plugin")).as_deref() {
                Some("mysql_native_password") => "mysql_native_password",
                _ => "caching_sha2_password",
            };
            let login = format!(
                "{}@{} IDENTIFIED WITH {plugin} BY {}",
                literal(user),
                literal(&host),
                literal(password)
            );
            let require = self.require_clause(cluster, user, &host, existing);

            statements.push(format!("CREATE USER IF NOT EXISTS {login} {ALLOW_REUSE} {lock}"));
            if existing.is_none() {
                statements.extend(self.grants(user, password, &host));
            }
            statements.push(format!(
                "ALTER USER {login} {require} {NO_LIMITS} {ALLOW_REUSE} {unlock}"
            ));
        }
        statements
    }

    /// Returns the `REQUIRE` clause for `user@host`. An empty one keeps the account's current TLS requirement.
    fn require_clause(
        &self,
        cluster: &ClusterSnapshot,
        user: &str,
        host: &str,
        existing: Option<&Row>,
    ) -> &'static str {
        let mysql = &self.config.mysql;
        let connects_without_tls = if self.is_agent(user) {
            mysql.tls().is_none()
        } else {
            mysql.replication.tls == Some(false)
        };
        let nobody_uses_tls = connects_without_tls && count_agents_with_tls(cluster) == 0;

        if host == "localhost" || nobody_uses_tls {
            "REQUIRE NONE"
        } else if self.all_agents_use_tls(cluster) && !existing.is_some_and(needs_certificate) {
            "REQUIRE SSL"
        } else {
            ""
        }
    }

    fn all_agents_use_tls(&self, cluster: &ClusterSnapshot) -> bool {
        self.config.mysql.tls().is_some() && count_agents_with_tls(cluster) == cluster.agents.len()
    }

    /// Returns the statements that set up `user@host` with its privileges.
    fn grants(&self, user: &str, password: &str, host: &str) -> Vec<String> {
        let statements = if self.is_agent(user) {
            provision::agent_account(user, password, &self.config.heartbeat.schema)
        } else {
            provision::replication_account(user, password)
        };

        let at_host = format!("@{}", literal(host));
        statements.iter().map(|sql| sql.replace("@'%'", &at_host)).collect()
    }

    /// Repairs until every login works. Gives up after `PASSES` attempts or a timeout. The error may quote a password.
    pub(crate) async fn run(&self, tree: &Tree) -> Result<(), Message> {
        let mut last_error = None;
        for passes_done in 0..=PASSES {
            let cluster = tree.now();
            let repairs = self.find(&cluster).await?;
            let Some(remaining) = repairs.last() else {
                break;
            };

            let has_timed_out = matches!(last_error, Some(MysqlError::Timeout { .. }));
            if passes_done == PASSES || has_timed_out {
                return Err(still_broken(remaining, last_error));
            }
            last_error = self.apply(&cluster, &repairs).await.err();
        }
        Ok(())
    }

    /// Hides the passwords in an error, because MySQL may quote the statement.
    pub(crate) fn mask(&self, message: Message) -> Message {
        let mysql = &self.config.mysql;
        let hide = |text: &str| {
            let mut text = text.to_owned();
            for password in [mysql.password.reveal(), mysql.replication.password.reveal()] {
                text = text.replace(&literal(password), "'***'").replace(password, "***");
            }
            text
        };

        let mut masked = Message::new(hide(message.text()));
        for hint in message.hints() {
            masked = masked.with_hint(hide(hint));
        }
        masked
    }

    /// Applies `repairs` to the local server, and waits for their effect. A writable primary also replicates them.
    async fn apply(&self, cluster: &ClusterSnapshot, repairs: &[Repair]) -> Result<(), MysqlError> {
        let Some(topology) = cluster.topology.record() else {
            return Ok(());
        };

        let mut admin = Connection::open_waiting(&self.admin, STATEMENT_TIMEOUT, LOCK_WAIT).await?;
        let sql = "SELECT @@read_only AS is_on, @@super_read_only AS is_super";
        let read_only = admin.row(sql, STATEMENT_TIMEOUT).await?;
        let is_super_read_only = read_only.is_on("is_super");
        let is_writable_primary = !read_only.is_on("is_on") && topology.primary.as_ref() == Some(&self.config.name);

        // Repair without logging first. A logged account statement would block the logins of the replicas that must
        // acknowledge it.
        let allow_writes = if is_super_read_only {
            "SET GLOBAL super_read_only=OFF"
        } else {
            "DO 0"
        };
        let result = run_repairs(&mut admin, &[DISABLE_LOGGING, allow_writes], repairs).await;
        if is_super_read_only {
            admin.run("SET GLOBAL super_read_only=ON", REPLICA_TIMEOUT).await?;
        }
        result?;

        if is_writable_primary {
            // The marker changes nothing, but is logged, and so proves that commits are acknowledged.
            let schema = identifier(&self.config.heartbeat.schema);
            let marker = format!("DROP TABLE IF EXISTS {schema}.never_created");
            run_repairs(&mut admin, &[ENABLE_LOGGING, &marker], repairs).await?;
        }

        self.await_effect(topology, repairs, is_writable_primary).await
    }

    /// Waits until each failed login has another result: on this member and, if the repairs `are_replicated`, on the
    /// others. Then ends the agent's sessions that lacked privileges, even after a timeout.
    async fn await_effect(
        &self,
        topology: &Topology,
        repairs: &[Repair],
        are_replicated: bool,
    ) -> Result<(), MysqlError> {
        let mysql = &self.config.mysql;
        let deadline = tokio::time::Instant::now() + REPLICA_TIMEOUT;

        let mut result = Ok(());
        for repair in repairs {
            let is_agent = self.is_agent(&repair.user);
            let password = if is_agent {
                mysql.password.reveal()
            } else {
                mysql.replication.password.reveal()
            };

            for (name, before) in repair.failed_logins() {
                if !are_replicated && name != self.config.name {
                    continue;
                }
                let address = &topology.members[name].address;
                let Ok(target) = own_target(self.config).account_at(address, &repair.user, password) else {
                    continue;
                };

                while result.is_ok() && self.log_in(target.clone()).await == before {
                    tokio::time::sleep(POLL).await;
                    if tokio::time::Instant::now() > deadline {
                        result = Err(MysqlError::Timeout {
                            at: name.to_owned(),
                            after: REPLICA_TIMEOUT,
                        });
                    }
                }

                if is_agent && matches!(before, Login::LacksOptionalPrivileges | Login::LacksPrivileges) {
                    let _ = kill_other_sessions(target).await;
                }
            }
        }
        result
    }
}

/// Runs `preamble`, and then the statements of `repairs`. Stops at the first error.
async fn run_repairs(admin: &mut Connection, preamble: &[&str], repairs: &[Repair]) -> Result<(), MysqlError> {
    for sql in preamble {
        admin.run(sql, REPLICA_TIMEOUT).await?;
    }
    for sql in repairs.iter().flat_map(|repair| &repair.statements) {
        admin.run(sql, REPLICA_TIMEOUT).await?;
    }
    Ok(())
}

/// Returns the error for a repair that has not helped. `cause` is the error of the last attempt, if it had one.
fn still_broken(repair: &Repair, cause: Option<MysqlError>) -> Message {
    let user = &repair.user;
    let message = match cause {
        Some(error) => error
            .message()
            .map_text(|why| format!("{user} is still broken ({why})")),
        None => Message::new(format!("{user} is still broken")),
    };

    let hosts = Vec::from_iter(repair.failed_logins().map(|(name, _)| name)).join(", ");
    message.with_hint(format!("run 'mysql-ha-agent init' on {hosts}"))
}

/// Ends the other sessions of the user of `target`, because they keep the roles and privileges that they had when they
/// logged in.
pub(super) async fn kill_other_sessions(target: Target) -> Result<(), MysqlError> {
    let sql = format!(
        "SELECT ID FROM information_schema.PROCESSLIST WHERE ID <> CONNECTION_ID() AND USER = {}",
        literal(target.user())
    );
    let mut conn = LazyConnection::new(target);
    let sessions = conn.rows(&sql, STATEMENT_TIMEOUT).await?;

    let ids = sessions.iter().filter_map(|session| session.number("ID"));
    conn.kill(ids.collect()).await
}

/// Returns whether a login from this host can test `account`. It says nothing about an account for another subnet, or
/// for mysqld's client certificate.
fn admits_this_host(account: &Row) -> bool {
    let is_host_range = account.text_or_empty("Host").contains(['%', '/']);
    account.is_on("covers_us") && is_host_range && !needs_certificate(account)
}

fn needs_certificate(account: &Row) -> bool {
    matches!(account.text_or_empty("ssl_type").as_str(), "X509" | "SPECIFIED")
}

fn count_agents_with_tls(cluster: &ClusterSnapshot) -> usize {
    member_agents(cluster)
        .filter(|agent| agent.fingerprints.contains(TLS))
        .count()
}

/// Returns the running agents of the members. A removed host must not get its account back.
fn member_agents(cluster: &ClusterSnapshot) -> impl Iterator<Item = &AgentRecord> {
    let topology = cluster.topology.record();
    let agents = cluster.agents.values().map(|node| &node.record);
    agents.filter(move |agent| topology.is_some_and(|topology| topology.members.contains_key(&agent.name)))
}
