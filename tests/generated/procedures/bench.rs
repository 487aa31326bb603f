//! A cluster that goes through one procedure repeatedly, and the checks of each run.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use mysql_async::{Conn, OptsBuilder, SslOpts};
use mysql_ha_agent::config;
use serde_json::Value;
use support::test_bed::LIMIT;
use support::{
    Cluster, CommandOutput, Follow, Host, Kind, MYSQL_PORT, Outcome, ReadOnlyProbe, Sandbox, Tree, Writer,
    WriterOptions, assert_nothing_lost, repository,
};
use tokio::time::{sleep, timeout};

use super::Case;
use super::catalog::Procedure;

/// How long a change may take to replicate, or to appear in `status`.
pub(crate) const SETTLE: Duration = Duration::from_secs(8);
/// The exit code of a command that `intercept.py` has killed.
const KILLED: i32 = 137;
const ACCESS_DENIED: u16 = 1045;
const PLUGIN_NOT_LOADED: u16 = 1524;
const ACCOUNT_LOCKED: u16 = 3118;

pub(crate) fn ensure(holds: bool, otherwise: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(otherwise.to_owned()) }
}

/// Like `wait_for`, but polls rarely enough for many clusters, and returns the last error.
pub(crate) async fn within(limit: Duration, check: impl AsyncFn() -> Result<(), String>) -> Result<(), String> {
    let since = Instant::now();
    loop {
        match check().await {
            Err(_) if since.elapsed() < limit => sleep(Duration::from_millis(300)).await,
            result => return result,
        }
    }
}

/// The credentials in a host's configuration.
pub(crate) struct Secrets {
    accounts: [(String, String); 2],
    ca: Option<Vec<u8>>,
    tree: Tree,
}

pub(crate) struct Bench {
    pub(crate) cluster: Cluster,
    pub(crate) procedure: &'static Procedure,
    /// How often the cluster has completed the procedure.
    pub(crate) runs: Cell<usize>,
    /// The host whose mysqld is not restarted.
    pub(crate) down: Cell<Option<&'static str>>,
    /// The commands of the current run, with their output.
    pub(crate) transcript: RefCell<String>,
    /// The time to which `restore` goes back, on both clocks.
    pub(crate) target: Cell<Option<(Instant, jiff::Timestamp)>>,
    started: Cell<Instant>,
}

impl Bench {
    pub(crate) async fn start(sandbox: &Sandbox, procedure: &'static Procedure) -> Self {
        let cluster = Cluster::start(sandbox, procedure.options()).await;
        let started = Cell::new(Instant::now());
        Self {
            cluster,
            procedure,
            runs: Cell::new(0),
            down: Cell::new(None),
            transcript: RefCell::default(),
            target: Cell::new(None),
            started,
        }
    }

    /// Runs the procedure without a fault, and returns the steps of each command.
    pub(crate) async fn trace(&self) -> Vec<Vec<String>> {
        self.checked(async |old| {
            let mut all = Vec::new();
            for command in self.procedure.commands {
                let (output, steps) = self.intercept(command, "none", "").await;
                assert!(
                    self.has_succeeded(command, &output).await,
                    "`{command}` fails without a fault"
                );
                all.push(steps);
            }
            let result = within(SETTLE, async || self.procedure.is_complete(self, old).await).await;
            result.unwrap_or_else(|why| panic!("incomplete without a fault: {why}"));
            all
        })
        .await
    }

    /// Runs a case, and returns whether the command reached its step. Panics with a finding.
    pub(crate) async fn try_case(&self, case: &Case) -> bool {
        self.checked(async |old| {
            let (before, rest) = self.procedure.commands.split_at(case.command);
            for command in before {
                let output = self.run(command).await;
                assert!(
                    self.has_succeeded(command, &output).await,
                    "`{command}` fails without a fault"
                );
            }
            let (output, steps) = self.intercept(rest[0], case.fault, &case.step).await;
            let has_hint = [&output.stdout, &output.stderr]
                .iter()
                .any(|text| text.contains("hint: "));
            assert!(
                has_hint || [0, KILLED].contains(&output.code),
                "no hint: {}",
                output.stderr.trim()
            );
            let output = self.run(case.follow_up).await;
            self.has_succeeded(case.follow_up, &output).await;
            if output.stdout.contains(" is complete.") {
                self.rejects(&old[0])
                    .await
                    .unwrap_or_else(|why| panic!("`{}` claims too much: {why}", case.follow_up));
            }
            // Until then, a server may be fenced or cloned, and accept no login.
            if self.procedure.discards_writes() {
                self.reach_readiness().await;
            }
            if !self.procedure.starts_locked_out() {
                self.assert_logins().await;
            }
            if self.procedure.is_optional() {
                self.reach_readiness().await;
            }
            self.complete(rest, old, case.follow_up != rest[0]).await;
            steps.contains(&case.step)
        })
        .await
    }

    /// Runs `body` while a client writes to every server, and checks what must hold after any run.
    async fn checked<T>(&self, body: impl AsyncFnOnce(&[Secrets]) -> T) -> T {
        self.transcript.take();
        self.started.set(Instant::now());
        let run = async {
            self.procedure.prepare(self).await;
            let options = WriterOptions {
                rate: Some(4),
                follow: Follow::All,
                ..WriterOptions::default()
            };
            let writer = Writer::start(&self.cluster, options);
            let probe = ReadOnlyProbe::every(&self.cluster, Duration::from_millis(200));
            writer.wait_for_acknowledged(1).await;
            let old: Vec<Secrets> = self.managed().map(|host| self.secrets(host)).collect();
            let (epoch, noted) = (self.status().await["epoch"].take(), self.transcript.borrow().len());
            self.procedure.cause(self).await;
            let result = body(&old).await;
            self.procedure.restore(self).await;
            self.reach_readiness().await;
            self.assert_logins().await;
            let was_asked = ["promote", "maintenance on", "fence", "--discard-later-writes"]
                .iter()
                .any(|it| self.has_run(noted, it));
            assert!(
                was_asked || epoch.is_null() || self.status().await["epoch"] == epoch,
                "an unasked role change"
            );
            writer.wait_for_acknowledged(1).await;
            let (mut written, probed) = tokio::join!(writer.stop(), probe.stop());
            if let Some((target, _)) = self.target.get()
                && self.procedure.discards_writes()
            {
                written.writes.retain(|_, write| {
                    write.host == "db3" || matches!(write.outcome, Outcome::Acknowledged(at) if at < target)
                });
            }
            probed.assert_one_writer();
            assert_nothing_lost(&self.cluster, &written).await;
            self.runs.set(self.runs.get() + 1);
            result
        };
        tokio::select! {
            result = Box::pin(run) => result,
            never = self.supervise() => never,
        }
    }

    /// Returns whether a command with this text is in the transcript after the offset `since`.
    fn has_run(&self, since: usize, text: &str) -> bool {
        self.transcript.borrow()[since..]
            .lines()
            .any(|line| line.contains("] $ ") && line.contains(text))
    }

    /// Restarts mysqld after a clone or [`Bench::keep_down`], and panics if anything else fails. Never returns.
    async fn supervise<T>(&self) -> T {
        loop {
            for host in &self.cluster.hosts {
                for kind in [Kind::Agent, Kind::Guard] {
                    let code = host.exit_status(kind).and_then(|status| status.code()).unwrap_or(0);
                    assert_eq!(code, 0, "the {kind:?} on {} has exited", host.name);
                }
                if !host.is_running(Kind::Mysqld) && self.down.get() != Some(host.name.as_str()) {
                    let is_expected = [
                        "rejoin --clone",
                        "init --join FILE --clone",
                        "restore --rejoin",
                        "kill mysqld",
                    ]
                    .map(|it| format!("{} {it}", host.name));
                    // A clone ends with an exit code, and a fence with a signal.
                    let has_shut_down = host
                        .exit_status(Kind::Mysqld)
                        .is_some_and(|status| status.code().is_some());
                    let is_cloned = has_shut_down && self.procedure.discards_writes() && host.name != "db3";
                    assert!(
                        is_cloned || is_expected.iter().any(|it| self.has_run(0, it)),
                        "mysqld on {} has exited",
                        host.name
                    );
                    self.note(&format!("starting mysqld on {}", host.name));
                    self.cluster.may_start(&host.name).await;
                    self.cluster.start_mysqld(&host.name).await;
                }
            }
            sleep(Duration::from_millis(200)).await;
        }
    }

    pub(crate) fn note(&self, text: &str) {
        *self.transcript.borrow_mut() += &format!("[{:.1?}] {}\n", self.started.get().elapsed(), text.trim_end());
    }

    pub(crate) async fn run(&self, command: &str) -> CommandOutput {
        self.run_under(&[], command).await
    }

    async fn intercept(&self, command: &str, fault: &str, step: &str) -> (CommandOutput, Vec<String>) {
        let script = repository().join("tests/support/intercept.py").display().to_string();
        let file = self.cluster.hosts[0].folder.join("trace").display().to_string();
        let output = self
            .run_under(&["python3", "-S", &script, &file, fault, step], command)
            .await;
        assert!(
            !output.stderr.contains("Traceback"),
            "intercept.py has failed: {}",
            output.stderr
        );
        let trace = std::fs::read_to_string(file).expect("the trace was written");
        self.note(&format!("fault: {fault} {step}; steps:\n{trace}"));
        (output, trace.lines().map(str::to_owned).collect())
    }

    async fn run_under(&self, wrapper: &[&str], command: &str) -> CommandOutput {
        let (name, args) = command.split_once(' ').expect("a command starts with its host");
        let args = self.in_sandbox(self.cluster.host(name), args);
        self.note(&format!("$ {command}"));
        let output = self
            .cluster
            .wrapped_subcommand(wrapper, name, &Vec::from_iter(args.split_whitespace()))
            .await;
        self.note(&format!(
            "exit code {}\n{}{}",
            output.code, output.stdout, output.stderr
        ));
        assert!(!output.stderr.contains("panicked"), "`{command}` has panicked");
        output
    }

    /// Replaces the placeholders, and adds the options that place a host in the sandbox.
    fn in_sandbox(&self, host: &Host, args: &str) -> String {
        let (cluster, folder) = (&self.cluster, host.folder.display());
        if args.starts_with("rotate") {
            // The operator's copy outlives the original. The oldest file is that of the host that started the rotation.
            let copy = cluster.hosts[0].folder.join("copy");
            // A hint to copy it from a certain host takes precedence.
            let transcript = self.transcript.borrow();
            let before_hint = transcript
                .rsplit_once(" has prepared rotation")
                .map(|(before, _)| before);
            let hosts = cluster
                .hosts
                .iter()
                .filter(|host| before_hint.is_none_or(|text| text.ends_with(&host.name)));
            let files = hosts.map(|host| host.folder.join("agent.secrets.new"));
            if let Some((_, file)) = files
                .filter_map(|it| Some((it.metadata().ok()?.modified().ok()?, it)))
                .min()
            {
                std::fs::copy(file, &copy).expect("the file can be copied");
            }
            return format!(
                "{} --defaults-file /dev/null",
                args.replace("FILE", &copy.display().to_string())
            );
        }
        if let Some((_, time)) = self.target.get()
            && args.starts_with("restore")
        {
            let target = format!(
                "--from {}/backup.sql --before {time}",
                cluster.hosts[0].folder.display()
            );
            let args = args
                .replace("TARGET", &target)
                .replace(" --defaults-file /dev/null", "");
            return format!("{args} --defaults-file /dev/null");
        }
        if !args.starts_with("init") {
            return args.to_owned();
        }
        if !self.procedure.name.starts_with("init") {
            return format!("{args} --defaults-file /dev/null");
        }
        let new_cluster = format!(
            "--cluster live --zookeeper {} --replicas db2={},db3={} --set mysql.user=ha --set zookeeper.root=/run{}",
            cluster.in_clear_text(),
            cluster.host("db2").address,
            cluster.host("db3").address,
            self.runs.get(),
        );
        let secrets = cluster.hosts[0].folder.join("agent.secrets").display().to_string();
        format!(
            "{} --defaults-file /dev/null --set name={} --set mysql.socket={} --set http.listen={}:8008 \
             --set state_dir={folder}/state --set run_dir={folder}/run",
            args.replace("NEW_CLUSTER", &new_cluster).replace("FILE", &secrets),
            host.name,
            host.socket().display(),
            host.address,
        )
    }

    pub(crate) fn start_services(&self, name: &str) {
        self.note(&format!("starting the services on {name}"));
        [Kind::Guard, Kind::Agent]
            .into_iter()
            .for_each(|kind| self.cluster.host(name).start_if_ended(kind));
    }

    /// Starts the services, and waits for the new agent's first report about its server.
    pub(crate) async fn start_agent(&self, name: &str) {
        let (tree, node) = (self.secrets(self.cluster.host(name)).tree, format!("agents/{name}"));
        let old = tree.get(&node).await.unwrap_or_default().unwrap_or_default();
        self.start_services(name);
        let reports = within(LIMIT, async || {
            let new = tree.get(&node).await?.unwrap_or_default();
            ensure(
                new["instance"] != old["instance"] && new["server"]["healthy"] == true,
                &new["detail"].to_string(),
            )
        });
        reports
            .await
            .unwrap_or_else(|why| panic!("the agent on {name} does not start: {why}"));
    }

    pub(crate) async fn stop_services(&self, name: &str) {
        self.note(&format!("stopping the services on {name}"));
        for kind in [Kind::Agent, Kind::Guard] {
            if self.cluster.host(name).is_running(kind) {
                self.cluster.host(name).stop(kind).await;
            }
        }
    }

    /// Runs statements on a replica. Its services would fence it meanwhile.
    pub(crate) async fn change_locally(&self, name: &str, statements: &[&str]) {
        self.stop_services(name).await;
        let all = [
            &["SET GLOBAL super_read_only=OFF"],
            statements,
            &["SET GLOBAL super_read_only=ON"],
        ]
        .concat();
        self.cluster.host(name).execute(&all).await;
        self.start_services(name);
    }

    pub(crate) fn keep_down(&self, name: &'static str) {
        self.note(&format!("$ {name} kill mysqld"));
        self.down.set(Some(name));
        self.cluster.host(name).kill(Kind::Mysqld);
    }

    pub(crate) async fn restart_mysqld(&self, name: &'static str) {
        self.keep_down(name);
        self.cluster.start_mysqld(name).await;
        self.down.set(None);
    }

    /// Waits until a replica has applied what db1 has.
    pub(crate) async fn await_replica(&self, name: &str) {
        let executed: String = self.cluster.host("db1").value("SELECT @@global.gtid_executed").await;
        let sql = format!("SELECT WAIT_FOR_EXECUTED_GTID_SET('{executed}', 15) = 0");
        assert!(
            self.cluster.host(name).value::<bool>(&sql).await,
            "{name} does not catch up"
        );
    }

    fn managed(&self) -> impl Iterator<Item = &Host> {
        self.cluster
            .hosts
            .iter()
            .map(|host| &**host)
            .filter(|host| host.is_running(Kind::Agent))
    }

    pub(crate) async fn status(&self) -> Value {
        crate::status(self.managed()).await
    }

    pub(crate) async fn await_status(&self, what: &str, condition: impl Fn(&Value) -> bool) {
        let result = within(LIMIT, async || ensure(condition(&self.status().await), what)).await;
        result.unwrap_or_else(|what| panic!("timed out waiting until {what}"));
    }

    fn secrets(&self, host: &Host) -> Secrets {
        let config = config::load(&host.config()).unwrap_or_else(|why| panic!("locked out: {}: {why}", host.name));
        let (mysql, zookeeper) = (config.mysql, config.zookeeper);
        let ca = mysql
            .tls()
            .map(|tls| std::fs::read(&tls.ca_file).expect("the configured CA is readable"));
        let accounts = [
            (mysql.user, mysql.password),
            (mysql.replication.user, mysql.replication.password),
        ];
        let auth = zookeeper
            .auth()
            .map(|auth| (auth.user.clone(), auth.password.reveal().to_owned()));
        let mut tree = Tree::new(
            self.cluster.ensemble().join(","),
            format!("{}/{}", zookeeper.root, config.cluster),
            auth,
        );
        tree.second_password = zookeeper
            .auth()
            .and_then(|auth| Some(auth.second_password.as_ref()?.reveal().to_owned()));
        Secrets {
            accounts: accounts.map(|(user, password)| (user, password.reveal().to_owned())),
            ca,
            tree,
        }
    }

    /// Logs in everywhere with each host's configuration, as its agent would after a restart.
    async fn assert_logins(&self) {
        for host in self.managed() {
            let secrets = self.secrets(host);
            let works = within(SETTLE * 2, async || {
                let topology = secrets.tree.get("topology").await?.unwrap_or_default();
                let locked_on = topology["durability"]["shut_out"][&host.name]
                    .as_array()
                    .cloned()
                    .unwrap_or_default();
                for server in self
                    .managed()
                    .filter(|server| self.down.get() != Some(server.name.as_str()))
                {
                    for account in &secrets.accounts {
                        let tls = secrets
                            .ca
                            .clone()
                            .map(|ca| SslOpts::default().with_root_certs(vec![ca.into()]));
                        let result = log_in(server, account, tls).await;
                        // A former primary is read-only. It lifts a recorded eviction when it is next promoted.
                        let is_locked =
                            matches!(&result, Err(mysql_async::Error::Server(it)) if it.code == ACCOUNT_LOCKED);
                        if is_locked
                            && topology["primary"] != server.name
                            && locked_on.iter().any(|it| *it == server.name)
                        {
                            continue;
                        }
                        result.map_err(|error| format!("{} on {}: {error}", account.0, server.name))?;
                    }
                }
                secrets.tree.get("lease").await.map(drop)
            });
            works
                .await
                .unwrap_or_else(|why| panic!("locked out: {}: {why}", host.name));
        }
    }

    /// Checks that none of these passwords works any longer.
    pub(crate) async fn rejects(&self, old: &Secrets) -> Result<(), String> {
        self.rejects_accounts(old).await?;
        ensure(old.tree.is_denied("lease").await, "the old ZooKeeper password works")
    }

    pub(crate) async fn rejects_accounts(&self, old: &Secrets) -> Result<(), String> {
        for account in &old.accounts {
            let tls = SslOpts::default().with_danger_accept_invalid_certs(true);
            match log_in(&self.cluster.hosts[0], account, Some(tls)).await {
                Err(mysql_async::Error::Server(error)) if error.code == ACCESS_DENIED => {}
                // MySQL offers a random plugin for an account that does not exist.
                Err(mysql_async::Error::Driver(mysql_async::DriverError::UnknownAuthPlugin { .. })) => {}
                Err(mysql_async::Error::Server(error)) if error.code == PLUGIN_NOT_LOADED => {}
                other => return Err(format!("the old password of {} is not denied: {other:?}", account.0)),
            }
        }
        Ok(())
    }
}

async fn log_in(server: &Host, (user, password): &(String, String), tls: Option<SslOpts>) -> mysql_async::Result<()> {
    let options = OptsBuilder::default()
        .ip_or_hostname(server.address.to_string())
        .tcp_port(MYSQL_PORT);
    let options = options
        .prefer_socket(false)
        .user(Some(user))
        .pass(Some(password))
        .ssl_opts(tls);
    timeout(SETTLE, Conn::new(options))
        .await
        .map_err(std::io::Error::from)??
        .disconnect()
        .await
}
