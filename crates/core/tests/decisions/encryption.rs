//! Turning TLS on for a channel in clear text.

use fixtures::world::{World, names, replica};
use mysql_ha_core::model::action::MysqlKind;
use mysql_ha_core::model::records::{Rehearsal, Rehearsals, SourceState};

use super::eligibility::later;

fn in_clear_text(without_tls: &str) -> World {
    replica().with(|w| {
        w.channel().lacks_tls_options = true;
        for name in ["db1", "db2", "db3"] {
            w.agent(name).rehearsals = Some(Rehearsals {
                source: SourceState {
                    compression: "uncompressed".into(),
                    offers_tls: name != without_tls,
                    ..SourceState::default()
                },
                results: [("db1".to_owned(), Rehearsal::Passed)].into(),
            });
        }
    })
}

fn encrypts(world: &mut World) -> bool {
    names(&world.step()).contains(&"EncryptChannel".to_owned())
}

#[test]
fn every_possible_source_must_offer_tls() {
    assert!(encrypts(&mut in_clear_text("none")));
    assert!(!encrypts(&mut in_clear_text("db1")));
    assert!(!encrypts(&mut in_clear_text("db3")));
}

#[test]
fn the_owner_can_ask_for_clear_text() {
    let mut world = in_clear_text("none").with(|w| w.view.config.encrypts_replication = false);
    assert!(!encrypts(&mut world));
}

#[test]
fn a_failure_is_not_repeated_at_once() {
    let mut world = in_clear_text("none");
    world.failed(MysqlKind::EncryptChannel, "no common cipher", world.now, true);
    later(&mut world, 600);
    assert!(!encrypts(&mut world));
}
