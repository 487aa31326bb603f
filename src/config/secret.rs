//! A secret that no log line, error or debug output can show, and its three forms in the file.

use std::fmt;

use serde::{Serialize, Serializer};
use serde_yaml::Value;

use super::value::{invalid, kind, text};
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::password;

/// The ways in which the file can give a secret. Each has its own key.
#[derive(Clone, Copy)]
pub(super) enum Form {
    Inline,
    File,
    Environment,
}

impl Form {
    pub(super) const ALL: [Self; 3] = [Self::Inline, Self::File, Self::Environment];

    /// Returns the key that gives the secret `field` in this form, such as `mysql.password_file`.
    pub(super) fn key(self, field: &str) -> String {
        let suffix = match self {
            Self::Inline => "",
            Self::File => "_file",
            Self::Environment => "_env",
        };
        format!("{field}{suffix}")
    }
}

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
    /// `password_file`: the password in that file.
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
        if self.text.is_empty() {
            return None;
        }

        let form = match self.origin {
            SecretOrigin::Inline => Form::Inline,
            SecretOrigin::File(_) => Form::File,
            SecretOrigin::Environment(_) => Form::Environment,
        };
        Some(form.key(field))
    }

    /// Returns `***`, or the name of the file or variable.
    pub(super) fn masked(&self) -> &str {
        match &self.origin {
            SecretOrigin::Inline => "***",
            SecretOrigin::File(name) | SecretOrigin::Environment(name) => name,
        }
    }
}

/// Returns the form in which `key` gives a secret, or `None` for other keys. A secret's field is named `…password`.
pub(super) fn form_of(key: &str) -> Option<Form> {
    if key.starts_with("tags.") {
        return None;
    }
    Form::ALL.into_iter().find(|form| key.ends_with(&form.key("password")))
}

/// Reads the secret that `value` gives in this `form`. The error never contains the secret.
pub(super) fn read(form: Form, value: &Value, env: Environment<'_>) -> Result<Secret, Message> {
    match form {
        Form::Inline => read_inline(value),
        Form::File => read_file(text(value)?),
        Form::Environment => read_variable(text(value)?, env),
    }
}

fn read_inline(value: &Value) -> Result<Secret, Message> {
    let Value::String(secret) = value else {
        let problem = format!("expected a string, found {}", kind(value));
        return invalid(problem, "put the value in quotes");
    };

    if secret.is_empty() {
        return invalid("is empty", "set the password, or use the _file or _env form");
    }
    Ok(Secret::new(secret.clone(), SecretOrigin::Inline))
}

fn read_file(path: &str) -> Result<Secret, Message> {
    let content = std::fs::read_to_string(path).map_err(|error| {
        Message::new(format!("`{path}` cannot be read: {error}"))
            .with_hint("create the file, readable only by the agent's user")
    })?;

    let secret = password::in_file(&content);
    if secret.is_empty() {
        return invalid(format!("`{path}` is empty"), "put the password in the file");
    }
    Ok(Secret::new(secret.to_owned(), SecretOrigin::File(path.to_owned())))
}

fn read_variable(name: &str, env: Environment<'_>) -> Result<Secret, Message> {
    let secret = env(name).unwrap_or_default();
    if secret.is_empty() {
        let hint = "set it for the service (systemd: EnvironmentFile=), or use the _file form";
        return invalid(format!("the environment variable `{name}` is not set or empty"), hint);
    }
    Ok(Secret::new(secret, SecretOrigin::Environment(name.to_owned())))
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
