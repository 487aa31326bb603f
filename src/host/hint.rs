//! Formats messages of the form `problem; hint: fix` for terminals and logs.

const SEPARATOR: &str = "; hint: ";

/// Moves each hint to its own line, indented like the line that it came from.
pub(crate) fn on_own_line(text: &str) -> String {
    let expand = |line: &str| {
        let indent = &line[..line.len() - line.trim_start_matches(' ').len()];
        line.replace(SEPARATOR, &format!("\n{indent}hint: "))
    };
    text.split_inclusive('\n').map(expand).collect()
}

/// Splits a message before its first hint. The second part is empty or starts with the separator.
pub(crate) fn split(message: &str) -> (&str, &str) {
    message.split_at(message.find(SEPARATOR).unwrap_or(message.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_keep_the_indentation_of_their_problem() {
        assert_eq!(on_own_line("a; b; hint: c\n  d; hint: e\n"), "a; b\nhint: c\n  d\n  hint: e\n");
    }
}
