//! Parsers for the values of options.

use std::time::Duration;

use crate::input::duration;
use crate::os::runtime::exit::{SubcommandError, usage};

/// Parses a duration with a unit, and rejects zero.
pub(super) fn nonzero_duration(text: &str) -> Result<Duration, SubcommandError> {
    match duration::parse(text) {
        Ok(value) if value.is_zero() => Err(usage("expected a duration greater than zero, such as 30s")),
        Ok(value) => Ok(value),
        Err(error) => Err(usage(error)),
    }
}

/// Accepts a table name that includes its schema.
pub(super) fn qualified_table(text: &str) -> Result<String, SubcommandError> {
    if text.contains('.') {
        Ok(text.to_owned())
    } else {
        Err(usage("expected SCHEMA.TABLE, such as shop.orders"))
    }
}

/// Accepts text without line breaks or other control characters.
pub(super) fn one_line(text: &str) -> Result<String, SubcommandError> {
    if text.contains(char::is_control) {
        Err(usage("expected one line of printable text"))
    } else {
        Ok(text.to_owned())
    }
}

/// Splits `KEY=VALUE` at the first equals sign.
pub(super) fn assignment(text: &str) -> Result<(String, String), SubcommandError> {
    let (key, value) = text
        .split_once('=')
        .ok_or_else(|| usage("expected KEY=VALUE, such as zone=a"))?;
    Ok((key.to_owned(), value.to_owned()))
}
