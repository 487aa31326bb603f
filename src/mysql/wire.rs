//! A minimal MySQL client that treats the server as untrusted: login and text queries, nothing else.
//!
//! The agent connects to addresses that it reads from ZooKeeper, so any reply must end in a result or an error.
//! `mysql_async` 0.37 cannot guarantee that, even with panics caught: it allocates for any announced column count,
//! which aborts the process, and blocks a thread on an RSA key of any size.
//!
//! Memory is bounded here. Time is bounded by the caller ([`super::connect`]).
//! Packet layouts: MySQL source documentation, "Client/Server Protocol".

#![deny(clippy::indexing_slicing, clippy::expect_used, clippy::panic)]

mod login;
mod packet;

use std::io;
use std::sync::Arc;

pub use login::Transport;
pub use packet::Stream;
use packet::{EOF, Fields, MAX_PAYLOAD, OK, Packets};

/// Memory for the reply to one query, in bytes.
const MAX_REPLY: usize = 64 << 20;
/// MySQL's limit for the columns of a table.
const MAX_COLUMNS: usize = 4096;
const COM_QUERY: u8 = 3;
const LOCAL_INFILE: u8 = 0xfb;
const SERVER_MORE_RESULTS_EXISTS: usize = 8;

/// Why a login or query failed. A client stays usable only after [`Error::Server`].
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The server sent an error packet.
    #[error("error {code}: {message}")]
    Server {
        /// MySQL's error number.
        code: u16,
        /// The message, without control characters and of limited length.
        message: String,
    },
    /// The socket or TLS failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// TLS is required and the server does not offer it.
    #[error("the server does not offer TLS")]
    NoTls,
    /// The server asked for this unsupported authentication plugin.
    #[error("unsupported authentication plugin {0}")]
    AuthPlugin(String),
    /// The reply is malformed, too large or not allowed.
    #[error("protocol error: {0}")]
    Protocol(&'static str),
}

/// One row of a text result set.
#[derive(Debug)]
pub struct Row {
    columns: Arc<[String]>,
    values: Vec<Option<Vec<u8>>>,
}

impl Row {
    /// Returns the value of the named column, or `None` if it is NULL or missing.
    #[must_use]
    pub fn get(&self, column: &str) -> Option<&[u8]> {
        self.values.get(self.columns.iter().position(|name| name == column)?)?.as_deref()
    }

    /// Returns the value of the first column, or `None` if it is NULL.
    #[must_use]
    pub fn first(&self) -> Option<&[u8]> {
        self.values.first()?.as_deref()
    }
}

/// An authenticated connection. Dropping it closes the socket immediately.
pub struct Client {
    packets: Packets,
    id: u32,
    /// False while a reply is outstanding.
    idle: bool,
}

impl Client {
    /// Returns the server's connection ID.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.id
    }

    /// Runs one or more statements and returns the rows of the first. Drop the client if this call is cancelled.
    ///
    /// # Errors
    /// A statement failed, the connection broke, or the reply is malformed or needs more than 64 MiB.
    pub async fn query(&mut self, sql: impl AsRef<[u8]>) -> Result<Vec<Row>, Error> {
        self.idle = false;
        self.packets.begin(MAX_REPLY);
        self.packets.write(&[&[COM_QUERY], sql.as_ref()].concat()).await?;
        let reply = self.read_reply().await;
        self.idle = matches!(reply, Ok(_) | Err(Error::Server { .. }));
        reply
    }

    async fn read_reply(&mut self) -> Result<Vec<Row>, Error> {
        let (rows, mut more) = self.read_result().await?;
        while more {
            (_, more) = self.read_result().await?;
        }
        Ok(rows)
    }

    /// Returns the rows of one result, and whether another result follows.
    async fn read_result(&mut self) -> Result<(Vec<Row>, bool), Error> {
        let header = self.packets.read().await?;
        let columns = match header.split_first() {
            Some((&OK, rest)) => return Ok((Vec::new(), more_results(rest)?)),
            Some((&LOCAL_INFILE, _)) => return Err(Error::Protocol("the server asked for a local file")),
            _ => self.read_columns(Fields(&header).length()?).await?,
        };
        let mut rows = Vec::new();
        loop {
            let packet = self.packets.read().await?;
            // A row starts with the same byte only if its first value fills a whole packet.
            if let Some((&EOF, rest)) = packet.split_first()
                && packet.len() < MAX_PAYLOAD
            {
                return Ok((rows, more_results(rest)?));
            }
            self.packets.charge(0, columns.len())?;
            let mut fields = Fields(&packet);
            let values = columns.iter().map(|_| Ok(fields.nullable()?.map(<[u8]>::to_vec)));
            rows.push(Row { values: values.collect::<Result<_, Error>>()?, columns: columns.clone() });
        }
    }

    async fn read_columns(&mut self, count: usize) -> Result<Arc<[String]>, Error> {
        if !(1..=MAX_COLUMNS).contains(&count) {
            return Err(Error::Protocol("invalid column count"));
        }
        let mut names = Vec::new();
        for _ in 0..count {
            let packet = self.packets.read().await?;
            let mut fields = Fields(&packet);
            // Catalog, schema, table alias and table precede the name.
            for _ in 0..4 {
                fields.string()?;
            }
            names.push(packet::printable(fields.string()?));
        }
        Ok(names.into())
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        if self.idle {
            self.packets.try_quit();
        }
    }
}

/// Reads the status flags from the body of an OK packet.
fn more_results(body: &[u8]) -> Result<bool, Error> {
    let mut fields = Fields(body);
    let (_affected_rows, _last_insert_id) = (fields.length()?, fields.length()?);
    Ok(fields.integer(2)? & SERVER_MORE_RESULTS_EXISTS != 0)
}
