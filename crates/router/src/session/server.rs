//! A connection to a server, and the statements that the router itself runs on it.

use std::io;

use super::handshake::Greeting;
use super::reports::Reports;
use super::response::{Expect, Response};
use super::stream::Stream;
use super::values::{Column, Row, Rows};
use super::wire::{self, Capabilities, ERR, ErrorPacket, MAX_PAYLOAD, ParseBuf, com, malformed};
use crate::connect::Connected;

const MAX_GREETING_BYTES: usize = 1024;

/// Identifies a connection on a server.
#[derive(Clone)]
pub(super) struct Location {
    /// The server's `host:port`.
    pub(super) address: String,
    pub(super) connection_id: u32,
}

/// A connection to a server whose greeting has been read.
pub(super) struct Server {
    pub(super) stream: Stream,
    /// `host:port`.
    pub(super) address: String,
    pub(super) greeting: Greeting,
}

/// The response to one of the router's commands.
pub(super) type Reply = Result<Rows, ErrorPacket>;

impl Server {
    /// Reads the greeting, or the error that the server sends instead.
    pub(super) async fn greeted((socket, address): Connected) -> io::Result<Result<Self, ErrorPacket>> {
        let mut stream = Stream::new(socket);
        let payload = stream.receive(MAX_GREETING_BYTES).await?;
        if payload.first() == Some(&ERR) {
            return Ok(Err(ErrorPacket(payload)));
        }

        let greeting = Greeting::parse(&payload).ok_or_else(|| malformed("greeting"))?;
        Ok(Ok(Self {
            stream,
            address,
            greeting,
        }))
    }

    pub(super) fn location(&self) -> Location {
        Location {
            address: self.address.clone(),
            connection_id: self.greeting.connection_id,
        }
    }

    /// Sends `commands` together and returns their replies, which must be small.
    pub(super) async fn run(
        &mut self,
        commands: &[Vec<u8>],
        capabilities: Capabilities,
        reports: &mut Reports,
    ) -> io::Result<Vec<Reply>> {
        self.stream.write(&frame_all(commands)).await?;

        let mut replies = Vec::new();
        for command in commands {
            match self.read_reply(Response::to(command, capabilities), reports).await {
                Ok(reply) => replies.push(reply),
                Err(error) => {
                    // The rest of this reply must not be mistaken for the answer to a client's command.
                    self.stream.socket.shutdown_write();
                    return Err(error);
                }
            }
        }
        Ok(replies)
    }

    /// Reads a whole response into memory. Fails if it has [`MAX_PAYLOAD`] bytes or more.
    async fn read_reply(&mut self, mut response: Response, reports: &mut Reports) -> io::Result<Reply> {
        let mut result = Rows::default();
        let mut bytes_left = MAX_PAYLOAD - 1;
        while response.expect != Expect::Nothing {
            let mut payload = self.stream.receive(bytes_left).await?;
            bytes_left -= payload.len();

            let this_packet = response.expect;
            let next_packet = response
                .process_packet(&mut payload, reports)
                .ok_or_else(|| malformed("response"))?;
            response.expect = next_packet;
            if response.outcome.error.is_some() {
                return Ok(Err(ErrorPacket(payload)));
            }
            if next_packet == Expect::Upload {
                return Err(malformed("response"));
            }

            match this_packet {
                Expect::Columns(_) => {
                    let column = parse_column(&payload).ok_or_else(|| malformed("column"))?;
                    result.columns.push(column);
                }
                // The guard excludes the packet that ends the rows.
                Expect::Rows if next_packet == Expect::Rows => {
                    let row = parse_row(&payload).ok_or_else(|| malformed("row"))?;
                    result.rows.push(row);
                }
                _ => {}
            }
        }

        result.outcome = response.outcome;
        Ok(Ok(result))
    }

    /// Ends the session without the server counting an aborted connection.
    pub(super) async fn quit(&mut self) -> io::Result<()> {
        let (packet, _next_sequence) = wire::frame(0, &[com::QUIT]);
        self.stream.write(&packet).await
    }
}

/// Returns the packets of all `commands`, each of which starts a new sequence.
fn frame_all(commands: &[Vec<u8>]) -> Vec<u8> {
    let mut batch = Vec::new();
    for command in commands {
        let (packets, _next_sequence) = wire::frame(0, command);
        batch.extend(packets);
    }
    batch
}

/// Parses the 12 bytes of fixed-length fields that end a column definition. Returns `None` if it is too short.
fn parse_column(payload: &[u8]) -> Option<Column> {
    let mut buf = ParseBuf(payload.last_chunk::<12>()?);
    let collation_id = buf.checked_eat_u16_le()?;
    let _max_length = buf.checked_eat_u32_le()?;
    let field_type = buf.checked_eat_u8()?;
    let flags = buf.checked_eat_u8()?;

    Some(Column {
        collation_id,
        field_type,
        flags,
    })
}

/// Parses a row of a text result. Returns `None` if it is malformed.
fn parse_row(payload: &[u8]) -> Option<Row> {
    const NULL: u8 = 0xfb;

    let mut buf = ParseBuf(payload);
    let mut row = Row::new();
    while let Some(&first) = buf.0.first() {
        if first == NULL {
            buf.skip(1);
            row.push(None);
        } else {
            let value = buf.checked_eat_lenenc_str()?;
            row.push(Some(value.to_vec()));
        }
    }
    Some(row)
}
