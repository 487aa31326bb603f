//! Reads what people type, and limits what they can make us read.

pub(crate) mod duration;
pub(crate) mod yaml;
