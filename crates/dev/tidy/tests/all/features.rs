//! Libraries have the same features in the tests of any package, and fewer in the product.

use std::collections::BTreeSet;

use holdfast_tidy::{Workspace, cargo};

use crate::none;

/// Returns the packages that cargo compiles for a selection, each with its features.
fn compiled(selection: &[&str]) -> BTreeSet<String> {
    let arguments = ["tree", "--locked", "--color=never", "--prefix=none", "--format={p} [{f}]"];
    let tree = cargo(&[&arguments, selection].concat());
    tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn the_tests_of_one_package_reuse_the_build_of_the_workspace() {
    let all = compiled(&["--workspace"]);
    assert!(all.len() > 100, "packages are found: {}", all.len());
    let mut members = Workspace::load().members;
    // The examples have no tests, and are built like a user's program. The end-to-end tests reuse
    // the build of the binaries instead.
    members.retain(|package| !["holdfast-examples", "holdfast-e2e"].contains(&&*package.name));
    let selections = members.iter().map(|package| format!("--package={}", package.name));
    let mut found = Vec::new();
    // The last one is a plain `cargo build`.
    for selection in selections.chain(["--edges=no-dev".to_owned()]) {
        for package in compiled(&[&selection]).difference(&all) {
            let name = package.split('[').next().unwrap_or(package);
            let wanted: Vec<_> = all.iter().filter(|other| other.starts_with(name)).collect();
            found.push(format!("{selection}: {package} instead of {wanted:?}"));
        }
    }
    none(found, "features to add to crates/dev/features/Cargo.toml:");
}

#[test]
fn the_binaries_are_built_without_code_for_tests() {
    let mut found = compiled(&["--edges=no-dev", "-p", "holdfast-cli", "-p", "holdfast-server"]);
    assert!(found.iter().any(|package| package.starts_with("tokio ")), "{found:?}");
    found.retain(|package| package.contains("/crates/dev/") || package.contains("test-util"));
    none(found.into_iter().collect(), "the binaries depend on:");
}

#[test]
fn make_test_reuses_the_build_of_the_binaries() {
    let binaries = compiled(&["--edges=no-dev", "-p", "holdfast-cli", "-p", "holdfast-server"]);
    let tests = compiled(&["-p", "holdfast-e2e"]);
    assert!(tests.intersection(&binaries).count() > 100, "packages are found: {tests:?}");
    let mut found = Vec::new();
    for package in tests.difference(&binaries) {
        let name = package.split('[').next().unwrap_or(package);
        let wanted = binaries.iter().filter(|other| other.starts_with(name));
        found.extend(wanted.map(|wanted| format!("{package} instead of {wanted}")));
    }
    none(found, "`make test` would compile these again; change tests/e2e/Cargo.toml:");
}
