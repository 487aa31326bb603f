//! The subcommands. `handover` is part of [`promote`].

pub(super) mod config_test;
pub(super) mod documents;
pub(super) mod fence;
pub(super) mod leave;
pub(super) mod maintenance;
pub(super) mod pause;
pub(super) mod preremove;
pub(super) mod prestart;
pub(super) mod prestop;
pub(super) mod promote;
pub(super) mod remove;
pub(super) mod status;
