//! Sessions that move to another server (`route.keep_sessions`, `docs/reference/sessions.md`).
//!
//! | Without I/O | Purpose |
//! | --- | --- |
//! | `wire`, `error_code`, `handshake`, `tls` | Packets. |
//! | `response` | Finds the end of a response. |
//! | `reports`, `sql`, `tracker` | Follow what the client does to its session. |
//! | `counters`, `state`, `values`, `end` | Decide whether it can move, and how. |
//!
//! | With I/O | Purpose |
//! | --- | --- |
//! | `stream`, `server` | Connections. |
//! | `security`, `login`, `registry` | Keys, logins and connection ids. |
//! | `link` | A session's server connection: reads its state and moves it. |
//! | `accept` | Starts a session: logs a client in to its server. |
//! | `forward` | Streams a response to the client. |
//! | `driver` | Forwards commands, and decides when to move. |
//!
//! **Invariant:** a command that may have had an effect is never sent again. A session moves only between two commands.

mod accept;
mod counters;
mod driver;
mod end;
pub(crate) mod error_code;
mod forward;
mod handshake;
mod link;
mod login;
mod registry;
mod reports;
mod response;
mod security;
mod server;
mod sql;
mod state;
mod stream;
#[cfg(test)]
mod tests;
mod tls;
mod tracker;
mod values;
mod wire;

pub(crate) use driver::serve;
pub(crate) use end::Reason;
pub(crate) use link::Route;
pub use registry::Sessions;
pub use security::SessionOptions;
pub(crate) use wire::{ERR, frame};
