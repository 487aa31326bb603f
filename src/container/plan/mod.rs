//! Decides what a member does next. Each decision is a pure function of what was observed.

mod input;
mod passwords;
mod setup;
mod step;
mod volume;

pub(super) use self::input::{Cluster, Input, Login, Peer, Progress, Restore, Secret, Server, ServerFacts};
pub(super) use self::passwords::change_passwords;
pub(super) use self::setup::{Load, load, set_up};
pub(super) use self::step::{Decision, Step};
pub(super) use self::volume::{Contents, Start, Unfinished, Volume};

#[cfg(test)]
mod tests;
