//! The rules of the repository, one module per kind.
#![allow(clippy::disallowed_methods)]

mod dependencies;
mod documents;
mod features;
mod layers;
mod modules;
mod profiles;
mod scripts;
mod style;
mod suites;
mod text;
mod vocabulary;

/// Fails with everything that was found, so that one run shows all there is to fix.
fn none(found: Vec<String>, rule: &str) {
    assert!(found.is_empty(), "{rule}\n  {}\n", found.join("\n  "));
}
