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
        let (mut line, mut rest) = match lines.is_empty() {
            true => (String::new(), paragraph),
            false => (INDENT.to_owned(), paragraph.trim_start()),
        };
        let is_hint = rest.starts_with("hint: ");
        while !rest.is_empty() {
            // Outside a hint, a very long quotation is data, such as a failed query.
            let command = command_length(rest)
                .filter(|length| is_hint || INDENT.len() + length < WIDTH)
                .unwrap_or(0);
            let unbreakable = quantity_length(rest).unwrap_or(command);
            let end = rest[unbreakable..]
                .find([' ', ','])
                .map_or(rest.len(), |at| unbreakable + at + 1);
            let (piece, tail) = rest.split_at(end);
            let needed = piece.trim_end().chars().count();
            if needed > 0 && line.chars().count() + needed > WIDTH && !line.trim().is_empty() {
                lines.push(line.trim_end().to_owned());
                line = INDENT.to_owned();
            }
            line.push_str(piece);
            rest = tail;
        }
        lines.push(line.trim_end().to_owned());
    }
    lines
}

/// Returns the length in bytes of the number and unit that `text` starts with.
fn quantity_length(text: &str) -> Option<usize> {
    let (number, after) = text.split_once(' ')?;
    let unit = after.split([' ', ',', ';', ':', ')']).next()?;
    let is_number = number.trim_start_matches('(').parse::<f64>().is_ok();
    (is_number && UNITS.contains(&unit)).then_some(number.len() + 1 + unit.len())
}

/// Returns the length in bytes of the command or quotation that `text` starts with.
fn command_length(text: &str) -> Option<usize> {
    let start = text.trim_start_matches('(');
    if let Some(quote) = start.chars().next().filter(|first| "'`\"".contains(*first)) {
        let (_, after) = start[1..].split_once(quote)?;
        return Some(text.len() - after.len());
    }
    let (word, _) = start.split_once(' ')?;
    COMMANDS
        .contains(&word)
        .then(|| text.find([',', ';']).unwrap_or(text.len()))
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
