//! TLS: the files that an operator names, and what is wrong where a connection does not come about.
//!
//! What lives here: reading certificates and keys, checking them, and the words for each way in which they fail. What may
//! not: connections that carry anything, which the client crates make (`src/zookeeper`, `src/mysql`), and decisions.
//!
//! | module | holds |
//! | --- | --- |
//! | [`files`] | the files of `zookeeper.tls` and `mysql.tls`, read anew for each connection |
//! | [`words`] | a failed handshake in words, with the mend |
//! | [`probe`] | a handshake of our own, to find out why somebody else's failed |

pub mod files;
pub mod probe;
pub mod words;
