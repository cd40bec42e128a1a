//! The shape of the code, as far as clippy does not check it.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_tidy::{SourceFile, allowed, functions, mask, sources};

use crate::none;

/// Maximum length of a function, from its first line to its last.
const FUNCTION_LINES_MAX: usize = 70;

/// Maximum length of a line of Rust or protobuf.
const COLUMNS_MAX: usize = 100;

/// Crates that may use the operating system directly.
const TOUCHES_THE_WORLD: [&str; 14] = [
    "env", "runtime", "server", "transfer", "admin", "local", "bench", "cli", "tidy", "tests",
    "examples", "stores", "etcdload", "e2e",
];

/// Modules elsewhere that may lift clippy's bans: the adapter between openraft and the runtime,
/// code that prost generates, the places where a simulation replaces the operating system, and the
/// files of commands.
const BANS_LIFTED: [&str; 6] = [
    "crates/tools/terminal/src/files/mod.rs",
    "crates/tools/terminal/src/man.rs",
    "crates/range/replica/src/raft/runtime.rs",
    "crates/base/wire/src/lib.rs",
    "crates/dev/testkit/src/sim/process.rs",
    "crates/dev/testkit/src/sim/run.rs",
];

/// Crates whose tasks belong to requests, except those of their ports.
const SERVES_REQUESTS: [&str; 6] = ["grpc", "gateway", "access", "etcd", "rest", "console"];

fn rust() -> impl Iterator<Item = SourceFile> {
    sources().into_iter().filter(SourceFile::is_rust)
}

#[test]
fn functions_stay_short_unless_listed_and_the_list_only_shrinks() {
    let mut long: BTreeMap<String, usize> = BTreeMap::new();
    let mut count = 0;
    for file in rust() {
        for function in functions(&mask(&file.text)) {
            count += 1;
            if function.lines > FUNCTION_LINES_MAX {
                let name = format!("{}::{}", file.path, function.name);
                let lines = long.entry(name).or_default();
                *lines = function.lines.max(*lines);
            }
        }
    }
    assert!(count > 500, "functions are found: {count}");
    let allowed: BTreeMap<String, usize> = allowed("long_functions")
        .into_iter()
        .map(|a| (a.what, a.reason.parse().expect("the list gives lines as a number")))
        .collect();
    let mut found = Vec::new();
    for (name, lines) in &long {
        let limit = allowed.get(name).copied().unwrap_or(FUNCTION_LINES_MAX);
        if *lines > limit {
            found.push(format!("{name} has {lines} lines, limit {limit}"));
        } else if *lines < limit {
            found.push(format!("{name} has {lines} lines: lower its limit of {limit}"));
        }
    }
    let needless = allowed.keys().filter(|name| !long.contains_key(*name));
    found.extend(needless.map(|name| format!("{name} is listed and no longer long")));
    none(found, "functions that are too long (allow/long_functions.txt):");
}

#[test]
fn every_library_opens_with_what_it_owns_and_must_never_know() {
    let mut found = Vec::new();
    for file in rust().filter(|file| file.is_crate_source() && file.path.ends_with("/lib.rs")) {
        let header: Vec<&str> =
            file.text.lines().take_while(|line| line.starts_with("//!")).collect();
        for part in ["//! Owns:", "//! Must never know:", "//! Invariants:"] {
            if !header.iter().any(|line| line.starts_with(part)) {
                found.push(format!("{}: no line {part:?}", file.path));
            }
        }
    }
    none(found, "lib.rs opens with a header:");
}

#[test]
fn every_module_opens_with_its_idea() {
    let bad = rust().filter(|file| file.is_crate_source() && !file.text.starts_with("//!"));
    none(bad.map(|file| file.path).collect(), "a module opens with a `//!` comment:");
}

#[test]
fn no_module_has_a_folder_of_its_name_beside_it() {
    let paths: Vec<String> = rust().map(|file| file.path).collect();
    let mut folders: BTreeSet<&str> = BTreeSet::new();
    for path in &paths {
        folders.extend(path.match_indices('/').map(|(end, _)| &path[..end]));
    }
    assert!(folders.len() > 50, "folders are found: {}", folders.len());
    let beside = paths.iter().filter(|path| folders.contains(path.trim_end_matches(".rs")));
    none(beside.cloned().collect(), "a module with files below it is `x/mod.rs`:");
}

#[test]
fn doc_comments_begin_with_a_noun_phrase_or_a_verb() {
    const QUESTIONS: [&str; 10] =
        ["What", "Whatever", "Who", "Whoever", "Whose", "Whom", "Where", "When", "Why", "How"];
    let (mut found, mut count) = (Vec::new(), 0);
    let has_docs = |file: &SourceFile| file.is_rust() || file.path.ends_with(".proto");
    // Examples of an earlier release are kept as they were.
    let is_old = |file: &SourceFile| file.path.starts_with("tests/released/");
    for file in sources().into_iter().filter(|file| has_docs(file) && !is_old(file)) {
        // In protobuf, every comment describes what follows it.
        let marks: &[&str] = if file.is_rust() { &["//!", "///"] } else { &["//"] };
        let mut is_inside = false;
        for (number, line) in (1..).zip(file.text.lines()) {
            let text = line.trim_start();
            let doc = marks.iter().find_map(|mark| text.strip_prefix(*mark));
            let first = doc.filter(|_| !is_inside).and_then(|doc| doc.split_whitespace().next());
            is_inside = doc.is_some();
            count += usize::from(first.is_some());
            if let Some(word) = first.filter(|word| QUESTIONS.contains(word)) {
                found.push(format!("{}:{number}: {word} …", file.path));
            }
        }
    }
    assert!(count > 5_000, "doc comments are found: {count}");
    none(found, "doc comments that begin with a question:");
}

#[test]
fn lines_end_before_column_hundred_and_one() {
    let mut found = Vec::new();
    let is_limited = |file: &SourceFile| file.is_rust() || file.path.ends_with(".proto");
    for file in sources().into_iter().filter(is_limited) {
        for (number, line) in (1..).zip(file.text.lines()) {
            if line.chars().count() > COLUMNS_MAX {
                found.push(format!("{}:{number}: {} columns", file.path, line.chars().count()));
            }
        }
    }
    none(found, "lines that are too long:");
}

#[test]
fn no_channel_is_unbounded() {
    let mut found = Vec::new();
    for file in rust() {
        let masked = mask(&file.text);
        let words = ["unbounded_channel", "::unbounded()", "::unbounded::<"];
        // The standard library's plain channel has no bound either; tests may use it.
        let plain = ["mpsc::channel()", "mpsc::channel::<"].into_iter();
        let is_plain =
            |word: &str| file.is_crate_source() && masked.contains(&format!("std::sync::{word}"));
        let used = words.into_iter().filter(|word| masked.contains(word));
        let used = used.chain(plain.filter(|word| is_plain(word)));
        found.extend(used.map(|word| format!("{}: {word}", file.path)));
    }
    none(found, "channels without a bound:");
}

#[test]
fn only_listed_sources_may_touch_the_world() {
    let mut found = Vec::new();
    for file in rust().filter(SourceFile::is_crate_source) {
        let is_excused = mask(&file.text).contains("clippy::disallowed_");
        let is_allowed = TOUCHES_THE_WORLD.contains(&file.crate_name())
            || BANS_LIFTED.contains(&file.path.as_str());
        if is_excused && !is_allowed {
            found.push(file.path);
        }
    }
    none(found, "clippy's bans are lifted in sources that are not listed:");
}

#[test]
fn unsafe_code_is_in_listed_modules_and_every_block_says_why_it_is_sound() {
    let allowed = allowed("unsafe_modules");
    let mut with_unsafe = Vec::new();
    let mut found = Vec::new();
    for file in rust() {
        let masked = mask(&file.text);
        let lines: Vec<&str> = file.text.lines().collect();
        let is_unsafe = |line: &str| line.contains("unsafe {") || line.contains("unsafe impl");
        for (number, _) in masked.lines().enumerate().filter(|(_, line)| is_unsafe(line)) {
            with_unsafe.push(file.path.clone());
            if !allowed.iter().any(|a| a.what == file.path) {
                found.push(format!("{}:{}: not a listed module", file.path, number + 1));
            }
            let above = &lines[number.saturating_sub(8)..=number];
            if !above.iter().any(|line| line.contains("SAFETY:")) {
                found.push(format!("{}:{}: no SAFETY comment above", file.path, number + 1));
            }
        }
    }
    let needless = allowed.iter().filter(|a| !with_unsafe.contains(&a.what));
    found.extend(needless.map(|a| format!("{} is listed and holds none", a.what)));
    none(found, "unsafe code (allow/unsafe_modules.txt):");
}

#[test]
fn a_panic_in_a_task_that_a_request_leaves_behind_does_not_end_the_node() {
    let (mut found, mut count) = (Vec::new(), 0);
    let serves = |file: &SourceFile| SERVES_REQUESTS.contains(&file.crate_name());
    for file in rust().filter(SourceFile::is_crate_source).filter(serves) {
        let masked = mask(&file.text);
        let code = masked.split("#[cfg(test)]").next().unwrap_or_default();
        let lines: Vec<&str> = code.lines().collect();
        for (number, line) in lines.iter().enumerate() {
            // The set of tasks of a port has a method of this name.
            let calls = [" spawn(", "(spawn(", " spawn_on(", "(spawn_on("];
            if !calls.iter().any(|call| line.contains(call)) {
                continue;
            }
            count += 1;
            // Either the task is contained, or it waits for one that is.
            let task = [*line, lines.get(number + 1).copied().unwrap_or_default()].concat();
            let is_contained = task.contains("contain(") || task.contains("Err(Panicked(");
            // A connection belongs to no request; it contains each of its own.
            if !is_contained && !task.contains("run_connection(") {
                found.push(format!("{}:{}", file.path, number + 1));
            }
        }
    }
    assert!(count > 5, "such tasks are found: {count}");
    none(found, "tasks without `holdfast_runtime::request::contain`:");
}
