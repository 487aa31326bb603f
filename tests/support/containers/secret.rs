//! Passwords that need escaping in SQL, in YAML, in an option file and in the shell.

/// The password of the account `app`, which never changes.
pub(super) const APP_PASSWORD: &str = r#"app 'a" #\n$é"#;

/// A version of the secret. No two versions share a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Secret(pub u8);

impl Secret {
    pub(super) const KINDS: [&str; 4] = ["root", "agent", "replication", "zookeeper"];

    /// Returns the content of the file `KIND-password`.
    pub fn password(self, kind: &str) -> String {
        format!(r#" {kind}{}'a" #\n$é日\"#, self.0)
    }
}
