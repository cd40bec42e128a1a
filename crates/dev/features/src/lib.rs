//! Makes cargo choose the same features of libraries for any selection of packages.
//!
//! Cargo enables only the features that the selected packages need, and compiles everything above
//! a library again when they differ. Every crate has this one as a dev-dependency, so that
//! `cargo test -p CRATE` reuses what `cargo test` has built.
//!
//! Owns: nothing but its manifest. A test in `tidy` names the features that are missing there.
//!
//! Must never know: any code.
//!
//! Invariants:
//! * Neither the two binaries nor the SDK depend on it, except in their tests.
