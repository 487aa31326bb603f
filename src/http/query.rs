//! Parses query strings.

use crate::input::duration;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::report::health_checks::ReplicaFilter;

/// Parses a replica filter such as `lag=5s&tag_rack=a`.
///
/// # Errors
/// A parameter is invalid, repeated or unknown. Ignoring a typo such as `lga=5s` would send reads to a lagging replica.
pub(super) fn replica_filter(query: &str) -> Result<ReplicaFilter, Message> {
    if !is_validly_encoded(query) {
        let text = format!("invalid percent-encoding in `{query}`");
        return Err(Message::new(text).with_hint("use UTF-8, with two hexadecimal digits after each %"));
    }

    let mut filter = ReplicaFilter::default();
    for (key, value) in form_urlencoded::parse(query.as_bytes()) {
        let is_repeated = if key == "lag" {
            let lag = duration::parse(&value).map_err(|error| error.context("lag"))?;
            let previous = filter.lag.replace(lag);
            previous.is_some()
        } else if let Some(tag) = key.strip_prefix("tag_")
            && !tag.is_empty()
        {
            let previous = filter.tags.insert(tag.to_owned(), value.into_owned());
            previous.is_some()
        } else {
            let text = format!("unknown parameter `{key}`");
            return Err(Message::new(text).with_hint("use lag=5s or tag_<name>=<value>"));
        };

        if is_repeated {
            return Err(Message::new(format!("parameter `{key}` is given twice")));
        }
    }
    Ok(filter)
}

/// Whether `query` is percent-encoded UTF-8. `form_urlencoded` never fails: it keeps malformed escapes and replaces
/// invalid UTF-8.
fn is_validly_encoded(query: &str) -> bool {
    for after_percent in query.split('%').skip(1) {
        let hex_digits = after_percent.bytes().take_while(u8::is_ascii_hexdigit).count();
        if hex_digits < 2 {
            return false;
        }
    }

    let was_utf8 = |decoded: &str| !decoded.contains(char::REPLACEMENT_CHARACTER);
    form_urlencoded::parse(query.as_bytes()).all(|(key, value)| was_utf8(&key) && was_utf8(&value))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn parses_lag_and_tags() {
        let all = replica_filter("lag=1500ms&tag_rack=a%20b&tag_use=c+d").unwrap();
        assert_eq!(all.lag, Some(Duration::from_millis(1500)));
        let tags: Vec<(&str, &str)> = all
            .tags
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str()))
            .collect();
        assert_eq!(tags, [("rack", "a b"), ("use", "c d")]);
        assert_eq!(replica_filter("").unwrap(), ReplicaFilter::default());
        assert_eq!(replica_filter("&lag=0&").unwrap().lag, Some(Duration::ZERO));
    }

    #[test]
    fn rejects_invalid_queries() {
        for (query, expected) in [
            ("lga=5s", "unknown parameter"),
            ("lag", "lag"),
            ("lag=5", "5s"),
            ("lag=-5s", "not a duration"),
            ("lag=5s&lag=6s", "twice"),
            ("tag_=x", "unknown parameter"),
            ("tag_a=1&tag_a=2", "twice"),
            ("lag=%zz", "%"),
            ("tag_a=%f", "%"),
            ("tag_a=%ff", "%"),
            ("tag_a=%+1", "%"),
        ] {
            let error = replica_filter(query).unwrap_err().to_string();
            assert!(error.contains(expected), "{query}: {error}");
        }
    }

    proptest! {
        #[test]
        fn no_query_panics(query in ".{0,60}") {
            let _ = replica_filter(&query);
        }
    }
}
