//! The output of `init`. [`crate::init`] does the work.

use super::check;
use crate::init::Outcome;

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
    let next: String = outcome
        .next
        .iter()
        .map(|text| format!("  - {}\n", text.replace('\n', "\n    ")))
        .collect();

    format!(
        "\nResult of 'check':\n{}\n{verdict}\nNext:\n{next}",
        check::text(report, false)
    )
}
