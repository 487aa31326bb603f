//! A problem, as every subcommand reports it.

use std::fmt;

use serde::Serialize;

/// A problem and its fix. The command that reports it decides how serious it is.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// What is wrong, and what follows from that.
    pub problem: String,
    /// How to fix it. Empty if the fix depends on the cause.
    pub hint: String,
}

impl Finding {
    /// Returns a finding with this description and fix.
    pub fn new(problem: impl ToString, hint: impl ToString) -> Self {
        Self {
            problem: problem.to_string(),
            hint: hint.to_string(),
        }
    }

    /// Adds a clause to the problem.
    #[must_use]
    pub fn and(self, clause: &str) -> Self {
        Self {
            problem: format!("{}; {clause}", self.problem),
            ..self
        }
    }

    /// Names the member that has the problem.
    #[must_use]
    pub fn on(self, member: &str) -> Self {
        Self {
            problem: format!("{member}: {}", self.problem),
            ..self
        }
    }

    /// Combines findings into one that lists their problems, and then their hints. `None` if there are none.
    pub fn merge(findings: impl IntoIterator<Item = Self>) -> Option<Self> {
        let (problems, mut hints): (Vec<_>, Vec<_>) = findings.into_iter().map(|it| (it.problem, it.hint)).unzip();
        hints.dedup();
        (!problems.is_empty()).then(|| Self::new(problems.join("; "), hints.join("; ")))
    }
}

/// Writes `problem; hint: fix`, the form of all our messages.
impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.hint.as_str() {
            "" => f.write_str(&self.problem),
            hint => write!(f, "{}; hint: {hint}", self.problem),
        }
    }
}

impl From<Finding> for String {
    fn from(finding: Finding) -> Self {
        finding.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::Finding;

    #[test]
    fn hints_follow_all_problems() {
        assert_eq!(Finding::new("a", "").to_string(), "a");
        assert_eq!(
            Finding::new("a", "x").and("b").on("db1").to_string(),
            "db1: a; b; hint: x"
        );
        let all = [Finding::new("a", "x"), Finding::new("b", "x"), Finding::new("c", "y")];
        assert_eq!(Finding::merge(all).unwrap().to_string(), "a; b; c; hint: x; y");
        assert_eq!(Finding::merge([]), None);
    }
}
