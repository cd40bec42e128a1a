//! Pages that lead nowhere, and pages that are named and do not exist.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_tidy::{SourceFile, Workspace, root, sources};

use crate::none;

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
    page.lines().filter(|line| line.starts_with('#')).map(anchor).collect()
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
    let files = sources();
    let pages: Vec<&str> = files.iter().filter(|f| is_page(f)).map(|f| f.path.as_str()).collect();
    let is_folder = |rest: &str| rest.is_empty() || rest.ends_with('/');
    let exists =
        |name: &str| pages.iter().any(|page| page.strip_suffix(name).is_some_and(is_folder));
    let is_separator = |c: char| !c.is_alphanumeric() && !matches!(c, '_' | '-' | '.' | '/');
    let (mut found, mut count) = (Vec::new(), 0);
    // The files of a release are kept as they were.
    let is_checked = |file: &&SourceFile| {
        (file.is_rust() || file.path.ends_with(".toml"))
            && !file.path.starts_with("tests/released/")
    };
    for file in files.iter().filter(is_checked) {
        for (number, line) in (1..).zip(file.text.lines()) {
            let words = line.split(is_separator).map(|word| word.trim_matches(['.', '/']));
            for name in words.filter(|word| word.ends_with(".md")) {
                count += 1;
                if !exists(name) {
                    found.push(format!("{}:{number}: {name}", file.path));
                }
            }
        }
    }
    assert!(count > 5, "pages are named: {count}");
    none(found, "pages that do not exist:");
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
