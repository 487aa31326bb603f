//! Reads SQL files that may be compressed.

use std::io::{self, BufReader, Cursor, Read};

use flate2::bufread::MultiGzDecoder;

const MAGIC_BYTES: u64 = 4;
/// The largest window of `zstd --long`, 2 GiB.
const MAX_WINDOW_LOG: u32 = 31;

/// Returns a reader of the text in `input`, which is plain, gzip or zstd. The magic number tells which.
pub(crate) fn decompressed<'a>(mut input: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut magic = Vec::new();
    input.by_ref().take(MAGIC_BYTES).read_to_end(&mut magic)?;
    let raw = BufReader::new(Cursor::new(magic.clone()).chain(input));

    Ok(match magic[..] {
        [0x1f, 0x8b, ..] => Box::new(MultiGzDecoder::new(raw)),
        // A zstd file begins with a data frame or a skippable frame.
        [0x28, 0xb5, 0x2f, 0xfd] | [0x50, 0x2a, 0x4d, 0x18] => {
            let mut decoder = zstd::Decoder::with_buffer(raw)?;
            decoder.window_log_max(MAX_WINDOW_LOG)?;
            Box::new(decoder)
        }
        _ => Box::new(raw),
    })
}
