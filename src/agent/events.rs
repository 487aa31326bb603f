//! On the primary: which scheduled events are off is noted for the next one, and those are enabled that could not be when it was opened
//! ([`crate::mysql::events`]).

use std::time::Duration;

use tokio::time::sleep;
use tracing::debug;

use super::shared::Shared;
use crate::mysql::connect::{Line, Target};
use crate::mysql::events::{enable, note_disabled};

/// How often it is looked at.
const LOOK: Duration = Duration::from_secs(1);
/// One look's limit.
const LIMIT: Duration = Duration::from_secs(2);
/// How long it rests where it has failed: as a rule a commit of it waits for its acknowledgement.
const AGAIN: Duration = Duration::from_secs(10);

/// Runs until the program ends. A task of its own, since what it writes may have to wait as long as any commit.
pub async fn note_events(shared: Shared, target: Target, schema: String) {
    let mut line = Line::new(target.clone());
    let (mut left, mut refused) = (false, false);
    loop {
        sleep(LOOK).await;
        let writes = shared.decision.borrow().as_ref().filter(|it| it.heartbeat_write).map(|it| it.epoch);
        let Some(epoch) = writes else {
            (left, refused) = (false, false);
            continue;
        };
        match note_disabled(&mut line, &schema, LIMIT).await {
            // The opening itself may be about it still.
            Ok(true) if !left => {
                left = true;
                sleep(AGAIN).await;
            }
            // On a set that was adopted as it stood they have been off for as long as nobody missed them.
            Ok(true) if !refused && epoch > 1 => {
                // Said once: what the server refuses a person has to do.
                refused = !enable(target.clone(), schema.clone()).await;
                sleep(AGAIN).await;
            }
            Ok(true) => {}
            Ok(false) => (left, refused) = (false, false),
            Err(fault) => {
                debug!(%fault, "cannot record which scheduled events are disabled");
                sleep(AGAIN).await;
            }
        }
    }
}
