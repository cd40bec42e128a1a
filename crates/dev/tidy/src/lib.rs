//! The tools with which the tests of this crate read the repository.
//!
//! `tests/` has the rules that clippy cannot check: which crate may depend on which, how long a
//! function may be, which licences and duplicates dependencies may bring in.
//!
//! Owns: walking the sources, telling code from comments and text, `cargo metadata`, licence
//! expressions, the list of paraphrases.
//! Must never know: everything else; no crate depends on it and it depends on none.
//! Invariants:
//! * Reads only the repository and the output of cargo; needs no network.
//! * An exception is listed in `allow/` with its reason, and an exception that is no longer
//!   needed is an error: the lists only shrink.
#![allow(clippy::disallowed_methods)]

mod licence;
mod mask;
mod metadata;
mod sources;
mod vocabulary;

pub use licence::is_allowed_by;
pub use mask::{Function, functions, mask, strings};
pub use metadata::{Dependency, Package, Workspace};
pub use sources::{Allowed, SourceFile, allowed, root, sources};
pub use vocabulary::{Paraphrase, paraphrases};
