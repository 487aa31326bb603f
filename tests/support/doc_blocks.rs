//! Code blocks from the documentation, for the tests that run them. Each suite lists the commands that it runs in its
//! `documented.rs`, and `tests/interface/conditions.rs` checks that the lists are complete.

/// The pages whose blocks are tested.
const PAGES: &[&str] = &[
    "README.md",
    "crates/client/README.md",
    "docs/guides/applications.md",
    "docs/guides/backup.md",
    "docs/guides/restore.md",
    "docs/guides/getting-started.md",
    "docs/guides/maintenance.md",
    "docs/reference/mysqld-service.md",
    "docs/guides/operations.md",
    "docs/guides/recovery.md",
    "docs/reference/metrics.md",
    "docs/guides/standby.md",
    "docs/guides/tls.md",
    "docs/guides/troubleshooting.md",
    "docs/guides/verify.md",
];

/// Returns the content of every block in this language.
pub fn blocks(language: &str) -> Vec<String> {
    let root = crate::repository();
    let text: String = PAGES
        .iter()
        .map(|page| std::fs::read_to_string(root.join(page)).expect(page))
        .collect();

    let opening_fence = format!("```{language}\n");
    let mut blocks = Vec::new();
    for after_fence in text.split(&opening_fence).skip(1) {
        if let Some((block, _)) = after_fence.split_once("\n```") {
            blocks.push(block.to_owned());
        }
    }
    blocks
}

/// A documented block of commands or settings.
#[derive(Clone, Copy, Debug)]
pub struct Block {
    language: &'static str,
    parts: &'static [&'static str],
}

impl Block {
    /// The only shell block that contains all of `parts`.
    pub const fn sh(parts: &'static [&'static str]) -> Self {
        Self { language: "sh", parts }
    }

    /// The only SQL block that contains all of `parts`.
    pub const fn sql(parts: &'static [&'static str]) -> Self {
        Self { language: "sql", parts }
    }

    /// The only YAML block that contains all of `parts`.
    pub const fn yaml(parts: &'static [&'static str]) -> Self {
        Self {
            language: "yaml",
            parts,
        }
    }

    /// Returns the block as it is printed.
    pub fn text(self) -> String {
        block_in(self.language, self.parts)
    }

    /// Returns the arguments of the block's `N` calls of `mysql-ha-agent`.
    pub fn arguments<const N: usize>(self) -> [String; N] {
        let block = self.text();
        let arguments: Vec<String> = block
            .lines()
            .filter_map(|line| line.strip_prefix("mysql-ha-agent "))
            .map(without_comment)
            .collect();
        arguments.try_into().expect("the block has that many commands")
    }

    /// Returns the block's two `init` commands: for the primary, and for another host.
    pub fn init_commands(self) -> [String; 2] {
        let block = self.text();
        let lines = block.lines().filter(|line| line.starts_with("mysql-ha-agent init"));
        let commands: Vec<String> = lines.map(without_comment).collect();
        commands.try_into().expect("the block has two commands")
    }
}

/// Removes the trailing comment and the surrounding whitespace from a shell line.
fn without_comment(line: &str) -> String {
    let command = line.split('#').next().unwrap_or(line);
    command.trim().to_owned()
}

/// Returns the block that contains all of `parts`. Panics unless there is exactly one.
pub fn block_in(language: &str, parts: &[&str]) -> String {
    let mut found = blocks(language);
    found.retain(|block| parts.iter().all(|part| block.contains(part)));
    assert_eq!(
        found.len(),
        1,
        "exactly one documented block must contain {parts:?}: {found:?}"
    );
    found.remove(0)
}
