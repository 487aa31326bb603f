//! A secret that no log line, error or debug output can show.

use std::fmt;

/// A password. `Debug` and `Display` print `***`. Only [`Secret::reveal`] returns the text.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    text: String,
    origin: SecretOrigin,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SecretOrigin {
    /// `password`: the configuration file itself.
    Inline,
    /// `password_file`: the content of that file, without its last line break.
    File(String),
    /// `password_env`: that environment variable.
    Environment(String),
}

impl Secret {
    pub fn new(text: String, origin: SecretOrigin) -> Self {
        Self { text, origin }
    }

    /// Returns the plain text, for passing to a client library.
    pub fn reveal(&self) -> &str {
        &self.text
    }

    pub fn origin(&self) -> &SecretOrigin {
        &self.origin
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

impl fmt::Display for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_and_display_hide_the_secret() {
        let secret = Secret::new("hunter2".into(), SecretOrigin::Inline);
        assert_eq!(format!("{secret:?} {secret} {:?}", Some(&secret)), "*** *** Some(***)");
        assert_eq!(secret.reveal(), "hunter2");
    }
}
