//! The MySQL error codes that the router sends or tests for.

pub(crate) const TOO_MANY_CONNECTIONS: u16 = 1040;
pub(super) const BAD_HANDSHAKE: u16 = 1043;
pub(super) const UNKNOWN_COMMAND: u16 = 1047;
pub(super) const TABLE_EXISTS: u16 = 1050;
pub(super) const SERVER_SHUTDOWN: u16 = 1053;
pub(super) const SYNTAX_ERROR: u16 = 1064;
pub(super) const PACKET_TOO_LARGE: u16 = 1153;
pub(super) const UNKNOWN_SYSTEM_VARIABLE: u16 = 1193;
pub(super) const UNSUPPORTED_AUTH_PLUGIN: u16 = 1251;
pub(super) const OPTION_PREVENTS_STATEMENT: u16 = 1290;
pub(super) const NO_OPEN_CURSOR: u16 = 1421;
pub(crate) const CANNOT_CONNECT: u16 = 2003;
