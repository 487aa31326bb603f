//! Reads one binary log through the server, which alone has the key of an encrypted one. Nothing reaches the disk.

use std::io::{self, Cursor, Read, Seek, SeekFrom};

use futures_util::StreamExt;
use mysql_async::BinlogStream;
use mysql_async::binlog::{BinlogVersion, EventType};
use tokio::runtime::Handle;

use super::logs::{has_wrong_checksum, open_stream, start_of, start_offset, timed};
use crate::mysql::connection::Target;

/// The first bytes of a binary log, which the server does not send.
const MAGIC: &[u8] = b"\xfebin";

/// The bytes that a binary log would have without encryption. It goes on into the next file, so the reader must know
/// the length. Use it on a blocking thread of the runtime.
pub(crate) struct Download {
    target: Target,
    file: String,
    /// The stream and the server's address, from the first event on.
    stream: Option<(BinlogStream, String)>,
    event: Cursor<Vec<u8>>,
    position: u64,
}

impl Download {
    pub(crate) fn new(target: Target, file: String) -> Self {
        Self {
            target,
            file,
            stream: None,
            event: Cursor::new(MAGIC.to_vec()),
            position: 0,
        }
    }

    /// Returns the event at the present position, which is empty at the end of the logs.
    async fn next_event(&mut self) -> io::Result<Vec<u8>> {
        let (stream, at) = match &mut self.stream {
            Some(open) => open,
            closed => {
                let opened = open_stream(&self.target, &start_of(&self.file)).await;
                closed.insert(opened.map_err(io::Error::other)?)
            }
        };

        let mut bytes = Vec::new();
        while let Some(event) = timed(at, async { stream.next().await.transpose() })
            .await
            .map_err(io::Error::other)?
        {
            // The server adds events that are not in the file, and the driver those that it has unpacked.
            let is_next_in_file = start_offset(&event) == self.position & u64::from(u32::MAX);
            if event.header().log_pos() == 0 || !is_next_in_file {
                continue;
            }

            // Writing an event computes a new checksum.
            let is_header = event.header().event_type() == Ok(EventType::FORMAT_DESCRIPTION_EVENT);
            if !is_header && has_wrong_checksum(&event) {
                return Err(io::Error::other(format!(
                    "checksum mismatch at offset {}",
                    self.position
                )));
            }
            event.write(BinlogVersion::Version4, &mut bytes)?;
            break;
        }
        Ok(bytes)
    }
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.event.position() == self.event.get_ref().len() as u64 {
            self.event = Cursor::new(Handle::current().block_on(self.next_event())?);
        }

        let count = self.event.read(buffer)?;
        self.position += count as u64;
        Ok(count)
    }
}

impl Seek for Download {
    /// Skips forward. To go back, it closes the connection and starts again.
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let SeekFrom::Start(offset) = to else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        if offset < self.position {
            *self = Self::new(self.target.clone(), self.file.clone());
        }

        let distance = offset - self.position;
        io::copy(&mut self.take(distance), &mut io::sink())?;
        Ok(self.position)
    }
}
