//! Shared code of the command-line programs: what they print, and their exit codes.
//!
//! Owns: output formats, machine-readable errors, tables, the escaping of bytes, and what both
//! binaries share: file conventions, help, man pages and name lookups.
//! Must never know: what a command does.
//! Invariants:
//! * Standard output contains only results; refusals, errors, notes and progress go to standard
//!   error.
//! * The exit code distinguishes success, a negative result, a rejection, a failure and an unknown
//!   outcome.

pub mod arguments;
pub mod exit;
pub mod files;
pub mod man;
pub mod output;
pub mod resolver;
