//! `decrypt`: prints an encrypted file of saved data.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use crate::os::files::encrypted::{Decrypted, Key};
use crate::os::runtime::exit::{Exit, SubcommandError, usage};
use mysql_ha_core::model::message::Message;

/// Writes the content of `file` to standard output.
pub(super) fn decrypt(file: &Path, key_file: &Path) -> Result<(), SubcommandError> {
    let hint = "use archive_key_file of the host that has saved the file; --key-file names a copy";
    let cannot_decrypt = |error: io::Error| Message::new(format!("cannot decrypt {}: {error}", file.display()));

    let key = Key::read(key_file).map_err(|error| {
        usage(Message::new(format!("cannot read the key {}: {error}", key_file.display())).with_hint(hint))
    })?;
    let content = File::open(file).and_then(|file| Decrypted::new(file, &key));
    let mut content = content.map_err(|error| usage(cannot_decrypt(error)))?;

    let mut stdout = io::stdout().lock();
    match io::copy(&mut content, &mut stdout).and_then(|_| stdout.flush()) {
        // As after `| head`.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        Err(error) => Err(SubcommandError::new(Exit::No, cannot_decrypt(error))),
        Ok(()) => Ok(()),
    }
}
