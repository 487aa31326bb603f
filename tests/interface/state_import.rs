//! Generates states, writes them as 0.2.0 did, and checks that no interruption of the upgrade loses any.

use std::fs;
use std::time::Duration;

use mysql_ha_agent::config::Config;
use mysql_ha_agent::store::{AgentFiles, AgentState, FenceState};
use mysql_ha_core::eligibility::policy::WritableEpoch;
use mysql_ha_core::local_state::DurableState;
use mysql_ha_core::model::action::Demotion;
use mysql_ha_core::model::high_water_mark::HighWaterMark;
use mysql_ha_core::model::reason::Reason;
use mysql_ha_core::model::time::Moment;
use mysql_ha_core::model::unit::{Termination, Terminator};
use proptest::option::of;
use proptest::prelude::*;

use super::state_files::configuration;

const UUID: &str = "11111111-1111-1111-1111-111111111111";
const BOOT: &str = "boot";
const LONG: Duration = Duration::from_secs(60);

/// The name and content of each file of 0.2.0.
type OldFiles = [(&'static str, Option<String>); 8];

prop_compose! {
    /// The format strings are those of 0.2.0.
    fn states()(
        fence in of(of(prop::sample::select(Reason::ALL))),
        cloned in of(any::<bool>()),
        until_on in of(Just(UUID.to_owned())),
        mark in of((0..3u64, "(:[1-9][0-9]{0,3}){0,3}")),
        promoted_epoch in of(any::<u64>()),
        epoch in of((any::<u64>(), "[a-z]( ?[a-z0-9.]){0,8}", any::<u64>(), any::<bool>())),
        unmanaged in prop::collection::vec("[a-z0-9.:-]{1,12}", 0..3),
        demotion in of((any::<u64>(), "[a-z0-9]{1,8}")),
    ) -> (AgentState, OldFiles) {
        let mark = mark.map(|(losses, ranges)| (losses, if ranges.is_empty() { ranges } else { format!("{UUID}{ranges}") }));
        let files = [
            ("fenced", fence.map(|reason| reason.map_or("begun", Reason::code).to_owned())),
            ("ended", cloned.map(|cloned| format!("{} {BOOT}/7/9", if cloned { "copy" } else { "fence" }))),
            ("until", until_on.clone()),
            ("holdings", mark.as_ref().map(|(losses, gtids)| format!("{losses} {UUID} {gtids}"))),
            ("term", promoted_epoch.map(|epoch| format!("{BOOT} {epoch}"))),
            ("epoch", epoch.as_ref().map(|(epoch, primary, at, failover)| {
                format!("{epoch} {} {BOOT} {at} {primary}", if *failover { "failover" } else { "asked-for" })
            })),
            ("unmanaged_replicas", unmanaged.iter().cloned().reduce(|all, id| format!("{all}\n{id}"))),
            ("demotion", demotion.as_ref().map(|(epoch, to)| {
                format!(r#"{{"attempt":"op 1","epoch":{epoch},"to":"{to}","to_address":"a:1"}}"#)
            })),
        ];
        let state = AgentState {
            boot_id: BOOT.into(),
            fence: fence.map(|reason| reason.map_or(FenceState::Begun, FenceState::Fenced)),
            termination: cloned.map(|cloned| Termination {
                terminator: if cloned { Terminator::Clone } else { Terminator::Fence },
                incarnation: format!("{BOOT}/7/9"),
            }),
            until_on,
            high_water: mark
                .map(|(losses, gtids)| HighWaterMark::new(UUID.into(), gtids.parse().unwrap(), losses))
                .unwrap_or_default(),
            promoted_epoch,
            controller: DurableState {
            link: None,
                writable_epoch: epoch
                    .map(|(epoch, primary, at, failover)| WritableEpoch {
                        epoch,
                        primary,
                        at: Moment(at),
                        failover,
                        failover_age: Default::default(),
                    }),
                unmanaged,
                demotion: demotion
                    .map(|(epoch, to)| Demotion { attempt: "op 1".into(), epoch, to, to_address: "a:1".into() }),
                ..DurableState::default()
            },
unknown: Default::default(),
};
        (state, files)
    }
}

/// Runs one agent process, and returns the state that it started with. It is killed when `work` returns.
fn process(config: &Config, work: impl AsyncFnOnce(&AgentFiles)) -> AgentState {
    tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap()
        .block_on(async {
            let files = AgentFiles::open(config, BOOT, Moment(0));
            let state = files.state.get().unwrap();
            work(&files).await;
            state
        })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn an_interrupted_upgrade_loses_no_state(
        (old, files) in states(),
        (_, stale) in states(),
        (new, _) in states(),
        pending in any::<[bool; 8]>(),
    ) {
        let directory = tempfile::tempdir().unwrap();
        let (config, path) = (configuration(directory.path()), |name: &str| directory.path().join(name));
        for (((name, content), (_, stale)), pending) in files.into_iter().zip(stale).zip(pending) {
            if pending {
                fs::write(path(&format!("c-db1.{name}.pending")), content.as_deref().unwrap_or_default()).unwrap();
            }
            if let Some(content) = if pending { stale } else { content } {
                fs::write(path(name), content).unwrap();
            }
        }
        let change = async |files: &AgentFiles| {
            files.state.set(Some(new.clone()));
            assert!(files.state.recoverable_within(LONG).await);
        };

        // `state_dir` refuses the new file. A restart keeps changes, and without the journal the old files still count.
        fs::create_dir(path("agent.new")).unwrap();
        prop_assert_eq!(&process(&config, change), &old);
        prop_assert_eq!(&process(&config, async |_| ()), &new);
        fs::remove_file(path("c-db1.agent.json.pending")).unwrap();

        // It recovers. A kill at any time leaves the old or the new state.
        fs::remove_dir(path("agent.new")).unwrap();
        prop_assert_eq!(&process(&config, async |_| tokio::task::yield_now().await), &old);
        prop_assert_eq!(&process(&config, change), &old);
        let only_the_new_file_remains = async |_: &AgentFiles| {
            let names = || fs::read_dir(directory.path()).unwrap().map(|entry| entry.unwrap().file_name());
            let cleaned = async {
                while !names().eq(["agent.json"]) {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            };
            tokio::time::timeout(LONG, cleaned).await.unwrap();
        };
        prop_assert_eq!(&process(&config, only_the_new_file_remains), &new);
        prop_assert_eq!(&process(&config, async |_| ()), &new);
    }
}
