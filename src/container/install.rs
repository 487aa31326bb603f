//! `container install`: copies this program and its entry point into a volume that the stock MySQL image mounts.

use std::fs;
use std::path::Path;

use super::files::{self, cannot};
use mysql_ha_core::model::message::Message;

/// Copies every file in this program's directory, which may include the operator's hooks.
pub(crate) fn install(directory: &Path) -> Result<(), Message> {
    for file in files::list(files::program()?.with_file_name(""))? {
        // Running containers may start the program at any moment.
        let temporary = directory.join(".mysql-ha-install.tmp");
        let destination = directory.join(files::name_of(&file));
        fs::copy(&file, &temporary).map_err(cannot("write", &destination))?;
        fs::rename(&temporary, &destination).map_err(cannot("write", &destination))?;
    }
    Ok(())
}
