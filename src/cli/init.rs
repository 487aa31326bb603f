//! The output of `init`. [`crate::init`] does the work.

use super::check;
use crate::init::{Outcome, ensemble};

/// Renders the end of the output: the result of `check`, a verdict and the next steps. A dry run has none of these.
pub(crate) fn text(outcome: &Outcome) -> String {
    let Some(report) = &outcome.check else {
        return "\nDry run: nothing was changed.\n".to_owned();
    };

    let verdict = match &outcome.unfinished {
        Some(why) => format!("NOT FINISHED: {why}\n"),
        None if outcome.changed => "All steps are done, and the agent is running.\n".to_owned(),
        None => "The agent is running.\n".to_owned(),
    };
    let next = list(&outcome.next);

    format!(
        "\nResult of 'check':\n{}\n{verdict}\nNext:\n{next}",
        check::text(report, false)
    )
}

/// Renders the end of the output of `init --ensemble`.
pub(crate) fn ensemble_text(outcome: &ensemble::Outcome, dry_run: bool) -> String {
    if dry_run {
        return "\nDry run: nothing was changed.\n".to_owned();
    }

    let verdict = match &outcome.unfinished {
        Some(why) => format!("NOT FINISHED: {why}"),
        None => "ZooKeeper is running. It serves clients once most of its servers run.".to_owned(),
    };
    if outcome.next.is_empty() {
        return format!("\n{verdict}\n");
    }
    format!("\n{verdict}\n\nNext:\n{}", list(&outcome.next))
}

fn list(items: &[String]) -> String {
    let entry = |text: &String| format!("  - {}\n", text.replace('\n', "\n    "));
    items.iter().map(entry).collect()
}
