//! The result of `verify`. It contains the keys of rows, so it goes only to stdout.

use serde::{Serialize, Serializer};

use crate::os::runtime::exit::Exit;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::rejoin::TableName;
use mysql_ha_core::verification::{IN_MEMORY, Kind};

/// The path of every account.
pub(crate) const ACCOUNTS: &str = "(accounts)";

/// How many differences the text lists.
const MAX_LISTED: usize = 50;

/// The [`Difference::range`] that covers a whole table.
const WHOLE_TABLE: &str = "TRUE";

/// What is compared: an object, or all objects of a schema, or everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Subject {
    /// Such as `table app.orders`.
    pub object: String,
    /// `schema` or `schema.table`, which is also the prefix of what it contains. Empty for everything.
    #[serde(skip)]
    pub path: String,
}

impl Subject {
    pub(super) fn new(object: impl Into<String>, path: impl Into<String>) -> Self {
        Self {
            object: object.into(),
            path: path.into(),
        }
    }

    pub(super) fn table(name: &TableName) -> Self {
        Self::new(format!("table {name}"), name.to_string())
    }

    /// Returns a subject that contains every path, and that the report calls `description`.
    pub(super) fn everything(description: impl Into<String>) -> Self {
        Self::new(description, "")
    }

    /// Returns whether `path` names this subject, or something inside it.
    pub(super) fn contains(&self, path: &str) -> bool {
        path_contains(&self.path, path)
    }
}

/// Returns whether `inner` is `outer` or lies inside it, as `app.orders` does in `app`. The empty path contains all.
pub(super) fn path_contains(outer: &str, inner: &str) -> bool {
    if outer.is_empty() {
        return true;
    }
    inner
        .strip_prefix(outer)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// One way in which a member differs from the source.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Difference {
    pub member: String,
    #[serde(flatten)]
    pub subject: Subject,
    pub kind: Kind,
    /// How the member differs from the source.
    pub what: String,
    /// The smallest repair, unless that is the one in the member's finding.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// Its name for `--accept`. `None` for rows, which only `--accept-rows` accepts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accept_as: Option<String>,
    /// An SQL condition for the range of keys that has the differing rows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub range: Option<String>,
    /// Examples of the differing rows, each as an SQL condition on its key.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<String>,
    /// Its name in `topology`. Rows are recorded under their table's path. Everything else has a separate name
    /// ([`part_name`]), so that it never hides differing rows.
    #[serde(skip)]
    pub record_name: String,
    /// The member does not have the table or schema at all.
    #[serde(skip)]
    pub is_missing: bool,
    /// Equal for members that differ in the same way. It is keyed with a secret of this run.
    #[serde(skip)]
    pub fingerprint: u64,
}

impl Difference {
    /// Returns the lines that describe this difference and its repair in the text report.
    fn lines(&self) -> Vec<String> {
        let mut lines = vec![format!(
            "DIFFERENT on {}: {}: {}",
            self.member, self.subject.object, self.what
        )];

        if let Some(range) = &self.range
            && range != WHOLE_TABLE
        {
            lines.push(format!("  where {range}"));
        }
        if !self.keys.is_empty() {
            lines.push(format!("  for example {}", self.keys.join("; ")));
        }

        if let Some(hint) = &self.hint {
            lines.push(format!("  hint: {hint}"));
        }
        if let Some(name) = &self.accept_as {
            let condition = if self.kind == Kind::Definition {
                "if that is intended"
            } else {
                "only if you can afford to lose that data"
            };
            lines.push(format!(
                "  hint: {condition}, run: mysql-ha-agent verify --accept {}",
                shell_word(name)
            ));
        }
        lines
    }
}

/// Returns a [`Difference::record_name`]. `part` is `account`, `definition`, `trigger NAME` or `column NAME`.
pub(super) fn part_name(object: &str, part: &str) -> String {
    format!("{object} ({part})")
}

/// Returns the [`Subject::path`] for a [`Difference::record_name`].
pub(super) fn path_of(name: &str) -> &str {
    if name.ends_with(" (account)") {
        return ACCOUNTS;
    }

    for part_start in [" (definition)", " (trigger ", " (column ", IN_MEMORY] {
        if let Some((path, _)) = name.rsplit_once(part_start) {
            return path;
        }
    }
    name
}

/// Returns whether a [`Difference::record_name`] is that of a table's rows, or of a part of them.
pub(super) fn is_about_rows(name: &str) -> bool {
    path_of(name) == name || name.ends_with(IN_MEMORY) || name.contains(" (column ")
}

/// Returns `text` as one shell argument, quoted if necessary.
pub(crate) fn shell_word(text: &str) -> String {
    let is_plain = text
        .chars()
        .all(|character| character.is_ascii_alphanumeric() || "_-.@%/".contains(character));
    if is_plain {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// Something that could not be compared.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Gap {
    pub member: String,
    #[serde(flatten)]
    pub subject: Subject,
    pub why: Message,
}

impl Gap {
    /// Returns whether this gap includes the object at `path` on `member`.
    pub(super) fn affects(&self, member: &str, path: &str) -> bool {
        self.member == member && self.subject.contains(path)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Verdict {
    Equal,
    Different,
    #[default]
    Incomplete,
}

/// The JSON form of `verify --json`.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    pub result: Verdict,
    pub source: String,
    pub members: Vec<String>,
    /// The number of tables whose rows were read.
    pub tables: u64,
    /// The approximate number of rows that were read.
    pub rows: u64,
    pub differences: Vec<Difference>,
    /// The differences that an operator has accepted. They do not count for `result`.
    pub accepted: Vec<Difference>,
    pub not_compared: Vec<Gap>,
    /// What is meant to differ, sorted by [`Self::exclude`].
    pub excluded: Vec<Message>,
    /// What the cluster has concluded, with the repair.
    #[serde(serialize_with = "as_problems_and_hints")]
    pub findings: Vec<Message>,
}

fn as_problems_and_hints<S: Serializer>(findings: &[Message], serializer: S) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    struct Finding<'a> {
        problem: &'a str,
        hint: String,
    }

    serializer.collect_seq(findings.iter().map(|finding| Finding {
        problem: finding.text(),
        hint: finding.hints().join(Message::HINT_SEPARATOR),
    }))
}

impl Report {
    /// Lists something that is meant to differ, unless it is listed already.
    pub(super) fn exclude(&mut self, what: impl Into<Message>) {
        let what = what.into();
        if let Err(position) = self.excluded.binary_search_by_key(&what.text(), Message::text) {
            self.excluded.insert(position, what);
        }
    }

    /// Returns whether `path` lies in something that differs or could not be compared, on any member.
    pub(super) fn mentions(&self, path: &str) -> bool {
        let mut differences = self.differences.iter().chain(&self.accepted);
        differences.any(|difference| difference.subject.contains(path))
            || self.not_compared.iter().any(|gap| gap.subject.contains(path))
    }

    /// Returns whether anything could not be compared on `member`.
    pub(super) fn has_gaps(&self, member: &str) -> bool {
        self.not_compared.iter().any(|gap| gap.member == member)
    }

    /// Returns whether a member's definition of `subject` was found to differ from the source's.
    pub(super) fn has_different_definition(&self, member: &str, subject: &Subject) -> bool {
        self.differences.iter().any(|difference| {
            difference.kind == Kind::Definition && difference.member == member && difference.subject == *subject
        })
    }

    /// Returns whether a member's rows at `path` differ, or could not be compared.
    pub(super) fn has_rows_in_question(&self, member: &str, path: &str) -> bool {
        let rows_differ = self.differences.iter().any(|difference| {
            let affects_table = difference.kind != Kind::Definition || difference.is_missing;
            affects_table && difference.member == member && difference.subject.contains(path)
        });
        rows_differ || self.not_compared.iter().any(|gap| gap.affects(member, path))
    }

    /// Sorts the differences, and sets the verdict.
    pub(super) fn conclude(&mut self) {
        // Rows come before definitions, because the text lists only the first differences.
        self.differences
            .sort_by_key(|difference| difference.kind == Kind::Definition);

        self.result = if !self.differences.is_empty() {
            Verdict::Different
        } else if !self.not_compared.is_empty() {
            Verdict::Incomplete
        } else {
            Verdict::Equal
        };
    }

    pub(crate) fn exit(&self) -> Exit {
        match self.result {
            Verdict::Equal => Exit::Done,
            Verdict::Different => Exit::No,
            Verdict::Incomplete => Exit::Unknown,
        }
    }

    /// Returns the report as `verify` prints it without `--json`.
    pub(crate) fn text(&self) -> String {
        let mut lines: Vec<String> = self.excluded.iter().map(|what| format!("excluded: {what}")).collect();
        for Gap { member, subject, why } in &self.not_compared {
            lines.push(format!("NOT COMPARED on {member}: {}: {why}", subject.object));
        }
        for Difference {
            member, subject, what, ..
        } in &self.accepted
        {
            lines.push(format!("accepted on {member}: {}: {what}", subject.object));
        }

        lines.extend(self.differences.iter().take(MAX_LISTED).flat_map(Difference::lines));
        if self.differences.len() > MAX_LISTED {
            lines.push(format!(
                "{} more differences; --json lists them",
                self.differences.len() - MAX_LISTED
            ));
        }

        if let Some(rows) = self
            .differences
            .iter()
            .find(|difference| difference.accept_as.is_none())
        {
            let table = shell_word(&rows.subject.path);
            lines.push(format!(
                "hint: only if a table's rows are meant to differ, run: mysql-ha-agent verify --accept-rows {table}"
            ));
        }

        for member in &self.members {
            let differs = self.differences.iter().any(|difference| difference.member == *member);
            let verdict = if differs {
                "differs from"
            } else if self.has_gaps(member) {
                "was not fully compared with"
            } else {
                "is equal to"
            };
            lines.push(format!("{member} {verdict} {}", self.source));
        }
        lines.push(format!("tables read: {}", self.tables));

        if !self.findings.is_empty() {
            lines.push("\non record, from this run and earlier ones:".to_owned());
            lines.extend(self.findings.iter().map(ToString::to_string));
        }
        lines.join("\n") + "\n"
    }
}
