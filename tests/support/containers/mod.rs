//! Runs the containers' lifecycle without a container engine. Needs root.
//!
//! Each container is `container member` in namespaces of its own. The scripts in `image` stand in for the engine and
//! for the stock MySQL image.

mod application;
mod container;
mod deployment;
mod procedures;
mod secret;

pub use container::{Container, Fault};
pub use deployment::{Deployment, INITIAL_SQL, LIMIT};
pub use procedures::{change_passwords, load_dump, start_cluster};
pub use secret::Secret;
