//! The actions and their targets, the known exceptions, and the first batches.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::Deserialize;

use super::trial::Check;
use super::variables::{Hint, Server};

/// The servers that an action is applied to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Target {
    Primary,
    /// The replica that an election prefers.
    Replica,
    /// The other replica.
    Follower,
    Both,
    /// The primary of a cluster that has a standby.
    #[serde(skip)]
    Source,
    /// Its replica that feeds the standby.
    #[serde(skip)]
    Feeder,
    /// The standby's leader.
    #[serde(skip)]
    Leader,
}

impl Target {
    pub(crate) const USUAL: [Self; 3] = [Self::Primary, Self::Replica, Self::Both];

    pub(crate) fn hosts(self) -> &'static [&'static str] {
        match self {
            Self::Primary | Self::Source => &["db1"],
            Self::Replica | Self::Feeder => &["db2"],
            Self::Leader => &["db4"],
            Self::Follower => &["db3"],
            Self::Both => &["db2", "db3"],
        }
    }

    /// Returns whether a site switchover is tested, instead of a failover.
    pub(crate) fn has_standby(self) -> bool {
        !self.in_one_cluster().contains(&self)
    }

    /// Returns the targets whose actions and batching it shares.
    fn in_one_cluster(self) -> Vec<Self> {
        match self {
            Self::Source => vec![Self::Primary],
            Self::Feeder => vec![Self::Replica, Self::Follower],
            Self::Leader => vec![Self::Replica, Self::Follower, Self::Both],
            target => vec![target],
        }
    }

    fn case_name(self, action: &str) -> String {
        format!("{action}@{}", format!("{self:?}").to_lowercase())
    }
}

/// An entry of `statements.yaml`, which describes the fields, or one value of a variable.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Action {
    #[serde(rename = "do")]
    pub(crate) steps: String,
    pub(crate) undo: String,
    pub(crate) on: Option<Vec<Target>>,
    pub(crate) local: bool,
    pub(crate) cause: Vec<String>,
    /// The variable that it sets.
    #[serde(skip)]
    pub(crate) variable: Option<String>,
}

/// An action on a target.
#[derive(Clone)]
pub(crate) struct Case {
    /// `flush-logs@primary`, `app:flush-logs@replica` or `set:autocommit=OFF@both`.
    pub(crate) name: String,
    pub(crate) action: Arc<Action>,
    pub(crate) target: Target,
    /// Whether the application's account applies it, instead of root.
    pub(crate) by_app: bool,
}

impl Case {
    pub(crate) fn action_name(&self) -> &str {
        self.name.rsplit_once('@').map_or(&self.name, |(action, _)| action)
    }

    fn is_planned_as(&self, patterns: &str) -> bool {
        let mut targets = self.target.in_one_cluster().into_iter().chain([self.target]);
        targets.any(|target| matches_any(patterns, &target.case_name(self.action_name())))
    }
}

/// An entry of `exceptions.yaml`, which describes the fields.
#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Exception {
    pub(crate) statements: String,
    pub(crate) skip: String,
    pub(crate) allow: String,
    pub(crate) checks: Vec<Check>,
    pub(crate) reason: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Statements {
    fixture: String,
    actions: BTreeMap<String, Action>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Plan {
    alone: String,
    groups: Vec<String>,
    pub(crate) sample: String,
}

/// The data files.
pub(crate) struct Catalog {
    pub(crate) fixture: String,
    pub(crate) hints: BTreeMap<String, Hint>,
    pub(crate) exceptions: Vec<Exception>,
    statements: BTreeMap<String, Action>,
    pub(crate) plan: Plan,
}

/// Each statement keeps its session, and a server allows 151.
const MAX_STATEMENTS: usize = 80;

impl Catalog {
    pub(crate) fn load() -> Self {
        fn read<T: serde::de::DeserializeOwned>(name: &str) -> T {
            let text = std::fs::read_to_string(support::repository().join("tests/generated/sweep").join(name));
            serde_yaml::from_str(&text.expect("the file exists")).unwrap_or_else(|error| panic!("{name}: {error}"))
        }
        let Statements { fixture, actions } = read("statements.yaml");
        let (hints, exceptions, plan) = (read("variables.yaml"), read("exceptions.yaml"), read("plan.yaml"));
        Self {
            fixture,
            hints,
            exceptions,
            statements: actions,
            plan,
        }
    }

    /// Turns filters into patterns. One without a target matches any part of a name.
    pub(crate) fn patterns(&self, filters: &[String]) -> Vec<String> {
        let patterns = filters.iter().flat_map(|filter| match filter.as_str() {
            "statements" => self
                .statements
                .keys()
                .map(|name| format!("{name}@* app:{name}@*"))
                .collect(),
            "failover" => vec!["*@primary *@replica *@follower *@both".to_owned()],
            "sites" => vec!["*@source *@feeder *@leader".to_owned()],
            "variables" => vec!["*set:*".to_owned()],
            _ if filter.contains('@') => vec![filter.clone()],
            _ => vec![format!("*{filter}*")],
        });
        patterns.collect()
    }

    /// Returns every case.
    pub(crate) fn cases(&self, server: &Server) -> Vec<Case> {
        let mut cases = Vec::new();
        let mut add = |name: &str, action: &Action, by_app: bool| {
            let on = action.on.as_deref().unwrap_or(&Target::USUAL);
            let applies = |target: &Target| target.in_one_cluster().iter().any(|like| on.contains(like));
            let sites: Vec<Target> = [Target::Source, Target::Feeder, Target::Leader]
                .into_iter()
                .filter(applies)
                .collect();
            // With a standby, the second replication account that matters is the leader's.
            let [steps, undo] = [&action.steps, &action.undo].map(|steps| steps.replace("repl_db3", "repl_db4"));
            for (targets, action) in [
                (on, action.clone()),
                (
                    &sites[..],
                    Action {
                        steps,
                        undo,
                        ..action.clone()
                    },
                ),
            ] {
                let action = Arc::new(action);
                for &target in targets {
                    cases.push(Case {
                        name: target.case_name(name),
                        action: Arc::clone(&action),
                        target,
                        by_app,
                    });
                }
            }
        };
        for (name, action) in &server.settings {
            add(name, action, false);
        }
        for (name, action) in &self.statements {
            add(name, action, false);
            if super::steps::is_only_sql(&action.steps) {
                add(&format!("app:{name}"), action, true);
            }
        }
        cases
    }

    /// Groups the cases into batches, longest first. A batch has one target, one account and one value per variable.
    pub(crate) fn batches(&self, cases: Vec<Case>) -> Vec<Vec<Case>> {
        let mut kinds: BTreeMap<_, Vec<Vec<Case>>> = BTreeMap::new();
        let mut all = Vec::new();
        for case in cases {
            let is_allowed = self
                .exceptions
                .iter()
                .any(|exception| matches_any(&exception.allow, &case.name));
            if is_allowed || case.is_planned_as(&self.plan.alone) {
                all.push(vec![case]);
                continue;
            }
            let group = self.plan.groups.iter().position(|group| case.is_planned_as(group));
            let batches = kinds
                .entry((case.target, case.by_app, case.action.variable.is_some(), group))
                .or_default();
            let fits = |batch: &&mut Vec<Case>| match &case.action.variable {
                Some(_) => batch.iter().all(|other| other.action.variable != case.action.variable),
                None => batch.len() < MAX_STATEMENTS,
            };
            match batches.iter_mut().find(fits) {
                Some(batch) => batch.push(case),
                None => batches.push(vec![case]),
            }
        }
        all.extend(kinds.into_values().flatten());
        let sleeps = |batch: &[Case]| batch.iter().any(|case| case.action.steps.contains("sleep "));
        all.sort_by_key(|batch| std::cmp::Reverse((batch.len(), sleeps(batch))));
        all
    }
}

/// Returns whether `name` matches one of the space-separated patterns, in which `*` stands for any text.
pub(crate) fn matches_any(patterns: &str, name: &str) -> bool {
    patterns.split_whitespace().any(|pattern| matches(pattern, name))
}

fn matches(pattern: &str, name: &str) -> bool {
    let Some((start, pattern)) = pattern.split_once('*') else {
        return pattern == name;
    };
    let Some(name) = name.strip_prefix(start) else {
        return false;
    };
    (0..=name.len()).any(|skipped| name.get(skipped..).is_some_and(|rest| matches(pattern, rest)))
}

#[test]
fn patterns_match_whole_names() {
    assert!(matches_any("other set:*=1@*", "set:max_connections=1@both"));
    assert!(!matches_any("flush-logs@*", "app:flush-logs@both"));
    assert!(!matches_any("", "flush-logs@both"));
}

#[test]
fn every_exception_has_a_reason() {
    assert!(
        Catalog::load()
            .exceptions
            .iter()
            .all(|exception| !exception.reason.is_empty())
    );
}
