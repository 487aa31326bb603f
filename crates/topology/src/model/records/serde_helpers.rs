//! Functions that the records name in their `serde` attributes.

use serde::Deserialize;

pub(super) fn is_zero<N: Copy + Into<u64>>(number: &N) -> bool {
    (*number).into() == 0
}

pub(super) fn is_false(flag: &bool) -> bool {
    !*flag
}

/// Reads an epoch or sequence number. Values above `i64::MAX` are rejected, so incrementing one cannot overflow.
pub(super) fn counter<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    u64::try_from(i64::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}
