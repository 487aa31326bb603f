//! Lets the agent and the guard accept each other's proof of containment.
//!
//! Both fence at once, and compete for the processor. A proof is a fact about the server, whoever obtained it
//! (`docs/internals/hazards.md#40-busy-containment`).

use std::path::PathBuf;

use mysql_ha_core::model::time::Moment;

use crate::os::clock;
use crate::os::files::background_io::BackgroundIo;
use crate::os::files::presence;
use crate::os::mysqld::process::Mysqld;

/// The file that says when a mysqld was last proven to be contained.
#[derive(Debug)]
pub struct SharedProof {
    path: PathBuf,
    boot_id: String,
    reader: BackgroundIo<Option<String>>,
    writer: BackgroundIo<()>,
}

impl SharedProof {
    /// `path` need not exist.
    pub fn new(path: PathBuf, boot_id: &str) -> Self {
        Self {
            path,
            boot_id: boot_id.to_owned(),
            reader: BackgroundIo::default(),
            writer: BackgroundIo::default(),
        }
    }

    /// Records that `mysqld` is contained now. If that fails, the other fence needs its own proof.
    pub(super) async fn publish(&mut self, mysqld: &Mysqld) {
        let path = self.path.clone();
        let line = format!("{} {}", mysqld.incarnation(&self.boot_id), clock::now().0);
        self.writer.run(move || drop(presence::write_line(&path, &line))).await;
    }

    /// Returns when `mysqld` was last proven to be contained, if that is on record.
    pub(super) async fn proven_at(&mut self, mysqld: &Mysqld) -> Option<Moment> {
        let path = self.path.clone();
        let line = self.reader.run(move || presence::line(&path)).await??;

        let (incarnation, at) = line.split_once(' ')?;
        if incarnation != mysqld.incarnation(&self.boot_id) {
            return None;
        }
        at.parse().ok().map(Moment)
    }
}
