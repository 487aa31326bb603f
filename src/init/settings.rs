//! Builds `agent.yaml` and the secrets file from the options.
//!
//! The secrets file is an `agent.yaml` without the keys that describe one host, plus the cluster's CA. Any member's
//! `agent.yaml` therefore works with `--join` too, unless the cluster has that CA.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};

use serde_yaml::{Mapping, Value};

use super::authority::{self, Identity};
use super::options::Options;
use crate::config::{self, Config, ConfigError, HostPort, keys};
use crate::input::yaml;
use mysql_ha_core::model::message::Message;

const EXAMPLE: &str = include_str!("../../agent.yaml.example");

/// Prefixes of the keys that all members share. `failover.priority` is the exception.
const SHARED: [&str; 13] = [
    "cluster",
    "zookeeper.",
    "mysql.user",
    "mysql.password",
    "mysql.tls.",
    "mysql.replication.password",
    "mysql.replication.tls",
    "heartbeat.",
    "failover.",
    "switchover.",
    "degrade.",
    "rejoin.",
    "rotation.",
];

const PASSWORDS: [&str; 3] = [
    "zookeeper.auth.password",
    "mysql.password",
    "mysql.replication.password",
];

pub(super) const DEFAULT_ZOOKEEPER_PORT: u16 = 2181;

/// The beginning of an `agent.yaml` that `init` wrote.
pub(super) const SIGNATURE: &str = "# Written by `mysql-ha-agent init`";

pub(crate) const CA_CERTIFICATE: &str = "authority.certificate";
pub(crate) const CA_KEY: &str = "authority.key";
/// The certificate of the CA that `init --ensemble` has created.
const ENSEMBLE_CA: &str = "ensemble.certificate";
const ZOOKEEPER_CA_FILE: &str = "zookeeper.tls.ca_file";

/// Configuration values by dotted key. Has no `Debug`, because it holds passwords.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct Settings(BTreeMap<String, Value>);

impl Settings {
    /// Parses YAML text. A key without a value counts as absent.
    pub(crate) fn parse(text: &str) -> Result<Self, Message> {
        yaml::check(text).map_err(|limit| format!("the YAML {limit}"))?;
        let tree = serde_yaml::from_str(text.trim_start_matches('\u{feff}')).map_err(|error| {
            // The parser's message could quote a password.
            let line = error.location().map_or(1, |location| location.line());
            format!("invalid YAML in line {line}")
        })?;

        let entries = keys::flatten("", tree).into_iter();
        Ok(Self(entries.filter(|(_, value)| !value.is_null()).collect()))
    }

    /// Returns the settings that the command line gives. `path` is the configuration file.
    fn of_options(args: &Options, path: &Path) -> Result<Self, Message> {
        let mut settings = Self::default();
        if let Some(cluster) = &args.cluster {
            settings.set("cluster", cluster.as_str());
        }
        if !args.zookeeper.is_empty() {
            let hosts: Vec<String> = args.zookeeper.iter().map(|host| with_zookeeper_port(host)).collect();
            settings.set("zookeeper.hosts", hosts);
        }
        if args.tls {
            settings.use_authority(path);
        }

        for (key, value) in &args.set {
            if PASSWORDS.contains(&key.as_str()) {
                return Err(
                    Message::new(format!("--set {key}: other users can see the command line"))
                        .with_hint(format!("use --set {key}_file")),
                );
            }

            // A scalar or a list keeps its YAML type. Anything else is taken as text.
            match serde_yaml::from_str::<Value>(value) {
                Ok(parsed) if !parsed.is_mapping() && !parsed.is_null() => settings.set(key, parsed),
                _ => settings.set(key, value.as_str()),
            }
        }
        Ok(settings)
    }

    /// Makes the agent and replication use TLS with the cluster's CA. `path` is the configuration file.
    pub(crate) fn use_authority(&mut self, path: &Path) {
        self.set("mysql.tls.ca_file", path.with_extension("ca.pem").display().to_string());
        self.set("mysql.replication.tls", true);
    }

    /// Makes the agent use TLS with the ensemble's CA. `path` is the configuration file.
    fn use_ensemble_ca(&mut self, path: &Path) {
        self.set(ZOOKEEPER_CA_FILE, ensemble_ca_path(path).display().to_string());
    }

    /// Returns the content of the ensemble's CA file beside the configuration at `path`, if these settings use that.
    fn ensemble_ca(&self, path: &Path) -> Option<String> {
        let file = ensemble_ca_path(path);
        if Path::new(self.text(ZOOKEEPER_CA_FILE)?) != file {
            return None;
        }
        std::fs::read_to_string(file).ok()
    }

    /// Adds the ensemble's CA to these secrets, so that a joining host needs no other file.
    pub(crate) fn include_ensemble_ca(&mut self, path: &Path) {
        if let Some(ca) = self.ensemble_ca(path) {
            self.set(ENSEMBLE_CA, ca);
        }
    }

    pub(crate) fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.0.insert(key.to_owned(), value.into());
    }

    pub(crate) fn remove(&mut self, key: &str) {
        self.0.remove(key);
    }

    /// Returns the strings under `key`, or none if it is absent or is not a list of strings.
    pub(crate) fn list(&self, key: &str) -> Vec<String> {
        self.0
            .get(key)
            .and_then(|value| serde_yaml::from_value(value.clone()).ok())
            .unwrap_or_default()
    }

    /// Sets `key` unless it has a value.
    pub(super) fn fill(&mut self, key: &str, value: impl Into<Value>) {
        self.0.entry(key.to_owned()).or_insert_with(|| value.into());
    }

    pub(crate) fn text(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.as_str()
    }

    /// Returns the settings that are the same on all members.
    pub(crate) fn shared(&self) -> Self {
        let is_shared = |key: &str| SHARED.iter().any(|prefix| key.starts_with(prefix)) && key != "failover.priority";
        Self(self.0.clone().into_iter().filter(|(key, _)| is_shared(key)).collect())
    }

    /// Returns the keys that `other` lacks, or sets to another value.
    fn differences(&self, other: &Self) -> Vec<&str> {
        self.0
            .iter()
            .filter(|(key, value)| other.0.get(*key) != Some(value))
            .map(|(key, _)| key.as_str())
            .collect()
    }

    /// Returns whether this is the example that the package installs, perhaps of an older version.
    pub(super) fn is_example(&self) -> bool {
        let Ok(mut example) = Self::parse(EXAMPLE) else {
            return false;
        };
        // An older example sets defaults that are now commented out, and another default for degrading.
        for (key, default) in keys::entries(&Config::default()) {
            example.0.entry(key).or_insert(default);
        }
        let mut differences = self.differences(&example);
        differences.retain(|key| *key != "degrade.allow_times");
        self.text("mysql.password").is_some() && differences.is_empty()
    }

    /// Applies a repeated command to the configuration of a host that has not joined yet. Returns whether that changed
    /// anything. The names of the cluster and the member never change.
    pub(super) fn correct(&mut self, args: &Options, path: &Path, secrets: Option<&Self>) -> Result<bool, Message> {
        let mut options = Self::of_options(args, path)?;
        options.remove("cluster");
        options.remove("name");

        let mut changes = Self::default();
        if args.join.is_some()
            && let Some(secrets) = secrets
        {
            changes = secrets.shared();
            changes
                .0
                .retain(|key, _| key.starts_with("zookeeper.") || key.starts_with("mysql."));
            if secrets.authority().is_some() {
                changes.use_authority(path);
            }
            if secrets.text(ENSEMBLE_CA).is_some() {
                changes.use_ensemble_ca(path);
            }
        } else {
            // On the first host, the shared keys stay, because they are in its secrets file too.
            let shared = options.shared();
            options.0.retain(|key, _| !shared.0.contains_key(key));
        }
        changes.0.extend(options.0);

        let has_changed = !changes.differences(self).is_empty();
        self.0.extend(changes.0);
        Ok(has_changed)
    }

    /// Returns the cluster's CA, or `None` unless these settings have its certificate and its key.
    pub(crate) fn authority(&self) -> Option<Identity> {
        Some(Identity {
            certificate: self.text(CA_CERTIFICATE)?.to_owned(),
            key: self.text(CA_KEY)?.to_owned(),
        })
    }

    /// Renders the keys in the order of `agent.yaml.example`.
    pub(crate) fn yaml(&self) -> String {
        let mut entries: Vec<_> = self.0.iter().collect();
        let order = keys::all();
        entries.sort_by_key(|(key, _)| order.iter().position(|known| known == *key).unwrap_or(order.len()));

        let mut root = Mapping::new();
        for (key, value) in entries {
            keys::insert(&mut root, key, value.clone());
        }
        serde_yaml::to_string(&root).unwrap_or_default()
    }

    /// Validates the settings. Errors have no line numbers, since the file does not exist yet.
    pub(crate) fn config(&self) -> Result<Config, Message> {
        let describe = |error: &ConfigError| format!("{}: {}\n", error.key, error.message);
        config::parse(&self.yaml(), "", &|name| std::env::var(name).ok())
            .map_err(|errors| Message::new(errors.errors.iter().map(describe).collect::<String>()))
    }
}

/// Adds the default port to an address that has none. Leaves an invalid address for the validation to report.
fn with_zookeeper_port(host: &str) -> String {
    HostPort::parse_or(host, DEFAULT_ZOOKEEPER_PORT).map_or(host.to_owned(), |address| address.to_string())
}

/// This host's configuration, before the server has been inspected.
pub(super) struct Draft {
    pub settings: Settings,
    /// Whether `agent.yaml` exists already. It is then used as it is.
    pub exists: bool,
    /// The content of a new secrets file, if the passwords were just generated.
    pub secrets: Option<String>,
    pub authority: Option<Identity>,
    /// Whether this is a new cluster whose owner has said nothing about its certificates.
    pub wants_authority: bool,
    /// The certificate of the ensemble's CA, if the secrets file has brought it.
    pub ensemble_ca: Option<String>,
}

impl Draft {
    /// Combines the options with the configuration at `path` and the secrets file, each `None` if it does not exist.
    /// `share` is another cluster's secrets file, from which a new one is made.
    ///
    /// # Errors
    /// They contradict each other, or a required option is missing.
    pub(super) fn new(
        args: &Options,
        path: &Path,
        existing: Option<Settings>,
        secrets: Option<Settings>,
        share: Option<Settings>,
    ) -> Result<Self, Message> {
        let mut options = Settings::of_options(args, path)?;
        if let Some(share) = &share
            && let Some(secrets) = &secrets
        {
            check_same_passwords(share, secrets, path)?;
        }

        let existing = existing.unwrap_or_default();
        if existing.0.is_empty() || existing.is_example() {
            return Self::create(args, path, options, secrets, share);
        }

        if let Some(secrets) = &secrets
            && let Some(cluster) = secrets.text("cluster")
        {
            options.fill("cluster", cluster);
        }
        check_existing(args, path, &options, &existing)?;

        let inherited = secrets.or(share);
        Ok(Self {
            ensemble_ca: inherited
                .as_ref()
                .and_then(|secrets| secrets.text(ENSEMBLE_CA))
                .map(str::to_owned),
            settings: existing,
            exists: true,
            secrets: None,
            authority: inherited.as_ref().and_then(Settings::authority),
            wants_authority: false,
        })
    }

    /// Builds the configuration of a host that has none. It inherits the shared keys of `secrets`, or else of `share`.
    /// Without `secrets`, this also makes a new secrets file.
    fn create(
        args: &Options,
        path: &Path,
        options: Settings,
        secrets: Option<Settings>,
        share: Option<Settings>,
    ) -> Result<Self, Message> {
        let inherited = secrets.as_ref().or(share.as_ref());
        if let Some(inherited) = inherited {
            check_ca_key_is_present(inherited, path)?;
        }

        let mut settings = inherited.map(Settings::shared).unwrap_or_default();
        let ensemble_ca = inherited.and_then(|secrets| secrets.text(ENSEMBLE_CA));
        if ensemble_ca.is_some() {
            settings.use_ensemble_ca(path);
        }
        if secrets.is_some() && args.join.is_none() {
            check_agreement(
                &options.shared(),
                &settings,
                &secrets_path(path),
                "but keep its passwords and keys",
            )?;
        }
        settings.0.extend(options.0);

        let has_zookeeper = settings.0.contains_key("zookeeper.hosts");
        let cluster = match settings.text("cluster") {
            Some(cluster) if has_zookeeper => cluster,
            _ => {
                return Err(Message::new("the cluster or its ZooKeeper servers are not named")
                    .with_hint("on the first host, give --cluster and --zookeeper")
                    .with_hint("on the others, give --join FILE"));
            }
        };

        let authority = match inherited {
            Some(inherited) => inherited.authority(),
            None if args.tls => Some(create_authority(cluster)?),
            None => None,
        };
        if args.tls && authority.is_none() {
            return Err(Message::new("this cluster has no CA of its own").with_hint("leave out --tls"));
        }
        if authority.is_some() {
            settings.use_authority(path);
        }

        if inherited.is_none() {
            choose_zookeeper_transport(&mut settings, path)?;
        }

        let has_chosen = args.keep_certificates
            || settings.0.contains_key("mysql.tls.ca_file")
            || settings.0.get("mysql.replication.tls") == Some(&false.into());
        let wants_authority = inherited.is_none() && !has_chosen;

        let mut new_secrets = None;
        if secrets.is_none() {
            new_secrets = Some(generate_secrets(&mut settings, authority.as_ref(), ensemble_ca, path)?);
        }
        Ok(Self {
            settings,
            exists: false,
            secrets: new_secrets,
            authority,
            wants_authority,
            ensemble_ca: ensemble_ca.map(str::to_owned),
        })
    }

    /// Gives a new cluster its own CA, as `--tls` does. `path` is the configuration file.
    pub(super) fn add_authority(&mut self, path: &Path) -> Result<(), Message> {
        let authority = create_authority(self.settings.text("cluster").unwrap_or_default())?;
        self.settings.use_authority(path);
        self.secrets = Some(generate_secrets(&mut self.settings, Some(&authority), None, path)?);
        self.authority = Some(authority);
        Ok(())
    }

    /// Returns the content of `agent.yaml`, unless it exists.
    pub(super) fn agent_yaml(&self) -> Option<String> {
        const HEADER: &str = ", which may correct it until this host has joined.\n\
             # /usr/share/mysql-ha-agent/agent.yaml.example describes all keys.\n";

        if self.exists {
            return None;
        }
        Some(format!("{SIGNATURE}{HEADER}{}", self.settings.yaml()))
    }
}

/// Returns the file with the ensemble's CA beside the configuration at `config`.
pub(crate) fn ensemble_ca_path(config: &Path) -> PathBuf {
    config.with_file_name("zookeeper.ca.pem")
}

/// Makes a new cluster use TLS to ZooKeeper, unless its owner asks for clear text. The first login sends the password.
fn choose_zookeeper_transport(settings: &mut Settings, path: &Path) -> Result<(), Message> {
    let asks_for_clear_text = settings.0.get("zookeeper.clear_text") == Some(&true.into());
    if asks_for_clear_text || settings.text(ZOOKEEPER_CA_FILE).is_some() {
        return Ok(());
    }

    let ca_file = ensemble_ca_path(path);
    if ca_file.exists() {
        settings.use_ensemble_ca(path);
        return Ok(());
    }

    let ca_file = ca_file.display();
    Err(
        Message::new("this host has no CA for ZooKeeper, so its password would cross the network in clear text")
            .with_hint(format!(
                "after 'mysql-ha-agent init --ensemble', copy {ca_file} from a ZooKeeper host"
            ))
            .with_hint("for an ensemble with your own certificates, add --set zookeeper.tls.ca_file=PATH")
            .with_hint("for one without TLS, add --set zookeeper.clear_text=true"),
    )
}

pub(super) fn create_authority(name: &str) -> Result<Identity, Message> {
    authority::create(name).map_err(|error| format!("cannot create a CA: {error}").into())
}

/// Fails if the file of `--share` has other passwords than this host's `secrets`.
fn check_same_passwords(share: &Settings, secrets: &Settings, path: &Path) -> Result<(), Message> {
    if PASSWORDS.iter().all(|key| share.text(key) == secrets.text(key)) {
        return Ok(());
    }

    let text = format!(
        "{} has other passwords than the file of --share",
        secrets_path(path).display()
    );
    Err(Message::new(text).with_hint("use --share on a host that is not set up yet"))
}

/// Checks that the `existing` configuration at `path` can be used as it is.
fn check_existing(args: &Options, path: &Path, options: &Settings, existing: &Settings) -> Result<(), Message> {
    let mut passwords = PASSWORDS.iter().filter_map(|key| existing.text(key));
    if passwords.any(|password| password.starts_with("change-me")) {
        let path = path.display();
        return Err(
            Message::new(format!("{path} has a password from the example")).with_hint("change it, or delete the file")
        );
    }

    if args.tls && existing.text("mysql.tls.ca_file").is_none() {
        return Err(Message::new("this host was set up without --tls").with_hint("run 'mysql-ha-agent rotate --tls'"));
    }

    check_agreement(options, existing, path, "and restart the agent and the guard")
}

/// Fails if a member's `agent.yaml` stands in for the secrets file of a cluster that has its own CA.
fn check_ca_key_is_present(secrets: &Settings, path: &Path) -> Result<(), Message> {
    let is_agent_yaml = secrets.text("mysql.advertise").is_some();
    let ca_file = secrets.text("mysql.tls.ca_file").map(Path::new);
    let uses_our_ca = ca_file.and_then(Path::file_name) == path.with_extension("ca.pem").file_name();

    if is_agent_yaml && uses_our_ca && secrets.authority().is_none() {
        return Err(
            Message::new("this cluster has its own CA, and a member's agent.yaml lacks the CA's key")
                .with_hint("join with agent.secrets from the host that ran the first init or the last rotate"),
        );
    }
    Ok(())
}

/// Fails if `options` differ from the `file` at `path`. `after_editing` ends the hint. The hint never suggests
/// deleting the file, which may hold the only copy of the cluster's secrets.
fn check_agreement(options: &Settings, file: &Settings, path: &Path, after_editing: &str) -> Result<(), Message> {
    let keys = options.differences(file).join(", ");
    if keys.is_empty() {
        return Ok(());
    }

    Err(Message::new(format!("{} exists and differs in {keys}", path.display()))
        .with_hint(format!("correct the command, or edit the file {after_editing}")))
}

/// Adds the accounts to `settings`, and returns the content of the secrets file. The ensemble's CA is the one on this
/// host, or else the `inherited_ensemble_ca`.
fn generate_secrets(
    settings: &mut Settings,
    authority: Option<&Identity>,
    inherited_ensemble_ca: Option<&str>,
    path: &Path,
) -> Result<String, Message> {
    const HEADER: &str =
        "# For `mysql-ha-agent init --join` on the other hosts. Protect it like MySQL's root password.\n";

    settings.fill("zookeeper.auth.user", "mysql-ha");
    settings.fill("mysql.user", "agent");
    settings.fill("failover.durability", "lossless");
    for key in PASSWORDS {
        // The prefix also matches the `_file` and `_env` forms of the key.
        let is_set = settings.0.keys().any(|form| form.starts_with(key));
        if !is_set {
            let generated = password().map_err(|error| format!("cannot read /dev/urandom: {error}"))?;
            settings.set(key, generated);
        }
    }

    let mut secrets = settings.shared();
    if let Some(ca) = inherited_ensemble_ca {
        secrets.set(ENSEMBLE_CA, ca);
    }
    secrets.include_ensemble_ca(path);
    if let Some(authority) = authority {
        secrets.set(CA_CERTIFICATE, authority.certificate.as_str());
        secrets.set(CA_KEY, authority.key.as_str());
    }
    Ok(format!("{HEADER}{}", secrets.yaml()))
}

/// Returns 32 characters, the most that replication accepts, with over 110 bits of entropy. `validate_password` finds
/// eight characters of each class, and no dictionary word.
pub(crate) fn password() -> std::io::Result<String> {
    const CLASSES: [&[u8]; 4] = [
        b"abcdefghijklmnopqrstuvwxyz",
        b"0123456789",
        b"ABCDEFGHIJKLMNOPQRSTUVWXYZ",
        b"-_.+",
    ];

    let mut random = [0_u8; 32];
    std::fs::File::open("/dev/urandom")?.read_exact(&mut random)?;

    let mut password = String::with_capacity(random.len());
    for (byte, class) in random.into_iter().zip(CLASSES.iter().cycle()) {
        let index = usize::from(byte) % class.len();
        password.push(char::from(class[index]));
    }
    Ok(password)
}

/// Returns the secrets file that belongs to the configuration at `path`.
pub(crate) fn secrets_path(path: &Path) -> PathBuf {
    path.with_extension("secrets")
}

/// Returns a member's replication account. It ignores the domain, so `db2` and `db2.example.org` get the same one.
pub(super) fn replication_user(name: &str) -> String {
    let user = format!("repl_{}", name.split('.').next().unwrap_or_default());
    // MySQL limits user names to 32 characters.
    if user.len() <= 32 {
        user
    } else {
        format!("{user:.23}_{:08x}", crc32fast::hash(user.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::args::init_args;

    const FIRST: &str = "--cluster orders --zookeeper zk1,zk2:2182,[::1] --set zookeeper.clear_text=true";

    fn draft(args: &str, existing: Option<&str>, secrets: Option<&str>) -> Result<Draft, Message> {
        let parse = |text| Settings::parse(text).unwrap();
        Draft::new(
            &init_args(args),
            Path::new("/etc/ha/agent.yaml"),
            existing.map(parse),
            secrets.map(parse),
            None,
        )
    }

    fn config(mut draft: Draft) -> Config {
        draft.settings.fill("mysql.advertise", "db:3306");
        draft.settings.fill("mysql.replication.user", "repl_db");
        draft.settings.config().unwrap()
    }

    fn error(args: &str, existing: Option<&str>, secrets: Option<&str>) -> String {
        draft(args, existing, secrets).err().expect("an error").to_string()
    }

    #[test]
    fn a_joining_host_inherits_only_the_shared_settings() {
        let own = "--set zone=a --set failover.priority=5 --set tags.a.b=c --set http.listen=[::]:8008";
        let first = draft(&format!("{FIRST} --tls --set failover.mode=manual {own}"), None, None).unwrap();
        assert!(!first.agent_yaml().unwrap().contains("PRIVATE KEY"));
        let second = draft("--join f", None, first.secrets.as_deref()).unwrap();
        assert!(second.secrets.is_none() && second.authority.is_some());
        assert!(!second.agent_yaml().unwrap().contains("PRIVATE KEY"));
        let (first, second) = (config(first), config(second));
        assert_eq!((&first.zookeeper, &first.mysql), (&second.zookeeper, &second.mysql));
        assert_eq!(
            first.reload_differences(&second).applied,
            ["failover.priority", "http.listen", "tags.a.b"]
        );
        assert_eq!(first.reload_differences(&second).needs_restart, ["zone"]);
        let hosts: Vec<String> = second.zookeeper.hosts.iter().map(ToString::to_string).collect();
        assert_eq!(hosts, ["zk1:2181", "zk2:2182", "[::1]:2181"]);
        assert!(second.zookeeper.auth().is_some() && second.mysql.tls().is_some());
    }

    #[test]
    fn clear_text_to_zookeeper_takes_a_setting_and_the_ca_reaches_the_other_hosts() {
        let [first, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [first, second] = [&first, &second].map(|directory| directory.path().join("agent.yaml"));
        let start = || Draft::new(&init_args("--cluster orders --zookeeper zk1"), &first, None, None, None);
        assert!(
            start()
                .err()
                .unwrap()
                .to_string()
                .contains("--set zookeeper.clear_text=true")
        );

        std::fs::write(ensemble_ca_path(&first), "the CA").unwrap();
        let secrets = Settings::parse(&start().unwrap().secrets.unwrap()).unwrap();
        let joined = Draft::new(&init_args("--join f"), &second, None, Some(secrets), None).unwrap();
        assert_eq!(joined.ensemble_ca.as_deref(), Some("the CA"));
        assert_eq!(
            config(joined).zookeeper.tls().unwrap().ca_file,
            ensemble_ca_path(&second)
        );
    }

    #[test]
    fn a_standby_shares_the_passwords_and_the_ca() {
        let first = draft(&format!("{FIRST} --tls"), None, None).unwrap();
        let parse = |text: &Option<String>| text.as_deref().map(|text| Settings::parse(text).unwrap());
        let (args, path) = (
            init_args("--share f --cluster dr --zookeeper zk4"),
            Path::new("/etc/ha/agent.yaml"),
        );
        let second = Draft::new(&args, path, None, None, parse(&first.secrets)).unwrap();
        let (theirs, ours) = (parse(&first.secrets).unwrap(), parse(&second.secrets).unwrap());
        assert_eq!(ours.differences(&theirs), ["cluster", "zookeeper.hosts"]);
        let again = Draft::new(
            &args,
            path,
            parse(&second.agent_yaml()),
            Some(ours),
            Some(theirs.clone()),
        )
        .unwrap();
        assert!(again.agent_yaml().is_none() && again.secrets.is_none());
        let other = parse(&draft(FIRST, None, None).unwrap().secrets);
        assert!(
            Draft::new(&args, path, None, other, Some(theirs))
                .err()
                .unwrap()
                .to_string()
                .contains("other passwords")
        );
    }

    #[test]
    fn an_existing_file_is_used_unless_it_is_the_example() {
        assert!(!draft(FIRST, Some(EXAMPLE), None).unwrap().exists);
        let older = EXAMPLE
            .replace("#session_timeout", "session_timeout")
            .replace("#op_timeout", "op_timeout");
        assert!(!draft(FIRST, Some(&older), None).unwrap().exists);
        let edited = EXAMPLE.replace("priority: 100", "priority: 1");
        assert!(error(FIRST, Some(&edited), None).contains("a password from the example"));
        let first = draft(FIRST, None, None).unwrap();
        let (file, secrets) = (first.agent_yaml(), first.secrets);
        for args in [FIRST, "", "--join f"] {
            let again = draft(args, file.as_deref(), secrets.as_deref()).unwrap();
            assert!(again.agent_yaml().is_none() && again.secrets.is_none(), "{args}");
        }
        assert!(error("--set zone=b", file.as_deref(), None).contains("agent.yaml exists and differs in zone"));
        assert!(error("--join f", file.as_deref(), Some("cluster: other")).contains("differs in cluster"));
    }

    #[test]
    fn a_members_file_cannot_replace_the_ca() {
        let member = |options: &str| {
            let options = format!("{FIRST} --set mysql.advertise=db1:3306 {options}");
            draft(&options, None, None).unwrap().agent_yaml()
        };
        assert!(error("--join f", None, member("--tls").as_deref()).contains("join with agent.secrets"));
        for options in ["", "--set mysql.tls.ca_file=/etc/ssl/company.pem"] {
            assert!(draft("--join f", None, member(options).as_deref()).is_ok(), "{options}");
        }
    }

    #[test]
    fn a_repeated_command_corrects_a_host_that_has_not_joined() {
        let secrets = draft(&format!("{FIRST} --tls"), None, None).unwrap().secrets.unwrap();
        let joined = draft("--join f --set zone=a", None, Some(&secrets)).unwrap();
        assert!(joined.agent_yaml().unwrap().starts_with(SIGNATURE));
        let mut secrets = Settings::parse(&secrets).unwrap();
        let correct = |args: &str, secrets: &Settings| {
            let mut settings = joined.settings.clone();
            let differs = settings
                .correct(&init_args(args), Path::new("/etc/ha/agent.yaml"), Some(secrets))
                .unwrap();
            let keys = settings.differences(&joined.settings).join(" ");
            assert_eq!(differs, !keys.is_empty(), "{args}");
            keys
        };
        assert_eq!(correct("--join f", &secrets), "");
        assert_eq!(correct("--join f --set zone=b --set name=other", &secrets), "zone");
        secrets.set("mysql.password", "current");
        assert_eq!(correct("--join f", &secrets), "mysql.password");
        assert_eq!(
            correct("--cluster other --set failover.mode=manual --set zone=b", &secrets),
            "zone"
        );
    }

    #[test]
    fn passwords_survive_an_interrupted_run() {
        let first = draft(FIRST, None, None).unwrap();
        let again = draft(FIRST, None, first.secrets.as_deref()).unwrap();
        assert_eq!((again.agent_yaml(), again.secrets), (first.agent_yaml(), None));
        let refused = error("--tls", None, first.secrets.as_deref());
        assert!(refused.contains("agent.secrets exists and differs in mysql.") && !refused.contains("delete"));
    }

    #[test]
    fn bad_options_get_a_hint() {
        assert!(error("--cluster orders", None, None).contains("give --cluster and --zookeeper"));
        let refused = error("--set mysql.password=hunter2", None, None);
        assert!(
            refused.contains("mysql.password_file") && !refused.contains("hunter2"),
            "{refused}"
        );
        let misspelled = draft(&format!("{FIRST} --set zoen=a"), None, None)
            .unwrap()
            .settings
            .config()
            .unwrap_err();
        assert!(
            misspelled.to_string().contains("zoen") && misspelled.to_string().contains("zone"),
            "{misspelled}"
        );
    }

    #[test]
    fn passwords_and_user_names_fit_mysql() {
        let text = password().unwrap();
        let classes = [
            char::is_ascii_lowercase,
            char::is_ascii_uppercase,
            char::is_ascii_digit,
            char::is_ascii_punctuation,
        ];
        assert_eq!(classes.map(|class| text.chars().filter(class).count()), [8; 4]);
        assert_ne!(text, password().unwrap());
        assert_eq!(replication_user("db2.example.org"), "repl_db2");
        let [one, two] = ["1", "2"].map(|end| replication_user(&format!("mysql-orders-production-eu-west-{end}")));
        assert!(one.len() == 32 && one != two, "{one} {two}");
    }
}
