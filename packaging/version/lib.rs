//! Embeds the commit in `mysql-ha-agent --version`.
//!
//! A build script would recompile the whole library after every commit. This macro recompiles only its caller.

use std::path::Path;
use std::process::Command;

use proc_macro::TokenStream;

/// `git archive` replaces this placeholder with the commit (see `.gitattributes`).
const ARCHIVED_COMMIT: &str = "$Format:%h$";

/// Expands to the calling package's version and commit, such as `"0.4.0 (1a2b3c4)"`. An unknown commit is left out.
#[proc_macro]
pub fn version_with_commit(_: TokenStream) -> TokenStream {
    let suffix = commit().map(|commit| format!(" ({commit})")).unwrap_or_default();

    // Cargo recompiles the caller when a file that it includes changes.
    let includes: Vec<String> = head_files()
        .iter()
        .map(|file| format!("const _: &[u8] = include_bytes!({file:?});"))
        .collect();

    let code = format!(
        "{{ {} concat!(env!(\"CARGO_PKG_VERSION\"), {suffix:?}) }}",
        includes.concat()
    );
    code.parse().expect("the expansion is valid Rust")
}

/// Returns the abbreviated commit from git, or else from `git archive`. `None` if neither provides it.
fn commit() -> Option<String> {
    if let Some(commit) = git(&["rev-parse", "--short", "HEAD"]) {
        return Some(commit);
    }

    let is_placeholder = ARCHIVED_COMMIT.starts_with('$');
    if is_placeholder {
        return None;
    }
    Some(ARCHIVED_COMMIT.to_owned())
}

/// Returns the files that change when `HEAD` moves. The reflog covers a branch that is packed and has no file.
fn head_files() -> Vec<String> {
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    let names = ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref());
    let files = names.filter_map(|name| git(&["rev-parse", "--git-path", name]));
    files.filter(|file| Path::new(file).is_file()).collect()
}

/// Returns git's output, or `None` without git or a repository.
fn git(args: &[&str]) -> Option<String> {
    // Name the repository, or a tarball that is unpacked inside another one would get that one's commit.
    let repository = Path::new(&std::env::var_os("CARGO_MANIFEST_DIR")?).join(".git");
    let output = Command::new("git")
        .arg("--git-dir")
        .arg(repository)
        .args(args)
        .output()
        .ok()?;

    if !output.status.success() {
        return None;
    }
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
