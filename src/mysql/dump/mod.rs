//! Reads the output of `mysqldump` in the forms in which people keep it, and loads it into a server.

pub(crate) mod loader;
pub(crate) mod text;
