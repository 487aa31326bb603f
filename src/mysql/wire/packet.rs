//! Packet framing with a memory budget, and bounds-checked field decoding.

use std::pin::Pin;
use std::task::{Context, Waker};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};

use super::Error;

pub(super) const OK: u8 = 0;
pub(super) const EOF: u8 = 0xfe;
const ERR: u8 = 0xff;
const NULL: u8 = 0xfb;
/// A payload of this length continues in the next packet.
pub(super) const MAX_PAYLOAD: usize = 0xff_ffff;
/// Approximate bytes of bookkeeping for each packet and value, so that empty ones use up the budget too.
const OVERHEAD: usize = 48;
/// `MYSQL_ERRMSG_SIZE`.
const MAX_MESSAGE: usize = 512;
const TRUNCATED: Error = Error::Protocol("truncated packet");

/// A byte stream to a server.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send + Sync {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + Sync> Stream for T {}

pub(super) struct Packets {
    pub(super) stream: BufReader<Box<dyn Stream>>,
    sequence: u8,
    /// Bytes left for the current exchange.
    budget: usize,
}

impl Packets {
    pub(super) fn new(stream: Box<dyn Stream>, budget: usize) -> Self {
        Self { stream: BufReader::new(stream), sequence: 0, budget }
    }

    /// Starts a command whose reply may use `budget` bytes.
    pub(super) fn begin(&mut self, budget: usize) {
        (self.sequence, self.budget) = (0, budget);
    }

    /// Takes memory from the budget before it is allocated.
    pub(super) fn charge(&mut self, bytes: usize, allocations: usize) -> Result<(), Error> {
        let left = self.budget.checked_sub(bytes + allocations * OVERHEAD);
        self.budget = left.ok_or(Error::Protocol("the reply is too large"))?;
        Ok(())
    }

    fn next_sequence(&mut self) -> u8 {
        let sequence = self.sequence;
        self.sequence = sequence.wrapping_add(1);
        sequence
    }

    /// Reads one payload. An error packet becomes [`Error::Server`].
    pub(super) async fn read(&mut self) -> Result<Vec<u8>, Error> {
        // Buffered reads do not yield. A flood of small packets must not starve timers and other tasks.
        tokio::task::coop::consume_budget().await;
        let mut payload = self.read_part().await?;
        let mut last_length = payload.len();
        while last_length == MAX_PAYLOAD {
            let part = self.read_part().await?;
            last_length = part.len();
            payload.extend(part);
        }
        let Some((&ERR, body)) = payload.split_first() else { return Ok(payload) };
        let mut fields = Fields(body);
        let code = u16::from_le_bytes(fields.array()?);
        if fields.0.starts_with(b"#") {
            let _sql_state = fields.take(6)?;
        }
        Err(Error::Server { code, message: printable(fields.0) })
    }

    async fn read_part(&mut self) -> Result<Vec<u8>, Error> {
        let mut header = [0; 4];
        self.stream.read_exact(&mut header).await?;
        let [length @ .., sequence] = header;
        if sequence != self.next_sequence() {
            return Err(Error::Protocol("packet out of order"));
        }
        let length = Fields(&length).integer(3)?;
        self.charge(length, 1)?;
        let mut part = vec![0; length];
        self.stream.read_exact(&mut part).await?;
        Ok(part)
    }

    pub(super) async fn write(&mut self, payload: &[u8]) -> Result<(), Error> {
        let terminator = payload.len().is_multiple_of(MAX_PAYLOAD).then_some([].as_slice());
        for part in payload.chunks(MAX_PAYLOAD).chain(terminator) {
            let [low, middle, high, ..] = part.len().to_le_bytes();
            let header = [low, middle, high, self.next_sequence()];
            self.stream.write_all(&[&header, part].concat()).await?;
        }
        Ok(self.stream.flush().await?)
    }

    /// Sends `COM_QUIT` if that does not block. Without it the server counts an aborted client.
    pub(super) fn try_quit(&mut self) {
        const COM_QUIT: [u8; 5] = [1, 0, 0, 0, 1];
        let _ = Pin::new(&mut self.stream).poll_write(&mut Context::from_waker(Waker::noop()), &COM_QUIT);
    }
}

/// Makes a server's text safe for logs, terminals and ZooKeeper records.
pub(super) fn printable(text: &[u8]) -> String {
    String::from_utf8_lossy(text.get(..MAX_MESSAGE).unwrap_or(text)).replace(char::is_control, " ")
}

/// The unread rest of a payload.
pub(super) struct Fields<'a>(pub(super) &'a [u8]);

impl<'a> Fields<'a> {
    pub(super) fn take(&mut self, length: usize) -> Result<&'a [u8], Error> {
        self.0.split_off(..length).ok_or(TRUNCATED)
    }

    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        self.take(N)?.try_into().map_err(|_| TRUNCATED)
    }

    /// Reads a little-endian integer of `width` bytes.
    pub(super) fn integer(&mut self, width: usize) -> Result<usize, Error> {
        Ok(self.take(width)?.iter().rev().fold(0, |value, byte| (value << 8) | usize::from(*byte)))
    }

    /// Reads a length-encoded integer.
    pub(super) fn length(&mut self) -> Result<usize, Error> {
        match self.array()? {
            [0xfc] => self.integer(2),
            [0xfd] => self.integer(3),
            [0xfe] => self.integer(8),
            [NULL | ERR] => Err(Error::Protocol("invalid length")),
            [length] => Ok(length.into()),
        }
    }

    /// Reads a length-encoded string.
    pub(super) fn string(&mut self) -> Result<&'a [u8], Error> {
        let length = self.length()?;
        self.take(length)
    }

    /// Reads a length-encoded string or NULL.
    pub(super) fn nullable(&mut self) -> Result<Option<&'a [u8]>, Error> {
        if self.0.starts_with(&[NULL]) { self.take(1).map(|_| None) } else { self.string().map(Some) }
    }

    /// Reads a NUL-terminated string.
    pub(super) fn terminated(&mut self) -> Result<&'a [u8], Error> {
        let text = self.take(self.0.iter().position(|byte| *byte == 0).ok_or(TRUNCATED)?)?;
        self.take(1)?;
        Ok(text)
    }
}
