//! Compares the definitions and the accounts.

use std::collections::{BTreeMap, BTreeSet};

use super::later::{Later, Name};
use super::verdict::Verdict;
use crate::mysql::checksum::catalog::{self, Object, SYSTEM_SCHEMAS, SYSTEM_USERS};
use crate::mysql::checksum::reader::Reader;
use crate::mysql::connection::error::MysqlError;
use crate::restore::ddl::KINDS;
use crate::restore::fidelity::{Fidelity, Flaw};
use mysql_ha_core::model::records::Restore;
use mysql_ha_core::model::rejoin::TableName;

/// A schema, or an object in one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    /// As in [`Object::kind`].
    kind: String,
    schema: String,
    name: String,
}

impl Entry {
    fn name(&self) -> Name {
        Name::new(&self.kind, &self.schema, &self.name)
    }

    fn describe(&self) -> String {
        if self.kind == "schema" {
            return format!("schema {}", self.name);
        }
        format!("{} {}.{}", self.kind, self.schema, self.name)
    }
}

#[derive(PartialEq, Eq)]
struct Definition {
    digest: u64,
    /// A trigger's table. For other objects, their own name.
    table: String,
    /// See [`catalog::bodies`].
    body: Option<u64>,
}

/// The digests of an account.
#[derive(Default, PartialEq, Eq)]
struct Account {
    whole: u64,
    /// See [`catalog::dependent_grants`]. A digest is a sum, so this is a term of `whole`.
    dependent: u64,
}

impl Account {
    fn own_part(&self) -> u64 {
        self.whole.wrapping_sub(self.dependent)
    }
}

/// The definitions on one server.
pub(super) struct Catalog {
    objects: BTreeMap<Entry, Definition>,
    /// By `'user'@'host'`.
    accounts: BTreeMap<String, Account>,
    heartbeat_schema: String,
}

impl Catalog {
    pub(super) async fn read(
        reader: &mut Reader,
        heartbeat_schema: &str,
        ignored_users: &BTreeSet<String>,
    ) -> Result<Self, MysqlError> {
        let mut found = Self {
            objects: BTreeMap::new(),
            accounts: BTreeMap::new(),
            heartbeat_schema: heartbeat_schema.to_owned(),
        };

        for (key, digest) in reader.digests(&catalog::schemas()).await? {
            let schema = Object::of(&key);
            if !found.covers(&schema.name) {
                continue;
            }

            for (key, digest) in reader.digests(&catalog::objects(&schema.name)).await? {
                found.add(&schema.name, Object::of(&key), digest);
            }
            for (key, digest) in reader.digests(&catalog::bodies(&schema.name)).await? {
                let Object { kind, name, .. } = Object::of(&key);
                let schema = schema.name.clone();
                if let Some(definition) = found.objects.get_mut(&Entry { kind, schema, name }) {
                    definition.body = Some(digest);
                }
            }
            found.add(&schema.name.clone(), schema, digest);
        }

        let mut ignored = ignored_users.clone();
        ignored.extend(SYSTEM_USERS.map(str::to_owned));
        let privileges = reader.known_privileges().await?;
        for (key, digest) in reader.digests(&catalog::accounts(&ignored, &privileges)).await? {
            let account = found.accounts.entry(Object::of(&key).name).or_default();
            account.whole = account.whole.wrapping_add(digest);
        }
        for (key, digest) in reader.digests(&catalog::dependent_grants(&ignored)).await? {
            found.accounts.entry(Object::of(&key).name).or_default().dependent = digest;
        }
        Ok(found)
    }

    fn covers(&self, schema: &str) -> bool {
        !schema.eq_ignore_ascii_case(&self.heartbeat_schema) && !SYSTEM_SCHEMAS.contains(&schema)
    }

    fn add(&mut self, schema: &str, Object { kind, name, subject }: Object, digest: u64) {
        let schema = schema.to_owned();
        let definition = Definition {
            digest,
            table: subject,
            body: None,
        };
        self.objects.insert(Entry { kind, schema, name }, definition);
    }

    pub(super) fn tables(&self) -> Vec<TableName> {
        let tables = self.objects.keys().filter(|entry| entry.kind == "table");
        let names = tables.map(|entry| TableName {
            schema: entry.schema.clone(),
            table: entry.name.clone(),
        });
        names.collect()
    }

    /// Reports each difference between this restored server and the `present` that is not explained by what came `later`.
    pub(super) fn compare(&self, present: &Self, later: &Later, restore: &Restore, verdict: &mut Verdict) {
        for (entry, definition) in &self.objects {
            match present.objects.get(entry) {
                Some(now) if now == definition => {
                    if may_be_dumped_late(entry, later, restore) {
                        let what = format!("{} is as a discarded statement has defined it", entry.describe());
                        verdict.add(what, [Flaw::LaterDefinitions]);
                    }
                }
                Some(now) if may_be_redefined(entry, definition, now, later) => {}
                Some(_) => verdict.add(format!("{} has another definition", entry.describe()), []),
                None if may_be_dropped(entry, definition, later) => {}
                None => verdict.add(format!("{} was not on the primary", entry.describe()), []),
            }
        }

        let mut missing = BTreeSet::new();
        for entry in present.objects.keys() {
            if !self.objects.contains_key(entry) && !later.has_created(&entry.name()) {
                missing.insert(entry.name());
                report_missing(&entry.describe(), &entry.kind, restore, verdict);
            }
        }

        self.compare_dropped(later, &missing, restore, verdict);
        self.compare_accounts(present, later, verdict);
    }

    /// Reports what only the later statements show to have existed. The objects in `reported` are known to be missing.
    fn compare_dropped(&self, later: &Later, reported: &BTreeSet<Name>, restore: &Restore, verdict: &mut Verdict) {
        let restored: BTreeSet<Name> = self.objects.keys().map(Entry::name).collect();

        for (name, fate) in &later.fates {
            let Name(object) = name;
            if !self.covers(&object.schema) || reported.contains(name) {
                continue;
            }

            // A dump cannot bring back an event whose time has passed, or a function that belongs to no schema.
            let is_excused = needed_option(&object.kind).is_some_and(|(fidelity, _)| fidelity.holds_for(restore));
            let is_object = object.kind == "SCHEMA" || KINDS.contains(&object.kind.as_str());
            if is_object && fate.existed && !restored.contains(name) && !is_excused {
                report_missing(&object.to_string(), &object.kind, restore, verdict);
            }

            if object.kind == "SCHEMA" && fate.is_dropped && restored.contains(name) {
                let options = ["PROCEDURE", "EVENT"].into_iter().filter_map(needed_option);
                for (_, flaw) in options.filter(|(fidelity, _)| !fidelity.holds_for(restore)) {
                    let what = format!("schema {} may lack objects, and no other server has it", object.name);
                    verdict.add(what, [flaw]);
                }
            }
        }
    }

    fn compare_accounts(&self, present: &Self, later: &Later, verdict: &mut Verdict) {
        let accounts: BTreeSet<&String> = self.accounts.keys().chain(present.accounts.keys()).collect();

        for account in accounts {
            let what = match (self.accounts.get(account), present.accounts.get(account)) {
                (restored, now) if restored == now => continue,
                (Some(restored), Some(now))
                    if restored.own_part() == now.own_part() && later.has_changed_dependent_grants() =>
                {
                    continue;
                }
                (None, _) => "is missing",
                (_, None) => "was not on the primary",
                _ => "has another password or other privileges",
            };

            let (user, _) = account.rsplit_once("'@'").unwrap_or_default();
            if !later.has_changed_account(&user.trim_start_matches('\'').replace("\\'", "'")) {
                verdict.add(format!("account {account} {what}"), []);
            }
        }
    }
}

/// Returns the option of `mysqldump` that objects of this kind need, and the flaw of a dump without it.
fn needed_option(kind: &str) -> Option<(Fidelity, Flaw)> {
    match kind.to_uppercase().as_str() {
        "PROCEDURE" | "FUNCTION" => Some((Fidelity::Routines, Flaw::NoRoutines)),
        "EVENT" => Some((Fidelity::Events, Flaw::NoEvents)),
        _ => None,
    }
}

fn report_missing(object: &str, kind: &str, restore: &Restore, verdict: &mut Verdict) {
    let missing_option = needed_option(kind).filter(|(fidelity, _)| !fidelity.holds_for(restore));
    verdict.add(format!("{object} is missing"), missing_option.map(|(_, flaw)| flaw));
}

fn may_be_dropped(entry: &Entry, definition: &Definition, later: &Later) -> bool {
    let table = Name::new("TABLE", &entry.schema, &definition.table);
    later.has_dropped(&entry.name())
        || later.has_dropped(&Name::of_schema(&entry.schema))
        || (entry.kind == "trigger" && later.has_dropped(&table))
}

fn may_be_redefined(entry: &Entry, restored: &Definition, now: &Definition, later: &Later) -> bool {
    if later.has_redefined(&entry.name()) || may_be_dropped(entry, restored, later) {
        return true;
    }

    // A trigger's place in the order depends on the other triggers, and a view's columns on its tables.
    let has_same_body = restored.body.is_some() && restored.body == now.body;
    has_same_body && later.has_changed_any(&["TRIGGER", "TABLE"])
}

/// Returns whether an object that equals the primary's may do so because the dump has read it after the target.
fn may_be_dumped_late(entry: &Entry, later: &Later, restore: &Restore) -> bool {
    if Fidelity::BeforeTarget.holds_for(restore) {
        return false;
    }

    // Many statements about a table leave its definition as it is.
    let name = entry.name();
    later.has_created(&name) || (entry.kind != "table" && later.has_redefined(&name))
}
