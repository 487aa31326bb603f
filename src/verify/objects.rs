//! Walks through the accounts and schemas, and compares each object's definition.

use std::collections::BTreeSet;

use super::repairs::{self, Presence};
use super::report::{ACCOUNTS, Subject, part_name};
use super::rows;
use super::servers::{Comparison, Failure, Mismatch, Outcome, SOURCE};
use crate::mysql::checksum::catalog::{self, Object, SYSTEM_SCHEMAS, SYSTEM_USERS};
use crate::mysql::checksum::reader::{Key, Query, Reader};
use mysql_ha_core::eligibility::filters::excluding;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::verification::Kind;

/// How often the tables are listed again.
const MAX_LISTINGS: usize = 100;

/// What to compare.
pub(super) struct Scope {
    /// `schema` or `schema.table`, as the operator has named them. Empty for everything.
    pub paths: Vec<String>,
    /// `heartbeat.schema`, which has unreplicated rows.
    pub heartbeat: String,
    /// The agent's account and role, and the replication accounts.
    pub own_users: BTreeSet<String>,
}

impl Scope {
    pub(super) fn contains(&self, path: &str) -> bool {
        self.paths.is_empty() || self.paths.iter().any(|named| Subject::new("", named).contains(path))
    }

    fn touches(&self, schema: &str) -> bool {
        let is_named = self.contains(schema) || self.paths.iter().any(|named| Subject::new("", schema).contains(named));
        is_named && schema != self.heartbeat && !SYSTEM_SCHEMAS.contains(&schema)
    }
}

/// The objects in one query.
enum Level<'a> {
    Accounts,
    Schemas,
    In(&'a str),
}

impl Level<'_> {
    fn subject(&self, Object { kind, name, subject }: &Object) -> Subject {
        match self {
            Self::Accounts => Subject::new(format!("{kind} {name}"), ACCOUNTS),
            Self::Schemas => Subject::new(format!("{kind} {name}"), name),
            Self::In(schema) => Subject::new(format!("{kind} {schema}.{name}"), format!("{schema}.{subject}")),
        }
    }

    fn is_in(&self, scope: &Scope, object: &Object) -> bool {
        match self {
            Self::Schemas => scope.touches(&object.name),
            _ => scope.contains(&self.subject(object).path),
        }
    }

    /// Returns the filter that is meant to keep `object` from a member with `filters`.
    fn filter(&self, filters: &[String], object: &Object) -> Option<String> {
        match self {
            Self::Accounts => excluding(filters, "mysql", Some("user")),
            Self::Schemas => excluding(filters, &object.name, None),
            Self::In(schema) => excluding(filters, schema, Some(&object.subject)),
        }
    }
}

/// Compares everything in `scope`. Returns the paths in it that name nothing. An error ends the comparison.
pub(super) async fn compare(comparison: &mut Comparison<'_>, scope: &Scope) -> Result<Vec<String>, Message> {
    let (everyone, mut unknown) = (comparison.members(|_| true), scope.paths.clone());
    if scope.paths.is_empty() {
        compare_accounts(comparison, scope).await?;
    }
    let (whole, mut seen) = (Subject::new("the list of schemas", ""), BTreeSet::new());
    let schemas = definitions(
        comparison,
        scope,
        Level::Schemas,
        (&whole, &catalog::schemas()),
        everyone,
    )
    .await?;
    for (number, (Object { name: schema, .. }, members)) in schemas.iter().enumerate() {
        let progress = format!("schema {} of {}", number + 1, schemas.len());
        comparison
            .reporter
            .progress(&format!("{progress}: the definitions in {schema}"));
        let (whole, members) = (
            Subject::new(format!("schema {schema}"), schema),
            comparison.members(|it| members.contains(&it)),
        );
        let mut objects = definitions(
            comparison,
            scope,
            Level::In(schema),
            (&whole, &catalog::objects(schema)),
            members,
        )
        .await?;
        unknown.retain(|path| {
            path != schema
                && !objects
                    .iter()
                    .any(|(it, _)| *path == format!("{schema}.{}", it.subject))
        });
        objects.retain(|(object, _)| object.kind == "table");
        for (number, (table, members)) in objects.iter().enumerate() {
            let progress = format!("{progress}, table {} of {}", number + 1, objects.len());
            let members = comparison.members(|it| members.contains(&it));
            if rows::compare(comparison, (schema, &table.name), members, &progress).await? {
                seen.insert((schema.clone(), table.name.clone()));
            }
        }
    }
    for _ in 0..MAX_LISTINGS {
        if compare_new_tables(comparison, scope, &mut seen).await? {
            return Ok(unknown);
        }
    }
    Err(Message::new("tables keep being renamed or dropped before they are read").with_hint("try again"))
}

/// Compares the rows of the tables that have not been `seen`, because a renamed one must not escape. Returns false if
/// one has disappeared again.
async fn compare_new_tables(
    comparison: &mut Comparison<'_>,
    scope: &Scope,
    seen: &mut BTreeSet<(String, String)>,
) -> Result<bool, Message> {
    let (whole, mut members, mut is_done) = (
        Subject::new("the list of tables", ""),
        comparison.members(|_| true),
        true,
    );
    let list = async |it: &mut Comparison<'_>, _: &[usize]| {
        it.servers[SOURCE]
            .reader
            .digests(&catalog::tables())
            .await
            .map_err(|error| Failure::Mysql(SOURCE, error))
    };
    let tables = comparison
        .attempt(&whole, &mut members, list)
        .await?
        .unwrap_or_default();
    for Object {
        name, subject: schema, ..
    } in tables.keys().map(Object::of)
    {
        let path = format!("{schema}.{name}");
        if !scope.touches(&schema) || !scope.contains(&path) || seen.contains(&(schema.clone(), name.clone())) {
            continue;
        }
        let members = comparison.members(|member| {
            let server = &comparison.servers[member];
            let is_reported = comparison.report.has_rows_in_question(&server.name, &path);
            !is_reported && excluding(&server.filters, &schema, Some(&name)).is_none()
        });
        match rows::compare(comparison, (&schema, &name), members, "new tables").await? {
            true => drop(seen.insert((schema, name))),
            false => is_done = false,
        }
    }
    Ok(is_done)
}

async fn compare_accounts(comparison: &mut Comparison<'_>, scope: &Scope) -> Result<(), Message> {
    let (whole, mut members) = (Subject::new("the accounts", ACCOUNTS), comparison.members(|_| true));
    let common = async |comparison: &mut Comparison<'_>, members: &[usize]| {
        let (source, others) = comparison
            .round(members, async |_, reader| reader.known_privileges().await)
            .await?;
        Ok::<_, Failure>(others.iter().fold(source, |common, own| &common & own))
    };
    let Some(known) = comparison.attempt(&whole, &mut members, common).await? else {
        return Ok(());
    };
    let ignored = scope
        .own_users
        .iter()
        .cloned()
        .chain(SYSTEM_USERS.map(str::to_owned))
        .collect();
    let own = format!(
        "the system schemas, {}, and the accounts of root, the agent and replication",
        scope.heartbeat
    );
    comparison.report.exclude(own);
    definitions(
        comparison,
        scope,
        Level::Accounts,
        (&whole, &catalog::accounts(&ignored, &known)),
        members,
    )
    .await
    .map(drop)
}

/// Compares the definitions that `query` reads. Returns the source's objects in `scope`, each with the members on which
/// its contents can be compared.
async fn definitions(
    comparison: &mut Comparison<'_>,
    scope: &Scope,
    level: Level<'_>,
    (whole, query): (&Subject, &Query),
    mut members: Vec<usize>,
) -> Result<Vec<(Object, Vec<usize>)>, Message> {
    let filters: Vec<Vec<String>> = comparison.servers.iter().map(|server| server.filters.clone()).collect();
    let is_wanted = |member: usize, key: &Key, _| {
        let object = Object::of(key);
        level.is_in(scope, &object) && level.filter(&filters[member], &object).is_none()
    };
    let step = async |it: &mut Comparison<'_>, members: &[usize]| it.converge(members, query, is_wanted).await;
    let Some((keys, outcomes)) = comparison.attempt(whole, &mut members, step).await? else {
        return Ok(Vec::new());
    };
    let mut unusable = BTreeSet::new();
    for (member, Outcome { mismatches, undecided }) in outcomes {
        for key in undecided {
            let why = Message::new("its definition kept changing, and never matched")
                .with_hint("try again, or raise --timeout");
            comparison.add_gap(member, level.subject(&Object::of(&key)), why);
            unusable.insert((member, key));
        }
        for mismatch in mismatches {
            if mismatch.on_member.is_none() {
                unusable.insert((member, mismatch.key.clone()));
            }
            add_mismatch(comparison, &level, member, mismatch).await;
        }
    }
    let mut objects = Vec::new();
    for (object, key) in keys
        .into_iter()
        .map(|key| (Object::of(&key), key))
        .filter(|it| level.is_in(scope, &it.0))
    {
        let mut comparable = Vec::new();
        for member in &members {
            if let Some(filter) = level.filter(&filters[*member], &object) {
                let name = if matches!(level, Level::Accounts) {
                    whole.object.clone()
                } else {
                    level.subject(&object).object
                };
                comparison
                    .report
                    .exclude(format!("{name} on {}, by {filter}", comparison.servers[*member].name));
            } else if !unusable.contains(&(*member, key.clone())) {
                comparable.push(*member);
            }
        }
        objects.push((object, comparable));
    }
    Ok(objects)
}

/// Reports an object that only one side has, or whose definition differs.
async fn add_mismatch(comparison: &mut Comparison<'_>, level: &Level<'_>, member: usize, mismatch: Mismatch) {
    let object = Object::of(&mismatch.key);
    let presence = match (mismatch.on_source, mismatch.on_member) {
        (_, None) => Presence::OnlySource,
        (None, _) => Presence::OnlyMember,
        _ => Presence::Both,
    };
    let is_account = matches!(level, Level::Accounts);
    let is_password = is_account && object.subject == catalog::PASSWORD;
    // The account's other part reports that.
    if is_password && presence != Presence::Both {
        return;
    }

    let schema = if let Level::In(schema) = level {
        Some(*schema)
    } else {
        None
    };
    let kind = kind_of(&mut comparison.servers[member].reader, &object, schema, presence).await;
    let source = &comparison.servers[SOURCE].name;
    let what = match presence {
        Presence::OnlySource => "it is missing".to_owned(),
        Presence::OnlyMember => format!("{source} does not have it"),
        Presence::Both if is_password => "the password differs, or only its salt".to_owned(),
        Presence::Both if is_account => "the options or the privileges differ".to_owned(),
        Presence::Both => "the definition differs".to_owned(),
    };
    let hint = repairs::hint(&object, schema, presence, source, &comparison.servers[member].name);

    let subject = level.subject(&object);
    let name = match schema {
        Some(schema) => format!("{schema}.{}", object.name),
        None if is_account => object.name.replace('\'', ""),
        None => object.name.clone(),
    };
    let record_name = match object.kind.as_str() {
        _ if kind != Kind::Definition => subject.path.clone(),
        "account" => part_name(&name, "account"),
        "trigger" => part_name(&subject.path, &format!("trigger {}", object.name)),
        _ => part_name(&subject.path, "definition"),
    };

    let read: &[Mismatch] = if kind == Kind::Definition { &[mismatch] } else { &[] };
    let difference = comparison.add_difference(member, subject, kind, what, read);
    difference.hint = (kind == Kind::Definition).then_some(hint);
    difference.accept_as = Some(name);
    difference.record_name = record_name;
}

/// Returns whether rows are affected. `reader` is the member's.
async fn kind_of(reader: &mut Reader, object: &Object, schema: Option<&str>, presence: Presence) -> Kind {
    let (schema, table) = match (object.kind.as_str(), schema) {
        ("table", Some(schema)) => (schema, Some(object.name.as_str())),
        ("schema", _) => (object.name.as_str(), None),
        _ => return Kind::Definition,
    };
    match presence {
        Presence::OnlySource => Kind::MissingRows,
        Presence::OnlyMember if reader.has_rows(schema, table).await.unwrap_or(true) => Kind::ExtraRows,
        Presence::OnlyMember | Presence::Both => Kind::Definition,
    }
}
