//! The terminal: what commands print, and the exit codes with which they end.
//!
//! Owns: the forms of output, errors as scripts read them, tables, the way in which bytes are
//! shown, and what both binaries share: file conventions, help, man pages and name lookups.
//! Must never know: what a command does.
//! Invariants:
//! * Standard output contains only results; refusals, errors, notes and progress go to standard
//!   error.
//! * The exit code distinguishes done, no, refused, failed and unknown.

pub mod arguments;
pub mod exit;
pub mod files;
pub mod man;
pub mod output;
pub mod resolver;
