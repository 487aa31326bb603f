//! Tests of single components against real servers and systemd's interfaces.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod guard;
mod hooks;
mod mysql;
mod systemd;
mod zookeeper;
