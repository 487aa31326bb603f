//! What every phase of a replica starts from.

use super::cascade::Upstream;
use crate::context::Context;
use crate::model::facts::ServerFacts;
use crate::model::records::Topology;

/// The local server while it answers, and the server that it should replicate from.
#[derive(Clone, Copy)]
pub(super) struct Available<'a> {
    pub(super) ctx: &'a Context<'a>,
    pub(super) facts: &'a ServerFacts,
    pub(super) topology: &'a Topology,
    pub(super) upstream: &'a Upstream<'a>,
}
