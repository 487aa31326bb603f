//! Parses query strings.

use mysql_ha_core::model::duration;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::report::health_checks::ReplicaFilter;

/// Parses a replica filter such as `lag=5s&tag_rack=a`.
///
/// # Errors
/// A parameter is invalid, repeated or unknown. Ignoring a typo such as `lga=5s` would send reads to a lagging replica.
pub(super) fn replica_filter(query: &str) -> Result<ReplicaFilter, Message> {
    // `form_urlencoded` never fails: it keeps malformed escapes and replaces invalid UTF-8.
    let pairs = form_urlencoded::parse(query.as_bytes());
    let malformed = query
        .split('%')
        .skip(1)
        .any(|rest| rest.bytes().take_while(u8::is_ascii_hexdigit).count() < 2);
    if malformed
        || pairs
            .flat_map(<[_; 2]>::from)
            .any(|text| text.contains(char::REPLACEMENT_CHARACTER))
    {
        let text = format!("invalid percent-encoding in `{query}`");
        return Err(Message::new(text).with_hint("use UTF-8, with two hexadecimal digits after each %"));
    }
    let mut filter = ReplicaFilter::default();
    for (key, value) in pairs {
        let repeated = match key.strip_prefix("tag_") {
            Some(tag) if !tag.is_empty() => filter.tags.insert(tag.to_owned(), value.into_owned()).is_some(),
            _ if key == "lag" => {
                let lag = duration::parse(&value).map_err(|error| error.message().context("lag"))?;
                filter.lag.replace(lag).is_some()
            }
            _ => {
                let text = format!("unknown parameter `{key}`");
                return Err(Message::new(text).with_hint("use lag=5s or tag_<name>=<value>"));
            }
        };
        if repeated {
            return Err(Message::new(format!("parameter `{key}` is given twice")));
        }
    }
    Ok(filter)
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
            ("lag=-5s", "whole number"),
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
