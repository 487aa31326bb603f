//! Writes a JSON value from a binary log as MySQL prints it.

use std::collections::BTreeMap;

use mysql_async::binlog::jsonb::{JsonContainer, JsonDom, JsonNumber, JsonScalar};

/// MySQL breaks the base64 text of a binary value after this many characters.
const BASE64_LINE: usize = 76;

pub(super) fn json_text(value: &JsonDom) -> String {
    match value {
        JsonDom::Container(JsonContainer::Array(elements)) => {
            let elements: Vec<String> = elements.iter().map(json_text).collect();
            format!("[{}]", elements.join(", "))
        }
        JsonDom::Container(JsonContainer::Object(members)) => object(members),
        JsonDom::Scalar(value) => scalar(value),
    }
}

fn object(members: &BTreeMap<String, JsonDom>) -> String {
    // MySQL sorts the keys by their length, and then by their bytes.
    let mut sorted: Vec<(&String, &JsonDom)> = members.iter().collect();
    sorted.sort_by_key(|(key, _)| key.len());

    let pairs: Vec<String> = sorted
        .into_iter()
        .map(|(key, value)| format!("{}: {}", quoted(key), json_text(value)))
        .collect();
    format!("{{{}}}", pairs.join(", "))
}

fn scalar(value: &JsonScalar) -> String {
    match value {
        JsonScalar::Null => "null".to_owned(),
        JsonScalar::Boolean(value) => value.to_string(),
        JsonScalar::String(text) => quoted(text),
        JsonScalar::DateTime(time) => format!("\"{time:.6}\""),
        JsonScalar::Number(JsonNumber::Int(number)) => number.to_string(),
        JsonScalar::Number(JsonNumber::Uint(number)) => number.to_string(),
        JsonScalar::Number(JsonNumber::Decimal(number)) => decimal(&number.to_string()),
        JsonScalar::Number(JsonNumber::Double(number)) => double(*number),
        JsonScalar::Opaque(value) => opaque(&value.to_string()),
    }
}

fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// Removes the zeros with which the driver pads a `DECIMAL`.
pub(super) fn decimal(padded: &str) -> String {
    let (sign, digits) = match padded.strip_prefix('-') {
        Some(digits) => ("-", digits),
        None => ("", padded),
    };

    let digits = digits.trim_start_matches('0');
    if digits.is_empty() || digits.starts_with('.') {
        return format!("{sign}0{digits}");
    }
    format!("{sign}{digits}")
}

/// MySQL uses an exponent for very small numbers, and for large ones without a fraction.
fn double(number: f64) -> String {
    let is_tiny = number != 0.0 && number.abs() < 1e-15;
    let is_whole = number.fract() == 0.0;

    if is_tiny || (is_whole && number.abs() >= 1e15) {
        format!("{number:e}")
    } else if is_whole {
        format!("{number}.0")
    } else {
        number.to_string()
    }
}

/// Adds MySQL's line breaks to `base64:typeN:DATA`.
fn opaque(text: &str) -> String {
    let (prefix, data) = text.rsplit_once(':').unwrap_or_default();
    let lines: Vec<_> = data
        .as_bytes()
        .chunks(BASE64_LINE)
        .map(String::from_utf8_lossy)
        .collect();
    format!("\"{prefix}:{}\"", lines.join("\\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_read_as_mysql_prints_them() {
        // The output of MySQL 9.7.4.
        for text in [
            "1e15",
            "100000000000000.0",
            "1.2345678901234568e17",
            "0.000000000000001",
            "1e-16",
            "0.0000000000000012345678901234568",
            "1234567890123456.8",
            "-0.0",
        ] {
            assert_eq!(double(text.parse().unwrap()), text);
        }
        assert_eq!(
            ["-0000000012.50", "000.50", "000"].map(decimal),
            ["-12.50", "0.50", "0"]
        );
    }
}
