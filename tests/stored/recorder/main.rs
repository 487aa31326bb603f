//! Records what a release stores, for the tests of all later releases (`docs/internals/upgrades.md`).
//!
//! `tests/run stored COMMIT [PART...]` builds that commit, runs it on real servers and writes `tests/stored/COMMIT`.

#![allow(clippy::unwrap_used)]

mod hosts;
mod recorder;
mod sites;
mod volumes;

use recorder::Recorder;
use support::run;

const PARTS: [&str; 3] = ["hosts", "sites", "volumes"];

fn main() {
    let mut arguments = std::env::args().skip(1);
    let recorder = Recorder {
        commit: arguments.next().expect("the first argument is a commit"),
    };

    let mut parts: Vec<String> = arguments.collect();
    if parts.is_empty() {
        parts = PARTS.map(str::to_owned).into();
    }

    for part in parts {
        run(&format!("stored_{part}"), async |sandbox| match part.as_str() {
            "hosts" => hosts::record(&recorder, &sandbox).await,
            "sites" => sites::record(&recorder, &sandbox).await,
            "volumes" => volumes::record(&recorder, &sandbox).await,
            _ => panic!("unknown part '{part}'; choose from {PARTS:?}"),
        });
    }
}
