//! Text for users has the standard terms of the field, and version numbers instead of commits.

use std::collections::BTreeSet;
use std::fs;

use holdfast_tidy::{Paraphrase, SourceFile, allowed, paraphrases, root, sources, strings};

use crate::none;

/// Prefixes of the files, other than Markdown, that users read as a whole.
const READ_WHOLE: [&str; 3] =
    ["config/", "proto/holdfast/v1/", "crates/serving/rest/src/openapi.json"];

/// The directory with the pages and scripts of the console.
const CONSOLE: &str = "crates/serving/console/pages";

/// Crates whose messages only developers see.
const DEVELOPER_CRATES: [&str; 3] = ["checkers", "testkit", "tidy"];

/// The commits of the cluster versions.
const COMMITS: [&str; 7] =
    ["5b9a5c7", "4cf28d7", "67a644e", "c6e31e7", "fcd813d4", "7ea52f5a", "426d5f07"];

/// Pages that may name commits: the table of cluster versions, and those of compatibility tests.
const PAGES_WITH_COMMITS: [&str; 3] =
    ["docs/how-to/upgrade.md", "tests/data/README.md", "tests/released/README.md"];

/// Describes a paraphrase in a text that starts at `line` of the file `path`.
fn describe(path: &str, line: usize, found: Paraphrase) -> String {
    format!("{path}:{}: {:?} → {}", line + found.line - 1, found.phrase, found.term)
}

fn check(path: &str, line: usize, text: &str) -> Vec<String> {
    paraphrases(text).into_iter().map(|found| describe(path, line, found)).collect()
}

/// Fails if the string literals of `files` have a paraphrase that is not on the allow-list, or if
/// the list has an unused exception for a file with this `extension`.
fn check_strings(files: &[SourceFile], extension: &str, literals: fn(&str) -> Vec<(usize, &str)>) {
    let mut exceptions: BTreeSet<_> = allowed("paraphrases").into_iter().map(|a| a.what).collect();
    exceptions.retain(|key| key.contains(&format!("{extension}:")));
    let (mut found, mut unused, mut count) = (Vec::new(), exceptions.clone(), 0);
    for file in files {
        for (line, text) in literals(&file.text) {
            count += 1;
            for paraphrase in paraphrases(text) {
                let key = format!("{}:{}", file.path, paraphrase.phrase.replace(' ', "_"));
                unused.remove(&key);
                if !exceptions.contains(&key) {
                    found.push(describe(&file.path, line, paraphrase));
                }
            }
        }
    }
    assert!(count > 200, "strings are found: {count}");
    none(found, "paraphrases:");
    none(unused.into_iter().collect(), "exceptions that are no longer needed:");
}

/// Returns the Rust sources of the product, each without its unit tests.
fn product_sources() -> Vec<SourceFile> {
    let mut files = sources();
    files.retain(|file| {
        let is_test = ["tests.rs", "/tests/", "/scenarios/"].iter().any(|s| file.path.contains(s));
        file.is_crate_source() && !is_test && !DEVELOPER_CRATES.contains(&file.crate_name())
    });
    for file in &mut files {
        let tests = file.text.find("#[cfg(test)]\nmod tests {");
        file.text.truncate(tests.unwrap_or(file.text.len()));
    }
    files
}

/// Returns the doc comments of a Rust file, each with its first line and the code that follows it.
fn doc_comments(source: &str) -> Vec<(usize, String, &str)> {
    let mut found = Vec::new();
    let mut open: Option<(usize, String)> = None;
    for (number, line) in (1..).zip(source.lines().map(str::trim)) {
        if line.starts_with("///") {
            open.get_or_insert((number, String::new())).1 += &format!("{line}\n");
        } else if !line.starts_with("#[") {
            found.extend(open.take().map(|(first, text)| (first, text, line)));
        }
    }
    found
}

#[test]
fn docs_use_standard_terms() {
    let is_read = |file: &SourceFile| {
        file.path.ends_with(".md") || READ_WHOLE.iter().any(|start| file.path.starts_with(start))
    };
    let files: Vec<SourceFile> = sources().into_iter().filter(is_read).collect();
    assert!(files.len() > 40, "pages are found: {}", files.len());
    none(files.iter().flat_map(|file| check(&file.path, 1, &file.text)).collect(), "paraphrases:");
}

/// The help of `holdfast` is covered as a page: `docs/reference/cli.md` is generated from it.
#[test]
fn make_help_uses_standard_terms() {
    let makefile = fs::read_to_string(root().join("Makefile")).expect("there is a Makefile");
    let help = (1..).zip(makefile.lines()).filter_map(|(n, l)| Some((n, l.split_once("## ")?.1)));
    none(help.flat_map(|(line, text)| check("Makefile", line, text)).collect(), "paraphrases:");
}

#[test]
fn server_help_uses_standard_terms() {
    let path = "crates/server/src/lib.rs";
    let source = fs::read_to_string(root().join(path)).expect("the server has arguments");
    let mut options = doc_comments(&source);
    options.retain(|(_, _, item)| item.ends_with(','));
    assert!(options.len() > 5, "options are found: {}", options.len());
    let found = options.iter().flat_map(|(line, text, _)| check(path, *line, text));
    none(found.collect(), "paraphrases:");
}

#[test]
fn messages_use_standard_terms() {
    check_strings(&product_sources(), ".rs", strings);
}

#[test]
fn sdk_documentation_uses_standard_terms() {
    let (mut found, mut count) = (Vec::new(), 0);
    for file in product_sources().iter().filter(|file| file.crate_name() == "client") {
        for (line, text, item) in doc_comments(&file.text) {
            // The variants of an enum have no `pub`.
            if item.starts_with("pub ") || item.starts_with(char::is_uppercase) {
                count += 1;
                found.extend(check(&file.path, line, &text));
            }
        }
    }
    assert!(count > 100, "doc comments are found: {count}");
    none(found, "paraphrases:");
}

#[test]
fn console_pages_use_standard_terms() {
    let mut scripts = Vec::new();
    for entry in fs::read_dir(root().join(CONSOLE)).expect("there are pages") {
        let file = entry.expect("the pages are readable").path();
        let path = format!("{CONSOLE}/{}", file.file_name().unwrap_or_default().to_string_lossy());
        let text = fs::read_to_string(&file).expect("the pages are text");
        if path.ends_with(".html") {
            none(check(&path, 1, &text), "paraphrases:");
        } else if path.ends_with(".js") {
            // With one kind of quotes, JavaScript's strings and comments are those of Rust.
            scripts.push(SourceFile { path, text: text.replace('`', "\"") });
        }
    }
    // Each line is scanned alone, because a regular expression may contain an unpaired quote.
    check_strings(&scripts, ".js", |script| {
        let lines = (1..).zip(script.lines());
        lines.flat_map(|(n, line)| strings(line).into_iter().map(move |(_, s)| (n, s))).collect()
    });
}

#[test]
fn pages_name_versions_instead_of_commits() {
    let mut pages = sources();
    pages.retain(|file| file.path.ends_with(".md") && !PAGES_WITH_COMMITS.contains(&&*file.path));
    pages.retain(|page| COMMITS.iter().any(|commit| page.text.contains(commit)));
    none(pages.into_iter().map(|page| page.path).collect(), "pages with commit hashes:");
}
