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

/// Starts an `agent.yaml` that `init` wrote.
pub(super) const SIGNATURE: &str = "# Written by `mysql-ha-agent init`";

pub(crate) const CA_CERTIFICATE: &str = "authority.certificate";
pub(crate) const CA_KEY: &str = "authority.key";

/// Configuration values by dotted key. Has no `Debug`, because it holds passwords.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct Settings(BTreeMap<String, Value>);

impl Settings {
    pub(crate) fn parse(text: &str) -> Result<Self, Message> {
        // The parser's message could quote a password.
        let line = |error: serde_yaml::Error| error.location().map_or(1, |location| location.line());
        let tree = serde_yaml::from_str(text).map_err(|error| format!("invalid YAML in line {}", line(error)))?;
        Ok(Self(
            keys::flatten("", tree)
                .into_iter()
                .filter(|(_, value)| !value.is_null())
                .collect(),
        ))
    }

    /// Returns the settings that the command line gives. `path` is the configuration file.
    fn of_options(args: &Options, path: &Path) -> Result<Self, Message> {
        let mut settings = Self::default();
        if let Some(cluster) = &args.cluster {
            settings.set("cluster", cluster.as_str());
        }
        if !args.zookeeper.is_empty() {
            // The validation reports an invalid address.
            let address = |host: &String| HostPort::parse_or(host, 2181).map_or(host.clone(), |it| it.to_string());
            settings.set(
                "zookeeper.hosts",
                args.zookeeper.iter().map(address).collect::<Vec<_>>(),
            );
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
            let parsed = serde_yaml::from_str(value)
                .ok()
                .filter(|value: &Value| !value.is_mapping() && !value.is_null());
            settings.set(key, parsed.unwrap_or_else(|| value.as_str().into()));
        }
        Ok(settings)
    }

    pub(crate) fn use_authority(&mut self, path: &Path) {
        self.set("mysql.tls.ca_file", path.with_extension("ca.pem").display().to_string());
        self.set("mysql.replication.tls", true);
    }

    pub(crate) fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.0.insert(key.to_owned(), value.into());
    }

    pub(crate) fn remove(&mut self, key: &str) {
        self.0.remove(key);
    }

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
        // An older example sets defaults that are now commented out.
        for (key, default) in keys::entries(&Config::default()) {
            example.0.entry(key).or_insert(default);
        }
        self.text("mysql.password").is_some() && self.differences(&example).is_empty()
    }

    /// Applies a repeated command to the configuration of a host that has not joined yet. Returns whether it differs.
    /// The names stay, and on the first host so do the shared keys, which are in its secrets file too.
    pub(super) fn correct(&mut self, args: &Options, path: &Path, secrets: Option<&Self>) -> Result<bool, Message> {
        let secrets = secrets.filter(|_| args.join.is_some());
        let mut changes = secrets.map(Self::shared).unwrap_or_default();
        changes
            .0
            .retain(|key, _| key.starts_with("zookeeper.") || key.starts_with("mysql."));
        if secrets.and_then(Self::authority).is_some() {
            changes.use_authority(path);
        }
        let options = Self::of_options(args, path)?;
        let shared = options.shared();
        let may_change =
            |key: &str| !["cluster", "name"].contains(&key) && (secrets.is_some() || !shared.0.contains_key(key));
        changes
            .0
            .extend(options.0.into_iter().filter(|(key, _)| may_change(key)));
        let differs = !changes.differences(self).is_empty();
        self.0.extend(changes.0);
        Ok(differs)
    }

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
    pub(super) fn config(&self) -> Result<Config, Message> {
        let describe = |error: &ConfigError| format!("{}: {}\n", error.key, error.message);
        config::parse(&self.yaml(), "", &|name| std::env::var(name).ok())
            .map_err(|errors| Message::new(errors.errors.iter().map(describe).collect::<String>()))
    }
}

/// This host's configuration, before the server has been inspected.
pub(super) struct Draft {
    pub settings: Settings,
    /// Whether `agent.yaml` exists already. It is then used as it is.
    pub exists: bool,
    /// The content of a new secrets file, if the passwords were just generated.
    pub secrets: Option<String>,
    pub authority: Option<Identity>,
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
        let has_own = secrets.is_some();
        if share
            .as_ref()
            .zip(secrets.as_ref())
            .is_some_and(|(it, own)| PASSWORDS.iter().any(|key| it.text(key) != own.text(key)))
        {
            return Err(Message::new(format!(
                "{} has other passwords than the file of --share",
                secrets_path(path).display()
            ))
            .with_hint("use --share on a host that is not set up yet"));
        }
        let secrets = secrets.or(share);
        let mut authority = secrets.as_ref().and_then(Settings::authority);
        if let Some(existing) = existing.filter(|existing| !existing.0.is_empty() && !existing.is_example()) {
            if let Some(cluster) = secrets
                .as_ref()
                .and_then(|secrets| secrets.text("cluster"))
                .filter(|_| has_own)
            {
                options.fill("cluster", cluster);
            }
            if PASSWORDS
                .iter()
                .any(|key| existing.text(key).is_some_and(|text| text.starts_with("change-me")))
            {
                let path = path.display();
                return Err(Message::new(format!("{path} has a password from the example"))
                    .with_hint("change it, or delete the file"));
            }
            if args.tls && existing.text("mysql.tls.ca_file").is_none() {
                return Err(
                    Message::new("this host was set up without --tls").with_hint("run 'mysql-ha-agent rotate --tls'")
                );
            }
            agree(&options, &existing, path, "and restart the agent and the guard")?;
            return Ok(Self {
                settings: existing,
                exists: true,
                secrets: None,
                authority,
            });
        }
        let mut settings = secrets.as_ref().map(Settings::shared).unwrap_or_default();
        let is_members_file = secrets
            .as_ref()
            .is_some_and(|secrets| secrets.text("mysql.advertise").is_some());
        let ca_name = settings
            .text("mysql.tls.ca_file")
            .and_then(|file| Path::new(file).file_name());
        if is_members_file && authority.is_none() && ca_name == path.with_extension("ca.pem").file_name() {
            return Err(
                Message::new("this cluster uses --tls, and a member's agent.yaml lacks the CA's key")
                    .with_hint("join with agent.secrets from the host that ran the first init or the last rotate"),
            );
        }
        if has_own && args.join.is_none() {
            agree(
                &options.shared(),
                &settings,
                &secrets_path(path),
                "but keep its passwords and keys",
            )?;
        }
        settings.0.extend(options.0);
        let Some(cluster) = settings
            .text("cluster")
            .filter(|_| settings.0.contains_key("zookeeper.hosts"))
        else {
            return Err(Message::new("the cluster or its ZooKeeper servers are not named")
                .with_hint("on the first host, give --cluster and --zookeeper")
                .with_hint("on the others, give --join FILE"));
        };
        if args.tls && secrets.is_none() {
            authority = Some(authority::create(cluster).map_err(|error| format!("cannot create a CA: {error}"))?);
        }
        if authority.is_some() {
            settings.use_authority(path);
        }
        let secrets = (!has_own)
            .then(|| generate_secrets(&mut settings, authority.as_ref()))
            .transpose()?;
        Ok(Self {
            settings,
            exists: false,
            secrets,
            authority,
        })
    }

    /// Returns the content of `agent.yaml`, unless it exists.
    pub(super) fn agent_yaml(&self) -> Option<String> {
        const HEADER: &str = ", which may correct it until this host has joined.\n\
             # /usr/share/mysql-ha-agent/agent.yaml.example describes all keys.\n";
        (!self.exists).then(|| format!("{SIGNATURE}{HEADER}{}", self.settings.yaml()))
    }
}

/// Never suggests deleting the file, which may hold the only copy of the cluster's secrets.
fn agree(options: &Settings, file: &Settings, path: &Path, after_editing: &str) -> Result<(), Message> {
    match options.differences(file).join(", ").as_str() {
        "" => Ok(()),
        keys => Err(Message::new(format!("{} exists and differs in {keys}", path.display()))
            .with_hint(format!("correct the command, or edit the file {after_editing}"))),
    }
}

/// Adds the accounts to `settings`, and returns the content of the secrets file.
fn generate_secrets(settings: &mut Settings, authority: Option<&Identity>) -> Result<String, Message> {
    const HEADER: &str =
        "# For `mysql-ha-agent init --join` on the other hosts. Protect it like MySQL's root password.\n";
    settings.fill("zookeeper.auth.user", "mysql-ha");
    settings.fill("mysql.user", "agent");
    settings.fill("failover.durability", "lossless");
    for key in PASSWORDS {
        if !settings.0.keys().any(|form| form.starts_with(key)) {
            settings.set(
                key,
                password().map_err(|error| format!("cannot read /dev/urandom: {error}"))?,
            );
        }
    }
    let mut secrets = settings.shared();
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
    let mut random = [0; 32];
    std::fs::File::open("/dev/urandom")?.read_exact(&mut random)?;
    let pick = |(byte, class): (u8, &&[u8])| char::from(class[usize::from(byte) % class.len()]);
    Ok(random.into_iter().zip(CLASSES.iter().cycle()).map(pick).collect())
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

    const FIRST: &str = "--cluster orders --zookeeper zk1,zk2:2182,[::1]";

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
