//! Tests of the program, on example files and against endpoints that are not real nodes.
#![allow(clippy::disallowed_methods)]
#![allow(clippy::unwrap_used)] // tests may panic

mod advice;
mod cert;
mod denied;
mod endpoints;
mod foreign_certificates;
mod imports;
mod inspect;
mod json;
mod load;
mod local;
mod lock;
mod mock;
mod nodes;
mod refusals;
mod settings;
mod splits;
mod support;
mod terminal;
