//! Text output and exit codes of `status` and `history`. [`mysql_ha_core::report`] computes the content.

pub(crate) mod fleet;

use std::iter::once;

use comfy_table::{Table, presets};

use crate::cli::output::wrap::{INDENT, WIDTH, wrap};
use crate::os::runtime::exit::Exit;
use mysql_ha_core::model::message::Message;
use mysql_ha_core::model::records::HistoryRecord;
use mysql_ha_core::report::display::{self, COLUMNS, Level, Messages, RoleChange};
use mysql_ha_core::report::status::{MemberStatus, Status};

/// Returns exit code 0 if the cluster is healthy, otherwise 1.
pub(crate) fn exit(status: &Status) -> Exit {
    if status.healthy { Exit::Done } else { Exit::No }
}

/// Renders problems and warnings, a summary, the members, and any details that were not shown above.
pub(crate) fn text(status: &Status, colours: bool) -> String {
    let mut page = Page {
        colours,
        messages: Messages::new(&status.members),
        text: String::new(),
    };

    page.add_once(Level::Problem, "!  ", &status.problems);
    page.add_once(Level::Warning, "~  ", &status.warnings);
    add_summary(&mut page, status);

    page.text.push('\n');
    add_table(&mut page, &status.members);

    page.text.push('\n');
    add_details(&mut page, status);

    format!("{}\n", page.text.trim_end())
}

/// Adds the headline, the link to another site, the failover readiness, and the state of the data.
fn add_summary(page: &mut Page<'_>, status: &Status) {
    page.add(Level::Normal, &headline(status));

    if let Some(link) = &status.link {
        let [lag, readiness] = link.details();
        let line = format!("{}: {lag}, {readiness}", link.sides());
        page.add(Level::of_link(link), &line);
    }

    if let Some(forecast) = &status.failover {
        let level = Level::of_forecast(forecast);
        if forecast.ready {
            page.add(level, &forecast.summary().to_string());
            page.add(level, &forecast.describe_estimate());
        } else if !status.warnings.contains(&forecast.summary()) {
            // Without a warning, the cause is among the problems.
            page.add(level, &forecast.verdict());
        }
    }

    if status.epoch > 0 {
        let line = format!("data last verified: {}", display::verified(&status.members).join("; "));
        page.add(Level::Normal, &line);

        let unverified = display::unverified(&status.members);
        if !unverified.is_empty() {
            page.add(Level::Normal, &format!("data state: {}", unverified.join(", ")));
        }
        for line in display::comparisons(&status.members) {
            page.add(Level::Normal, &line);
        }
    }
}

/// Returns the line with the cluster's name, its epoch, and its primary or standby leader.
fn headline(status: &Status) -> String {
    let role = match &status.link {
        Some(link) if link.standby => format!("leader {}", link.leader.as_deref().unwrap_or("none")),
        _ => format!("primary {}", status.primary.as_deref().unwrap_or("none")),
    };

    let mut line = format!("cluster {}   epoch {}   {role}", status.cluster, status.epoch);
    if let Some(since) = &status.since
        && let Some(reason) = &status.reason
    {
        line.push_str(&format!("   since {since} ({reason})"));
    }
    line
}

/// Wrapped and optionally coloured output.
struct Page<'a> {
    colours: bool,
    messages: Messages<'a>,
    text: String,
}

impl Page<'_> {
    fn add(&mut self, level: Level, message: &str) {
        for line in wrap(message) {
            self.text.push_str(&paint(self.colours, level, line));
            self.text.push('\n');
        }
    }

    /// Adds the messages that say something new.
    fn add_once(&mut self, level: Level, prefix: &str, messages: &[Message]) {
        for message in self.messages.condense(messages) {
            self.add(level, &format!("{prefix}{message}"));
        }
    }
}

/// Makes a line red, yellow or green if `colours` is set.
pub(super) fn paint(colours: bool, level: Level, line: String) -> String {
    const ANSI_RED: u8 = 31;
    const ANSI_GREEN: u8 = 32;
    const ANSI_YELLOW: u8 = 33;

    if !colours {
        return line;
    }

    let code = match level {
        Level::Problem => ANSI_RED,
        Level::Warning => ANSI_YELLOW,
        Level::Good => ANSI_GREEN,
        _ => return line,
    };
    format!("\x1b[{code}m{line}\x1b[0m")
}

/// Returns one line per row, with aligned columns.
pub(super) fn aligned<'a>(rows: impl Iterator<Item = &'a [String]>) -> Vec<String> {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);

    for row in rows {
        table.add_row(row.iter().map(|cell| cell.replace('\n', " ")));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }

    table.lines().map(|line| line.trim_end().to_owned()).collect()
}

/// Adds the member table. If it is too wide, each name and address gets a line above the other columns.
fn add_table(page: &mut Page<'_>, members: &[MemberStatus]) {
    let mut rows = vec![COLUMNS.map(str::to_owned)];
    rows.extend(members.iter().map(display::row));

    let mut lines = aligned(rows.iter().map(|row| row.as_slice()));
    let is_too_wide = lines.iter().any(|line| line.chars().count() > WIDTH);
    if is_too_wide {
        let other_columns = aligned(rows.iter().map(|[_name, _address, rest @ ..]| rest.as_slice()));
        lines = rows
            .iter()
            .zip(other_columns)
            .map(|([name, address, ..], rest)| format!("{name} ({address})\n{rest}"))
            .collect();
    }

    let levels = once(Level::Normal).chain(members.iter().map(Level::of_member));
    for (line, level) in lines.iter().zip(levels) {
        page.add(level, line);
    }
}

/// Adds each agent's latest decision and tags, and the members that cannot be promoted.
fn add_details(page: &mut Page<'_>, status: &Status) {
    let reporting = status.members.iter().filter(|member| member.agent.is_some());
    let decisions: Vec<_> = reporting.map(|member| member.message().context(&member.name)).collect();
    page.add_once(Level::Normal, "", &decisions);

    for member in &status.members {
        let tags = display::tags(member);
        if !tags.is_empty() {
            page.add(Level::Normal, &format!("{} tags: {}", member.name, tags.join(" ")));
        }
    }

    if !status.not_promoted.is_empty() {
        let names: Vec<_> = status.not_promoted.keys().map(String::as_str).collect();
        page.add(
            Level::Normal,
            &format!("not eligible for promotion: {}", names.join(", ")),
        );
    }

    let reasons = status
        .members
        .iter()
        .filter_map(|member| display::why_not_promoted(status, member));
    page.add_once(Level::Normal, INDENT, &reasons.cloned().collect::<Vec<_>>());
}

/// Renders one paragraph per role change, newest last.
pub(crate) fn history_text(records: &[HistoryRecord]) -> String {
    if records.is_empty() {
        return "no role changes yet\n".to_owned();
    }
    records.iter().map(history_entry).collect::<Vec<_>>().join("\n")
}

/// Renders the paragraph about one role change.
fn history_entry(record: &HistoryRecord) -> String {
    const PHASES_PER_LINE: usize = 3;

    let change = RoleChange::of(record);
    let headline = format!(
        "epoch {}   {}   {}   {}   {}",
        change.epoch, change.at, change.cause, change.servers, change.downtime
    );
    let phases = change.phases.map(|(name, ms)| format!("{name} {ms:.1}"));
    let (early_phases, late_phases) = phases.split_at(PHASES_PER_LINE);

    let mut lines = vec![
        headline,
        format!("phases (ms): {},", early_phases.join(", ")),
        late_phases.join(", "),
        change.impact.join("   "),
    ];
    lines.extend(change.notes);

    let paragraph = lines.join("\n");
    wrap(&paragraph).join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::operations::tests::at;
    use crate::os::clock;
    use fixtures::reports::status;
    use fixtures::world::{NOW, replica};
    use mysql_ha_core::model::reason::Reason;
    use mysql_ha_core::model::records::{MemberState, Role};
    use mysql_ha_core::model::snapshot::{ClusterSnapshot, Node, Session};
    use mysql_ha_core::readiness::{Ages, Forecast};

    fn status_with_max_age(snapshot: &ClusterSnapshot, second: u32, max_age: u64) -> Status {
        let max_age = Duration::from_secs(max_age);
        status(
            "c",
            snapshot,
            &Ages {
                now: at(second),
                between: clock::between,
                fresh_within: max_age,
            },
        )
    }

    fn with_forecast(mut status: Status, forecast: Forecast) -> Status {
        if let Some(finding) = forecast.finding() {
            status.warnings.insert(0, finding);
        }
        status.failover = Some(forecast);
        status
    }

    /// Like [`crate::operations::tests::switched`], with a live ZooKeeper session.
    fn switched(reason: &str) -> ClusterSnapshot {
        ClusterSnapshot {
            session: replica().view.snapshot.session,
            ..crate::operations::tests::switched(reason)
        }
    }

    fn status_at(snapshot: &ClusterSnapshot, second: u32) -> Status {
        status_with_max_age(snapshot, second, 30)
    }

    #[test]
    fn member_gets_a_grace_period_after_a_switchover() {
        let status = status_at(&switched("repointing"), 12);
        assert!(
            status.healthy && status.warnings[0].text().contains("rejoining as a replica"),
            "{status:?}"
        );
        let late = status_at(&switched("repointing"), 21);
        assert!(
            !late.healthy && late.problems == ["db1: changing the source to db2".into()],
            "{late:?}"
        );
        assert!(
            !status_at(&switched("diverged"), 12).healthy,
            "a diverged member gets no grace period"
        );
    }

    #[test]
    fn problems_are_shown_first() {
        let mut snapshot = switched("following");
        let agent = &mut snapshot.agents.get_mut("db1").unwrap().record;
        agent.tags.insert("rack".into(), "7".into());
        let Node::Present(topology) = &mut snapshot.topology else {
            panic!()
        };
        topology.record.durability.sync = vec!["db1".into()];
        let forecast = Forecast {
            ready: false,
            reason: "no_quorum",
            text: "too few".into(),
            would_be_lost: None,
            estimated_ms: None,
        };
        let status = with_forecast(status_with_max_age(&snapshot, 32, 30), forecast);
        let plain = text(&status, false);
        insta::assert_snapshot!(plain, @r"
        !  db1: changing the source to db2
        ~  failover NOT READY (no_quorum): too few
        cluster c   epoch 2   primary db2   since 2026-11-30T10:00:10.000Z (switchover)
        data last verified: db1, db2 never
        data state: db1 uncompared, db2 uncompared

        server  address        role                state       sync    lag  unapplied  seen    version
        db1     10.0.0.1:3306  replica             NA          NO ACK  -    3          22.0 s  9.7.0
        db2     10.0.0.1:3306  replica -> primary  READ_WRITE  -       -    3          22.0 s  9.7.0

        db2: changing the source to db2
        db1 tags: rack=7
        not eligible for promotion: db1
           the server_uuid of db1 has changed (now db1, recorded u)
           hint: run 'mysql-ha-agent rejoin' on db1 once there is a primary
        ");
        assert!(!plain.contains('\x1b'));
        let coloured = text(&status, true);
        let coloured: Vec<&str> = coloured.lines().collect();
        assert!(
            coloured[0].starts_with("\x1b[31m!") && coloured[1].starts_with("\x1b[33m~"),
            "{coloured:?}"
        );
        // db2 is not in its desired role yet.
        assert!(
            coloured[7].starts_with("\x1b[31mdb1") && coloured[8].starts_with("\x1b[33mdb2"),
            "{coloured:?}"
        );
        let stripped = coloured
            .join("\n")
            .replace("\x1b[31m", "")
            .replace("\x1b[33m", "")
            .replace("\x1b[0m", "");
        assert_eq!(stripped, plain.trim_end(), "colours change nothing else");
    }

    #[test]
    fn history_shows_requester_and_downtime() {
        let json = serde_json::json!({
            "epoch": 2, "at": at(10), "cause": "switchover", "from": "db1", "to": "db2", "received": "", "executed": "",
            "phases": {"raced": 8.0, "caught_up": 1.0, "claimed": 2.0, "waited": 0.0, "promoted": 3.0, "published": 2.5},
            "writes_stopped_ms": 412.4, "asked_by": "ann on db3", "drain": {"ms": 1000, "timed_out": true},
        });
        let mut record: HistoryRecord = serde_json::from_value(json).unwrap();
        let full = history_text(std::slice::from_ref(&record));
        insta::assert_snapshot!(full, @r"
        epoch 2   2026-11-30T10:00:10.000Z   switchover   db1 -> db2   write downtime: ≤ 413 ms
           phases (ms): election 8.0, catch-up 1.0, lease acquisition 2.0,
           lease wait 0.0, promotion 3.0, publication 2.5
           sum of the phases: 16.5 ms   lost transactions: none known
           drain before the switchover: 1000 ms (timed out), in addition to the downtime
           requested by: ann on db3
        ");
        let slow = history_text(&[HistoryRecord {
            writes_stopped_ms: Some(9_654.0),
            ..record.clone()
        }]);
        assert_eq!(slow, full.replace("413 ms", "9.7 s"));
        // These fields are optional.
        (record.writes_stopped_ms, record.asked_by, record.drain) = (None, None, None);
        let expected = full
            .replace("   requested by: ann on db3\n", "")
            .replace("≤ 413 ms", "unknown");
        let expected = expected.replace(
            "   drain before the switchover: 1000 ms (timed out), in addition to the downtime\n",
            "",
        );
        assert_eq!(history_text(std::slice::from_ref(&record)), expected);
        record.from = Some(record.to.clone());
        assert_eq!(history_text(&[record]), expected.replace("db1 -> ", ""));
    }

    /// db2 is the primary, and db1 replicates from it.
    fn healthy_cluster() -> ClusterSnapshot {
        let mut snapshot = switched("following");
        let Node::Present(topology) = &mut snapshot.topology else {
            panic!()
        };
        let replica = topology.record.members.get_mut("db1").unwrap();
        (replica.state, replica.server_uuid) = (MemberState::Read, "db1".into());
        snapshot.agents.get_mut("db1").unwrap().record.detail = "replicating from db2".into();
        let primary = &mut snapshot.agents.get_mut("db2").unwrap().record;
        (primary.role, primary.detail) = (Role::Primary, "writable".into());
        snapshot
    }

    #[test]
    fn healthy_status() {
        let outcome = "db1 would be promoted automatically".to_owned();
        let forecast = Forecast {
            ready: true,
            reason: "ready",
            text: outcome.into(),
            would_be_lost: Some(0),
            estimated_ms: Some(0),
        };
        let status = with_forecast(status_at(&healthy_cluster(), 11), forecast);
        assert!(status.healthy, "{status:?}");
        insta::assert_snapshot!(text(&status, false), @r"
        cluster c   epoch 2   primary db2   since 2026-11-30T10:00:10.000Z (switchover)
        failover ready: db1 would be promoted automatically
        estimated failover time: under 1 s, plus failure detection
        data last verified: db1, db2 never
        data state: db1 uncompared, db2 uncompared

        server  address        role     state       sync  lag  unapplied  seen   version
        db1     10.0.0.1:3306  replica  READ        -     -    3          1.0 s  9.7.0
        db2     10.0.0.1:3306  primary  READ_WRITE  -     -    3          1.0 s  9.7.0

        db1: replicating from db2
        db2: writable
        ");
    }

    #[test]
    fn an_incident_fits_the_width_and_is_reported_once() {
        let name = "mysql-orders-01.eu-central-1.prod.example.com";
        let gtids = [1, 2, 3].map(|n| format!("3e11fa47-71ca-11e1-9e33-c80aa942956{n}:1-2"));
        let errant = gtids.join(",");
        let mut snapshot = healthy_cluster();
        let mut agent = snapshot.agents.remove("db1").unwrap();
        agent.record.reason = Reason::Diverged;
        agent.record.detail =
            Message::new(format!("6 errant transactions ({errant})")).with_hint("mysql-ha-agent rejoin --clone");
        agent.record.server.as_mut().unwrap().errant = errant.parse().unwrap();
        agent.record.guard = Some(false);
        snapshot.agents.insert(name.into(), agent);
        let Node::Present(topology) = &mut snapshot.topology else {
            panic!()
        };
        let mut member = topology.record.members.remove("db1").unwrap();
        (member.state, member.address) = (MemberState::Na, format!("{name}:3306"));
        topology.record.members.insert(name.into(), member);
        let outcome = "no replica is eligible for promotion".to_owned();
        let forecast = Forecast {
            ready: false,
            reason: "no_candidate",
            text: outcome.into(),
            would_be_lost: None,
            estimated_ms: None,
        };

        let output = text(&with_forecast(status_at(&snapshot, 11), forecast), false);
        assert!(output.lines().all(|line| line.chars().count() <= 100), "{output}");
        for fact in gtids
            .iter()
            .map(String::as_str)
            .chain(["no_candidate", "mysql-ha-agent rejoin --clone"])
        {
            assert_eq!(output.matches(fact).count(), 1, "{fact}: {output}");
        }
        insta::assert_snapshot!(output, @r"
        !  mysql-orders-01.eu-central-1.prod.example.com: 6 errant transactions
           (3e11fa47-71ca-11e1-9e33-c80aa9429561:1-2,3e11fa47-71ca-11e1-9e33-c80aa9429562:1-2,
           3e11fa47-71ca-11e1-9e33-c80aa9429563:1-2)
           hint: mysql-ha-agent rejoin --clone
        ~  failover NOT READY (no_candidate): no replica is eligible for promotion
        ~  mysql-orders-01.eu-central-1.prod.example.com: the guard is not running, so the server would not
           be fenced if its agent failed
           hint: run 'systemctl enable --now mysql-ha-guard' on
           mysql-orders-01.eu-central-1.prod.example.com
        cluster c   epoch 2   primary db2   since 2026-11-30T10:00:10.000Z (switchover)
        data last verified: db2, mysql-orders-01.eu-central-1.prod.example.com never
        data state: db2 uncompared, mysql-orders-01.eu-central-1.prod.example.com uncompared

        server (address)
           role     state       sync  lag  unapplied  seen   version
        db2 (10.0.0.1:3306)
           primary  READ_WRITE  -     -    3          1.0 s  9.7.0
        mysql-orders-01.eu-central-1.prod.example.com (mysql-orders-01.eu-central-1.prod.example.com:3306)
           replica  NA          -     -    3          1.0 s  9.7.0

        db2: writable
        not eligible for promotion: mysql-orders-01.eu-central-1.prod.example.com
        ");
    }

    #[test]
    fn members_with_the_same_problem_share_a_line() {
        let mut snapshot = healthy_cluster();
        let Node::Present(topology) = &mut snapshot.topology else {
            panic!()
        };
        let replica = topology.record.members["db1"].clone();
        topology
            .record
            .members
            .extend(["db10", "db3"].map(|name| (name.to_owned(), replica.clone())));
        snapshot
            .agents
            .values_mut()
            .for_each(|agent| agent.record.guard = Some(false));
        let mut status = status_at(&snapshot, 11);
        assert_eq!(
            (status.problems.len(), status.warnings.len()),
            (2, 2),
            "the JSON form has one entry per member"
        );
        for name in ["db1", "db2"] {
            status
                .warnings
                .push(format!("{name} has an eligibility problem: the disk is full").into());
            status.warnings.push(
                Message::new("retired")
                    .context(name)
                    .with_hint(format!("mysql-ha-agent remove {name}")),
            );
        }
        insta::assert_snapshot!(text(&status, false).split("cluster c").next().unwrap(), @r"
        !  db10, db3: the agent is not running or cannot reach ZooKeeper
           hint: run 'systemctl start mysql-ha-agent' on db10, db3
        ~  db1, db2: the guard is not running, so the server would not be fenced if its agent failed
           hint: run 'systemctl enable --now mysql-ha-guard' on db1, db2
        ~  db1, db2 have an eligibility problem: the disk is full
        ~  db1: retired
           hint: mysql-ha-agent remove db1
        ~  db2: retired
           hint: mysql-ha-agent remove db2
        ");
    }

    #[test]
    fn an_old_report_does_not_show_zero_lag() {
        let mut snapshot = healthy_cluster();
        snapshot
            .agents
            .get_mut("db1")
            .unwrap()
            .record
            .server
            .as_mut()
            .unwrap()
            .lag_ms = Some(0);
        let lag = |second| display::row(&status_at(&snapshot, second).members[0])[5].clone();
        assert_eq!([lag(11), lag(13)], ["0.0 s", "3.0 s"]);
    }

    #[test]
    fn a_cluster_without_agents_has_one_problem() {
        let mut snapshot = healthy_cluster();
        snapshot.agents.clear();
        let problems = status_at(&snapshot, 11).problems;
        assert!(
            problems.len() == 1 && problems[0].text().starts_with("no agent is running"),
            "{problems:?}"
        );
    }

    #[test]
    fn stale_status_shows_its_age() {
        let mut snapshot = switched("following");
        snapshot.session = Session::Lost {
            since: NOW - Duration::from_millis(12_400),
        };
        let status = status_at(&snapshot, 12);
        let expected = "!  ZooKeeper unavailable for 12 s: showing the last known state";
        assert_eq!(text(&status, false).lines().next(), Some(expected));
        assert!(!status.healthy);
    }

    #[test]
    fn stale_agent_message_shows_its_age() {
        let snapshot = switched("diverged");
        let first_problem = |second, max_age| {
            let status = status_with_max_age(&snapshot, second, max_age);
            (status.problems[0].to_string(), status.members[0].stale_ms)
        };
        assert_eq!(first_problem(14, 4), ("db1: changing the source to db2".into(), None));
        let text = "db1: last report 17 s ago: changing the source to db2".to_owned();
        assert_eq!(first_problem(27, 4), (text, Some(17_000)));
        assert_eq!(first_problem(5, 4).1, None, "a report from the future has no age");
    }
}
