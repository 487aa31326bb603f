//! Crosses storage engines and kinds of difference with the procedures that erase a server, and follows the hints. See
//! `docs/internals/testing.md#erasing-a-server`.

use std::collections::BTreeSet;
use std::time::Duration;

use support::test_bed::{LIMIT, at_rest, lossless};
use support::{Cluster, ClusterOptions, Host, Kind, MYSQL_PORT, Sandbox, Sites, light_mysqld, search, wait_for};

use crate::hosts::{catch_up, shell, with_units, write};
use crate::operator::Operator;
use crate::runner::{Runner, clusters};

/// What the full tier runs. It has every procedure, engine and difference.
const SAMPLE: &str = "rejoin/InnoDB/dump rejoin/MyISAM/override rejoin/InnoDB/account policy/InnoDB/extra \
     policy/ARCHIVE/missing init/CSV/table init/MEMORY/none standby/InnoDB/column standby/MyISAM/changed";

const PROCEDURES: [&str; 4] = ["rejoin", "policy", "init", "standby"];
const ENGINES: [&str; 5] = ["InnoDB", "MyISAM", "MEMORY", "CSV", "ARCHIVE"];

/// With `dump`, the source is changed instead of the recipient. With `override`, nothing is changed, and the first
/// command has `--allow-data-loss`.
const DIFFERENCES: [&str; 9] = [
    "none", "missing", "extra", "changed", "table", "column", "account", "dump", "override",
];

#[derive(Clone, Copy)]
struct Case {
    procedure: &'static str,
    engine: &'static str,
    difference: &'static str,
}

impl Case {
    fn name(self) -> String {
        format!("{}/{}/{}", self.procedure, self.engine, self.difference)
    }

    /// Returns the statements that create a table anew, because ARCHIVE cannot change a row.
    fn table(self, name: &str, more_columns: &str, rows: &str) -> String {
        let key = if ["CSV", "ARCHIVE"].contains(&self.engine) {
            ""
        } else {
            "PRIMARY KEY"
        };
        format!(
            "DROP TABLE IF EXISTS gen.{name}; \
             CREATE TABLE gen.{name} (id INT NOT NULL {key}, value CHAR(20) NOT NULL {more_columns}) ENGINE={}; \
             INSERT INTO gen.{name} (id, value) VALUES {rows}",
            self.engine
        )
    }

    fn change(self) -> Option<String> {
        Some(match self.difference {
            "missing" => self.table("t", "", "(1, 'row-1')"),
            "extra" | "dump" => "INSERT INTO gen.t VALUES (3, 'row-extra')".to_owned(),
            "changed" => self.table("t", "", "(1, 'row-1'), (2, 'row-changed')"),
            "table" => self.table("own", "", "(1, 'row-own')"),
            "column" => self.table("t", ", more CHAR(20) NOT NULL DEFAULT 'row-column'", ROWS),
            "account" => "ALTER USER gen IDENTIFIED BY 'secret'".to_owned(),
            _ => return None,
        })
    }
}

const ROWS: &str = "(1, 'row-1'), (2, 'row-2')";

fn options() -> ClusterOptions {
    let mysqld = [
        light_mysqld(),
        vec!["--performance-schema-digests-size=1000".to_owned()],
    ]
    .concat();
    let options = ClusterOptions {
        mysqld,
        ..lossless().standalone().long_lease()
    };
    // Here the operator runs `verify`. The suite `drift` leaves that to the agents.
    options.set("*", "verify.automatic", false)
}

/// Returns the lines of a dump of the test's schema and account.
fn dump(host: &Host) -> BTreeSet<String> {
    let options = "--skip-comments --skip-extended-insert --skip-lock-tables --set-gtid-purged=OFF";
    let password = "SELECT HEX(authentication_string) FROM mysql.user WHERE User = \"gen\"";
    shell(host, &format!("mysqldump {options} gen; mysql -e '{password}'"))
        .lines()
        .map(str::to_owned)
        .collect()
}

/// Returns the values on these hosts: in their servers, in the operator's dumps, and in the agent's saved transactions.
fn values(hosts: &[&Host]) -> BTreeSet<String> {
    let search = "{ mysqldump --skip-lock-tables --set-gtid-purged=OFF gen; \
         find . -type f '(' -name 'saved-*' -o -path '*/diverged/*' ')' -exec cat {} +; } | \
         grep -aoE 'row-(1|2|extra|changed|own|column|errant)'";
    hosts
        .iter()
        .flat_map(|host| shell(host, search).lines().map(str::to_owned).collect::<Vec<_>>())
        .collect()
}

async fn work(sandbox: &Sandbox, case: Case) {
    if case.procedure == "standby" {
        let east = ClusterOptions { hosts: 1, ..options() };
        let west = ClusterOptions { hosts: 2, ..options() };
        let sites = Sites::with_round_trip(sandbox, east, west, Duration::from_millis(1)).await;
        sites.west.start_agents();
        at_rest(&sites.west, "db4").await;

        let operator = Operator::new(case.name(), &sites.west, sites.east.host("db1"));
        let follow = format!("standby follow {}:{MYSQL_PORT} --clone", operator.source.address);
        return with_units(operator.cluster, async {
            operator.run("db4", &follow).await.expect_code(0);
            trial(&operator, sites.west.host("db4"), case).await;
        })
        .await;
    }

    let policy = if case.procedure == "policy" { "clone" } else { "auto" };
    let cluster = &Cluster::start(sandbox, options().set("*", "rejoin.policy", policy)).await;
    cluster.start_agents();
    at_rest(cluster, "db1").await;
    let operator = Operator::new(case.name(), cluster, cluster.host("db1"));
    with_units(operator.cluster, trial(&operator, cluster.host("db3"), case)).await;
}

async fn trial(operator: &Operator<'_>, recipient: &Host, case: Case) {
    let Operator { cluster, source, .. } = *operator;
    let setup = format!(
        "CREATE SCHEMA gen; CREATE USER gen IDENTIFIED BY 'secret'; {}",
        case.table("t", "", ROWS)
    );
    source.execute(&setup.split("; ").collect::<Vec<_>>()).await;
    catch_up(source, cluster).await;

    if case.procedure == "init" {
        remove(operator, recipient).await;
    }
    make_difference(operator, recipient, case).await;

    let hosts: Vec<&Host> = cluster.hosts.iter().map(|host| &**host).chain([source]).collect();
    let mut before = values(&hosts);
    let uuid: String = recipient.value("SELECT @@server_uuid").await;

    let option = if case.difference == "override" {
        " --allow-data-loss"
    } else {
        ""
    };
    let command = match case.procedure {
        "rejoin" => Some("rejoin --clone"),
        "init" => Some("init --clone --defaults-file /dev/null"),
        "standby" => Some("standby follow --clone"),
        _ => None,
    };
    if let Some(command) = command {
        let refusals = operator.insist(&recipient.name, &format!("{command}{option}")).await;
        let is_ordinary = case.engine == "InnoDB" && ["none", "dump"].contains(&case.difference)
            || case.engine == "InnoDB" && ["missing", "account"].contains(&case.difference) && case.procedure != "init";
        assert!(
            refusals == 0 || !is_ordinary,
            "an ordinary rebuild took more than one command"
        );
    } else {
        write(
            recipient,
            true,
            "CREATE TABLE gen.errant (value CHAR(20)); INSERT INTO gen.errant VALUES ('row-errant')",
        )
        .await;
        before.insert("row-errant".to_owned());
    }

    let is_cloned = async || {
        recipient
            .try_query::<String>("SELECT @@server_uuid")
            .await
            .is_ok_and(|it| it[0] != uuid)
    };
    operator.follow_status(is_cloned).await;

    catch_up(source, cluster).await;
    for host in &cluster.hosts {
        assert_eq!(
            dump(host),
            dump(source),
            "the status is green, but {} differs",
            host.name
        );
    }
    assert_eq!(&before - &values(&hosts), BTreeSet::new(), "these values exist nowhere");
}

/// Makes a member an unmanaged server, whose agent is running.
async fn remove(operator: &Operator<'_>, host: &Host) {
    host.execute(&["STOP REPLICA"]).await;
    operator.run(&host.name, "maintenance on").await.expect_code(0);
    host.stop(Kind::Agent).await;
    host.execute(&["STOP REPLICA", "RESET REPLICA ALL"]).await;
    let has_agent = async || {
        operator
            .cluster
            .tree
            .get(&format!("agents/{}", host.name))
            .await
            .map(|it| it.is_some())
    };
    wait_for("its agent is gone", LIMIT, async || {
        if has_agent().await? { Err(String::new()) } else { Ok(()) }
    })
    .await;
    operator
        .run("db1", &format!("remove {}", host.name))
        .await
        .expect_code(0);
    host.start(Kind::Agent);
}

/// Changes one server, and lets the cluster find out in the usual way.
async fn make_difference(operator: &Operator<'_>, recipient: &Host, case: Case) {
    let Some(change) = case.change() else { return };
    if case.difference == "dump" {
        operator
            .source
            .execute(&["SET @@SESSION.SQL_LOG_BIN= 0", &change])
            .await;
    } else {
        // An unmanaged server has clients of its own.
        write(recipient, case.procedure == "init", &change).await;
    }

    match (case.procedure, case.difference) {
        ("rejoin" | "policy" | "init", "dump") => operator.await_problem("unverified").await,
        ("init", _) => {}
        _ => drop(operator.run(&recipient.name, "verify").await.expect_code(1)),
    }
}

#[test]
#[ignore = "needs root"]
fn following_the_hints_loses_no_row() {
    let runner = &Runner::new("erasure", SAMPLE);
    let mut cases = Vec::new();
    for engine in ENGINES {
        for difference in DIFFERENCES {
            cases.extend(PROCEDURES.map(|procedure| Case {
                procedure,
                engine,
                difference,
            }));
        }
    }
    // The policy has no override.
    cases.retain(|case| (case.procedure, case.difference) != ("policy", "override"));
    cases.retain(|case| runner.filters.is_empty() || runner.filters.iter().any(|part| case.name().contains(part)));
    assert!(!cases.is_empty(), "a case is a part of PROCEDURE/ENGINE/DIFFERENCE");

    let run = async |sandbox: &Sandbox, case: &mut Case| {
        work(sandbox, *case).await;
        println!("{}: passed", case.name());
    };
    runner.run(clusters(2, 2, 8), search::draw(cases).into_iter(), run, |case, text| {
        runner.report(&case.name(), &text)
    });
    runner.assert_no_findings();
}
