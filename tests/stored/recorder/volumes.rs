//! A container's volumes, in each phase of their setup.

use std::fs;
use std::time::Duration;

use support::Sandbox;
use support::containers::{Container, Deployment, INITIAL_SQL, LIMIT, Secret};
use support::stored::{self, Scene};
use support::wait_until_settled;
use tokio::time::sleep;

use crate::recorder::{Recorder, files_in, mentions};

/// Longer than a member needs to notice a change, and to record it.
const SETTLE_TIME: Duration = Duration::from_secs(12);

pub(crate) async fn record(recorder: &Recorder, sandbox: &Sandbox) {
    let mut deployment = Deployment::new(sandbox, "lossless").await;
    first_start(recorder, &mut deployment).await;

    // Without db2, a change of passwords cannot finish.
    deployment.db2.kill().await;
    deployment.set_secret(Secret(99));
    sleep(SETTLE_TIME * 2).await;
    save(recorder, "changing-passwords", &deployment.db1, |_| true).await;
    deployment.db1.kill().await;

    let mut copy = Deployment::new(sandbox, "lossless").await;
    copy.set_restore("volumes");
    copy.db1.copy_volumes_of(&deployment.db1);
    let original = read(&copy.db1).files["data/auto.cnf"].clone();
    copy.db1.start();
    save(recorder, "copied", &copy.db1, |it| {
        let has_new_uuid = it.files.get("data/auto.cnf").is_some_and(|file| *file != original);
        has_new_uuid && it.has("state/config/agent.yaml")
    })
    .await;
    drop((deployment, copy));

    load(recorder, &mut Deployment::new(sandbox, "lossless").await).await;
}

async fn first_start(recorder: &Recorder, deployment: &mut Deployment) {
    deployment.write("settings/initdb/1.sql", &format!("{INITIAL_SQL} DO SLEEP(2);"));

    deployment.db2.start();
    save(recorder, "initialising", &deployment.db2, |it| it.has("data/auto.cnf")).await;
    wait_until_settled("db2 is initialised", LIMIT, async || {
        deployment
            .db2
            .query("SELECT 1 FROM mysql.user WHERE User = 'agent'")
            .await
    })
    .await;
    sleep(SETTLE_TIME).await;
    save(recorder, "empty", &deployment.db2, |_| true).await;

    deployment.db1.start();
    save(recorder, "populating", &deployment.db1, |it| it.has("data/app/")).await;
    let is_member = |scene: &Scene| mentions(scene, r#""adopted":true"#);
    save(recorder, "member", &deployment.db2, is_member).await;
    sleep(SETTLE_TIME * 2).await;
    save(recorder, "member", &deployment.db2, is_member).await;
}

async fn load(recorder: &Recorder, deployment: &mut Deployment) {
    deployment.set_restore("dump");
    deployment.start();
    sleep(SETTLE_TIME * 2).await;

    let dump = b"CREATE SCHEMA app;\nDO SLEEP(60);\n";
    let (reader, mut writer) = std::io::pipe().unwrap();
    std::io::Write::write_all(&mut writer, dump).unwrap();
    drop(writer);
    tokio::select! {
        () = save(recorder, "loading", &deployment.db1, |it| it.has("data/app/")) => {}
        output = deployment.db1.subcommand_with_input(&["container", "load"], reader.into()) => panic!("{output:?}"),
    }
}

async fn save(recorder: &Recorder, name: &str, member: &Container, condition: impl Fn(&Scene) -> bool) {
    recorder
        .first(&format!("volume/{name}"), || read(member), condition)
        .await;
}

/// Reads the volumes. Of MySQL's own files, it takes only `auto.cnf` and the names of the directories.
fn read(member: &Container) -> Scene {
    let mut scene = files_in(&member.state_directory(), "state/");
    let config = files_in(&member.state_directory().join("config"), "state/config/");
    scene.files.extend(config.files);

    for name in stored::names_in(&member.data()) {
        let path = member.data().join(&name);
        if path.is_dir() {
            scene.files.insert(format!("data/{name}/"), String::new());
        } else if (name == "auto.cnf" || name.starts_with(".mysql-ha-"))
            && let Ok(content) = fs::read_to_string(path)
        {
            scene.files.insert(format!("data/{name}"), content);
        }
    }
    scene
}
