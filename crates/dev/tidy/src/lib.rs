//! The tools with which the tests of this crate read the repository.
//!
//! `tests/` has the rules that clippy cannot check: which crate may depend on which, how long a
//! function may be, which features a dependency may have.
//!
//! Owns: walking the sources, telling code from comments and text, `cargo metadata`, the list of
//! paraphrases.
//! Must never know: everything else; no crate depends on it and it uses none.
//! Invariants:
//! * Reads only the repository and the output of cargo; needs no network.
//! * An exception is listed in `allow/` with its reason, and an exception that is no longer
//!   needed is an error: the lists only shrink.
#![allow(clippy::disallowed_methods)]

mod mask;
mod metadata;
mod sources;
mod vocabulary;

pub use mask::{Function, functions, mask, strings};
pub use metadata::{Dependency, Package, Workspace, cargo};
pub use sources::{Allowed, SourceFile, allowed, root, sources, sources_in_all_languages};
pub use vocabulary::{Paraphrase, paraphrases};
