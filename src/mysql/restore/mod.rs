//! The statements of `restore`.

pub(crate) mod compressed;
pub(crate) mod download;
pub(crate) mod logs;
pub(crate) mod objects;
pub(crate) mod server;
