//! Finds the saved data in `state_dir` (`docs/guides/recovery.md#saved-data`).
//!
//! State is kept in files at the top. **Every directory holds saved data,** unless it is listed here, so a new kind of
//! archive needs no entry anywhere. The package's `postrm` follows the same rule.

use std::fs;
use std::path::Path;

use super::files::LOCK;

/// The directories that hold nothing worth keeping.
const DISPOSABLE: [&str; 2] = ["config", "restore"];

/// Returns the paths of the directories that have saved data, in the order of their names.
pub(crate) fn saved_data(state_dir: &Path) -> Vec<String> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(state_dir).into_iter().flatten().flatten() {
        let path = entry.path();
        let is_disposable = DISPOSABLE.iter().any(|name| entry.file_name() == *name);
        let has_entries = fs::read_dir(&path).is_ok_and(|mut entries| entries.next().is_some());

        // The state of a named instance is below that of the default one.
        if has_entries && !is_disposable && !path.join(LOCK).exists() {
            paths.push(path.display().to_string());
        }
    }

    paths.sort();
    paths
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    fn files(root: &Path) -> Vec<String> {
        let found = Command::new("find")
            .arg(root)
            .args(["-type", "f", "-printf", "%P\n"])
            .output();
        let text = String::from_utf8(found.unwrap().stdout).unwrap();
        let mut files: Vec<_> = text.lines().map(str::to_owned).collect();
        files.sort();
        files
    }

    /// Runs the package's script on another root, and without systemd.
    fn purge(root: &Path) -> String {
        let script = include_str!("../../packaging/scripts/postrm");
        let mut script = script.replace("/var/lib/mysql-ha-agent", &root.join("state").display().to_string());
        for outside in ["/etc/", "/run/", "/var/lib/mysql-ha-keys"] {
            script = script.replace(outside, &format!("{}{outside}", root.display()));
        }

        let output = Command::new("sh")
            .args(["-c", &script, "postrm", "purge"])
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    }

    #[test]
    fn status_and_a_purge_agree_on_what_is_saved() {
        let root = tempfile::tempdir().unwrap();
        let state = root.path().join("state");
        let saved = [
            "a new kind/file",
            "discarded/1.binlog",
            "diverged/1/about.json",
            "two/rewound/1",
        ];
        let others = [
            LOCK,
            "agent.json",
            &format!("two/{LOCK}"),
            "two/agent.json",
            "two/restore/input",
        ]
        .map(String::from);
        let disposable = DISPOSABLE.map(|name| format!("{name}/file"));
        for file in saved.map(String::from).iter().chain(&others).chain(&disposable) {
            fs::create_dir_all(state.join(file).parent().unwrap()).unwrap();
            fs::write(state.join(file), "").unwrap();
        }
        fs::create_dir(state.join("rewound")).unwrap();

        let expected = ["a new kind", "discarded", "diverged"].map(|name| state.join(name).display().to_string());
        assert_eq!(saved_data(&state), expected);

        assert!(purge(root.path()).contains("keeping"));
        assert_eq!(files(&state), saved);

        for file in saved {
            fs::remove_file(state.join(file)).unwrap();
        }
        assert!(saved_data(&state).iter().all(|path| !path.ends_with("discarded")));
        assert_eq!(purge(root.path()), "");
        assert!(!state.exists());
    }

    #[test]
    fn a_purge_keeps_recovered_files_and_an_instance_with_a_reserved_name() {
        let root = tempfile::tempdir().unwrap();
        let state = root.path().join("state");
        let saved = ["lost+found/12", "restore/discarded/1.binlog"];
        for file in saved.into_iter().chain(["restore/agent.json", "restore/lock"]) {
            fs::create_dir_all(state.join(file).parent().unwrap()).unwrap();
            fs::write(state.join(file), "").unwrap();
        }

        purge(root.path());
        assert_eq!(files(&state), saved);
    }
}
