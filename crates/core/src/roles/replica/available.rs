//! What every phase of a replica starts from.

use super::cascade::Upstream;
use crate::context::Context;
use crate::model::facts::{Channel, IoThread, ServerFacts};
use crate::model::records::Topology;

/// The local server while it answers, and the server that it should replicate from.
#[derive(Clone, Copy)]
pub(super) struct Available<'a> {
    pub(super) ctx: &'a Context<'a>,
    pub(super) facts: &'a ServerFacts,
    pub(super) topology: &'a Topology,
    pub(super) upstream: &'a Upstream<'a>,
}

impl<'a> Available<'a> {
    /// Returns the replication channel, if it has the right source.
    pub(super) fn upstream_channel(self) -> Option<&'a Channel> {
        let channel = self.facts.channel.as_ref();
        channel.filter(|channel| channel.source == self.upstream.address)
    }

    /// Returns whether the IO thread is started, and has the right source.
    pub(super) fn is_receiving(self) -> bool {
        self.upstream_channel()
            .is_some_and(|channel| channel.io != IoThread::No)
    }
}
