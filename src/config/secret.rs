//! A secret that no log line, error or debug output can show, and its three forms in the file.

use std::fmt;

use serde::{Serialize, Serializer};
use serde_yaml::Value;

use super::value::{ensure, invalid, kind, text};
use mysql_ha_core::model::message::Message;

/// Key suffixes for the three forms of a secret.
pub(super) const FORMS: [&str; 3] = ["", "_file", "_env"];

/// Looks up an environment variable.
pub(super) type Environment<'e> = &'e dyn Fn(&str) -> Option<String>;

/// A password. `Debug`, `Display` and `Serialize` give `***`. Only [`Secret::reveal`] returns the text.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Secret {
    text: String,
    origin: SecretOrigin,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum SecretOrigin {
    /// `password`: the configuration file itself.
    #[default]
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

    /// Returns the key that gives this secret: `field` with the suffix of its form. `None` for the placeholder.
    pub(super) fn key(&self, field: &str) -> Option<String> {
        let form = match self.origin {
            SecretOrigin::Inline => "",
            SecretOrigin::File(_) => "_file",
            SecretOrigin::Environment(_) => "_env",
        };
        (!self.text.is_empty()).then(|| format!("{field}{form}"))
    }

    /// Returns `***`, or the name of the file or variable.
    pub(super) fn masked(&self) -> &str {
        match &self.origin {
            SecretOrigin::Inline => "***",
            SecretOrigin::File(name) | SecretOrigin::Environment(name) => name,
        }
    }
}

/// Returns which of the [`FORMS`] a key is, or `None` if it is not a secret. A secret's field is named `…password`.
pub(super) fn form_of(key: &str) -> Option<&'static str> {
    FORMS
        .into_iter()
        .find(|form| key.ends_with(&format!("password{form}")) && !key.starts_with("tags."))
}

/// Reads a secret in one of the [`FORMS`]. The error never contains it.
pub(super) fn read(form: &str, value: &Value, env: Environment<'_>) -> Result<Secret, Message> {
    match (form, value) {
        ("_file", _) => {
            let path = text(value)?;
            let hint = "create the file, readable only by the agent's user";
            let content =
                std::fs::read_to_string(path).or_else(|e| invalid(format!("`{path}` cannot be read: {e}"), hint))?;
            let secret = content.strip_suffix('\n').unwrap_or(&content);
            let secret = secret.strip_suffix('\r').unwrap_or(secret);
            ensure(
                !secret.is_empty(),
                format!("`{path}` is empty"),
                "put the password in the file",
            )?;
            Ok(Secret::new(secret.to_owned(), SecretOrigin::File(path.to_owned())))
        }
        ("_env", _) => {
            let name = text(value)?;
            let secret = env(name).unwrap_or_default();
            let hint = "set it for the service (systemd: EnvironmentFile=), or use the _file form";
            ensure(
                !secret.is_empty(),
                format!("the environment variable `{name}` is not set or empty"),
                hint,
            )?;
            Ok(Secret::new(secret, SecretOrigin::Environment(name.to_owned())))
        }
        (_, Value::String(secret)) => {
            ensure(
                !secret.is_empty(),
                "is empty",
                "set the password, or use the _file or _env form",
            )?;
            Ok(Secret::new(secret.clone(), SecretOrigin::Inline))
        }
        _ => invalid(
            format!("expected a string, found {}", kind(value)),
            "put the value in quotes",
        ),
    }
}

impl Serialize for Secret {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        output.serialize_str("***")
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
