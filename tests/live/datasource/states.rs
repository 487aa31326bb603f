//! States, listeners and waiting.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use mysql_async::prelude::Queryable;
use mysql_ha_client::{
    ActiveDsSelector, ConnectionPool, DataSource, DsChangeEvent, DsState, Error, GroupDataSource, NamedDataSource,
    PoolOptions, ReadingDsSelector, RoutingDataSource, StateDataSource, ZkStateDataSource, ZkWatcher,
};
use serde_json::json;
use support::manual_topology::{LIMIT, ManualTopology, app, options};
use support::{Host, Kind, Router, wait_for};

use super::router::{forwards_to, name, shows};

/// Listeners receive the state changes for "active lost" and "master switched", with or without a group. A listener
/// that blocks or panics does not affect the others.
pub(crate) async fn listeners_are_notified_with_and_without_a_group(manual: &ManualTopology) {
    let watcher = manual.watcher().await;
    let group = GroupDataSource::new(&watcher, app(), ActiveDsSelector);
    let alone = ZkStateDataSource::new(&watcher, "db1", app());
    let in_group = group.server("db1").expect("the topology lists db1");
    let (release, blocked) = mpsc::channel::<()>();
    let blocked = Mutex::new(blocked);
    alone.add_listener(Arc::new(move |_| {
        let _ = blocked.lock().expect("the mutex is not poisoned").recv();
    }));
    alone.add_listener(Arc::new(|_| panic!("on purpose")));
    let (tell, events) = mpsc::channel();
    let sources: [(&str, &dyn DataSource); 3] = [("alone", &alone), ("in the group", &in_group), ("group", &group)];
    for (who, source) in sources {
        let tell = Mutex::new(tell.clone());
        source.add_listener(Arc::new(move |change: DsChangeEvent| {
            let message = format!(
                "{who}: {} {}>{} in {}",
                change.name, change.old, change.new, change.epoch
            );
            tell.lock()
                .expect("the mutex is not poisoned")
                .send(message)
                .expect("the test listens");
        }));
    }
    let lost = manual.publish(["NA", "READ"]).await;
    // Otherwise the two updates may be coalesced.
    manual.followed(&watcher).await;
    let switched = manual.publish(["READ", "READ_WRITE"]).await;
    let mut expected = vec![
        format!("group: db1 NA>READ in {switched}"),
        format!("group: db1 READ_WRITE>NA in {lost}"),
        format!("group: db2 READ>READ_WRITE in {switched}"),
    ];
    for who in ["alone", "in the group"] {
        expected.push(format!("{who}: db1 NA>READ in {switched}"));
        expected.push(format!("{who}: db1 READ_WRITE>NA in {lost}"));
    }
    let mut all: Vec<String> = expected
        .iter()
        .map(|_| events.recv_timeout(LIMIT).expect("every change is delivered"))
        .collect();
    let at = |what: &str| all.iter().position(|message| message.starts_with(what));
    assert!(
        at("group: db1 READ_WRITE>NA") < at("group: db2"),
        "the new primary was reported before the loss of the old one: {all:?}"
    );
    all.sort();
    expected.sort();
    assert_eq!(all, expected);
    assert_eq!(
        (alone.state(), alone.is_readable(), alone.is_writable()),
        (DsState::Read, true, false)
    );
    drop(release);
}

/// A waiting caller gets the new primary as soon as it is published, without a polling delay.
pub(crate) async fn a_waiter_is_woken_by_the_change(manual: &ManualTopology) {
    let group = manual.primary().await;
    manual.publish(["NA", "READ"]).await;
    wait_for("no server is writable", LIMIT, async || {
        match group.server("db2").is_some_and(|db2| db2.is_writable()) {
            true => Err("db2 is still writable".to_owned()),
            false => Ok(()),
        }
    })
    .await;
    let impatient = group.waiting_up_to(Duration::from_millis(50)).get_connection().await;
    let message = impatient.expect_err("no server is writable").to_string();
    for part in [
        "timed out after ",
        "a writable server in cluster live: epoch",
        "db1 NA, db2 READ",
    ] {
        assert!(message.contains(part), "no '{part}': {message}");
    }

    // Poll once to start the wait, which would last 30 s without a wakeup.
    let mut waiting = group.get_connection();
    assert!((&mut waiting).now_or_never().is_none());
    let begun = Instant::now();
    manual.publish(["READ_WRITE", "READ"]).await;
    let mut connection = waiting.await.expect("db1 is writable");
    assert!(
        begun.elapsed() < Duration::from_secs(20),
        "the change did not wake the waiter: {:?}",
        begun.elapsed()
    );
    assert_eq!(connection.server(), Some("db1"));
    connection
        .query_drop("INSERT INTO t (id) VALUES (1)")
        .await
        .expect("db1 is writable");
    let refused = group
        .get_connection_as("nobody", "x")
        .await
        .expect_err("the account does not exist");
    assert!(
        matches!(&refused, Error::Mysql { at, .. } if at == "db1"),
        "the error must not be retryable: {refused}"
    );
}

/// Pauses mysqld and waits until the process has stopped.
pub(crate) async fn freeze(host: &Host) {
    host.pause(Kind::Mysqld);
    let status = format!("/proc/{}/stat", host.pid(Kind::Mysqld).expect("the process is running"));
    wait_for(
        &format!("{} is paused", host.name),
        LIMIT,
        async || match std::fs::read_to_string(&status) {
            Ok(text) if text.contains(") T ") => Ok(()),
            other => Err(format!("{other:?}")),
        },
    )
    .await;
}

/// A connection attempt and a statement both hang on a paused db1. Both are cancelled when `topology` names db2.
pub(crate) async fn a_connection_is_not_given_to_a_server_that_is_lost_meanwhile(manual: &ManualTopology) {
    let group = manual.primary().await;
    let mut ending = group
        .get_connection()
        .await
        .expect("db1 is writable")
        .ending_when_lost();
    let db1 = manual.cluster.host("db1");
    freeze(db1).await;
    let mut statement = ending.query_drop("DO 1");
    let mut connecting = group.get_connection();
    assert!(
        (&mut statement).now_or_never().is_none() && (&mut connecting).now_or_never().is_none(),
        "db1 is frozen"
    );
    manual.publish(["NA", "READ_WRITE"]).await;
    let error = statement.await.expect_err("db1 is frozen").to_string();
    assert!(error.contains("db1 became unavailable"), "{error}");
    assert_eq!(connecting.await.expect("db2 is available").server(), Some("db2"));
    db1.resume(Kind::Mysqld);
    manual.publish(["READ_WRITE", "READ"]).await;
}

/// Reads, including pooled ones, fall back to the primary while a replica marked `READ` is unreachable. A rejected
/// password does not make it unreachable. A request right after startup waits for the first `topology`.
pub(crate) async fn unreachable_replica_does_not_delay_readers(manual: &ManualTopology) {
    let watcher = ZkWatcher::start(options(&manual.cluster));
    let early = ZkStateDataSource::new(&watcher, "db2", app()).get_connection().await;
    assert_eq!(early.expect("the request waits for the topology").server(), Some("db2"));
    let readers = GroupDataSource::new(&watcher, app(), ReadingDsSelector::default().or_primary());
    let refused = readers
        .get_connection_as("app", "wrong")
        .await
        .expect_err("the password is wrong");
    assert!(matches!(&refused, Error::Mysql { at, .. } if at == "db2"), "{refused}");
    let connection = readers.get_connection().await;
    assert_eq!(
        connection.expect("db2 is available").server(),
        Some("db2"),
        "one client's wrong password blocked other readers"
    );
    cancelled_connect_still_avoids_the_replica(manual, &watcher).await;
    manual.cluster.host("db2").kill(Kind::Mysqld);
    for _ in 0..3 {
        let connection = readers.waiting_up_to(Duration::from_secs(5)).get_connection().await;
        assert_eq!(connection.expect("db1 is available").server(), Some("db1"));
    }
    assert!(
        readers.still_gives("db1"),
        "a pool would discard its connections and log in for every read"
    );
    // The pool reports the cause long before the underlying data source times out.
    let replicas = GroupDataSource::new(&watcher, app(), ReadingDsSelector::default());
    let pool = ConnectionPool::new(
        replicas,
        PoolOptions::default().waiting_up_to(Duration::from_millis(200)),
    );
    wait_for(
        "the pool reports why it has no connection",
        LIMIT,
        async || match pool.get_connection().await {
            Err(error) if error.to_string().contains(" db2: Input/output error") => Ok(()),
            other => Err(format!("{other:?}")),
        },
    )
    .await;
    manual.cluster.start_mysqld("db2").await;
    manual.publish(["READ_WRITE", "NA"]).await;
    // Otherwise the two updates may be coalesced.
    manual.followed(&watcher).await;
    manual.publish(["READ_WRITE", "READ"]).await;
    wait_for("readers leave db1 after db2 returns", LIMIT, async || {
        match readers.still_gives("db1") {
            true => Err("a pool would keep connections to db1".to_owned()),
            false => Ok(()),
        }
    })
    .await;
}

/// db2 accepts connections but never responds, like a host behind a firewall that drops packets. Each caller times out
/// before its connection attempt does.
async fn cancelled_connect_still_avoids_the_replica(manual: &ManualTopology, watcher: &ZkWatcher) {
    let db2 = manual.cluster.host("db2");
    freeze(db2).await;
    let readers = GroupDataSource::new(watcher, app(), ReadingDsSelector::default().or_primary());
    let pool = ConnectionPool::new(readers, PoolOptions::default().waiting_up_to(Duration::from_secs(1)));
    wait_for("a reader is routed to db1", LIMIT, async || {
        match pool.get_connection().await {
            Ok(connection) if connection.server() == Some("db1") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    db2.resume(Kind::Mysqld);
}

/// An older epoch may come from a lagging ZooKeeper member, so it is accepted only if it persists.
pub(crate) async fn older_topology_is_not_trusted(manual: &ManualTopology) {
    let watcher = manual.watcher().await;
    let db1 = ZkStateDataSource::new(&watcher, "db1", app());
    let (tell, events) = mpsc::channel();
    let tell = Mutex::new(tell);
    db1.add_listener(Arc::new(move |change: DsChangeEvent| {
        if change.epoch == 1 {
            tell.lock()
                .expect("the mutex is not poisoned")
                .send(Instant::now())
                .expect("the test listens");
        }
    }));
    let epoch = manual.publish(["READ_WRITE", "READ"]).await;
    manual.followed(&watcher).await;
    let begun = Instant::now();
    manual.publish_under(1, ["NA", "READ"]).await;
    let at = events
        .recv_timeout(LIMIT)
        .expect("the older topology is eventually accepted");
    assert!(at - begun >= Duration::from_secs(3), "accepted after {:?}", at - begun);
    assert!(manual.publish(["READ_WRITE", "READ"]).await > epoch);
}

/// With an unknown format, the last topology stays in use. Its age and the callers' errors show the problem. A new
/// watcher can start from the saved copy.
pub(crate) async fn unreadable_topology_is_ignored(manual: &ManualTopology) {
    let watcher = manual.watcher().await;
    manual.publish(["NA", "READ"]).await;
    manual.followed(&watcher).await;
    manual.cluster.tree.put("topology", r#"{"format": 99}"#).await;
    wait_for(
        "the watcher reports the topology's age",
        LIMIT,
        async || match watcher.age() {
            Duration::ZERO => Err(format!("{watcher:?}")),
            _ => Ok(()),
        },
    )
    .await;
    let primary = GroupDataSource::new(&watcher, app(), ActiveDsSelector).waiting_up_to(Duration::ZERO);
    let message = primary
        .get_connection()
        .await
        .expect_err("no server is writable")
        .to_string();
    assert!(
        message.contains("db2 READ; ") && message.contains("format 99 is newer"),
        "{message}"
    );
    let last = watcher.last_topology().expect("the only connection is in use");
    let late = ZkWatcher::start(options(&manual.cluster).beginning_with(last, Duration::ZERO));
    manual.followed(&late).await;
    manual.publish(["READ_WRITE", "READ"]).await;
    manual.followed(&late).await;
}

/// A ZooKeeper session's statistics, from the `cons` command.
#[derive(Debug)]
pub(crate) struct Requests {
    /// The type of the last request.
    last: String,
    /// The id of the last request other than a ping.
    pub(crate) number: String,
    /// Packets received on the current connection, including pings.
    received: u64,
    /// When the connection was established.
    connected: String,
}

/// The sessions of all members of the ensemble, by their ids.
pub(crate) async fn sessions(manual: &ManualTopology) -> Result<BTreeMap<String, Requests>, String> {
    let mut all = BTreeMap::new();
    for host in &manual.cluster.hosts {
        let answer = manual.cluster.four_letters(&host.name, "cons").await?;
        for line in answer.lines() {
            let field = |name: &str| {
                line.split(',')
                    .find_map(|field| field.strip_prefix(name))
                    .map(str::to_owned)
            };
            if let (Some(id), Some(last), Some(number)) = (field("sid="), field("lop="), field("lcxid=")) {
                let received = field("recved=").and_then(|count| count.parse().ok()).ok_or(line)?;
                all.insert(
                    id,
                    Requests {
                        last,
                        number,
                        received,
                        connected: field("est=").ok_or(line)?,
                    },
                );
            }
        }
    }
    Ok(all)
}

/// Returns the only session that is not in `before`, provided that its last request was a ping.
async fn idle_session(manual: &ManualTopology, before: &BTreeMap<String, Requests>) -> Result<Requests, String> {
    let mut new = sessions(manual).await?;
    new.retain(|id, _| !before.contains_key(id));
    match new.pop_first() {
        Some((_, requests)) if new.is_empty() && requests.last == "PING" => Ok(requests),
        other => Err(format!("{other:?} {new:?}")),
    }
}

/// Asserts that the new session does not poll: it sends only pings while nothing changes.
async fn assert_no_zookeeper_requests(manual: &ManualTopology, before: &BTreeMap<String, Requests>) {
    loop {
        let first = wait_for("the session is idle", LIMIT, async || {
            idle_session(manual, before).await
        })
        .await;
        let later = wait_for("five more packets have arrived", LIMIT, async || {
            match idle_session(manual, before).await? {
                now if now.connected != first.connected || now.received >= first.received + 5 => Ok(now),
                now => Err(format!("{now:?} after {first:?}")),
            }
        })
        .await;
        // A one-second ZooKeeper stall causes a reconnect, which rereads everything.
        if later.connected == first.connected {
            assert_eq!(
                later.number, first.number,
                "ZooKeeper was queried although nothing changed"
            );
            return;
        }
    }
}

/// A read-only error in a statement or at login makes the library reread `topology`, which remains authoritative.
/// Otherwise it does not poll ZooKeeper.
pub(crate) async fn refused_write_refreshes_the_topology(manual: &ManualTopology) {
    const WRITE: &str = "DELETE FROM t WHERE id = 0";
    let before = wait_for("ZooKeeper lists its sessions", LIMIT, async || sessions(manual).await).await;
    let watcher = manual.watcher().await;
    assert_no_zookeeper_requests(manual, &before).await;
    let group = GroupDataSource::new(&watcher, app(), ActiveDsSelector);
    let mut connection = group.get_connection().await.expect("db1 is writable");
    let at_login = GroupDataSource::new(&watcher, app().init(vec![WRITE]), ActiveDsSelector);
    let at_login = at_login.waiting_up_to(Duration::ZERO);
    let db1 = manual.cluster.host("db1");
    db1.execute(&["SET GLOBAL super_read_only = ON"]).await;
    for in_a_statement in [true, false] {
        let asked = wait_for("the session is idle", LIMIT, async || {
            idle_session(manual, &before).await
        })
        .await;
        let refused = match in_a_statement {
            true => connection
                .query_drop(WRITE)
                .await
                .expect_err("db1 is read-only")
                .to_string(),
            false => at_login
                .get_connection()
                .await
                .expect_err("db1 is read-only")
                .to_string(),
        };
        assert!(refused.contains("1290"), "{refused}");
        wait_for("ZooKeeper is queried again", LIMIT, async || {
            match idle_session(manual, &before).await? {
                now if now.number != asked.number => Ok(()),
                same => Err(format!("{same:?}")),
            }
        })
        .await;
        assert!(
            group.server("db1").is_some_and(|db1| db1.is_writable()),
            "the server's state overrode `topology`"
        );
    }
    db1.execute(&["SET GLOBAL super_read_only = OFF", "SET GLOBAL read_only = OFF"])
        .await;
}

/// A primary that is about to switch over gets no readers, because they would soon be disconnected.
async fn readers_stay_with_the_replica(watcher: &ZkWatcher, router: &Router) {
    let status = json!({"ports": {"writes": {"leads_to": []}, "reads": {"leads_to": ["db2"]}}});
    shows(router, "the router forwards no connections to db1", &status).await;
    let shop = RoutingDataSource::of_cluster(watcher, app(), PoolOptions::default());
    for key in ["slave", "slave1"] {
        let reading = shop.scope(key, shop.get_connection()).await.expect("the key is known");
        assert_eq!(reading.expect("db2 is available").server(), Some("db2"), "{key}");
    }
}

/// ZooKeeper fails after a switchover is announced but before it happens. Clients use the last `topology` and can read
/// its age. A restarted router uses its saved copy.
pub(crate) async fn without_zookeeper_the_last_topology_stays(manual: &ManualTopology) {
    let watcher = manual.watcher().await;
    let group = GroupDataSource::new(&watcher, app(), ActiveDsSelector);
    let router = manual.cluster.start_router(json!({}));
    drop(forwards_to(&router, "db1").await);
    let cached = router.state.join("topology.json");
    wait_for("the router has cached the topology", LIMIT, async || {
        cached.exists().ok_or("not yet".into())
    })
    .await;
    assert_eq!(watcher.age(), Duration::ZERO);
    manual.start_draining().await;
    wait_for("no server is writable", LIMIT, async || {
        match group.server("db1").is_some_and(|db1| db1.is_writable()) {
            true => Err("db1 is still writable".to_owned()),
            false => Ok(()),
        }
    })
    .await;
    readers_stay_with_the_replica(&watcher, &router).await;
    let cached = serde_json::to_value(watcher.last_topology()).expect("the topology can be serialized");
    assert!(
        cached["topology"]["closing"].is_null(),
        "the cached topology includes an old switchover: {cached}"
    );
    manual.cluster.hosts.iter().for_each(|host| host.kill(Kind::Zookeeper));
    wait_for("the disconnect is detected", LIMIT, async || match watcher.age() {
        Duration::ZERO => Err(format!("{watcher:?}")),
        _ => Ok(()),
    })
    .await;
    let mut connection = group.get_connection().await.expect("db1 is still writable");
    connection
        .query_drop("INSERT INTO t (id) VALUES (2)")
        .await
        .expect("db1 is still writable");
    router.writes().await.expect("the router still forwards to db1");
    let same_folder = json!({"state_dir": router.state});
    drop(router);
    let router = manual.cluster.start_router(same_folder.clone());
    drop(forwards_to(&router, "db1").await);
    let status = router.ask("/status").await.expect("the server responds").json();
    assert!(status["topology_age_seconds"].as_f64() > Some(0.0), "{status}");
    manual.cluster.hosts.iter().for_each(|host| host.start(Kind::Zookeeper));
    wait_for("the watcher reconnects", LIMIT, async || match watcher.age() {
        Duration::ZERO => Ok(()),
        age => Err(format!("{age:?}")),
    })
    .await;
    assert_eq!(group.name(), "live");

    // With ZooKeeper available, the router must not use its stale copy, even for the first client.
    drop(router);
    manual.publish(["READ", "READ_WRITE"]).await;
    let router = manual.cluster.start_router(same_folder);
    let first = async || router.writes().await.map_err(|error| error.to_string());
    let mut first = wait_for("the router listens", LIMIT, first).await;
    assert_eq!(name(&mut first).await.expect("db2 answers"), "db2");
    manual.publish(["READ_WRITE", "READ"]).await;
}
