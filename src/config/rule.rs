//! Validators for names, paths and identifiers.

/// The error is `(problem, hint)`.
type Verdict = Result<(), (String, String)>;

fn unless(good: bool, text: &str, why: &str, hint: &str) -> Verdict {
    if good { Ok(()) } else { Err((format!("`{text}` {why}"), hint.to_owned())) }
}

/// Accepts 1 to 64 `allowed` bytes, except `.` and `..`, which are special in ZooKeeper and file system paths.
fn is_name(text: &str, allowed: fn(&u8) -> bool) -> bool {
    (1..=64).contains(&text.len()) && text.bytes().all(|b| allowed(&b)) && text != "." && text != ".."
}

fn name_byte(b: &u8) -> bool {
    b.is_ascii_alphanumeric() || b"._-".contains(b)
}

pub(super) fn any(_: &str) -> Verdict {
    Ok(())
}

pub(super) fn cluster(text: &str) -> Verdict {
    let good = is_name(text, |b| name_byte(b) && !b.is_ascii_uppercase());
    unless(good, text, "is not a valid cluster name", "use 1 to 64 lower-case letters, digits, `.`, `_` or `-`")
}

/// Agent names appear in ZooKeeper paths and file names.
pub(super) fn name(text: &str) -> Verdict {
    unless(is_name(text, name_byte), text, "is not a valid agent name", "use 1 to 64 letters, digits, `.`, `_` or `-`")
}

pub(super) fn tag(text: &str) -> Verdict {
    unless(is_name(text, name_byte), text, "is not a valid tag name", "use 1 to 64 letters, digits, `.`, `_` or `-`")
}

pub(super) fn root(text: &str) -> Verdict {
    let nodes = text.strip_prefix('/').unwrap_or_default();
    let good = text == "/"
        || (text.starts_with('/')
            && nodes.split('/').all(|n| !n.is_empty() && n != "." && n != "..")
            && !text.contains(char::is_control));
    unless(
        good,
        text,
        "is not a valid ZooKeeper path",
        "use an absolute path without a trailing slash, such as /mysql-ha",
    )?;
    let own = nodes.split('/').next() != Some("zookeeper");
    unless(own, text, "is reserved by ZooKeeper", "choose another parent, for example /mysql-ha")
}

pub(super) fn path(text: &str) -> Verdict {
    unless(text.starts_with('/'), text, "is not an absolute path", "use the full path, with a leading slash")
}

pub(super) fn host(text: &str) -> Verdict {
    let good = text.parse::<std::net::IpAddr>().is_ok() || super::address::host_name(text).is_ok();
    unless(good, text, "is not a valid host", "use a host name or IP address, and set the port in mysql.port")
}

/// MySQL limits user names to 32 characters.
pub(super) fn user(text: &str) -> Verdict {
    unless(
        text.chars().count() <= 32,
        text,
        "has more than 32 characters",
        "use a shorter user name; this is MySQL's limit",
    )
}

/// The schema name appears unquoted in SQL statements.
pub(super) fn schema(text: &str) -> Verdict {
    let good =
        is_name(text, |b| b.is_ascii_alphanumeric() || b"_$".contains(b)) && !text.bytes().all(|b| b.is_ascii_digit());
    unless(
        good,
        text,
        "is not a valid schema name",
        "use 1 to 64 letters, digits, `_` or `$`, with at least one non-digit",
    )
}

pub(super) fn unit(text: &str) -> Verdict {
    let good = !text.starts_with('-') && !text.contains(|c: char| c == '/' || c.is_whitespace());
    unless(good, text, "is not a valid systemd unit name", "use a name such as mysql.service")
}
