//! What the router learns from a client's commands.

use super::super::end::{End, Reason};
use super::super::sql::{Effects, FOUND_ROWS, Kind, ROW_COUNT, WARNINGS};
use super::super::tracker::{Command, Tracker};
use super::super::values::{Context, Rows};
use super::super::wire::{self, Capabilities, Outcome, StatusFlags, com};
use super::{CLASSIC, MODERN};

fn effects(sql: &str) -> Effects {
    Effects::of(sql.as_bytes(), &Context::default())
}

fn query(tracker: &Tracker, sql: &str) -> Command {
    tracker.read(wire::query(MODERN, sql), MODERN)
}

fn succeeded() -> Outcome {
    Outcome {
        status: Some(StatusFlags::empty()),
        completed: 1,
        ..Outcome::default()
    }
}

fn failed(code: u16) -> Outcome {
    Outcome {
        error: Some(code),
        ..Outcome::default()
    }
}

/// Returns the command as the server gets it.
fn run(tracker: &mut Tracker, payload: &[u8], capabilities: Capabilities, outcome: Outcome) -> Vec<u8> {
    let mut command = tracker.read(payload.to_vec(), capabilities);
    tracker.send(&mut command, capabilities);
    let sent = command.payload.clone();
    tracker.finish(&mut command, outcome);
    sent
}

/// The client's statement 1 has one parameter, and is statement 5 on the server.
fn with_statement() -> Tracker {
    let mut tracker = Tracker::default();
    run(
        &mut tracker,
        b"\x16DO ?",
        MODERN,
        Outcome {
            prepared: Some((5, 1)),
            ..Outcome::default()
        },
    );
    tracker
}

#[test]
fn user_variables_are_found_only_where_the_server_sees_them() {
    for (mode, sql, expected) in [
        ("", "SET @@SESSION.`C` = ',@d=1', @e.f := 1", "e.f"),
        (
            "",
            "/*!40101 SET @a = 1 */; /* SET b = @c */ -- @d\n SELECT 1 INTO @`e f` # @g",
            "a|e f",
        ),
        ("", r#"SELECT 'it\'s @a', "\"@b", `@c`, 2*/* @d */3, 1--@e"#, "e"),
        ("ANSI_QUOTES", r#"SELECT 1 "\", @a, '\' @b'"#, "a"),
        ("NO_BACKSLASH_ESCAPES", r"SELECT '\', @a", "a"),
    ] {
        let context = Context {
            values: [("sql_mode", mode.to_owned())].into(),
            ..Context::default()
        };
        let Effects {
            user_variables,
            is_opaque,
            ..
        } = Effects::of(sql.as_bytes(), &context);
        assert_eq!(
            (Vec::from_iter(user_variables).join("|"), is_opaque),
            (expected.to_owned(), false),
            "{sql}"
        );
    }
}

#[test]
fn text_that_the_server_may_read_differently_explains_no_counter() {
    for sql in [
        "/*!99999 CREATE TABLE t (a INT) */ DO 1",
        "/*!50000 SELECT '*/' */",
        "SET sql_mode = ''; SELECT '\\\\'",
        "SELECT $$'$$",
        &"/* @a \\' @b ".repeat(100_000),
        "SELECT @`a``b`",
        &format!("DO @{}", "x".repeat(1000)),
    ] {
        assert!(effects(sql).is_opaque && effects(sql).kinds.is_empty(), "{sql}");
    }
}

#[test]
fn statements_of_a_definition_do_not_run() {
    let kinds = effects("SET @a = 1;; CREATE PROCEDURE p() BEGIN DO 1; SET @b = 1; SELECT 1; END").kinds;
    assert_eq!(kinds, [Kind::Set, Kind::Definition]);
}

#[test]
fn counters_that_the_client_does_not_explain_keep_a_session_from_moving() {
    let check = |statements: &[(&str, Outcome)], counters: &[(&str, u8)]| {
        let mut tracker = Tracker::default();
        statements
            .iter()
            .for_each(|(sql, outcome)| drop(run(&mut tracker, &wire::query(MODERN, sql), MODERN, *outcome)));
        let row = |(name, count): &(&str, u8)| vec![Some(name.as_bytes().to_vec()), Some(count.to_string().into())];
        let rows = counters.iter().chain(&[("Questions", 2)]).map(row).collect();
        tracker
            .seen
            .check(
                &Rows {
                    rows,
                    ..Rows::default()
                },
                false,
            )
            .map_err(|end| match end {
                End::Unmovable(reason, _) => reason,
                End::Disconnected(error) => panic!("{error}"),
            })
    };
    let (create, temporary) = (
        "CREATE TABLE t (a INT)",
        ("CREATE TEMPORARY TABLE t (a INT)", succeeded()),
    );
    assert_eq!(
        check(
            &[(create, succeeded()), (create, failed(1050))],
            &[("Com_create_table", 2)]
        ),
        Ok(true)
    );
    for code in [1273, 1054] {
        assert_eq!(
            check(&[(create, failed(code)), temporary], &[("Com_create_table", 1)]),
            Err(Reason::TemporaryTable)
        );
    }
    assert_eq!(check(&[("SELECT f()", succeeded())], &[("Com_select", 2)]), Ok(false));
    assert_eq!(check(&[], &[("Com_savepoint", 1)]), Err(Reason::Transaction));
    assert_eq!(check(&[], &[("Com_of_a_later_version", 1)]), Err(Reason::Unsupported));
    assert_eq!(check(&[("SELECT 1", succeeded())], &[]), Err(Reason::Failed));
}

#[test]
fn savepoint_begins_a_transaction_without_its_status_flag() {
    let mut tracker = Tracker::default();
    for (sql, expected) in [
        ("SAVEPOINT s", true),
        ("ROLLBACK WORK TO s", true),
        ("SELECT 1", true),
        ("COMMIT", false),
    ] {
        run(&mut tracker, &wire::query(MODERN, sql), MODERN, succeeded());
        assert_eq!(tracker.unfinished().is_some(), expected, "{sql}");
    }
}

#[test]
fn only_a_real_question_about_an_earlier_command_needs_its_diagnostics() {
    for (sql, expected) in [
        (
            "SELECT row_count, found_rows, warning_count, t.error_count FROM row_count",
            0,
        ),
        (
            "INSERT INTO row_count () VALUES (); SELECT ROW_COUNT(), @@warning_count",
            0,
        ),
        ("SELECT 1; SELECT FOUND_ROWS()", 0),
        (
            "SELECT ROW_COUNT /* */ ( ), @@session.`warning_count`",
            ROW_COUNT | WARNINGS,
        ),
        ("SET @a = 1; SELECT `found_rows`()", FOUND_ROWS),
    ] {
        assert_eq!(effects(sql).reads, expected, "{sql}");
    }
}

#[test]
fn refused_command_is_repeated_only_if_it_had_no_effect() {
    let mut tracker = Tracker::default();
    let can_repeat = |tracker: &Tracker, sql| tracker.can_repeat(&query(tracker, sql));
    assert!(can_repeat(&tracker, "UPDATE t SET a = 1") && can_repeat(&tracker, "DROP TABLE t"));
    assert!(!can_repeat(&tracker, "/* UPDATE */ CALL p()") && !can_repeat(&tracker, "/*!99999 DO */ CALL p()"));
    // A batch that fails may have left a transaction open, which a refused commit rolls back.
    run(&mut tracker, &wire::query(MODERN, "CALL p()"), MODERN, failed(1062));
    assert!(!can_repeat(&tracker, "COMMIT") && !can_repeat(&tracker, "DROP TABLE t"));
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
            [
                &[com::EXECUTE, id, 0, 0, 0, 0, 1, 0, 0, 0],
                count,
                &[0, u8::from(!types.is_empty())],
                types,
                &[42],
            ]
            .concat()
        };
        let mut tracker = with_statement();
        assert_eq!(
            run(&mut tracker, &execute(1, types), capabilities, succeeded()),
            execute(5, types)
        );
        assert_eq!(
            run(&mut tracker, &execute(1, &[]), capabilities, succeeded()),
            execute(5, types)
        );
        tracker.moved();
        tracker.statements.get_mut(&1).unwrap().server_id = Some(9);
        assert_eq!(
            run(&mut tracker, &execute(1, &[]), capabilities, succeeded()),
            execute(9, types)
        );
        // The server's own id must not reach its statement.
        assert_eq!(
            run(&mut tracker, &execute(9, &[]), capabilities, succeeded()),
            execute(0, &[])
        );
    }
}

#[test]
fn long_data_and_cursors_pin_a_session_until_they_are_used_up() {
    let cursor = Outcome {
        status: Some(StatusFlags::SERVER_STATUS_CURSOR_EXISTS),
        ..Outcome::default()
    };
    let mut tracker = with_statement();
    for (kind, outcome, expected) in [
        (com::SEND_LONG_DATA, Outcome::default(), Some(Reason::Cursor)),
        (com::EXECUTE, failed(1210), Some(Reason::Transaction)),
        (com::PING, succeeded(), Some(Reason::Cursor)),
        (com::EXECUTE, succeeded(), None),
        (com::EXECUTE, cursor, Some(Reason::Cursor)),
        (com::RESET, succeeded(), None),
    ] {
        run(&mut tracker, &[kind, 1, 0, 0, 0], MODERN, outcome);
        assert_eq!(tracker.unfinished(), expected, "{kind}");
    }
}

#[test]
fn only_a_prepare_makes_later_commands_read_diagnostics() {
    for (sql, can_hold) in [
        ("/*!99999 x */ INSERT INTO t VALUES ('show errors')", true),
        ("PREPARE s FROM 'SELECT ROW_COUNT()'", false),
    ] {
        let mut tracker = Tracker::default();
        run(&mut tracker, &wire::query(MODERN, sql), MODERN, succeeded());

        let next = tracker.read(wire::query(MODERN, "DO 1"), MODERN);
        assert_eq!(tracker.can_hold(&next), can_hold, "{sql}");
    }
}

#[test]
fn diagnostics_are_asked_for_before_a_move_or_not_at_all() {
    for (warnings, sql, depends) in [
        (0, "SELECT ROW_COUNT()", true),
        (1, "SHOW WARNINGS", true),
        (1, "/*!99999 ' */ SHOW WARNINGS", true),
        (0, "/*!99999 ' */ GET DIAGNOSTICS @a = ROW_COUNT", true),
        (0, "SHOW WARNINGS", false),
        (0, "/*!99999 ' */ SELECT 'show errors'", false),
    ] {
        let mut tracker = Tracker::default();
        run(
            &mut tracker,
            &wire::query(MODERN, "DO 1"),
            MODERN,
            Outcome {
                warnings,
                ..succeeded()
            },
        );
        let command = query(&tracker, sql);
        assert_eq!(
            (tracker.can_hold(&command), tracker.lacks_diagnostics_for(&command)),
            (!depends, false),
            "{sql}"
        );
        tracker.record_router_command(&query(&tracker, "SELECT 1"), succeeded());
        assert_eq!(tracker.lacks_diagnostics_for(&command), depends, "{sql}");
    }
}

#[test]
fn a_variable_of_a_statement_that_was_only_prepared_moves() {
    let mut tracker = Tracker::default();
    let prepared = Outcome {
        prepared: Some((5, 1)),
        ..Outcome::default()
    };

    run(&mut tracker, b"\x16SET @a = ?", MODERN, prepared);
    assert!(tracker.user_variables.contains("a"));
}

#[test]
fn a_reset_after_a_move_counts_no_warnings() {
    let mut tracker = with_statement();
    tracker.moved();

    let mut reset = tracker.read(vec![com::RESET, 1, 0, 0, 0], MODERN);
    let mut response = tracker.send(&mut reset, MODERN);
    assert_eq!(reset.payload, [com::PING]);

    let mut reply = vec![wire::OK, 0, 0, 2, 0, 1, 0];
    response.process_packet(&mut reply, &mut tracker.reports);
    assert_eq!(reply, super::ok(2));
}
