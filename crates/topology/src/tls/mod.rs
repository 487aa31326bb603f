//! Loads TLS certificates and diagnoses failed handshakes.
//!
//! The connections that carry data are made by the ZooKeeper session and the MySQL client.
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`files`] | Reads the `zookeeper.tls` and `mysql.tls` files for each connection. |
//! | [`diagnosis`] | Turns a handshake error into a message with a hint. |
//! | [`probe`] | Repeats a failed handshake to find the cause. |

pub mod diagnosis;
pub mod files;
pub mod probe;
