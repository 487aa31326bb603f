//! Changes keys in `agent.yaml`, and keeps the operator's comments.

use serde_yaml::Value;

use crate::init::settings::Settings;
use mysql_ha_core::model::message::Message;

/// A dotted key and its new value. `None` removes the key.
pub(super) type Change = (String, Option<Value>);

/// Returns `text` with the changes. A file in flow style is rewritten, with its comments at the top.
pub(super) fn edit(text: &str, changes: &[Change]) -> Result<String, Message> {
    let mut wanted = Settings::parse(text)?;
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    for (key, value) in changes {
        match value {
            Some(value) => wanted.set(key, value.clone()),
            None => wanted.remove(key),
        }
        edit_lines(&mut lines, key, value.as_ref());
    }
    let edited = lines.join("\n") + "\n";
    if Settings::parse(&edited).is_ok_and(|settings| settings == wanted) {
        return Ok(edited);
    }
    let comments = text.lines().map(str::trim_start).filter(|line| line.starts_with('#'));
    Ok(comments.flat_map(|line| [line, "\n"]).collect::<String>() + &wanted.yaml())
}

/// Returns `None` for a comment or an empty line.
fn indentation(line: &str) -> Option<usize> {
    let content = line.trim_start();
    (!content.is_empty() && !content.starts_with('#')).then_some(line.len() - content.len())
}

/// Understands only block style. The caller verifies the result.
fn edit_lines(lines: &mut Vec<String>, key: &str, value: Option<&Value>) {
    // The lines of the current section, and the last key that was found.
    let (mut start, mut end, mut indent) = (0, lines.len(), 0);
    let mut label = String::new();
    for name in key.split('.') {
        indent = lines[start..end]
            .iter()
            .find_map(|line| indentation(line))
            .unwrap_or(indent);
        label = format!("{}{name}:", " ".repeat(indent));
        start = match (start..end).find(|at| lines[*at].starts_with(&label)) {
            Some(at) => at + 1,
            None if value.is_none() => return,
            None => {
                let at = (start..end)
                    .rfind(|at| indentation(&lines[*at]).is_some())
                    .map_or(start, |last| last + 1);
                lines.insert(at, label.clone());
                at + 1
            }
        };
        let is_outside = |line: &String| indentation(line).is_some_and(|other| other <= indent);
        end = lines[start..]
            .iter()
            .position(is_outside)
            .map_or(lines.len(), |count| start + count);
        indent += 2;
    }
    let old = lines.remove(start - 1);
    if let Some(value) = value {
        // Within quotes, `#` may be part of a password.
        let comment = old
            .find(" #")
            .filter(|at| !old[..*at].contains(['"', '\'']))
            .map_or("", |at| &old[at..]);
        let value = serde_yaml::to_string(value).unwrap_or_default();
        lines.insert(start - 1, format!("{label} {}{comment}", value.trim_end()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes() -> Vec<Change> {
        vec![
            ("mysql.password".to_owned(), Some("new".into())),
            ("mysql.password_env".to_owned(), None),
            ("mysql.tls.ca_file".to_owned(), Some("/ca".into())),
            ("mysql.replication.tls".to_owned(), Some(true.into())),
            ("zone".to_owned(), None),
            ("rotation.id".to_owned(), Some("r1".into())),
        ]
    }

    #[test]
    fn comments_and_other_keys_stay_in_place() {
        let before = "# Ours.\nzone: a\nmysql:\n    replication:\n        password: r\n    password: old # ask Jo\n\n\
                      # Logs.\nlog: {level: warn}\n";
        let after = "# Ours.\nmysql:\n    replication:\n        password: r\n        tls: true\n    \
                     password: new # ask Jo\n    tls:\n      ca_file: /ca\n\n# Logs.\n\
                     log: {level: warn}\nrotation:\n  id: r1\n";
        assert_eq!(edit(before, &changes()).unwrap(), after);
        assert_eq!(edit(after, &changes()).unwrap(), after);
    }

    #[test]
    fn flow_style_is_rewritten() {
        let edited = edit("# Ours.\nmysql: {user: ha, password_env: X}\n", &changes()).unwrap();
        let settings = Settings::parse(&edited).unwrap();
        let values = ["mysql.user", "mysql.password", "mysql.password_env"].map(|key| settings.text(key));
        assert_eq!(values, [Some("ha"), Some("new"), None]);
        assert!(edited.starts_with("# Ours.\n"), "{edited}");
    }
}
