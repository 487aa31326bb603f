//! What the router learns from a client's commands.

use super::super::response::Outcome;
use super::super::sql::Effects;
use super::super::tracker::{Command, Tracker};
use super::super::unmovable::Reason;
use super::super::wire::{self, Capabilities, StatusFlags, com};
use super::{CLASSIC, MODERN};

fn effects(sql: &str) -> Effects {
    Effects::of(sql.as_bytes(), true)
}

fn query(tracker: &Tracker, sql: &str) -> Command {
    tracker.read(wire::query(MODERN, sql), MODERN)
}

fn succeeded() -> Outcome {
    Outcome { status: Some(StatusFlags::empty()), ..Outcome::default() }
}

/// Returns the command as the server gets it.
fn run(tracker: &mut Tracker, payload: &[u8], capabilities: Capabilities, outcome: Outcome) -> Vec<u8> {
    let mut command = tracker.read(payload.to_vec(), capabilities);
    tracker.send(&mut command, capabilities);
    let sent = command.payload.clone();
    tracker.finish(command, outcome);
    sent
}

/// The client's statement 1 has one parameter, and is statement 5 on the server.
fn with_statement() -> Tracker {
    let mut tracker = Tracker::default();
    run(&mut tracker, b"\x16DO ?", MODERN, Outcome { prepared: Some((5, 1)), ..Outcome::default() });
    tracker
}

#[test]
fn variables_are_found_only_where_the_server_sees_them() {
    for (sql, expected) in [
        ("SET a = IF(1, 2, b), @@SESSION.`C` = ',d=1', @e := 1", "a c @e"),
        ("SET GLOBAL a = 1, b = 2, SESSION c = 3, @@global.d = 4, e = 5", "c e"),
        ("/*!40101 SET a = 1 */; /* SET b = @c */ -- @d\n SELECT 1 INTO @`e f` # @g", "a @`e f`"),
        (r#"SELECT 'it\'s @a', "@b", `@c`, 2*/* @d */3, 1--@e"#, "@e"),
        ("UPDATE t SET a = 1; SET ROLE b; SET PASSWORD = 'c'", ""),
        (&format!("DO @{}", "x".repeat(1000)), ""),
    ] {
        let Effects { variables, user_variables, .. } = effects(sql);
        let user = user_variables.into_iter().map(|name| String::from_utf8(name).unwrap());
        assert_eq!(variables.into_iter().chain(user).collect::<Vec<_>>().join(" "), expected, "{sql}");
    }
    assert_eq!(Effects::of(br"SELECT '\', @a", false).user_variables.len(), 1);
}

/// A count that is too high would hide a statement of a stored program.
#[test]
fn statements_that_do_not_run_are_not_counted() {
    let counts = effects("SET @a = 1; CREATE PROCEDURE p() BEGIN DO 1; SET @b = 1; SELECT 1; END").counts;
    assert_eq!((counts.sets, counts.selects), (1, 0));
    assert_eq!(effects("CREATE TEMPORARY TABLE t (a INT); CREATE TABLE u (a INT)").counts.creates, 0);
    let mut tracker = Tracker::default();
    for (sql, code) in [("SET @a =", 1064), ("DO missing(); SET @a = 1", 1305)] {
        run(&mut tracker, &wire::query(MODERN, sql), MODERN, Outcome { error: Some(code), ..Outcome::default() });
    }
    assert_eq!((tracker.seen.sets, tracker.status_is_stale), (0, true));
}

#[test]
fn only_a_lone_kill_with_a_number_is_translated() {
    for (sql, expected) in [
        ("kill query 12", Some((true, 12))),
        ("/* cancel */ KILL 12;", Some((false, 12))),
        ("KILL 12 + 1", None),
        ("KILL 12; DO 1", None),
    ] {
        assert_eq!(effects(sql).kills, expected, "{sql}");
    }
}

#[test]
fn parameter_types_are_sent_again_after_a_move() {
    for (capabilities, count, types) in [(CLASSIC, &[][..], &[1, 0][..]), (MODERN, &[1], &[1, 0, 0])] {
        let execute = |id, types: &[u8]| {
            [&[com::EXECUTE, id, 0, 0, 0, 0, 1, 0, 0, 0], count, &[0, u8::from(!types.is_empty())], types, &[42]]
                .concat()
        };
        let mut tracker = with_statement();
        assert_eq!(run(&mut tracker, &execute(1, types), capabilities, succeeded()), execute(5, types));
        assert_eq!(run(&mut tracker, &execute(1, &[]), capabilities, succeeded()), execute(5, &[]));
        tracker.moved();
        tracker.statements.get_mut(&1).unwrap().server_id = Some(9);
        assert_eq!(run(&mut tracker, &execute(1, &[]), capabilities, succeeded()), execute(9, types));
        // The server's own id must not reach its statement.
        assert_eq!(run(&mut tracker, &execute(9, &[]), capabilities, succeeded()), execute(0, &[]));
    }
}

#[test]
fn long_data_and_cursors_pin_a_session_until_they_are_used_up() {
    let cursor = Outcome { status: Some(StatusFlags::SERVER_STATUS_CURSOR_EXISTS), ..Outcome::default() };
    let mut tracker = with_statement();
    for (kind, outcome, expected) in [
        (com::SEND_LONG_DATA, Outcome::default(), Some(Reason::Cursor)),
        (com::EXECUTE, succeeded(), None),
        (com::EXECUTE, cursor, Some(Reason::Cursor)),
        (com::RESET, succeeded(), None),
    ] {
        run(&mut tracker, &[kind, 1, 0, 0, 0], MODERN, outcome);
        assert_eq!(tracker.unfinished(), expected, "{kind}");
    }
}

#[test]
fn diagnostics_are_asked_for_before_a_move_or_not_at_all() {
    for (warnings, sql, depends) in
        [(0, "SELECT ROW_COUNT()", true), (1, "SHOW WARNINGS", true), (0, "SHOW WARNINGS", false)]
    {
        let mut tracker = Tracker::default();
        run(&mut tracker, &wire::query(MODERN, "DO 1"), MODERN, Outcome { warnings, ..succeeded() });
        let command = query(&tracker, sql);
        assert_eq!((tracker.can_hold(&command), tracker.lacks_diagnostics_for(&command)), (!depends, false), "{sql}");
        tracker.interrupt(&[wire::query(MODERN, "SELECT 1")], MODERN);
        assert_eq!(tracker.lacks_diagnostics_for(&command), depends, "{sql}");
    }
}
