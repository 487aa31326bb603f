//! Fences the local server: within a time budget, or before a clean shutdown.
//!
//! [`fence`] holds the connections. `escalate` and `stop` are the two procedures. Both first try the steps that use SQL
//! (`sql_steps`), and kill mysqld as a last resort (`kill_process`).

mod attempt;
pub(crate) mod containment;
mod escalate;
pub mod fence;
mod kill_process;
mod report;
mod shared_proof;
mod sql_steps;
pub(crate) mod stop;
