//! Tests of the command line, the HTTP API, the documentation and the module layers. None starts MySQL or ZooKeeper.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod binary;
mod cli;
mod conditions;
mod docs;
mod http;
mod imports;
mod layers;
mod probe;
mod settings;
mod state_files;
mod state_import;
mod stored_state;
mod tiers;
