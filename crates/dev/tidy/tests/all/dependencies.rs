//! Rules for dependencies that `deny.toml` cannot express.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_tidy::{Package, Workspace, root, sources};

use crate::none;

/// `make check-platforms` builds the SDK for macOS, but needs a cross compiler.
#[test]
fn the_sdk_is_built_without_the_disk_code_of_the_server() {
    let members = Workspace::load().members;
    let mut open = vec!["holdfast-client"];
    let mut seen = BTreeSet::new();
    let mut found = Vec::new();
    while let Some(name) = open.pop() {
        let Some(package) = members.iter().find(|package| package.name == name) else { continue };
        if !seen.insert(name) {
            continue;
        }
        for dependency in package.dependencies.iter().filter(|one| one.kind != "dev") {
            let asks = dependency.has_default_features
                || dependency.features.iter().any(|feature| feature == "server");
            if dependency.name == "holdfast-env" && asks {
                found.push(name.to_owned());
            }
            open.push(&dependency.name);
        }
    }
    assert!(seen.contains("holdfast-env"), "{seen:?}");
    none(found, "crates of the SDK that enable the feature `server` of holdfast-env:");
}

/// Libraries that are there for the encryption of connections, and bring all others for that.
const FOR_ENCRYPTION: [&str; 6] =
    ["rcgen", "ring", "rustls", "rustls-pki-types", "tokio-rustls", "x509-parser"];
/// Maximum number of libraries for that.
const FOR_ENCRYPTION_MAX: usize = 24;

/// Returns all packages in `Cargo.lock`, for any platform, each with those that it depends on.
fn locked() -> BTreeMap<String, BTreeSet<String>> {
    let lock = std::fs::read_to_string(root().join("Cargo.lock")).expect("Cargo.lock is committed");
    let mut packages: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let mut name = String::new();
    for line in lock.lines() {
        if let Some(own) = line.strip_prefix("name = ") {
            name = own.trim_matches('"').to_owned();
            packages.entry(name.clone()).or_default();
        } else if let Some(other) = line.strip_prefix(" \"") {
            // A version follows if there are several.
            let other = other.split([' ', '"']).next().unwrap_or_default().to_owned();
            packages.entry(name.clone()).or_default().insert(other);
        }
    }
    // It only repeats what others depend on.
    packages.remove("holdfast-features");
    packages
}

/// Returns the packages that would be left if those in `missing` did not exist.
fn left_without<'a>(
    packages: &'a BTreeMap<String, BTreeSet<String>>,
    missing: &[&str],
) -> BTreeSet<&'a str> {
    let own = packages.keys().filter(|name| name.starts_with("holdfast-"));
    let mut open: Vec<&str> = own.map(String::as_str).collect();
    let mut left = BTreeSet::new();
    while let Some(name) = open.pop() {
        if !missing.contains(&name) && left.insert(name) {
            open.extend(packages.get(name).into_iter().flatten().map(String::as_str));
        }
    }
    left
}

#[test]
fn encryption_needs_few_libraries() {
    let packages = locked();
    let compiled = left_without(&packages, &[]);
    let others = left_without(&packages, &FOR_ENCRYPTION);
    let brought: Vec<&str> = compiled.difference(&others).copied().collect();
    assert!(brought.contains(&"ring"), "{brought:?}");
    assert!(brought.len() <= FOR_ENCRYPTION_MAX, "{} libraries: {brought:?}", brought.len());
}

#[test]
fn seeded_defects_are_switched_on_by_no_default_and_no_dependency() {
    let members = Workspace::load().members;
    let mut found = Vec::new();
    for package in &members {
        for name in package.features.keys().filter(|name| *name != "defects") {
            if reaches_defects(package, name) {
                found.push(format!("{}: the feature {name} leads to it", package.name));
            }
        }
        let asked =
            package.dependencies.iter().filter(|d| d.features.iter().any(|f| f == "defects"));
        found.extend(asked.map(|d| format!("{} asks {} for it", package.name, d.name)));
    }
    none(found, "the feature `defects` must be absent from a release:");
    let has_them = |name: &str| {
        let package = members.iter().find(|p| p.own_name() == Some(name));
        package.is_some_and(|p| p.features.contains_key("defects"))
    };
    let parts = ["env", "lsm", "journal", "kv", "replica", "cluster", "node", "client"];
    let without = parts.into_iter().filter(|name| !has_them(name)).map(str::to_owned);
    none(without.collect(), "crates with nothing to switch on:");
}

/// Whether the feature `name` enables `defects`, in the package or in one it depends on.
fn reaches_defects(package: &Package, name: &str) -> bool {
    let mut open = vec![name.to_owned()];
    let mut seen = BTreeSet::new();
    while let Some(feature) = open.pop() {
        if feature.rsplit('/').next() == Some("defects") {
            return true;
        }
        if seen.insert(feature.clone()) {
            open.extend(package.features.get(&feature).into_iter().flatten().cloned());
        }
    }
    false
}

#[test]
fn no_verb_builds_what_is_shipped_with_seeded_defects() {
    let mut found = Vec::new();
    let scripts = ["Makefile", "tests/run", ".ci/run", "tests/lib.sh", "bench/profile/guided"];
    for script in scripts {
        let text = std::fs::read_to_string(root().join(script)).expect("the script is there");
        let asks = |line: &&str| line.contains("--features") || line.contains("--all-features");
        let asks = text.lines().filter(asks).filter(|line| line.contains("defects"));
        found.extend(asks.map(|line| format!("{script}: {}", line.trim())));
    }
    none(found, "the feature `defects` is for the tests that look for them:");
}

/// The folder with the programs that look for seeded defects.
const DEFECTS: &str = "tests/campaigns/defects";

/// `make defects` would notice a renamed test too, but CI does not run it.
#[test]
fn tests_that_must_catch_seeded_defects_exist() {
    let table = std::fs::read_to_string(root().join(DEFECTS).join("src/table.rs")).unwrap();
    let is_test = |text: &&str| text.matches('_').count() > 2 && !text.contains("::");
    let mut missing: BTreeSet<&str> = table.split('"').skip(1).step_by(2).filter(is_test).collect();
    assert!(missing.len() > 80, "names are found: {}", missing.len());
    for file in sources() {
        for (name, _) in file.text.split("fn ").filter_map(|rest| rest.split_once('(')) {
            missing.remove(name);
        }
    }
    none(missing.into_iter().map(str::to_owned).collect(), "scenarios without a test:");
}
