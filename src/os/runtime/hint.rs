//! Formats messages of the form `problem; hint: fix` for terminals and logs.

use mysql_ha_core::model::message::Message;

/// Splits printed text before its first hint. The log writer needs this, because `tracing` only passes it text.
pub(crate) fn split(text: &str) -> (&str, &str) {
    text.split_at(text.find(Message::HINT_SEPARATOR).unwrap_or(text.len()))
}

/// Moves each hint to its own line, indented like the line that it came from.
pub(crate) fn on_own_line(text: &str) -> String {
    let mut output = String::new();
    for line in text.split_inclusive('\n') {
        let indent: String = line.chars().take_while(|c| *c == ' ').collect();
        let hint_prefix = format!("\n{indent}hint: ");
        output.push_str(&line.replace(Message::HINT_SEPARATOR, &hint_prefix));
    }
    output
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_keep_the_indentation_of_their_problem() {
        assert_eq!(
            on_own_line("a; b; hint: c\n  d; hint: e\n"),
            "a; b\nhint: c\n  d\n  hint: e\n"
        );
    }
}
