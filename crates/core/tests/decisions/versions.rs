//! Linked sites during an upgrade (`docs/internals/standby.md#mixed-versions`).

use std::time::Duration;

use fixtures::world::{NOW, World, primary, promoted, request};
use mysql_ha_core::model::link::{Link, LinkReport};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::{Progress, SwitchoverRequest};
use mysql_ha_core::model::remote::RemoteView;
use mysql_ha_core::model::rule::Rule;
use mysql_ha_core::standby::versions;

use crate::standby::{leader, link};

/// Gives the agent on db3 this `version`, or stops it.
fn set_version(world: &mut World, version: Option<&str>) {
    let agents = &mut world.view.snapshot.agents;
    if let Some(version) = version {
        agents.get_mut("db3").unwrap().record.agent_version = version.into();
    } else {
        agents.remove("db3");
    }
}

/// Returns a reading of the other site, which reports no obstacle. One of its agents has `version`.
fn other_site(side: Link, version: Option<&str>) -> RemoteView {
    let mut site = primary();
    site.topology().link = Some(side);
    set_version(&mut site, version);

    let head = site.view.snapshot.agents.get_mut("db1").unwrap();
    head.first_seen = NOW;
    head.record.link = Some(LinkReport::default());
    RemoteView::of_cluster(&site.view.snapshot, NOW).unwrap()
}

/// Returns whether a primary has a grace period after it has lost contact with the other site.
fn has_grace(own: Link, last_reading: RemoteView) -> bool {
    let mut world = primary();
    world.topology().link = Some(own);
    world.view.server.remote = last_reading;
    world.view.server.remote.read_at = Some(NOW - Duration::from_secs(10));
    !world.step().standby_grace.unwrap().is_zero()
}

#[test]
fn a_source_has_no_grace_period_unless_every_standby_agent_would_wait() {
    for (was_outdated, version, expected) in [
        (false, Some("0.3.0"), false),
        (true, Some("0.4.0"), true),
        (true, Some("0.10.0"), true),
        (true, None, false),
        (false, None, true),
    ] {
        let mut own = link(1, false);
        own.remote_outdated = was_outdated;
        assert_eq!(has_grace(own.clone(), RemoteView::default()), !was_outdated);

        let standby = other_site(link(1, true), version);
        assert_eq!(has_grace(own, standby), expected, "{was_outdated} {version:?}");
    }
}

#[test]
fn a_promoted_standby_does_not_wait_for_its_older_source() {
    let mut own = link(1, true);
    own.remote_outdated = true;

    for last_reading in [RemoteView::default(), other_site(link(1, false), Some("0.3.0"))] {
        assert!(has_grace(own.with_role(2, false), last_reading));
    }
}

#[test]
fn either_side_refuses_a_site_switchover_with_an_older_agent_anywhere() {
    let source = primary().with(|w| w.topology().link = Some(link(1, false)));
    for (world, other) in [(source, link(1, true)), (leader(), link(1, false))] {
        for (here, there) in [("0.3.0", "0.4.0"), ("0.4.0", "0.3.0")] {
            let mut world = world.clone();
            set_version(&mut world, Some(here));
            let reading = other_site(other.clone(), Some(there));
            if other.standby {
                world.view.server.remote = reading;
            } else {
                world.view.server.remote.cluster = reading.cluster;
            }

            let obstacle = world.step().link.unwrap().obstacle.unwrap();
            assert!(obstacle.text().contains("is too old"), "{obstacle}");
        }
    }
}

#[test]
fn a_source_with_an_older_agent_does_not_promise_to_stay_read_only() {
    for (version, promises) in [("0.3.0", false), ("0.4.0", true)] {
        let mut world = promoted().with(|w| w.topology().link = Some(link(1, false)));
        world.local_lease().writes_enabled = true;
        set_version(&mut world, Some(version));
        world.view.server.remote = other_site(link(1, true), Some("0.4.0"));
        world.view.server.remote.request = Some(SwitchoverRequest {
            site: true,
            force: true,
            ..request(Progress::Requested)
        });
        assert_eq!(world.step().rule == Rule::RecordLink, promises, "{version}");
    }
}

#[test]
fn an_older_leaders_advice_to_discard_its_relay_log_is_replaced() {
    let old = Message::new("error 1062").with_hint("fix that, or discard the relay log with RESET REPLICA ALL on db1");
    let shown = versions::with_safe_hints("db1", old).to_string();
    assert!(shown.contains("error 1062") && shown.contains("upgrade the agent on db1"));
    assert!(!shown.contains("RESET"), "{shown}");

    let other = Message::new("timed out").with_hint("try again");
    assert_eq!(versions::with_safe_hints("db1", other.clone()), other);
}

#[test]
fn a_site_that_an_older_agent_has_promoted_is_told_how_to_forget_the_lost_one() {
    let mut own = link(2, false);
    own.remote_outdated = true;
    assert!(versions::warning(&own).unwrap().to_string().contains("standby remove"));
}
