//! Dependencies between crates. The table is that of `ARCHITECTURE.md`.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_tidy::{Workspace, root};

use crate::none;

/// The entries of `crates/`. A crate depends only on crates of the same or an earlier one.
const GROUPS: [&str; 10] =
    ["base", "storage", "range", "sharding", "serving", "client", "tools", "server", "cli", "dev"];

/// The crates that any other may have as a dev-dependency.
const FOR_TESTS: [&str; 3] = ["features", "mock", "testnode"];

/// Dependencies between own crates that the layers would allow and the table's last column forbids.
const FORBIDDEN: [(&str, &[&str]); 25] = [
    ("runtime", &["lsm", "journal"]),
    ("client", &["kv", "lsm", "journal"]),
    ("kv", &["journal", "wire", "runtime"]),
    ("placement", &["lsm", "journal", "wire", "runtime"]),
    ("watch", &["lsm", "journal", "wire", "placement"]),
    ("replica", &["placement"]),
    ("access", &["lsm", "journal", "ring", "placement"]),
    ("terminal", &["kv", "lsm", "journal", "ring", "placement"]),
    ("gateway", &["lsm", "journal", "ring", "placement"]),
    ("inspect", &["client", "runtime", "wire", "access", "replica"]),
    ("transfer", &["access", "replica", "kv", "lsm", "journal", "ring", "placement"]),
    ("admin", &["access", "kv", "lsm", "journal", "ring", "placement"]),
    ("backup", &["access", "terminal", "kv", "lsm", "journal", "ring", "placement"]),
    ("etcdfile", &["lsm", "journal", "runtime"]),
    ("migrate", &["access", "terminal", "kv", "lsm", "journal", "ring", "placement"]),
    ("local", &["access", "replica", "kv", "lsm", "journal", "ring", "placement"]),
    ("bench", &["access", "gateway", "replica", "kv", "lsm", "journal", "ring", "placement"]),
    ("grpc", &["replica", "lsm", "journal", "ring"]),
    ("cluster", &["lsm", "journal"]),
    ("node", &["ring"]),
    ("console", &["replica", "kv", "lsm", "journal"]),
    ("etcd", &["replica", "lsm", "journal"]),
    ("rest", &["replica", "lsm", "journal"]),
    (
        "cli",
        &[
            "access", "gateway", "grpc", "cluster", "node", "replica", "kv", "lsm", "journal",
            "server",
        ],
    ),
    (
        "examples",
        &[
            "gateway", "grpc", "cluster", "node", "replica", "kv", "lsm", "journal", "wire",
            "runtime",
        ],
    ),
];

/// External libraries, and the only crates that may use them.
const CONFINED: [(&str, &[&str]); 10] = [
    ("openraft", &["replica"]),
    (
        "tonic",
        &[
            "wire", "runtime", "client", "access", "terminal", "gateway", "grpc", "node", "etcd",
            "console", "admin", "migrate", "bench", "cli", "testkit", "tests", "etcdload", "e2e",
        ],
    ),
    ("tonic-prost-build", &["codegen"]),
    ("tonic-reflection", &["grpc"]),
    ("axum", &["console", "etcd", "rest"]),
    (
        "clap",
        &["terminal", "inspect", "transfer", "admin", "stores", "bench", "cli", "server", "tests"],
    ),
    (
        "anyhow",
        &[
            "terminal",
            "inspect",
            "transfer",
            "admin",
            "local",
            "bench",
            "cli",
            "server",
            "examples",
            "tests",
            "e2e",
            "testkit",
            "benchpage",
            "etcdload",
        ],
    ),
    ("tokio-rustls", &["runtime", "tests"]),
    ("object_store", &["stores"]),
    // Servers use `env::lock`, which reports whether a panic left something half changed.
    ("parking_lot", &["env", "client", "backup", "server", "checkers", "testkit"]),
];

/// Crates that stay synchronous and do not use the network.
const WITHOUT_TOKIO: [&str; 8] =
    ["model", "env", "lsm", "journal", "ring", "bolt", "kv", "placement"];

/// Returns the layer of each crate in the table, and the position of its group.
fn places() -> BTreeMap<String, (u32, usize)> {
    let map = std::fs::read_to_string(root().join("ARCHITECTURE.md")).expect("there is a map");
    let row = |line: &str| {
        let mut cells = line.split('|').skip(1).map(str::trim);
        let path = cells.next()?.trim_matches('`');
        let layer = cells.next()?.parse().ok()?;
        let (group, name) = path.split_once('/').unwrap_or((path, path));
        let group = GROUPS.iter().position(|known| *known == group);
        let parent = if group.is_some() { root().join("crates") } else { root() };
        assert!(parent.join(path).join("Cargo.toml").exists(), "there is no crate {path}");
        Some((name.to_owned(), (layer, group.unwrap_or(GROUPS.len()))))
    };
    map.lines().filter_map(row).collect()
}

#[test]
fn every_crate_depends_downward_only() {
    let places = places();
    let mut found = Vec::new();
    for package in Workspace::load().members {
        let Some(name) = package.own_name() else { continue };
        for dependency in package.own_dependencies().filter(|other| !FOR_TESTS.contains(other)) {
            let ends = places.get(name).zip(places.get(dependency));
            if !ends.is_some_and(|(from, to)| to.0 < from.0 && to.1 <= from.1) {
                found.push(format!("{name} depends on {dependency}"));
            }
        }
    }
    none(found, "a crate depends only on crates of a lower layer, and of no later group:");
}

#[test]
fn the_map_of_the_code_shows_every_crate_in_its_layer() {
    let places = places();
    let mut members = Workspace::load().members;
    members.retain(|package| package.own_name().is_none_or(|name| !places.contains_key(name)));
    let found = members.into_iter().map(|package| package.name).collect();
    none(found, "crates that the table of ARCHITECTURE.md lacks:");
}

#[test]
fn no_crate_knows_what_the_table_says_it_must_never_know() {
    let forbidden: BTreeMap<&str, &[&str]> = FORBIDDEN.into_iter().collect();
    let mut found = Vec::new();
    for package in Workspace::load().members {
        let Some(name) = package.own_name() else { continue };
        let of_crate = forbidden.get(name).copied().unwrap_or_default();
        let bad = package.own_dependencies().filter(|dependency| of_crate.contains(dependency));
        found.extend(bad.map(|dependency| format!("{name} depends on {dependency}")));
    }
    none(found, "the last column of the table forbids:");
}

#[test]
fn outside_libraries_stay_where_they_are_wrapped() {
    let mut found = Vec::new();
    let mut used = BTreeSet::new();
    for package in Workspace::load().members {
        let Some(name) = package.own_name().filter(|name| !FOR_TESTS.contains(name)) else {
            continue;
        };
        for dependency in &package.dependencies {
            used.insert(dependency.name.clone());
            let of_library = CONFINED.iter().find(|(library, _)| *library == dependency.name);
            if of_library.is_some_and(|(_, allowed)| !allowed.contains(&name)) {
                found.push(format!("{name} names {}", dependency.name));
            }
            if WITHOUT_TOKIO.contains(&name) && dependency.name.starts_with("tokio") {
                found.push(format!("{name} names {}", dependency.name));
            }
        }
    }
    let needless = CONFINED.iter().filter(|(library, _)| !used.contains(*library));
    found.extend(needless.map(|(library, _)| format!("{library} is listed and not used")));
    none(found, "a library is named only by the crates that wrap it:");
}

#[test]
fn every_crate_takes_lints_and_edition_from_the_workspace() {
    let mut found = Vec::new();
    for file in holdfast_tidy::sources() {
        if !file.path.ends_with("Cargo.toml") || !file.text.contains("[package]") {
            continue;
        }
        let needed = ["[lints]\nworkspace = true", "edition.workspace = true"];
        let needed = needed.into_iter().chain(["license.workspace = true"]);
        let missing = needed.filter(|line| !file.text.contains(line));
        found.extend(missing.map(|line| format!("{}: {line:?} is missing", file.path)));
    }
    none(found, "one set of lints, one edition, one licence:");
}
