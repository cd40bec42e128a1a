//! Dependencies between crates. The table is that of `ARCHITECTURE.md`.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_tidy::{Workspace, root};

use crate::none;

/// Crates by layer; a crate depends only on crates of a smaller one, dev-dependencies included.
/// `tidy` is not listed: no crate depends on it, and it depends on none.
const LAYERS: [(&str, u32); 40] = [
    ("model", 0),
    ("env", 0),
    ("codegen", 0),
    ("benchpage", 0),
    ("runtime", 1),
    ("lsm", 1),
    ("journal", 1),
    ("ring", 1),
    ("wire", 1),
    ("bolt", 1),
    ("etcdfile", 2),
    ("kv", 2),
    ("client", 2),
    ("placement", 2),
    ("health", 2),
    ("watch", 3),
    ("access", 3),
    ("terminal", 3),
    ("replica", 4),
    ("inspect", 4),
    ("transfer", 4),
    ("admin", 4),
    ("backup", 4),
    ("migrate", 4),
    ("stores", 5),
    ("local", 5),
    ("gateway", 5),
    ("bench", 6),
    ("grpc", 6),
    ("cluster", 6),
    ("node", 7),
    ("etcd", 8),
    ("rest", 8),
    ("console", 8),
    ("checkers", 8),
    ("server", 9),
    ("cli", 9),
    ("testkit", 9),
    ("examples", 9),
    ("tests", 10),
];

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

/// External libraries, and the only crates that may use them; `tidy` is exempt.
const CONFINED: [(&str, &[&str]); 10] = [
    ("openraft", &["replica"]),
    (
        "tonic",
        &[
            "wire", "runtime", "client", "access", "terminal", "gateway", "grpc", "node", "etcd",
            "console", "admin", "migrate", "bench", "cli", "testkit", "tests",
        ],
    ),
    ("tonic-prost-build", &["codegen"]),
    ("tonic-reflection", &["grpc"]),
    ("axum", &["console", "etcd", "rest"]),
    ("clap", &["terminal", "inspect", "transfer", "admin", "stores", "bench", "cli", "server"]),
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
            "testkit",
            "benchpage",
        ],
    ),
    ("tokio-rustls", &["runtime"]),
    ("object_store", &["stores"]),
    // Servers use `env::lock`, which reports whether a panic left something half changed.
    ("parking_lot", &["env", "client", "backup", "server", "checkers", "testkit"]),
];

/// Crates that stay synchronous and do not use the network.
const WITHOUT_TOKIO: [&str; 8] =
    ["model", "env", "lsm", "journal", "ring", "bolt", "kv", "placement"];

fn layers() -> BTreeMap<&'static str, u32> {
    LAYERS.into_iter().collect()
}

#[test]
fn every_crate_depends_downward_only() {
    let layers = layers();
    let mut found = Vec::new();
    for package in Workspace::load().members {
        let Some(name) = package.own_name().map(str::to_owned) else {
            found.push(format!("{} lacks the prefix of the house", package.name));
            continue;
        };
        for dependency in package.own_dependencies() {
            let is_downward = match (layers.get(name.as_str()), layers.get(dependency)) {
                (Some(from), Some(to)) => to < from,
                _ => false,
            };
            if !is_downward {
                found.push(format!("{name} depends on {dependency}"));
            }
        }
        if name != "tidy" && !layers.contains_key(name.as_str()) {
            found.push(format!("{name} has no layer"));
        }
    }
    none(found, "a crate depends only on crates of a smaller layer:");
}

#[test]
fn the_map_of_the_code_shows_every_crate_in_its_layer() {
    let map = std::fs::read_to_string(root().join("ARCHITECTURE.md")).expect("there is a map");
    let row = |line: &str| {
        let mut cells = line.split('|').skip(1).map(str::trim);
        let layer = cells.next()?.parse::<u32>().ok()?;
        Some((cells.next()?.trim_matches('`').to_owned(), layer))
    };
    let shown: BTreeSet<(String, u32)> = map.lines().filter_map(row).collect();
    let layers = LAYERS.into_iter().map(|(name, layer)| (name.to_owned(), layer)).collect();
    let different = shown.symmetric_difference(&layers);
    let different = different.map(|(name, layer)| format!("{name} in layer {layer}"));
    none(different.collect(), "only in the table of ARCHITECTURE.md, or only in this file:");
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
        let Some(name) = package.own_name().filter(|name| *name != "tidy") else { continue };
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
