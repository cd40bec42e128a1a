//! Every test is run by `make test-all` or `make test-long`, which select test programs by name.

use holdfast_tidy::{SourceFile, Workspace, mask, sources};

use crate::none;

/// Directories of other workspaces that have tests: those of the storage campaigns, which
/// `make test-long` runs, and those of a benchmark that is not built with Holdfast.
const OTHER_WORKSPACES: [&str; 2] = ["tests/campaigns/storage/tests/all/", "bench/engine/src/"];

/// Returns the paths of the Rust files whose code contains one of `words`.
fn files_with(words: &[&str]) -> Vec<String> {
    let has_word = |file: &SourceFile| {
        let code = mask(&file.text);
        words.iter().any(|word| code.contains(word))
    };
    sources().into_iter().filter(|file| file.is_rust() && has_word(file)).map(|f| f.path).collect()
}

#[test]
fn no_test_is_ignored() {
    none(files_with(&["#[ignore"]), "ignored tests:");
}

#[test]
fn every_test_program_has_a_name_that_is_selected() {
    const PROGRAMS: [(&str, bool); 2] = [("all", true), ("long", false)];
    let mut found = Vec::new();
    for package in Workspace::load().members {
        let others = package.tests.iter().filter(|(name, runs)| !PROGRAMS.contains(&(name, *runs)));
        found.extend(others.map(|(name, _)| format!("{}: {name}", package.name)));
    }
    none(found, "a test program is called `all`, or `long` with `test = false`:");
}

/// Tests in examples, in benchmarks and in other workspaces would never run.
#[test]
fn every_test_is_in_the_sources_of_a_crate_or_in_a_test_program() {
    let is_run = |path: &str| {
        let parts: Vec<&str> = path.split('/').collect();
        match parts.as_slice() {
            ["crates", "client" | "server" | "cli", inside @ ..]
            | ["crates", _, _, inside @ ..]
            | ["tests", "e2e", inside @ ..]
            | ["tests" | "examples", inside @ ..] => {
                matches!(inside, ["src", ..] | ["tests", "all" | "long", ..])
            }
            _ => false,
        }
    };
    let mut found = files_with(&["#[test]", "#[tokio::test"]);
    assert!(found.len() > 100, "files with tests are found: {}", found.len());
    found.retain(|path| !is_run(path) && !OTHER_WORKSPACES.iter().any(|d| path.starts_with(d)));
    none(found, "tests that neither `make test-all` nor `make test-long` runs:");
}

/// Cargo ignores a directory without `main.rs`, and the compiler a file that no module declares.
#[test]
fn every_file_of_a_test_program_is_declared_in_its_main_file() {
    let files = sources();
    let is_undeclared = |path: &str| {
        let (directory, name) = path.strip_suffix(".rs")?.rsplit_once('/')?;
        let is_module = directory.ends_with("/tests/all") || directory.ends_with("/tests/long");
        let main = files.iter().find(|file| file.path == format!("{directory}/main.rs"));
        let is_declared = main.is_some_and(|main| main.text.contains(&format!("mod {name};")));
        (is_module && name != "main" && !is_declared).then(|| path.to_owned())
    };
    let found = files.iter().filter_map(|file| is_undeclared(&file.path)).collect();
    none(found, "files that no test program compiles:");
}
