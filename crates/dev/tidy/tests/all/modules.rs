//! The order of the modules within a crate.
//!
//! The header of a crate's `lib.rs` has a line that begins with `//! Modules`, and then one bullet
//! for each layer, from the top down. A bullet begins with the names of its modules in backticks;
//! the text after the first colon describes them.

use std::collections::BTreeMap;

use holdfast_tidy::{SourceFile, mask, sources};

use crate::none;

/// The crates whose modules are ordered.
const CRATES: [&str; 3] = ["cluster", "gateway", "node"];

/// A module may use only the modules that are listed after it: those of a later bullet, and those
/// further to the right in its own. So there are no cycles. Test modules are exempt.
#[test]
fn modules_use_only_those_listed_after_them() {
    let sources = sources();
    let mut found = Vec::new();
    for name in CRATES {
        let files = sources.iter().filter(|file| file.is_crate_source());
        let files: Vec<_> = files.filter(|file| file.crate_name() == name).collect();
        found.extend(violations(&files));
    }
    none(found, "A module may use only those that lib.rs lists after it:");
}

#[test]
fn every_form_of_an_upward_path_is_found() {
    let root = "//! Modules:\n//! * `top`: uses `low`.\n//! * `low`\n\nmod low;\nmod top;\n\
                pub use top::{Item, inner::Old as New};";
    for (path, text, count) in [
        ("top.rs", "use crate::low::Item;", 0),
        ("low.rs", "fn f() { crate::top::f() }", 1),
        ("low.rs", "use crate::{low::{top, Item}, top::A, New};", 2),
        ("low.rs", "use super::Item; // crate::top", 1),
        ("low/mod.rs", "use super::top;", 1),
        ("low/inner.rs", "use super::top; use super::super::{top};", 1),
        ("low.rs", "mod inner { use super::top; use super::super::top; }", 1),
        ("low.rs", "#[cfg(test)]\nmod tests { use crate::top; }\nuse crate::Item;", 1),
        ("low/tests.rs", "use crate::top;", 0),
        ("unlisted.rs", "", 1),
    ] {
        let file =
            |path, text: &str| SourceFile { path: format!("a/src/{path}"), text: text.into() };
        let found = violations(&[&file("lib.rs", root), &file(path, text)]);
        assert_eq!(found.len(), count, "{path}: {text}: {found:?}");
    }
}

/// Returns the violations of the order in the source files of one crate.
fn violations(files: &[&SourceFile]) -> Vec<String> {
    let root = files.iter().find(|file| module_path(file) == ["lib"]).expect("a lib.rs");
    let order = listed_modules(&root.text);
    let rank = |name: &str| order.iter().position(|listed| *listed == name);
    let root_code = mask(&root.text);
    let root_tokens = tokens(&root_code);
    let exports = exports(&root_tokens);
    let is_declared = |name: &str| root_tokens.windows(2).any(|pair| pair == ["mod", name]);
    let stale = order.iter().filter(|name| !is_declared(name));
    let mut found: Vec<_> = stale.map(|name| format!("{}: no module {name}", root.path)).collect();
    for file in files {
        let path = module_path(file);
        let is_test = path.iter().any(|name| ["tests", "testing"].contains(name));
        if is_test || path == ["lib"] {
            continue;
        }
        let Some(own_rank) = rank(path[0]) else {
            found.push(format!("{}: lib.rs does not list {}", file.path, path[0]));
            continue;
        };
        for name in root_names(&tokens(&mask(&file.text)), path.len()) {
            let module = exports.get(name).copied().unwrap_or(name);
            if name == "*" || rank(module).is_some_and(|rank| rank < own_rank) {
                found.push(format!("{} uses {module} (crate::{name})", file.path));
            }
        }
    }
    found
}

/// Returns the path of a file's module: `["a", "b"]` for `src/a/b.rs` and `src/a/b/mod.rs`.
fn module_path(file: &SourceFile) -> Vec<&str> {
    let path = file.path.split_once("/src/").map_or("", |(_, path)| path);
    path.trim_end_matches(".rs").trim_end_matches("/mod").split('/').collect()
}

/// Returns the modules that the header of a `lib.rs` lists, from the top down.
fn listed_modules(text: &str) -> Vec<&str> {
    let start = text.find("//! Modules").expect("lib.rs has a line `//! Modules`");
    let list = &text[start..];
    let list = &list[list.find("\n//! * ").expect("bullets follow")..];
    let list = list.split("\n//!\n").next().and_then(|list| list.split("\n\n").next());
    let bullets = list.unwrap_or_default().split("\n//! * ");
    let names = bullets.filter_map(|bullet| bullet.split(':').next());
    names.flat_map(|names| names.split('`').skip(1).step_by(2)).collect()
}

/// Splits code into words and single punctuation characters.
fn tokens(code: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    let mut rest = code.trim_start();
    while let Some(first) = rest.chars().next() {
        let word = rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len());
        let (token, after) = rest.split_at(word.max(first.len_utf8()));
        tokens.push(token);
        rest = after.trim_start();
    }
    tokens
}

/// Maps each name that the crate root imports to the first segment of its path.
fn exports<'a>(tokens: &[&'a str]) -> BTreeMap<&'a str, &'a str> {
    let mut exports = BTreeMap::new();
    for statement in tokens.split_inclusive(|token| *token == ";") {
        let Some(start) = statement.iter().position(|token| *token == "use") else { continue };
        let path = match &statement[start + 1..] {
            ["crate" | "self", ":", ":", path @ ..] | path => path,
        };
        let names = path.windows(2).filter(|pair| [",", "}", ";"].contains(&pair[1]));
        exports.extend(names.map(|pair| (pair[0], path[0])));
    }
    exports
}

/// Returns the names in the crate root that a file uses, whose module has `depth` path segments.
fn root_names<'a>(mut tokens: &[&'a str], depth: usize) -> Vec<&'a str> {
    let mut names = Vec::new();
    loop {
        tokens = match tokens {
            [] => return names,
            ["#", "[", "cfg", "(", "test", ")", "]", "mod", _, "{", rest @ ..] => {
                split_block(rest).1
            }
            ["mod", _, "{", rest @ ..] => {
                let (block, rest) = split_block(rest);
                names.extend(root_names(block, depth + 1));
                rest
            }
            ["crate", ":", ":", rest @ ..] => {
                names.extend(first_segments(rest));
                rest
            }
            ["super", ":", ":", ..] => {
                let steps =
                    tokens.chunks(3).take_while(|step| *step == ["super", ":", ":"]).count();
                let rest = &tokens[3 * steps..];
                if steps == depth {
                    names.extend(first_segments(rest));
                }
                rest
            }
            [_, rest @ ..] => rest,
        };
    }
}

/// Returns the first segment of a path, or of each path in a group such as `{a::b, c}`.
fn first_segments<'a>(tokens: &[&'a str]) -> Vec<&'a str> {
    let ["{", group @ ..] = tokens else { return tokens.iter().take(1).copied().collect() };
    let mut rest = split_block(group).0;
    let mut names = Vec::from_iter(rest.first().copied());
    loop {
        rest = match rest {
            [] => return names,
            ["{", nested @ ..] => split_block(nested).1,
            [",", name, after @ ..] => {
                names.push(name);
                after
            }
            [_, after @ ..] => after,
        };
    }
}

/// Splits the tokens after an opening brace at the brace that closes it.
fn split_block<'a, 'b>(tokens: &'b [&'a str]) -> (&'b [&'a str], &'b [&'a str]) {
    let mut open = 1;
    let end = tokens.iter().position(|token| {
        open += i32::from(*token == "{") - i32::from(*token == "}");
        open == 0
    });
    tokens.split_at(end.unwrap_or(tokens.len()))
}
