//! A connection to a server, and the statements that the router itself runs on it.

use std::io;

use super::handshake::Greeting;
use super::response::{Expect, Outcome, Response};
use super::stream::Stream;
use super::values::{Row, Rows};
use super::wire::{self, Capabilities, ERR, ErrorPacket, MAX_PAYLOAD, ParseBuf, com, malformed};
use crate::socket::Socket;

pub(super) struct Server {
    pub(super) stream: Stream,
    /// `host:port`.
    pub(super) address: String,
    pub(super) greeting: Greeting,
}

/// The response to one of the router's commands.
pub(super) type Reply = Result<(Rows, Outcome), ErrorPacket>;

impl Server {
    /// Reads the greeting, or the error that the server sends instead.
    pub(super) async fn greeted(socket: Socket, address: String) -> io::Result<Result<Self, ErrorPacket>> {
        let mut stream = Stream::new(socket);
        let payload = stream.receive(1024).await?;
        if payload.first() == Some(&ERR) {
            return Ok(Err(ErrorPacket(payload)));
        }
        let greeting = Greeting::parse(&payload).ok_or_else(|| malformed("greeting"))?;
        Ok(Ok(Self { stream, address, greeting }))
    }

    /// Sends `commands` together and returns their replies, which must be small.
    pub(super) async fn run(&mut self, commands: &[Vec<u8>], capabilities: Capabilities) -> io::Result<Vec<Reply>> {
        let mut packets = Vec::new();
        for command in commands {
            wire::frame(&mut packets, 0, command);
        }
        self.stream.write(&packets).await?;
        let mut replies = Vec::new();
        for command in commands {
            replies.push(self.reply(Response::to(command, capabilities)).await?);
        }
        Ok(replies)
    }

    async fn reply(&mut self, mut response: Response) -> io::Result<Reply> {
        let (mut result, mut budget) = (Rows::default(), 4 * MAX_PAYLOAD);
        while response.expect != Expect::Nothing {
            let mut payload = self.stream.receive(budget).await?;
            let (length, was) = (payload.len(), response.expect);
            budget -= length;
            response.expect = response.next(&mut payload, length).ok_or_else(|| malformed("response"))?;
            match (was, response.expect) {
                _ if response.outcome.error.is_some() => return Ok(Err(ErrorPacket(payload))),
                (_, Expect::Upload) => return Err(malformed("response")),
                (Expect::Columns(_), _) => result.columns.push(column(&payload).ok_or_else(|| malformed("column"))?),
                (Expect::Rows, Expect::Rows) => result.rows.push(row(&payload).ok_or_else(|| malformed("row"))?),
                _ => {}
            }
        }
        Ok(Ok((result, response.outcome)))
    }

    /// Ends the session without the server counting an aborted connection.
    pub(super) async fn quit(&mut self) {
        self.stream.sequence = 0;
        let _ = self.stream.send(&[com::QUIT]).await;
    }
}

/// Returns the type and flags of a column definition.
fn column(payload: &[u8]) -> Option<(u8, u16)> {
    let mut buf = ParseBuf(payload);
    for _name in 0..6 {
        buf.checked_eat_lenenc_str()?;
    }
    buf.checked_eat(7)?;
    Some((buf.checked_eat_u8()?, buf.checked_eat_u16_le()?))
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
