//! The result of the proof, in words.

use std::collections::BTreeSet;

use crate::restore::fidelity::Flaw;
use crate::restore::words::list;
use mysql_ha_core::model::message::Message;

#[derive(Default)]
pub(in crate::restore) struct Verdict {
    /// How many tables are proven to have the rows that they had at the target.
    pub(super) equal_tables: usize,
    /// The tables that cannot be compared, and that the backup is not known to get wrong.
    pub(super) unseen_tables: Vec<String>,
    /// What differs or may differ without an explanation.
    findings: BTreeSet<String>,
    causes: BTreeSet<Flaw>,
    /// Why the comparison, or a part of it, was impossible.
    pub(super) obstacle: Option<Message>,
}

impl Verdict {
    pub(super) fn nothing_compared(why: Message) -> Self {
        Self {
            obstacle: Some(why),
            ..Self::default()
        }
    }

    pub(super) fn add(&mut self, finding: String, causes: impl IntoIterator<Item = Flaw>) {
        self.findings.insert(finding);
        self.causes.extend(causes);
    }

    /// Returns why the data of the member `name` must not become the cluster's, or `None` if it may.
    pub(in crate::restore) fn objection(&self, name: &str) -> Option<Message> {
        let obstacle = self.obstacle.clone();
        let obstacle = obstacle.map(|why| why.context(format!("{name} cannot be compared with the primary")));
        Message::merge(self.describe_findings(name).into_iter().chain(obstacle))
    }

    fn describe_findings(&self, name: &str) -> Option<Message> {
        if self.findings.is_empty() {
            return None;
        }

        let mut problem = format!(
            "{name} does not have the data that the cluster had at the target: {}",
            list(&self.findings, "; ")
        );
        if !self.causes.is_empty() {
            let causes: Vec<&str> = self.causes.iter().map(|cause| cause.describe()).collect();
            problem += &format!(". Likely cause: {}", causes.join("; "));
        }
        Some(Message::new(problem).with_hint("restore another backup with 'mysql-ha-agent restore --from'"))
    }

    /// Says what the comparison has shown, apart from [`Self::objection`].
    pub(in crate::restore) fn summary(&self) -> String {
        let mut summary = format!(
            "{} table(s) differ from the primary's only by the later transactions.",
            self.equal_tables
        );
        if !self.unseen_tables.is_empty() {
            summary += &format!(
                "\nNOT COMPARED, because neither the primary nor the logs have their earlier rows: {}.",
                list(&self.unseen_tables, ", ")
            );
        }
        summary
    }
}
