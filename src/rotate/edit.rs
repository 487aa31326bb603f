//! Changes keys in `agent.yaml`, and keeps the operator's comments.

use std::ops::Range;

use serde_yaml::Value;

use crate::init::settings::Settings;
use mysql_ha_core::model::message::Message;

/// By how many spaces the keys of a new section are indented.
const INDENT_STEP: usize = 2;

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

    // Editing line by line gave another result, so render the whole file again.
    let comments = text.lines().map(str::trim_start).filter(|line| line.starts_with('#'));
    Ok(comments.flat_map(|line| [line, "\n"]).collect::<String>() + &wanted.yaml())
}

/// Sets the dotted `key` to `value`, or removes it. Understands only block style, so the caller verifies the result.
fn edit_lines(lines: &mut Vec<String>, key: &str, value: Option<&Value>) {
    // Descend one section for each part of the key, and create the parts that are missing.
    let mut section = 0..lines.len();
    let mut default_indent = 0;
    let mut key_line = 0;
    let mut label = String::new();
    for name in key.split('.') {
        let existing_indent = lines[section.clone()].iter().find_map(|line| indentation(line));
        let indent = existing_indent.unwrap_or(default_indent);
        label = format!("{}{name}:", " ".repeat(indent));

        key_line = match section.clone().find(|index| lines[*index].starts_with(&label)) {
            Some(index) => index,
            None if value.is_none() => return,
            None => append_to_section(lines, section, label.clone()),
        };
        section = section_below(lines, key_line, indent);
        default_indent = indent + INDENT_STEP;
    }

    let old_line = lines.remove(key_line);
    if let Some(value) = value {
        let comment = trailing_comment(&old_line);
        let value = serde_yaml::to_string(value).unwrap_or_default();
        lines.insert(key_line, format!("{label} {}{comment}", value.trim_end()));
    }
}

/// Inserts `line` at the end of `section`, but before its trailing comments and empty lines. Returns its index.
fn append_to_section(lines: &mut Vec<String>, section: Range<usize>, line: String) -> usize {
    let last_content = section.clone().rfind(|index| indentation(&lines[*index]).is_some());
    let index = last_content.map_or(section.start, |last| last + 1);
    lines.insert(index, line);
    index
}

/// Returns the lines that are nested under the key at `key_line`, which is indented by `key_indent`.
fn section_below(lines: &[String], key_line: usize, key_indent: usize) -> Range<usize> {
    let start = key_line + 1;
    let is_outside = |line: &String| indentation(line).is_some_and(|indent| indent <= key_indent);

    match lines[start..].iter().position(is_outside) {
        Some(length) => start..start + length,
        None => start..lines.len(),
    }
}

/// Returns the comment at the end of `line` with its leading space, or an empty string.
fn trailing_comment(line: &str) -> &str {
    let Some(start) = line.find(" #") else { return "" };
    let (content, comment) = line.split_at(start);

    // Within quotes, `#` may be part of a password.
    if content.contains(['"', '\'']) { "" } else { comment }
}

/// Returns how far `line` is indented, or `None` for a comment or an empty line.
fn indentation(line: &str) -> Option<usize> {
    let content = line.trim_start();
    if content.is_empty() || content.starts_with('#') {
        return None;
    }
    Some(line.len() - content.len())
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
