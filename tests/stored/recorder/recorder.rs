//! Saves directories and ZooKeeper trees as scenes.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use support::stored::{self, Scene};
use support::test_bed::LIMIT;
use support::{Cluster, Host};

pub(crate) struct Recorder {
    /// The commit of the program under test.
    pub commit: String,
}

impl Recorder {
    /// Saves the first result of `read` that meets `condition`. It polls often, because some files are short-lived.
    pub(crate) async fn first(&self, name: &str, read: impl Fn() -> Scene, condition: impl Fn(&Scene) -> bool) {
        let deadline = Instant::now() + LIMIT * 2;
        loop {
            let scene = read();
            if condition(&scene) {
                scene.save(&self.commit, name);
                println!("recorded {name}");
                return;
            }

            assert!(Instant::now() < deadline, "{name} has not occurred: {scene:#?}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Saves the `state_dir` of `host` once it meets `condition`.
    pub(crate) async fn state(&self, name: &str, host: &Host, condition: impl Fn(&Scene) -> bool) {
        let read = || files_in(&host.state_directory(), "");
        self.first(&format!("state/{name}"), read, condition).await;
    }

    /// Saves the cluster's znodes that have content.
    pub(crate) async fn zookeeper(&self, name: &str, cluster: &Cluster) {
        let prefix = format!("{}/", cluster.options.node());
        let mut scene = Scene::default();
        for line in cluster.tree.everything().await.unwrap().lines() {
            let (node, content) = line.split_once(' ').unwrap();
            if let Some(node) = node.strip_prefix(&prefix)
                && !content.is_empty()
            {
                scene.files.insert(node.to_owned(), content.to_owned());
            }
        }

        scene.save(&self.commit, &format!("zookeeper/{name}"));
        println!("recorded zookeeper/{name}");
    }
}

/// Reads the files of `directory` without temporary ones, and puts `prefix` before their names.
pub(crate) fn files_in(directory: &Path, prefix: &str) -> Scene {
    let mut scene = Scene::default();
    for name in stored::names_in(directory) {
        if !name.ends_with(".new")
            && let Ok(content) = fs::read_to_string(directory.join(&name))
        {
            scene.files.insert(format!("{prefix}{name}"), content);
        }
    }
    scene
}

/// Returns whether any file of `scene` contains `text`.
pub(crate) fn mentions(scene: &Scene, text: &str) -> bool {
    scene.files.values().any(|content| content.contains(text))
}

/// Runs a subcommand, and returns its exit code. Restarts each mysqld that a clone ends.
pub(crate) async fn command(cluster: &Cluster, host: &str, line: &str) -> i32 {
    let units = async {
        while line.contains("--clone") || line.contains("follow") {
            tokio::time::sleep(Duration::from_secs(2)).await;
            cluster
                .hosts
                .iter()
                .for_each(|host| host.start_if_ended(support::Kind::Mysqld));
        }
        std::future::pending().await
    };

    let arguments = Vec::from_iter(line.split_whitespace());
    let output = tokio::select! {
        output = cluster.subcommand_within(host, &arguments, LIMIT * 3) => output,
        never = units => never,
    };
    println!("{host}$ {line}\n{}{}", output.stderr, output.stdout);
    output.code
}
