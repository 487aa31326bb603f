//! Validators for names, paths and identifiers.

/// The error is `(problem, hint)`.
type RuleResult = Result<(), (String, String)>;

fn ensure(valid: bool, text: &str, why: &str, hint: &str) -> RuleResult {
    if valid { Ok(()) } else { Err((format!("`{text}` {why}"), hint.to_owned())) }
}

/// Accepts 1 to 64 `allowed` bytes, except `.` and `..`, which are special in ZooKeeper and file system paths.
fn is_name(text: &str, allowed: fn(&u8) -> bool) -> bool {
    (1..=64).contains(&text.len()) && text.bytes().all(|b| allowed(&b)) && text != "." && text != ".."
}

fn name_byte(b: &u8) -> bool {
    b.is_ascii_alphanumeric() || b"._-".contains(b)
}

pub(super) fn any(_: &str) -> RuleResult {
    Ok(())
}

pub(super) fn cluster(text: &str) -> RuleResult {
    let valid = is_name(text, |b| name_byte(b) && !b.is_ascii_uppercase());
    ensure(valid, text, "is not a valid cluster name", "use 1 to 64 lower-case letters, digits, `.`, `_` or `-`")
}

/// Agent names appear in ZooKeeper paths and file names.
pub(super) fn name(text: &str) -> RuleResult {
    ensure(is_name(text, name_byte), text, "is not a valid agent name", "use 1 to 64 letters, digits, `.`, `_` or `-`")
}

pub(super) fn tag(text: &str) -> RuleResult {
    ensure(is_name(text, name_byte), text, "is not a valid tag name", "use 1 to 64 letters, digits, `.`, `_` or `-`")
}

pub(super) fn root(text: &str) -> RuleResult {
    let nodes = text.strip_prefix('/').unwrap_or_default();
    let valid = text == "/"
        || (text.starts_with('/')
            && nodes.split('/').all(|n| !n.is_empty() && n != "." && n != "..")
            && !text.contains(char::is_control));
    ensure(
        valid,
        text,
        "is not a valid ZooKeeper path",
        "use an absolute path without a trailing slash, such as /mysql-ha",
    )?;
    let unreserved = nodes.split('/').next() != Some("zookeeper");
    ensure(unreserved, text, "is reserved by ZooKeeper", "choose another parent, for example /mysql-ha")
}

pub(super) fn path(text: &str) -> RuleResult {
    ensure(text.starts_with('/'), text, "is not an absolute path", "use the full path, with a leading slash")
}

pub(super) fn host(text: &str) -> RuleResult {
    let valid = text.parse::<std::net::IpAddr>().is_ok() || super::address::host_name(text).is_ok();
    ensure(valid, text, "is not a valid host", "use a host name or IP address, and set the port in mysql.port")
}

/// MySQL limits user names to 32 characters.
pub(super) fn user(text: &str) -> RuleResult {
    ensure(
        text.chars().count() <= 32,
        text,
        "has more than 32 characters",
        "use a shorter user name; this is MySQL's limit",
    )
}

/// The schema name appears unquoted in SQL statements.
pub(super) fn schema(text: &str) -> RuleResult {
    let valid =
        is_name(text, |b| b.is_ascii_alphanumeric() || b"_$".contains(b)) && !text.bytes().all(|b| b.is_ascii_digit());
    ensure(
        valid,
        text,
        "is not a valid schema name",
        "use 1 to 64 letters, digits, `_` or `$`, with at least one non-digit",
    )
}

pub(super) fn unit(text: &str) -> RuleResult {
    let valid = !text.starts_with('-') && !text.contains(|c: char| c == '/' || c.is_whitespace());
    ensure(valid, text, "is not a valid systemd unit name", "use a name such as mysql.service")
}
