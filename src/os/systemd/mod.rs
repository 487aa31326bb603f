//! Notifies systemd, and controls mysqld's unit.

pub(crate) mod notify;
pub(crate) mod systemctl;
