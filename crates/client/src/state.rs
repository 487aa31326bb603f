//! Server states as clients see them.

use std::fmt;

use mysql_ha_topology::model::records::MemberState;

/// Whether a server accepts reads and writes, according to `topology`.
///
/// ```
/// use mysql_ha_client::DsState;
///
/// assert!(DsState::ReadWrite.is_writable() && DsState::ReadWrite.is_readable());
/// assert!(DsState::Read.is_available() && !DsState::Read.is_writable());
/// assert!(!DsState::Na.is_available());
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DsState {
    /// A replica that can be read from.
    Read,
    /// Writable, but should not be read from.
    Write,
    /// The primary: reads and writes.
    ReadWrite,
    /// Not available.
    Na,
}

impl DsState {
    /// Whether it can be used for anything.
    #[must_use]
    pub fn is_available(self) -> bool {
        self != Self::Na
    }

    /// Whether it can be read from.
    #[must_use]
    pub fn is_readable(self) -> bool {
        matches!(self, Self::Read | Self::ReadWrite)
    }

    /// Whether it is writable.
    #[must_use]
    pub fn is_writable(self) -> bool {
        matches!(self, Self::Write | Self::ReadWrite)
    }

    pub(super) fn of(state: MemberState) -> Self {
        match state {
            MemberState::Read => Self::Read,
            MemberState::Write => Self::Write,
            MemberState::ReadWrite => Self::ReadWrite,
            MemberState::Na => Self::Na,
        }
    }
}

impl fmt::Display for DsState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "READ",
            Self::Write => "WRITE",
            Self::ReadWrite => "READ_WRITE",
            Self::Na => "NA",
        })
    }
}
