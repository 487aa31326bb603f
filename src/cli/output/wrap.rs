//! Wraps messages without breaking GTIDs or commands, so that both can be copied from a terminal.

use crate::os::runtime::hint;

/// Line width in columns. Only a single word, or a command in a hint, can exceed it.
pub(crate) const WIDTH: usize = 100;
/// The start of a continuation line.
pub(crate) const INDENT: &str = "   ";
/// Words that start an unquoted command, which extends to the next comma or semicolon.
const COMMANDS: [&str; 9] = [
    "mysql-ha-agent",
    "systemctl",
    "journalctl",
    "ALTER",
    "CHANGE",
    "GRANT",
    "SET",
    "START",
    "STOP",
];
/// Units that stay on the same line as their number.
const UNITS: [&str; 7] = ["ms", "s", "min", "h", "MB", "GB", "%"];

/// Returns the lines of a message. Hints start a new line, and every line after the first is indented.
pub(crate) fn wrap(message: &str) -> Vec<String> {
    let mut lines = Vec::new();
    for paragraph in hint::on_own_line(message).lines() {
        if lines.is_empty() {
            lines.extend(wrap_paragraph("", paragraph));
        } else {
            lines.extend(wrap_paragraph(INDENT, paragraph.trim_start()));
        }
    }
    lines
}

/// Breaks a paragraph into lines. The first starts with `first_indent`, and the others with [`INDENT`].
fn wrap_paragraph(first_indent: &str, paragraph: &str) -> Vec<String> {
    let is_hint = paragraph.starts_with("hint: ");
    let mut lines = Vec::new();
    let mut line = first_indent.to_owned();
    let mut rest = paragraph;

    while !rest.is_empty() {
        let (piece, tail) = rest.split_at(next_break(rest, is_hint));

        let piece_width = piece.trim_end().chars().count();
        let overflows = piece_width > 0 && line.chars().count() + piece_width > WIDTH;
        if overflows && !line.trim().is_empty() {
            lines.push(line.trim_end().to_owned());
            line = INDENT.to_owned();
        }

        line.push_str(piece);
        rest = tail;
    }

    lines.push(line.trim_end().to_owned());
    lines
}

/// Returns the first byte offset at which `text` may be broken. That is after a space or a comma, but not within a
/// quantity or a command.
fn next_break(text: &str, is_hint: bool) -> usize {
    // Outside a hint, a very long quotation is data, such as a failed query, and may be broken.
    let command = command_length(text).filter(|length| is_hint || INDENT.len() + length < WIDTH);
    let unbreakable = quantity_length(text).or(command).unwrap_or(0);

    match text[unbreakable..].find([' ', ',']) {
        Some(separator) => unbreakable + separator + 1,
        None => text.len(),
    }
}

/// Returns the length in bytes of the number and unit that `text` starts with, if any.
fn quantity_length(text: &str) -> Option<usize> {
    let (number, after) = text.split_once(' ')?;
    let unit = after.split([' ', ',', ';', ':', ')']).next()?;

    let is_number = number.trim_start_matches('(').parse::<f64>().is_ok();
    if !is_number || !UNITS.contains(&unit) {
        return None;
    }
    Some(number.len() + 1 + unit.len())
}

/// Returns the length in bytes of the command or quotation that `text` starts with, if any.
fn command_length(text: &str) -> Option<usize> {
    let start = text.trim_start_matches('(');

    for quote in ['\'', '`', '"'] {
        if let Some(quoted) = start.strip_prefix(quote) {
            let (_, after_quotation) = quoted.split_once(quote)?;
            return Some(text.len() - after_quotation.len());
        }
    }

    let (first_word, _) = start.split_once(' ')?;
    if !COMMANDS.contains(&first_word) {
        return None;
    }
    Some(text.find([',', ';']).unwrap_or(text.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_stays_with_its_unit() {
        for offset in 0..WIDTH {
            let text = wrap(&format!("{} every 1 s (2.5 ms)", "x".repeat(offset))).join("\n");
            assert!(text.contains("1 s") && text.contains("(2.5 ms)"), "{text}");
        }
    }

    #[test]
    fn gtids_and_commands_stay_whole_at_any_offset() {
        let gtid = "3e11fa47-71ca-11e1-9e33-c80aa9429562:1-5:7";
        let (quoted, bare) = ("'rejoin --clone --from db2'", "systemctl start mysql");
        for offset in 0..WIDTH {
            let filler = "x ".repeat(offset);
            let lines = wrap(&format!(
                "{filler}({gtid},{gtid},{gtid}); hint: {filler}{quoted} or {bare}"
            ));
            assert!(lines.iter().all(|line| line.len() <= WIDTH), "{lines:#?}");
            let text = lines.join("\n");
            assert_eq!(
                [gtid, quoted, bare, "\n   hint: "].map(|part| text.matches(part).count()),
                [3, 1, 1, 1]
            );
        }
    }
}
