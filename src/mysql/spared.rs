//! Whom a fence leaves connected (`fencing.kill_connections`, `fencing.spare_users`).
//!
//! As a rule `offline_mode` ends the clients. It is left out where the operator spares some or all of them and read-only has come by itself, unless one of
//! these needs it:
//!
//! | hazard | rule |
//! | --- | --- |
//! | read-only lets the `XA COMMIT` of a branch through that was begun before | nobody stays where XA is in use but administrators (CONNECTION_ADMIN). That is asked once read-only is in force: no later branch can write |
//! | an agent that comes later finds the server read-only, takes that for an operator's, and nobody ever opens it (row P6) | whoever fences notes it in a file; where that does not stand `offline_mode` comes after all ([`super::fence::Fence::mark`]) |
//! | there are more clients than can be ended one by one in time | `offline_mode` after all |

use tokio::time::{Instant, timeout_at};

use super::blockers::{self, Session};
use super::connect::Line;
use super::control::end_sessions;
use super::fault::Fault;
use super::xa;

/// Who loses the connection in a fence that nothing holds up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Goes {
    /// Whomever `offline_mode` ends.
    All,
    /// All but `fencing.spare_users`.
    NotSpared,
    /// Nobody.
    Nobody,
}

impl Goes {
    /// As the file says.
    pub(super) fn by(kill_connections: bool, spare_users: &[String]) -> Self {
        match kill_connections {
            false => Self::Nobody,
            true if spare_users.is_empty() => Self::All,
            true => Self::NotSpared,
        }
    }

    /// On a server that is read-only: ends by `end` who is to go, one by one. Whether `offline_mode` can be left out.
    pub(super) async fn without_offline(self, hand: &mut Line, user: &str, spare: &[String], end: Instant) -> bool {
        let work = async {
            if self == Self::All || xa::is_used(hand).await? {
                return Ok(false);
            }
            if self == Self::NotSpared {
                let all = blockers::sessions(hand, end.saturating_duration_since(Instant::now())).await?;
                let clients = all.iter().filter(|session| !session.is_systems() && !is_spared(session, user, spare));
                let ids: Vec<u64> = clients.map(|session| session.id).collect();
                end_sessions(hand, ids).await?;
            }
            Ok::<bool, Fault>(true)
        };
        matches!(timeout_at(end, work).await, Ok(Ok(true)))
    }
}

/// Our own sessions and those of `spare`.
pub(super) fn is_spared(session: &Session, user: &str, spare: &[String]) -> bool {
    session.user == user || spare.contains(&session.user)
}
