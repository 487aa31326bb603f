use super::*;
use crate::container::state::{Failure, Phase};
use mysql_ha_core::model::gtid::GtidSet;
use mysql_ha_core::model::lifecycle::LifecycleStage::{
    AwaitingDump, Blocked, InitialSqlFailed, PasswordPending, Running,
};

const UNFINISHED: [Phase; 3] = [Phase::Initialising, Phase::Populating, Phase::Loading];

fn gtids(last: u32) -> GtidSet {
    format!("3e11fa47-71ca-11e1-9e33-c80aa9429562:1-{last}")
        .parse()
        .unwrap()
}

fn volume(phase: Phase) -> Volume {
    let mut volume = Volume {
        contents: Contents::SystemFiles,
        server_uuid: Some("uuid".into()),
        was_member: false,
        state: None,
        has_state_file: true,
        identity: "us".into(),
    };
    volume.state = Some(volume.in_phase(phase));
    volume
}

/// One of three empty, running servers that are not a cluster yet.
fn forming(name: &str, phase: Phase) -> Input {
    let members = ["db1", "db2", "db3"].map(str::to_owned);
    Input {
        name: name.into(),
        members: members.to_vec(),
        restore: None,
        initial_version: 1,
        secret: Secret::InUse,
        volume: volume(phase),
        server: Server::Running(ServerFacts {
            login: Login::InUse,
            executed: GtidSet::new(),
            applicable: GtidSet::new(),
            has_user_schemas: false,
            is_fenced: true,
            is_writable: false,
            lacks_exporter: false,
        }),
        cluster: Cluster {
            servers: members.map(|name| (name, Peer::default())).into(),
            ..Cluster::default()
        },
        progress: Progress::Starting,
    }
}

/// An empty server beside the primary db1, which has ten transactions.
fn joining(name: &str, phase: Phase) -> Input {
    let mut input = forming(name, phase);
    input.cluster.exists = true;
    input.cluster.primary = Some("db1".into());
    peer(&mut input, "db1").received = gtids(10);
    input
}

fn member(name: &str) -> Input {
    let mut input = joining(name, Phase::Ready);
    input.cluster.is_member = true;
    input.volume.was_member = true;
    input.progress = Progress::Done;
    server(&mut input).executed = gtids(10);
    server(&mut input).is_writable = name == "db1";
    input
}

fn server(input: &mut Input) -> &mut ServerFacts {
    match &mut input.server {
        Server::Running(server) => server,
        other => panic!("{other:?}"),
    }
}

fn peer<'a>(input: &'a mut Input, name: &str) -> &'a mut Peer {
    input.cluster.servers.get_mut(name).unwrap()
}

fn erases(volume: &Volume) -> bool {
    matches!(volume.start(), Start::EraseAndInitialise(_))
}

fn failure() -> Phase {
    Phase::InitialSqlFailed(Failure {
        subject: "1.sql".into(),
        version: Some(1),
        executed: gtids(2),
    })
}

#[test]
fn only_an_unfinished_setup_is_erased() {
    for phase in UNFINISHED {
        assert!(erases(&volume(phase)));
    }
    for phase in [
        failure(),
        Phase::Populated,
        Phase::Copied,
        Phase::Restored,
        Phase::Superseded,
        Phase::Ready,
    ] {
        assert!(!erases(&volume(phase)));
    }
}

#[test]
fn a_stale_state_erases_neither_a_member_nor_other_files() {
    for phase in UNFINISHED {
        let mut adopted = volume(phase.clone());
        adopted.was_member = true;
        assert_eq!(adopted.start(), Start::Plain);

        for uuid in [None, Some("another".to_owned())] {
            let mut replaced = volume(phase.clone());
            replaced.contents = Contents::UserSchemas;
            replaced.server_uuid = uuid;
            assert_eq!(replaced.start(), Start::Plain);
            assert!(replaced.is_foreign());
        }

        let mut known_to_zookeeper = member("db1");
        known_to_zookeeper.volume = volume(phase);
        assert_eq!(set_up(&known_to_zookeeper).step, Some(Step::Record(Phase::Ready)));
    }
}

#[test]
fn gtids_are_reset_only_while_root_has_the_temporary_password() {
    let mut input = forming("db2", Phase::Initialising);
    assert_eq!(set_up(&input).step, Some(Step::Record(Phase::Ready)));

    server(&mut input).is_fenced = false;
    assert_eq!(set_up(&input).step, Some(Step::MakeReadOnly));

    server(&mut input).login = Login::Temporary;
    assert_eq!(set_up(&input).step, Some(Step::Provision));

    input.volume = volume(Phase::Copied);
    assert_eq!(set_up(&input).step, Some(Step::OpenCopy { with_agent: true }));
}

#[test]
fn a_cluster_begins_only_on_the_first_member_and_beside_empty_ones() {
    assert_eq!(set_up(&forming("db2", Phase::Ready)).step, None);

    let mut input = forming("db1", Phase::Ready);
    assert_eq!(set_up(&input).step, Some(Step::Populate));

    peer(&mut input, "db3").received = gtids(1);
    assert_eq!(set_up(&input).step, None);

    input.cluster.servers.remove("db3");
    assert_eq!(set_up(&input).step, None);
}

#[test]
fn existing_data_gets_no_initial_sql_no_dump_and_no_clone() {
    let mut first = forming("db1", Phase::Ready);
    server(&mut first).has_user_schemas = true;
    assert_eq!(set_up(&first).step, Some(Step::Bootstrap { from_backup: false }));

    first.restore = Some(Restore::Dump);
    assert!(matches!(load(&first), Load::Refused(_)));

    let mut second = joining("db2", Phase::Ready);
    second.restore = Some(Restore::Volumes);
    server(&mut second).executed = gtids(3);
    assert_eq!(set_up(&second).step, Some(Step::Init));
}

#[test]
fn after_lost_zookeeper_data_the_operator_chooses_the_primary() {
    let mut input = member("db1");
    input.progress = Progress::Starting;
    input.cluster = forming("db1", Phase::Ready).cluster;
    peer(&mut input, "db2").received = gtids(5);

    assert_eq!(set_up(&input).step, None);
    assert_eq!(set_up(&input).stage, Running);
}

#[test]
fn corrected_initial_sql_starts_afresh_unless_somebody_has_written() {
    let mut input = forming("db1", failure());
    server(&mut input).executed = gtids(2);
    assert_eq!(set_up(&input).stage, InitialSqlFailed);
    assert_eq!(set_up(&input).step, None);

    input.initial_version = 2;
    assert_eq!(set_up(&input).step, Some(Step::Record(Phase::Populating)));

    server(&mut input).executed = gtids(3);
    assert_eq!(set_up(&input).step, None);
}

#[test]
fn a_dump_is_loaded_only_into_a_server_that_waits_for_it() {
    let mut input = forming("db1", Phase::Ready);
    assert!(matches!(load(&input), Load::Refused(_)));

    input.restore = Some(Restore::Dump);
    assert_eq!(set_up(&input).stage, AwaitingDump);
    assert_eq!(load(&input), Load::Now);

    input.volume = volume(Phase::Loading);
    assert!(matches!(set_up(&input).step, Some(Step::StartAfresh(_))));
    assert!(matches!(load(&input), Load::Later(_)));

    input.volume = volume(Phase::Restored);
    assert!(matches!(load(&input), Load::Refused(_)));
}

#[test]
fn a_newer_or_missing_copy_keeps_the_cluster_from_starting() {
    let mut input = forming("db1", Phase::Copied);
    server(&mut input).executed = gtids(10);
    peer(&mut input, "db2").received = gtids(10);
    assert_eq!(set_up(&input).step, Some(Step::Record(Phase::Restored)));

    peer(&mut input, "db2").received = gtids(11);
    assert_eq!(set_up(&input).stage, Blocked);
    assert_eq!(set_up(&input).step, None);

    server(&mut input).applicable = gtids(11);
    assert_eq!(set_up(&input).step, Some(Step::ApplyRelayLog));

    input.cluster.servers.remove("db2");
    assert_eq!(set_up(&input).step, None);
}

#[test]
fn a_copy_is_given_up_only_if_the_primary_has_its_relay_log_too() {
    let mut input = joining("db2", Phase::Copied);
    server(&mut input).executed = gtids(9);
    assert_eq!(set_up(&input).step, Some(Step::GiveUpCopy));

    peer(&mut input, "db2").received = gtids(11);
    assert_eq!(set_up(&input).step, None);
}

#[test]
fn members_clone_one_at_a_time() {
    let mut input = joining("db3", Phase::Ready);
    assert_eq!(set_up(&input).step, Some(Step::Clone));

    peer(&mut input, "db2").is_joining = true;
    assert_eq!(set_up(&input).step, None);
}

#[test]
fn a_member_that_needs_nothing_is_left_alone() {
    let input = member("db1");
    assert!(!input.needs_server());
    assert_eq!(set_up(&input).step, None);
    assert_eq!(change_passwords(&input).stage, Running);
}

#[test]
fn only_the_primary_changes_roots_password() {
    let mut primary = member("db1");
    primary.secret = Secret::RootChanged;
    assert_eq!(change_passwords(&primary).step, Some(Step::ChangeRootPassword));

    let mut replica = member("db2");
    replica.secret = Secret::RootChanged;
    assert_eq!(change_passwords(&replica).step, None);

    server(&mut replica).login = Login::Wanted;
    assert_eq!(change_passwords(&replica).step, Some(Step::StoreRootPassword));
}

#[test]
fn an_interrupted_rotation_continues_with_a_valid_secret_and_no_restore() {
    let mut input = member("db2");
    input.volume.state.as_mut().unwrap().is_changing_passwords = true;
    assert_eq!(change_passwords(&input).step, Some(Step::Rotate));

    input.cluster.has_restore = true;
    assert_eq!(change_passwords(&input).step, None);

    input.cluster.has_restore = false;
    input.secret = Secret::Invalid("too long".into());
    assert_eq!(change_passwords(&input).step, None);
    assert_eq!(change_passwords(&input).stage, PasswordPending);
}

#[test]
fn an_empty_server_tries_its_old_passwords_first() {
    let mut input = joining("db2", Phase::Ready);
    input.secret = Secret::OthersChanged;
    assert_eq!(change_passwords(&input).step, None);

    input.progress = Progress::JoinFailed;
    assert_eq!(change_passwords(&input).step, Some(Step::ReplacePasswords));
}

#[test]
fn a_rejected_zookeeper_password_can_be_corrected_before_the_cluster_forms() {
    let mut input = forming("db1", Phase::Ready);
    input.cluster.rejects_password = true;
    assert_eq!(set_up(&input).stage, Blocked);

    input.secret = Secret::OthersChanged;
    assert_eq!(change_passwords(&input).step, Some(Step::ReplacePasswords));
}

#[test]
fn a_bootstrap_from_a_backup_is_repeated_after_a_rollback() {
    let mut input = forming("db1", Phase::Restored);
    input.volume.was_member = true;
    assert_eq!(set_up(&input).step, Some(Step::Bootstrap { from_backup: true }));

    input.cluster.is_member = true;
    assert_eq!(set_up(&input).step, Some(Step::FinishRestore));
}

#[test]
fn a_rejected_zookeeper_password_is_no_reason_to_give_up_data() {
    let mut input = forming("db2", Phase::Ready);
    input.cluster.rejects_password = true;
    server(&mut input).executed = gtids(10);

    let decision = set_up(&input);
    let text = decision.detail.to_string();
    assert_eq!(decision.step, None);
    assert!(text.contains("ACLs") && !text.contains("replace"), "{text}");
}
