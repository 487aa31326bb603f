//! The decisions of the `promote`, `leave` and `remove` subcommands.

pub(crate) mod membership;
pub(crate) mod promote;
