//! The tables, in Markdown.

use support::statistics::percentile;

use crate::cases::{Case, Run};
use crate::rest::Rest;

fn row(name: &str, mut values: Vec<f64>) {
    let [median, p90, max] = [0.5, 0.9, 1.0].map(|share| percentile(&mut values, share));
    println!("| {name} | {median:.0} | {p90:.0} | {max:.0} |");
}

/// Prints the gap and its phases.
pub(crate) fn print_case(case: Case, runs: &[Run]) {
    let Some(first) = runs.first() else { return };
    println!(
        "\n| {case}, {} runs, ms | median | p90 | max |\n| --- | ---: | ---: | ---: |",
        runs.len()
    );
    row("**client's write gap**", runs.iter().map(|run| run.gap).collect());
    for (at, name) in ["the client library", "the router"].into_iter().enumerate() {
        row(
            &format!("the same through {name}"),
            runs.iter().map(|run| run.applications[at]).collect(),
        );
        let longer = runs.iter().map(|run| run.applications[at] - run.gap).collect();
        row(&format!("added by {name}"), longer);
    }
    for (at, (name, _)) in first.phases.iter().enumerate() {
        row(
            &name.replace('_', " "),
            runs.iter().map(|run| run.phases[at].1).collect(),
        );
    }
    let refused: u64 = runs.iter().map(|run| run.refused).sum();
    println!("\nServer errors seen through the router: {refused}.");
    let lost: usize = runs.iter().map(|run| run.lost).sum();
    let overlaps = runs.iter().filter(|run| run.overlap).count();
    println!("Acknowledged writes lost: {lost}. Runs with two writable servers: {overlaps}.");
}

/// Prints the idle resource usage.
pub(crate) fn print_rest(rest: &Rest) {
    println!(
        "\n| idle agent, {:.0} s | resident MB | % of a core | reports | its guard, resident MB |\n\
         | --- | ---: | ---: | ---: | ---: |",
        rest.length.as_secs_f64()
    );
    for (at, agent) in rest.agents.iter().enumerate() {
        let role = if at == 0 { "primary" } else { "replica" };
        #[allow(clippy::cast_precision_loss, reason = "for people")]
        let [mb, guard] = [agent.resident_kb, agent.guard_kb].map(|kb| kb as f64 / 1024.0);
        println!(
            "| {} ({role}) | {mb:.1} | {:.2} | {} | {guard:.1} |",
            agent.name,
            agent.cpu * 100.0,
            agent.reports
        );
    }
    let reports: u64 = rest.agents.iter().map(|agent| agent.reports).sum();
    println!("\nZooKeeper transactions: {} for {reports} reports.", rest.transactions);
}
