//! Walks through the accounts and schemas, and compares each object's definition.

use std::collections::{BTreeMap, BTreeSet};

use super::repairs::{self, Presence};
use super::report::{ACCOUNTS, Subject, part_name, path_contains};
use super::servers::{Comparison, Failure, SOURCE};
use super::suspects::{Mismatch, Outcome};
use crate::mysql::checksum::catalog::{self, Object, SYSTEM_SCHEMAS, SYSTEM_USERS};
use crate::mysql::checksum::reader::{Key, Query};
use mysql_ha_core::eligibility::filters::excluding;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::rejoin::TableName;
use mysql_ha_core::verification::Kind;

/// What to compare.
pub(super) struct Scope {
    /// `schema` or `schema.table`, as the operator has named them. Empty for everything.
    pub paths: Vec<String>,
    /// `heartbeat.schema`, which has unreplicated rows.
    pub heartbeat_schema: String,
    /// The agent's account and role, and the replication accounts. They are not compared.
    pub managed_users: BTreeSet<String>,
    /// The tables whose rows are meant to differ.
    pub accepted_rows: BTreeSet<String>,
}

impl Scope {
    pub(super) fn is_everything(&self) -> bool {
        self.paths.is_empty()
    }

    /// Returns whether the operator has asked for all of the object at `path`.
    pub(super) fn contains(&self, path: &str) -> bool {
        self.is_everything() || self.paths.iter().any(|named| path_contains(named, path))
    }

    /// Returns whether anything in `schema` is to be compared.
    pub(super) fn touches(&self, schema: &str) -> bool {
        if schema == self.heartbeat_schema || SYSTEM_SCHEMAS.contains(&schema) {
            return false;
        }
        self.contains(schema) || self.paths.iter().any(|named| path_contains(schema, named))
    }
}

/// A group of objects whose definitions one query reads.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Group<'a> {
    Accounts,
    Schemas,
    /// The tables and other objects in this schema.
    InSchema(&'a str),
}

impl<'a> Group<'a> {
    /// Returns the schema that contains the group's objects, or `None` for accounts and schemas.
    fn schema(self) -> Option<&'a str> {
        match self {
            Self::InSchema(schema) => Some(schema),
            Self::Accounts | Self::Schemas => None,
        }
    }

    /// Returns how the report refers to the whole group.
    fn subject(self) -> Subject {
        match self {
            Self::Accounts => Subject::new("the accounts", ACCOUNTS),
            Self::Schemas => Subject::everything("the list of schemas"),
            Self::InSchema(schema) => Subject::new(format!("schema {schema}"), schema),
        }
    }

    /// Returns how the report refers to one of the group's objects.
    fn subject_of(self, object: &Object) -> Subject {
        let Object { kind, name, subject } = object;
        match self {
            Self::Accounts => Subject::new(format!("{kind} {name}"), ACCOUNTS),
            Self::Schemas => Subject::new(format!("{kind} {name}"), name),
            Self::InSchema(schema) => Subject::new(format!("{kind} {schema}.{name}"), format!("{schema}.{subject}")),
        }
    }

    /// Returns the name of `object` for `--accept`.
    fn accept_name(self, object: &Object) -> String {
        match self {
            Self::Accounts => object.name.replace('\'', ""),
            Self::Schemas => object.name.clone(),
            Self::InSchema(schema) => format!("{schema}.{}", object.name),
        }
    }

    /// Returns the name under which `topology` records a difference in the definition of `object`.
    fn definition_record_name(self, object: &Object) -> String {
        let path = self.subject_of(object).path;
        match object.kind.as_str() {
            "account" => part_name(&self.accept_name(object), "account"),
            "trigger" => part_name(&path, &format!("trigger {}", object.name)),
            _ => part_name(&path, "definition"),
        }
    }

    fn is_in_scope(self, scope: &Scope, object: &Object) -> bool {
        match self {
            Self::Schemas => scope.touches(&object.name),
            Self::Accounts | Self::InSchema(_) => scope.contains(&self.subject_of(object).path),
        }
    }

    /// Returns which of a member's `filters` is meant to keep `object` from it, if any.
    fn excluding_filter(self, filters: &[String], object: &Object) -> Option<String> {
        match self {
            Self::Accounts => excluding(filters, "mysql", Some("user")),
            Self::Schemas => excluding(filters, &object.name, None),
            Self::InSchema(schema) => excluding(filters, schema, Some(&object.subject)),
        }
    }
}

/// An object that the source has.
struct SourceObject {
    object: Object,
    /// The members on which its contents can be compared.
    members: Vec<usize>,
}

/// A table of the source.
pub(super) struct ListedTable {
    pub name: TableName,
    /// The members on which its rows are to be compared.
    pub members: Vec<usize>,
    /// Those of them that have another definition of it.
    pub redefined_on: Vec<usize>,
}

/// What the source has in the scope.
pub(super) struct Listing {
    /// The tables, sorted by their paths.
    pub tables: Vec<ListedTable>,
    /// The paths in the scope that match nothing.
    pub unmatched_paths: Vec<String>,
}

/// Compares the accounts and definitions in `scope`. An error ends the comparison.
pub(super) async fn compare(comparison: &mut Comparison<'_>, scope: &Scope) -> Result<Listing, Message> {
    let members = comparison.active_members();
    if scope.is_everything() {
        comparison.begin("the accounts".to_owned());
        compare_accounts(comparison, scope).await?;
    }
    let schemas = compare_definitions(comparison, scope, Group::Schemas, &catalog::schemas(), members).await?;

    let mut listing = Listing {
        tables: Vec::new(),
        unmatched_paths: scope.paths.clone(),
    };
    for (position, schema) in schemas.iter().enumerate() {
        let name = &schema.object.name;
        comparison.begin(format!(
            "schema {} of {}: the definitions in {name}",
            position + 1,
            schemas.len()
        ));

        let group = Group::InSchema(name);
        let members = comparison.active_among(&schema.members);
        let objects = compare_definitions(comparison, scope, group, &catalog::objects(name), members).await?;

        listing.unmatched_paths.retain(|path| path != name);
        for found in objects {
            let subject = group.subject_of(&found.object);
            listing.unmatched_paths.retain(|path| *path != subject.path);

            if found.object.kind == "table" {
                let table = TableName {
                    schema: name.clone(),
                    table: found.object.name,
                };
                listing.tables.push(listed(comparison, scope, table, found.members));
            }
        }
    }

    listing.tables.sort_by_cached_key(|table| table.name.to_string());
    Ok(listing)
}

/// Returns the entry of a table that `members` have too. Its rows are compared there unless they are meant to differ.
pub(super) fn listed(
    comparison: &mut Comparison<'_>,
    scope: &Scope,
    name: TableName,
    mut members: Vec<usize>,
) -> ListedTable {
    let subject = Subject::table(&name);
    if scope.accepted_rows.contains(&subject.path) {
        comparison
            .report
            .exclude(format!("the rows of {name}, by --accept-rows"));
        members.clear();
    }

    let mut redefined_on = members.clone();
    redefined_on.retain(|&member| {
        let member_name = &comparison.servers[member].name;
        comparison.report.has_different_definition(member_name, &subject)
    });
    ListedTable {
        name,
        members,
        redefined_on,
    }
}

/// Compares all accounts except those of MySQL itself, the agent and replication.
async fn compare_accounts(comparison: &mut Comparison<'_>, scope: &Scope) -> Result<(), Message> {
    let subject = Group::Accounts.subject();
    let mut members = comparison.active_members();
    let Some(privileges) = comparison.attempt(&subject, &mut members, common_privileges).await? else {
        return Ok(());
    };

    let mut ignored_users = scope.managed_users.clone();
    ignored_users.extend(SYSTEM_USERS.map(str::to_owned));
    comparison.report.exclude(format!(
        "the system schemas, {}, and the accounts of root, the agent and replication",
        scope.heartbeat_schema
    ));

    let query = catalog::accounts(&ignored_users, &privileges);
    compare_definitions(comparison, scope, Group::Accounts, &query, members).await?;
    Ok(())
}

/// Returns the names of the privileges that exist in the MySQL versions of the source and of all `members`.
async fn common_privileges(comparison: &mut Comparison<'_>, members: &[usize]) -> Result<BTreeSet<String>, Failure> {
    let known = comparison
        .round(members, async |_, reader| reader.known_privileges().await)
        .await?;

    let mut common = known.on_source;
    for on_member in known.on_members.values() {
        common.retain(|privilege| on_member.contains(privilege));
    }
    Ok(common)
}

/// Compares the definitions of a `group`, which `query` reads. Returns the source's objects in `scope`, each with the
/// members on which its contents can be compared.
async fn compare_definitions(
    comparison: &mut Comparison<'_>,
    scope: &Scope,
    group: Group<'_>,
    query: &Query,
    mut members: Vec<usize>,
) -> Result<Vec<SourceObject>, Message> {
    let filters: Vec<Vec<String>> = comparison.servers.iter().map(|server| server.filters.clone()).collect();
    let is_wanted = |member: usize, key: &Key, _: Kind| {
        let object = Object::of(key);
        group.is_in_scope(scope, &object) && group.excluding_filter(&filters[member], &object).is_none()
    };

    let step =
        async |comparison: &mut Comparison<'_>, members: &[usize]| comparison.converge(members, query, is_wanted).await;
    let Some(converged) = comparison.attempt(&group.subject(), &mut members, step).await? else {
        return Ok(Vec::new());
    };
    let incomparable = report_outcomes(comparison, group, converged.outcomes).await;

    let mut objects = Vec::new();
    for key in converged.source_keys {
        let object = Object::of(&key);
        if !group.is_in_scope(scope, &object) {
            continue;
        }

        let mut comparable_members = Vec::new();
        for &member in &members {
            if let Some(filter) = group.excluding_filter(&filters[member], &object) {
                report_filtered(comparison, group, member, &object, &filter);
            } else if !incomparable.contains(&(member, key.clone())) {
                comparable_members.push(member);
            }
        }
        objects.push(SourceObject {
            object,
            members: comparable_members,
        });
    }
    Ok(objects)
}

/// Lists `object` as excluded on `member` by `filter`. The accounts are listed as one entry.
fn report_filtered(comparison: &mut Comparison<'_>, group: Group<'_>, member: usize, object: &Object, filter: &str) {
    let subject = match group {
        Group::Accounts => group.subject(),
        Group::Schemas | Group::InSchema(_) => group.subject_of(object),
    };

    let member = &comparison.servers[member].name;
    comparison
        .report
        .exclude(format!("{} on {member}, by {filter}", subject.object));
}

/// Reports the definitions that differ or are undecided. Returns the member and the key of each object whose contents
/// cannot be compared, because the member lacks it or its definition kept changing.
async fn report_outcomes(
    comparison: &mut Comparison<'_>,
    group: Group<'_>,
    outcomes: BTreeMap<usize, Outcome>,
) -> BTreeSet<(usize, Key)> {
    let mut incomparable = BTreeSet::new();

    for (member, outcome) in outcomes {
        for key in outcome.undecided {
            let why = Message::new("its definition kept changing, and never matched")
                .with_hint("try again, or raise --timeout");
            comparison.add_gap(member, group.subject_of(&Object::of(&key)), why);
            incomparable.insert((member, key));
        }

        for mismatch in outcome.mismatches {
            if mismatch.on_member.is_none() {
                incomparable.insert((member, mismatch.key.clone()));
            }
            report_mismatch(comparison, group, member, mismatch).await;
        }
    }
    incomparable
}

/// Reports an object that only one side has, or whose definition differs.
async fn report_mismatch(comparison: &mut Comparison<'_>, group: Group<'_>, member: usize, mismatch: Mismatch) {
    let object = Object::of(&mismatch.key);
    let presence = if mismatch.on_member.is_none() {
        Presence::OnlySource
    } else if mismatch.on_source.is_none() {
        Presence::OnlyMember
    } else {
        Presence::Both
    };

    // An account is compared as two items: its password, and its options and privileges. If one side lacks the
    // account, only the second item reports that.
    let is_account = group == Group::Accounts;
    let is_password = is_account && object.subject == catalog::PASSWORD;
    if is_password && presence != Presence::Both {
        return;
    }

    let kind = difference_kind(comparison, member, &object, group, presence).await;
    let subject = group.subject_of(&object);
    let source_name = &comparison.servers[SOURCE].name;
    let what = match presence {
        Presence::OnlySource => "it is missing".to_owned(),
        Presence::OnlyMember => format!("{source_name} does not have it"),
        Presence::Both if is_password => "the password differs, or only its salt".to_owned(),
        Presence::Both if is_account => "the options or the privileges differ".to_owned(),
        Presence::Both => "the definition differs".to_owned(),
    };

    if kind == Kind::Definition {
        let member_name = &comparison.servers[member].name;
        let hint = repairs::hint(&object, group.schema(), presence, source_name, member_name);

        let difference = comparison.add_difference(member, subject, kind, what, &[mismatch]);
        difference.accept_as = Some(group.accept_name(&object));
        difference.record_name = group.definition_record_name(&object);
        difference.hint = Some(hint);
        difference.is_missing = presence == Presence::OnlySource && ["schema", "table"].contains(&object.kind.as_str());
    } else {
        // A whole table or schema is missing or extra, and its rows were not read.
        let difference = comparison.add_difference(member, subject, kind, what, &[]);
        difference.accept_as = Some(group.accept_name(&object));
    }
}

/// Returns whether a differing object means missing rows, extra rows, or only another definition.
///
/// A table or schema that only one side has counts as rows, unless it is known to be empty.
async fn difference_kind(
    comparison: &mut Comparison<'_>,
    member: usize,
    object: &Object,
    group: Group<'_>,
    presence: Presence,
) -> Kind {
    let (schema, table) = match (object.kind.as_str(), group) {
        ("table", Group::InSchema(schema)) => (schema, Some(object.name.as_str())),
        ("schema", _) => (object.name.as_str(), None),
        _ => return Kind::Definition,
    };
    let (owner, kind) = match presence {
        Presence::Both => return Kind::Definition,
        Presence::OnlySource => (SOURCE, Kind::MissingRows),
        Presence::OnlyMember => (member, Kind::ExtraRows),
    };

    match comparison.reader(owner).has_rows(schema, table).await {
        Ok(false) => Kind::Definition,
        Ok(true) | Err(_) => kind,
    }
}
