//! Rules for dependencies: licences, duplicates, sources, features.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_tidy::{Package, Workspace, allowed, is_allowed_by, root, sources};

use crate::none;

/// Licences of dependencies that Holdfast, itself under Apache-2.0, may ship: permissive ones that
/// ask for no more than attribution.
const LICENCES: [&str; 11] = [
    "0BSD",
    "Apache-2.0",
    "Apache-2.0 WITH LLVM-exception",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "BSL-1.0",
    "CC0-1.0",
    "ISC",
    "MIT",
    "Unicode-3.0",
    "Zlib",
];

#[test]
fn every_dependency_has_an_accepted_licence() {
    let packages = Workspace::load().external;
    assert!(packages.len() > 50, "cargo names the dependencies: {}", packages.len());
    let bad = packages.iter().filter(|package| !is_allowed_by(&package.licence, &LICENCES));
    let bad = bad.map(|p| format!("{} {}: {:?}", p.name, p.version, p.licence));
    none(bad.collect(), "licences that are not on the list:");
}

#[test]
fn a_library_is_compiled_once_unless_the_list_says_why_not() {
    let mut versions: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for package in Workspace::load().external {
        versions.entry(package.name).or_default().insert(package.version);
    }
    versions.retain(|_, versions| versions.len() > 1);
    let allowed = allowed("duplicates");
    let is_listed = |name: &String| allowed.iter().any(|a| a.what == *name);
    let duplicate = versions.iter().filter(|(name, _)| !is_listed(name));
    let mut found: Vec<String> =
        duplicate.map(|(name, versions)| format!("{name}: {versions:?}")).collect();
    let needless = allowed.iter().filter(|a| !versions.contains_key(&a.what));
    found.extend(needless.map(|a| format!("{} is listed and no longer a duplicate", a.what)));
    none(found, "two versions of one library (allow/duplicates.txt):");
}

/// Programs are built without what only tests depend on, and tests with it. If tests ask a library
/// of the programs for more, cargo compiles it twice, and with it all crates above it.
#[test]
fn tests_ask_libraries_for_no_features_that_programs_do_without() {
    let members = Workspace::load().members;
    let mut used: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    let mut asked = Vec::new();
    for dependency in members.iter().flat_map(|package| &package.dependencies) {
        if dependency.kind == "dev" {
            asked.push(dependency);
        } else {
            let features = dependency.features.iter().map(String::as_str);
            used.entry(dependency.name.as_str()).or_default().extend(features);
        }
    }
    let mut found = BTreeSet::new();
    for dependency in asked {
        // What only tests depend on is compiled once in any case.
        let Some(used) = used.get(dependency.name.as_str()) else { continue };
        let more = dependency.features.iter().filter(|name| !used.contains(name.as_str()));
        found.extend(more.map(|name| format!("{}: {name}", dependency.name)));
    }
    none(found.into_iter().collect(), "features that belong in the manifest of the workspace:");
}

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

/// Libraries for cryptography besides `ring`: `rustls` does not choose between two. Some need a
/// library of the system, others `cmake`, which is listed as well.
const OTHER_CRYPTOGRAPHY: [&str; 9] = [
    "aws-lc-rs",
    "aws-lc-sys",
    "boring",
    "cmake",
    "mbedtls",
    "native-tls",
    "openssl-sys",
    "rustls-openssl",
    "wolfcrypt-rs",
];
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
fn one_library_encrypts_connections() {
    let packages = locked();
    assert!(packages.contains_key("ring"));
    let others = packages.into_keys().filter(|name| OTHER_CRYPTOGRAPHY.contains(&name.as_str()));
    none(others.collect(), "cryptography beside `ring`:");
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
fn every_dependency_comes_from_the_public_registry() {
    let lock = std::fs::read_to_string(root().join("Cargo.lock")).expect("Cargo.lock is committed");
    let expected = "registry+https://github.com/rust-lang/crates.io-index";
    let sources = lock.lines().filter_map(|line| line.strip_prefix("source = "));
    let other = sources.map(|source| source.trim_matches('"')).filter(|s| *s != expected);
    none(other.map(str::to_owned).collect(), "sources other than the public registry:");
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
    let scripts = ["Makefile", "tests/run", ".ci/run", "bench/engine/run"];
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

#[test]
fn tests_that_are_built_with_seeded_defects_find_their_crates_there() {
    let manifest = root().join(DEFECTS).join("Cargo.toml");
    let manifest = std::fs::read_to_string(manifest).expect("the manifest is there");
    let borrowed = manifest.lines().filter_map(|line| line.strip_prefix("path = \"../../../"));
    let folders = borrowed.filter_map(|path| path.strip_suffix("main.rs\""));
    let folders: Vec<&str> = folders.collect();
    assert!(folders.contains(&"crates/range/replica/tests/long/"), "{folders:?}");
    let mut missing = BTreeSet::new();
    for file in sources().iter().filter(|f| folders.iter().any(|folder| f.path.contains(folder))) {
        let uses = file.text.lines().filter_map(|line| line.strip_prefix("use holdfast_"));
        let names = uses.filter_map(|rest| rest.split([':', ';', ' ']).next());
        let packages = names.map(|name| format!("holdfast-{}", name.replace('_', "-")));
        missing.extend(packages.filter(|name| !manifest.contains(&format!("\n{name} = "))));
    }
    none(missing.into_iter().collect(), "crates that tests/campaigns/defects does not list:");
}
