//! Our files in `run_dir`, their permissions, and I/O that must not block.

pub(crate) mod background_io;
mod checksum;
pub(crate) mod compression;
pub(crate) mod directory;
pub mod encrypted;
pub(crate) mod errors;
pub mod lease_file;
pub mod presence;
pub(crate) mod private;
