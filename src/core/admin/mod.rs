//! The decisions of the `promote`, `leave` and `remove` subcommands.

pub mod membership;
pub mod promote;
