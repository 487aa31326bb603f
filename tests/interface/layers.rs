//! Enforces the allowed dependencies between modules, the absence of import cycles, and the core's use of `std`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use super::imports::{self, Edges};

/// Each directory of `src` and of the topology crate, and the other directories that it may import.
const MAY_USE: &[(&str, &[&str])] = &[
    ("model", &[]),
    // A TLS problem is reported as a `Message`.
    ("tls", &["model"]),
    ("input", &[]),
    ("config", &["input"]),
    ("binlog", &[]),
    ("os", &[]),
    ("http", &["input"]),
    ("store", &["config", "os"]),
    ("zookeeper", &["model", "tls"]),
    // Fencing needs `os` for the clock and for SIGKILL.
    ("mysql", &["os", "store"]),
    (
        "rewind",
        &[
            "binlog",
            "config",
            "local_server",
            "mysql",
            "operations",
            "os",
            "store",
            "zookeeper",
        ],
    ),
    // No ZooKeeper in these two: a failure that blocks the agent must not block the guard.
    ("local_server", &["config", "os", "mysql", "store"]),
    ("guard", &["config", "os", "local_server", "mysql", "store"]),
    // `binlog` looks up errant transactions in the running server's files.
    (
        "agent",
        &[
            "binlog",
            "config",
            "os",
            "http",
            "local_server",
            "mysql",
            "store",
            "zookeeper",
        ],
    ),
    // No MySQL: the router has no account of its own.
    ("route", &["config", "os", "http", "store"]),
    (
        "operations",
        &["agent", "config", "os", "local_server", "mysql", "store", "zookeeper"],
    ),
    (
        "check",
        &[
            "agent",
            "config",
            "os",
            "http",
            "local_server",
            "mysql",
            "operations",
            "store",
            "zookeeper",
        ],
    ),
    (
        "init",
        &[
            "check",
            "config",
            "input",
            "os",
            "local_server",
            "mysql",
            "operations",
            "store",
        ],
    ),
    (
        "rotate",
        &[
            "config",
            "os",
            "init",
            "local_server",
            "mysql",
            "operations",
            "zookeeper",
        ],
    ),
    (
        "restore",
        &[
            "binlog",
            "config",
            "init",
            "local_server",
            "mysql",
            "operations",
            "os",
            "store",
            "verify",
            "zookeeper",
        ],
    ),
    (
        "container",
        &[
            "config",
            "init",
            "local_server",
            "mysql",
            "operations",
            "os",
            "rotate",
            "store",
        ],
    ),
    ("verify", &["config", "os", "local_server", "mysql", "operations"]),
    (
        "cli",
        &[
            "input",
            "agent",
            "check",
            "config",
            "container",
            "guard",
            "init",
            "operations",
            "os",
            "restore",
            "rewind",
            "rotate",
            "route",
            "verify",
            "zookeeper",
        ],
    ),
];

/// Other crates or parts of them, and the only layers that may name them.
const ONLY_IN: &[(&str, &[&str])] = &[
    ("zookeeper_client", &["zookeeper"]),
    ("mysql_async", &["mysql", "client"]),
    ("mysql_ha_topology::zookeeper", &["zookeeper", "client"]),
    (
        "mysql_ha_topology::tls",
        &[
            "mysql",
            "local_server",
            "agent",
            "init",
            "rotate",
            "container",
            "client",
            "router",
        ],
    ),
    // `mysql` and `agent` share the client's handling of driver panics, and `mysql`, `binlog` and `restore` its SQL lexer.
    (
        "mysql_ha_client",
        &["binlog", "mysql", "agent", "restore", "route", "router"],
    ),
    ("mysql_ha_router", &["route"]),
];

/// The parts of `std` that the core may name. None has side effects or depends on the machine.
const PURE_STD: &[&str] = &["cmp", "collections", "fmt", "iter", "mem", "ops", "time::Duration"];

/// Each directory of `crates`, and its dependencies. The core does no I/O, and application hosts must not need the
/// agent or its dependencies.
const CRATES: &[(&str, &[&str])] = &[
    ("core", &["mysql-ha-topology", "serde", "strum", "thiserror"]),
    ("model", &[]),
    (
        "topology",
        &[
            "rustls",
            "serde",
            "serde_json",
            "thiserror",
            "tokio",
            "tokio-rustls",
            "tracing",
            "zookeeper-client",
        ],
    ),
    (
        "client",
        &[
            "deadpool",
            "futures-util",
            "mysql-ha-topology",
            "mysql_async",
            "serde",
            "thiserror",
            "tokio",
            "tracing",
        ],
    ),
    (
        "router",
        &[
            "aws-lc-rs",
            "mysql-ha-client",
            "mysql-ha-topology",
            "mysql_common",
            "pem",
            "prometheus",
            "rcgen",
            "regex",
            "rustix",
            "rustls",
            "serde",
            "serde_json",
            "strum",
            "thiserror",
            "tokio",
            "tracing",
            "zeroize",
        ],
    ),
];

/// The source trees whose directories are layers.
const LAYERED: [&str; 2] = ["src", "crates/topology/src"];

/// The other source trees, each of which is one layer.
const FLAT: [(&str, &str); 3] = [
    ("core", "crates/core/src"),
    ("client", "crates/client/src"),
    ("router", "crates/router/src"),
];

/// The only module that may contain unsafe code.
const UNSAFE_IN: &str = "os/runtime/memory.rs";

/// The main loops, which ping systemd's watchdog themselves. A timer would keep pinging while a loop hangs.
const WATCHDOG_LOOPS: &[&str] = &["agent/control_loop.rs", "guard/run.rs", "route/run.rs"];

/// Returns the forbidden crates and constructs in one file of `layer`, with line numbers.
fn forbidden_code(layer: &str, name: &str, source: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (number, line) in source.lines().enumerate() {
        let code = line.split("//").next().unwrap_or_default();
        let mut report = |what: String| found.push(format!("{name}:{}: {what}", number + 1));
        for (krate, folders) in ONLY_IN {
            if code.contains(krate) && !folders.contains(&layer) {
                report(format!("only {folders:?} may name {krate}"));
            }
        }
        if name != UNSAFE_IN && (code.contains("unsafe_code") || code.contains("unsafe {")) {
            report(format!("only {UNSAFE_IN} may have unsafe code"));
        }
        if code.contains(".cycle_completed(") && !WATCHDOG_LOOPS.contains(&name) {
            report(format!("only {WATCHDOG_LOOPS:?} may feed the watchdog"));
        }
        for (at, prefix) in code.match_indices("std::").filter(|_| layer == "core") {
            if !PURE_STD.iter().any(|part| code[at + prefix.len()..].starts_with(part)) {
                report(format!("the core may use only {PURE_STD:?} of std"));
            }
        }
    }
    found
}

fn rust_files(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).expect("the sources can be listed") {
        let path = entry.expect("an entry can be read").path();
        if path.is_dir() {
            files.extend(rust_files(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files
}

/// Returns the text of each file in the source tree `root`, by its relative path.
fn sources(root: &str) -> BTreeMap<String, String> {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join(root);
    let read = |file: PathBuf| {
        let name = file
            .strip_prefix(&src)
            .expect("the file is in src")
            .display()
            .to_string();
        (name, fs::read_to_string(file).expect("the sources can be read"))
    };
    rust_files(&src).into_iter().map(read).collect()
}

/// Returns the directory of `src` that contains `file`. `None` for `lib.rs` and `main.rs`.
fn layer_of(file: &str) -> Option<&str> {
    Some(file.split_once('/')?.0)
}

fn forbidden_imports(edges: &Edges) -> Vec<String> {
    let is_allowed = |from: &str, to: &str| match (layer_of(from), layer_of(to)) {
        (None, _) => true,
        (Some(_), None) => false,
        (Some(from), Some(to)) => {
            from == to || MAY_USE.iter().any(|(layer, uses)| *layer == from && uses.contains(&to))
        }
    };
    let forbidden = edges.iter().filter(|((from, to), _)| !is_allowed(from, to));
    forbidden
        .map(|((from, to), names)| format!("{from} may not import {to}: {names:?}"))
        .collect()
}

/// Returns the cycles between files or, if there are none, those between directories.
fn import_cycles(edges: &Edges) -> Vec<String> {
    let between_files = imports::cycles(edges);
    if between_files.is_empty() {
        imports::cycles(&imports::between_siblings(edges))
    } else {
        between_files
    }
}

#[test]
fn sources_contain_no_forbidden_code() {
    let mut found = Vec::new();
    for (file, text) in LAYERED.into_iter().flat_map(sources) {
        let Some(layer) = layer_of(&file) else { continue };
        assert!(
            MAY_USE.iter().any(|(known, _)| *known == layer),
            "add {layer} to MAY_USE"
        );
        found.extend(forbidden_code(layer, &file, &text));
    }
    for (layer, root) in FLAT {
        found.extend(
            sources(root)
                .iter()
                .flat_map(|(file, text)| forbidden_code(layer, file, text)),
        );
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn imports_follow_the_layers() {
    let edges: Edges = LAYERED
        .into_iter()
        .flat_map(|root| imports::between_files(&sources(root)))
        .collect();
    for (layer, _) in MAY_USE {
        assert!(
            edges.keys().any(|(_, to)| layer_of(to) == Some(layer)),
            "found no import of {layer}"
        );
    }
    let found = forbidden_imports(&edges);
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn the_data_of_the_core_imports_no_decision() {
    let edges = imports::between_files(&sources("crates/core/src"));
    let mut found = edges
        .keys()
        .filter(|(from, to)| layer_of(from) == Some("model") && layer_of(to) != Some("model"));
    assert_eq!(found.next(), None);
}

#[test]
fn imports_form_no_cycle() {
    for root in LAYERED.into_iter().chain(FLAT.map(|(_, root)| root)) {
        let found = import_cycles(&imports::between_files(&sources(root)));
        assert!(found.is_empty(), "in {root}: {}", found.join("\n"));
    }
}

#[test]
fn crates_need_no_agent_dependency() {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("crates");
    assert_eq!(
        fs::read_dir(&crates).unwrap().count(),
        CRATES.len(),
        "add the new crate to CRATES"
    );
    for (name, allowed) in CRATES {
        let manifest = fs::read_to_string(crates.join(name).join("Cargo.toml")).unwrap();
        let section = manifest
            .split("\n[")
            .find_map(|text| text.strip_prefix("dependencies]"))
            .unwrap_or_default();
        let lines = section
            .lines()
            .filter(|line| !line.is_empty() && !line.starts_with('#'));
        let found: Vec<&str> = lines.filter_map(|line| line.split(['.', ' ']).next()).collect();
        assert_eq!(found, *allowed, "the dependencies of crates/{name}");
    }
}

#[test]
fn forbidden_code_is_detected() {
    for (layer, line) in [
        ("core", "let now = std::time::Instant::now();"),
        ("core", "use std::fs;"),
        ("core", "use std::{fmt, fs};"),
        ("agent", "use zookeeper_client::Client;"),
        ("guard", "fn f() { mysql_async::Conn::new() }"),
        ("core", "use mysql_ha_topology::tls::files::Files;"),
        ("guard", "use mysql_ha_topology::zookeeper::session;"),
        ("os", "#[allow(unsafe_code)]"),
        ("agent", "notifier.cycle_completed(now());"),
    ] {
        assert!(
            !forbidden_code(layer, "made_up.rs", line).is_empty(),
            "not detected in {layer}: {line}"
        );
    }
    for (layer, line) in [
        ("core", "// tokio and std::fs are spoken of here"),
        ("core", "use super::view::View;"),
        ("zookeeper", "use zookeeper_client::Client;"),
    ] {
        assert_eq!(
            forbidden_code(layer, "made_up.rs", line),
            Vec::<String>::new(),
            "false positive in {layer}: {line}"
        );
    }
}

fn imports_of(files: &[(&str, &str)]) -> Edges {
    imports::between_files(
        &files
            .iter()
            .map(|(file, text)| ((*file).to_owned(), (*text).to_owned()))
            .collect(),
    )
}

#[test]
fn forbidden_imports_are_detected() {
    for (from, to, is_allowed) in [
        ("config", "agent", false),
        ("zookeeper", "mysql", false),
        ("os", "config", false),
        ("agent", "cli", false),
        ("route", "cli", false),
        ("guard", "cli", false),
        ("guard", "agent", false),
        ("guard", "zookeeper", false),
        ("local_server", "zookeeper", false),
        ("guard", "local_server", true),
    ] {
        let edges = imports_of(&[
            ("lib.rs", &format!("mod {from}; mod {to};")),
            (&format!("{from}/mod.rs"), &format!("use super::{to}::Item;")),
            (&format!("{to}/mod.rs"), ""),
        ]);
        assert_eq!(forbidden_imports(&edges).is_empty(), is_allowed, "{from} imports {to}");
    }
}

#[test]
fn reexports_of_other_crates_count_as_imports() {
    let edges = imports_of(&[
        ("lib.rs", "mod guard; mod zookeeper;"),
        ("guard/mod.rs", "use crate::zookeeper::session::Options;"),
        ("zookeeper/mod.rs", "pub use other::session;"),
    ]);
    assert_eq!(forbidden_imports(&edges).len(), 1);
}

#[test]
fn cycles_are_detected_in_every_form_of_import() {
    let cycles = |parent: &str, second: &str| {
        import_cycles(&imports_of(&[
            ("lib.rs", "mod outer;"),
            ("outer/mod.rs", "mod inner;"),
            ("outer/inner.rs", &format!("mod a; mod b; pub use self::a::A; {parent}")),
            ("outer/inner/a.rs", "use super::b::B;"),
            ("outer/inner/b.rs", second),
        ]))
    };
    for (parent, second) in [
        ("", "use crate::outer::inner::a::A;"),
        ("", "use crate::outer::{inner::{self, a::{A as Other}}};"),
        ("", "use super::a::*;"),
        ("", "use super::A;"),
        ("", "pub(crate) use super::a::A;"),
        ("", "use crate::outer::inner as up; fn f() { up::a::f() }"),
        ("", "fn f() { select! { x = self::super::a::f::<u8>() => S { ..x } } }"),
        ("", "fn f() -> S { S { ..super::a::f() } }"),
        ("", "mod nested { use super::super::a::A; }"),
        ("", "#[cfg(test)] mod tests {} use super::a::A;"),
        ("struct Parent(A);", "use super::Parent;"),
    ] {
        assert_eq!(cycles(parent, second).len(), 1, "not detected: {parent} {second}");
    }
    for (parent, second) in [
        ("struct Parent;", "use super::Parent;"),
        ("fn f(a: u8) { a.A }", "use super::f;"),
        (
            "",
            "/// [`super::a::A`]\nconst TEXT: &str = \"super::a::A\"; // super::a::A",
        ),
        ("", "#[cfg(test)] mod tests { use super::super::a::A; }"),
    ] {
        assert_eq!(cycles(parent, second), Vec::<String>::new(), "{parent} {second}");
    }
    insta::assert_snapshot!(cycles("", "use super::a::{A, f};").concat(), @r"
    import cycle between outer/inner/a.rs, outer/inner/b.rs:
      outer/inner/a.rs -> outer/inner/b.rs: B
      outer/inner/b.rs -> outer/inner/a.rs: A, f
    ");
}

#[test]
fn cycles_between_directories_are_detected() {
    let edges = imports_of(&[
        ("lib.rs", "mod top;"),
        ("top/mod.rs", "mod a; mod b;"),
        ("top/a/mod.rs", "mod high; mod low;"),
        ("top/a/high.rs", "use crate::top::b::B;"),
        ("top/a/low.rs", ""),
        ("top/b.rs", "use super::a::low::Low;"),
    ]);
    insta::assert_snapshot!(import_cycles(&edges).concat(), @r"
    import cycle between top/a, top/b:
      top/a -> top/b: top/a/high.rs imports top/b.rs
      top/b -> top/a: top/b.rs imports top/a/low.rs
    ");
}
