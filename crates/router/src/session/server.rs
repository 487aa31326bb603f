//! A connection to a server, and the statements that the router itself runs on it.

use std::io;

use super::handshake::Greeting;
use super::reports::Reports;
use super::response::{Expect, Response};
use super::stream::Stream;
use super::values::{Column, Row, Rows};
use super::wire::{self, Capabilities, ERR, ErrorPacket, MAX_PAYLOAD, ParseBuf, com, malformed};
use crate::connect::Connected;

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
        let payload = stream.receive(1024).await?;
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

    /// Sends `commands` together and returns their replies, which must be small.
    pub(super) async fn run(
        &mut self,
        commands: &[Vec<u8>],
        capabilities: Capabilities,
        reports: &mut Reports,
    ) -> io::Result<Vec<Reply>> {
        self.stream
            .write(
                &commands
                    .iter()
                    .flat_map(|command| wire::frame(0, command).0)
                    .collect::<Vec<_>>(),
            )
            .await?;
        let mut replies = Vec::new();
        for command in commands {
            // The rest of a reply must not pass for the answer to a client's command.
            let reply = self.reply(Response::to(command, capabilities), reports).await;
            replies.push(reply.inspect_err(|_| self.stream.socket.shutdown_write())?);
        }
        Ok(replies)
    }

    async fn reply(&mut self, mut response: Response, reports: &mut Reports) -> io::Result<Reply> {
        let (mut result, mut budget) = (Rows::default(), MAX_PAYLOAD - 1);
        while response.expect != Expect::Nothing {
            let (mut payload, was) = (self.stream.receive(budget).await?, response.expect);
            budget -= payload.len();
            response.expect = response
                .next(&mut payload, reports)
                .ok_or_else(|| malformed("response"))?;
            match (was, response.expect) {
                _ if response.outcome.error.is_some() => return Ok(Err(ErrorPacket(payload))),
                (_, Expect::Upload) => return Err(malformed("response")),
                (Expect::Columns(_), _) => result
                    .columns
                    .push(column(&payload).ok_or_else(|| malformed("column"))?),
                (Expect::Rows, Expect::Rows) => result.rows.push(row(&payload).ok_or_else(|| malformed("row"))?),
                _ => {}
            }
        }
        Ok(Ok(Rows {
            outcome: response.outcome,
            ..result
        }))
    }

    /// Ends the session without the server counting an aborted connection.
    pub(super) async fn quit(&mut self) -> io::Result<()> {
        self.stream.write(&wire::frame(0, &[com::QUIT]).0).await
    }
}

/// Returns the collation, type and flags of a column definition, which ends with fields of fixed length.
fn column(payload: &[u8]) -> Option<Column> {
    payload
        .last_chunk()
        .map(|&[low, high, _, _, _, _, kind, flags, _, _, _, _]| (u16::from_le_bytes([low, high]), kind, flags))
}

fn row(payload: &[u8]) -> Option<Row> {
    const NULL: u8 = 0xfb;
    let (mut buf, mut row) = (ParseBuf(payload), Row::new());
    while let Some(&first) = buf.0.first() {
        row.push(match first {
            NULL => buf.checked_eat_u8().and(None),
            _ => Some(buf.checked_eat_lenenc_str()?.to_vec()),
        });
    }
    Some(row)
}
