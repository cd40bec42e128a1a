//! The manual: its size, its links, and the references to it from other files.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_tidy::{SourceFile, Workspace, root, sources, sources_in_all_languages};

use crate::none;

/// Files that are not in the repository: a benchmark's output, a page of an npm package, and a
/// path in the tarball.
const EXTERNAL: [&str; 3] = ["engine.md", "readme.md", "share/holdfast/CHANGELOG.md"];

/// The files of a release are kept as they were, and this file has broken references as examples.
const UNCHECKED: [&str; 2] = ["tests/released/", "crates/dev/tidy/tests/all/documents.rs"];

/// Returns the targets of the links in a page of Markdown.
fn links(page: &str) -> impl Iterator<Item = &str> {
    page.split("](").skip(1).filter_map(|rest| rest.split(')').next())
}

/// Returns the anchors of the headings in a page of Markdown.
fn anchors(page: &str) -> BTreeSet<String> {
    let is_kept = |c: &char| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_');
    let anchor = |heading: &str| -> String {
        let kept = heading.trim_start_matches('#').trim().chars().filter(is_kept);
        kept.map(|c| if c == ' ' { '-' } else { c.to_ascii_lowercase() }).collect()
    };
    // A comment in a code block looks like a heading.
    let prose = page.split("```").step_by(2).flat_map(str::lines);
    prose.filter(|line| line.starts_with('#')).map(anchor).collect()
}

/// Returns the pages that a line of any language names, each with its anchor, which may be empty.
fn references(line: &str) -> impl Iterator<Item = (&str, &str)> {
    let is_separator = |c: char| !c.is_alphanumeric() && !"_-./#$".contains(c);
    // The rest of a URL begins with two slashes.
    line.split(is_separator).filter(|word| !word.starts_with("//")).filter_map(|word| {
        let (path, anchor) = word.split_once('#').unwrap_or((word, ""));
        // A shell variable stands for a directory.
        let path = match path.rsplit_once('$') {
            Some((_, rest)) => rest.split_once('/')?.1,
            None => path,
        };
        let path = path.trim_matches(['.', '/']);
        path.ends_with(".md").then_some((path, anchor.trim_end_matches('.')))
    })
}

/// Returns the references in `files` that lead to no page or heading among `files`.
fn broken_references(files: &[SourceFile]) -> Vec<String> {
    let exists = |name: &str, anchor: &str| {
        let is_directory = |rest: &str| rest.is_empty() || rest.ends_with('/');
        files.iter().any(|page| {
            page.path.strip_suffix(name).is_some_and(is_directory)
                && (anchor.is_empty() || anchors(&page.text).contains(anchor))
        })
    };
    let mut found = Vec::new();
    for file in files.iter().filter(|f| !UNCHECKED.iter().any(|start| f.path.starts_with(start))) {
        for (number, line) in (1..).zip(file.text.lines()).filter(|(_, l)| l.contains(".md")) {
            for (name, anchor) in references(line) {
                // Relative links have a test of their own.
                let is_exempt = is_page(file) && !name.starts_with("docs/");
                if !is_exempt && !EXTERNAL.contains(&name) && !exists(name, anchor) {
                    found.push(format!("{}:{number}: {}", file.path, line.trim()));
                }
            }
        }
    }
    found
}

fn is_page(file: &SourceFile) -> bool {
    file.path.ends_with(".md")
}

#[test]
fn every_link_leads_to_a_place_that_exists() {
    let pages: Vec<SourceFile> = sources().into_iter().filter(is_page).collect();
    let anchors_of: BTreeMap<_, _> = pages
        .iter()
        .filter_map(|page| Some((root().join(&page.path).canonicalize().ok()?, &page.text)))
        .map(|(path, text)| (path, anchors(text)))
        .collect();
    let (mut found, mut count) = (Vec::new(), 0);
    for page in &pages {
        let place = root().join(&page.path);
        for link in links(&page.text).filter(|link| !link.contains("://")) {
            count += 1;
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = match path {
                "" => place.clone(),
                path => place.with_file_name(path),
            };
            let target = target.canonicalize().ok();
            let known = target.as_ref().and_then(|target| anchors_of.get(target));
            let lacks_anchor = !anchor.is_empty() && known.is_none_or(|k| !k.contains(anchor));
            if target.is_none() || lacks_anchor {
                found.push(format!("{}: {link}", page.path));
            }
        }
    }
    assert!(count > 50, "links are found: {count}");
    none(found, "links that lead nowhere:");
}

#[test]
fn every_page_that_is_named_in_the_code_exists() {
    let files = sources_in_all_languages();
    for kind in ["alerts.yml", ".tpl", ".service", "deploy/package", ".proto", ".js", ".py", ".go"]
    {
        assert!(files.iter().any(|file| file.path.ends_with(kind)), "{kind} is not read");
    }
    none(broken_references(&files), "pages or headings that do not exist:");
}

#[test]
fn reference_to_a_missing_page_or_heading_is_found() {
    let file = |path: &str, text: &str| SourceFile { path: path.into(), text: text.into() };
    let page = file("docs/set-up.md", "# Set up\n```sh\n# comment\n```\n## 2. Use `ca.crt`\n");
    for (line, broken) in [
        ("# See docs/set-up.md#2-use-cacrt.", 0),
        ("cat \"$root/../docs/set-up.md\" https://example.org/other.md", 0),
        ("(see docs/set-up.md#missing)", 1),
        ("runbook: docs/set-up.md#comment", 1),
        ("// See up.md, and `docs/missing.md`.", 2),
        ("cat $root/docs/missing.md", 1),
    ] {
        let found = broken_references(&[page.clone(), file("script", line)]);
        assert_eq!(found.len(), broken, "{line}");
    }
}

#[test]
fn install_guides_name_existing_packages() {
    let read = |path: &str| std::fs::read_to_string(root().join(path)).expect("the page exists");
    let (install, sdk) = (read("docs/how-to/install.md"), read("docs/how-to/use-the-sdk.md"));
    let command = install.lines().find(|line| line.trim_start().starts_with("cargo install "));
    let words = command.expect("it can be installed").split_whitespace();
    let mut named: Vec<&str> = words.filter(|word| word.starts_with("holdfast-")).collect();
    assert_eq!(named, ["holdfast-cli", "holdfast-server"]);
    named.extend(sdk.lines().find_map(|line| line.trim().strip_suffix(" = { git = \"URL\" }")));
    assert_eq!(named.len(), 3, "the dependency of a Rust program");
    let members = Workspace::load().members;
    named.retain(|name| !members.iter().any(|package| package.name == *name));
    none(named.into_iter().map(str::to_owned).collect(), "packages that do not exist:");
}

#[test]
fn index_links_to_every_page_of_the_manual() {
    let index = std::fs::read_to_string(root().join("docs/README.md")).expect("there is an index");
    let linked: BTreeSet<String> = links(&index).map(|link| format!("docs/{link}")).collect();
    let mut pages: Vec<String> = sources().into_iter().filter(is_page).map(|f| f.path).collect();
    pages.retain(|path| path.starts_with("docs/") && path != "docs/README.md");
    assert!(pages.len() > 30, "pages are found: {}", pages.len());
    pages.retain(|path| !linked.contains(path));
    none(pages, "pages that the index does not link to:");
}

#[test]
fn paths_of_code_in_pages_exist() {
    let mut found = Vec::new();
    for page in sources().iter().filter(|file| is_page(file) && file.path != "CHANGELOG.md") {
        let is_path = |text: &&str| text.starts_with("crates/") && !text.contains([' ', '*', '{']);
        let paths = page.text.split('`').filter(is_path);
        let missing = paths.filter(|path| !root().join(path).exists());
        found.extend(missing.map(|path| format!("{}: {path}", page.path)));
    }
    none(found, "paths that do not exist:");
}
