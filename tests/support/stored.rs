//! The data that earlier releases have stored, as pinned in `tests/stored` (`docs/internals/upgrades.md`).

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::sandbox::repository;

/// A configuration with the names that the scenes of hosts have.
pub const AGENT_YAML: &str = "cluster: live\nname: db1\nzookeeper: {hosts: ['zk1:2181']}\n\
    failover: {durability: lossless}\n\
    mysql: {socket: /s, user: a, password: b, advertise: 'db1:3306', replication: {user: r, password: s}}\n";

/// The files or znodes of one place at one moment.
///
/// It is saved as one text file, in which a line `==> NAME <==` precedes each content. A name that ends with a slash is
/// a directory.
#[derive(Debug, Clone, Default)]
pub struct Scene {
    pub files: BTreeMap<String, String>,
}

/// Returns the directory of what `commit` has stored.
pub fn directory(commit: &str) -> PathBuf {
    repository().join("tests/stored").join(commit)
}

/// Returns the abbreviated commits that have a directory.
pub fn commits() -> Vec<String> {
    let mut commits = names_in(&directory(""));
    commits.retain(|name| name.bytes().all(|byte| byte.is_ascii_hexdigit()));
    assert!(!commits.is_empty(), "tests/stored has no commit");
    commits
}

/// Returns the scene `name` of `commit`.
pub fn scene(commit: &str, name: &str) -> Scene {
    let path = directory(commit).join(format!("{name}.txt"));
    Scene::parse(&fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display())))
}

/// Returns the scene `name`, such as `state/fenced`, of every commit that has it, with that commit.
pub fn scenes(name: &str) -> Vec<(String, Scene)> {
    let mut scenes = Vec::new();
    for commit in commits() {
        if directory(&commit).join(format!("{name}.txt")).exists() {
            scenes.push((commit.clone(), scene(&commit, name)));
        }
    }
    assert!(!scenes.is_empty(), "no commit has the scene {name}");
    scenes
}

/// Returns all scenes of one `kind`, such as `state`. Each has a label with its commit and name.
pub fn scenes_of_kind(kind: &str) -> Vec<(String, Scene)> {
    let mut scenes = Vec::new();
    for commit in commits() {
        let parent = directory(&commit).join(kind);
        for file in names_in(&parent) {
            let text = fs::read_to_string(parent.join(&file)).unwrap();
            scenes.push((format!("{commit}/{kind}/{file}"), Scene::parse(&text)));
        }
    }
    assert!(!scenes.is_empty(), "no commit has a scene in {kind}");
    scenes
}

/// Returns the sorted names in a directory, or none if it is missing.
pub fn names_in(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries.map(|entry| entry.file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

impl Scene {
    fn parse(text: &str) -> Self {
        let text = format!("\n{}", text.strip_suffix('\n').expect("a scene ends with a line break"));
        let sections = text.split("\n==> ").skip(1);
        let files = sections.map(|section| {
            let (name, content) = section.split_once(" <==\n").expect("a header ends with <==");
            (name.to_owned(), content.to_owned())
        });
        Self { files: files.collect() }
    }

    /// Saves the scene as `name` of `commit`.
    pub fn save(&self, commit: &str, name: &str) {
        let sections = self
            .files
            .iter()
            .map(|(name, content)| format!("==> {name} <==\n{content}\n"));
        let text: String = sections.collect();
        assert_eq!(Self::parse(&text).files, self.files, "a content looks like a header");

        let path = directory(commit).join(format!("{name}.txt"));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        // The scene must not depend on where it was recorded.
        fs::write(path, text.replace(repository().to_str().unwrap(), "/src")).unwrap();
    }

    /// Creates the scene's files below `root`.
    pub fn unpack(&self, root: &Path) {
        for (name, content) in &self.files {
            let path = root.join(name);
            if name.ends_with('/') {
                fs::create_dir_all(path).unwrap();
            } else {
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, content).unwrap();
            }
        }
    }

    pub fn has(&self, name: &str) -> bool {
        self.files.contains_key(name)
    }

    pub fn json(&self, name: &str) -> Value {
        serde_json::from_str(&self.files[name]).unwrap()
    }
}

/// Asserts that the JSON text `rewritten` has every value of `stored`. It may have further fields.
pub fn assert_no_value_lost(label: &str, stored: &str, rewritten: &str) {
    let [stored, rewritten] = [stored, rewritten].map(|text| serde_json::from_str(text).expect(label));
    let mut lost = Vec::new();
    collect_lost(&stored, &rewritten, "", &mut lost);
    assert!(lost.is_empty(), "{label} loses {lost:?}:\n{stored}\n{rewritten}");
}

/// Asserts that `record` keeps no field as unknown, except a retired one. A renamed field would be written back too.
pub fn assert_understood(label: &str, record: &impl Debug) {
    const HARMLESS: [&str; 2] = ["{}", r#"{"remote_outdated": Bool(false)}"#];

    for unknown in format!("{record:?}").split("UnknownFields(").skip(1) {
        let is_harmless = HARMLESS.iter().any(|fields| unknown.starts_with(fields));
        assert!(is_harmless, "{label} has unknown fields: {unknown}");
    }
}

/// Adds the JSON pointer of each value that is missing or changed to `lost`.
fn collect_lost(stored: &Value, rewritten: &Value, pointer: &str, lost: &mut Vec<String>) {
    match (stored, rewritten) {
        (Value::Object(fields), Value::Object(_)) => {
            for (name, field) in fields {
                collect_lost(field, &rewritten[name], &format!("{pointer}/{name}"), lost);
            }
        }
        (Value::Array(items), Value::Array(others)) if items.len() == others.len() => {
            for (index, (item, other)) in items.iter().zip(others).enumerate() {
                collect_lost(item, other, &format!("{pointer}/{index}"), lost);
            }
        }
        _ if stored == rewritten => {}
        _ => lost.push(pointer.to_owned()),
    }
}
