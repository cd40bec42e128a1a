//! Tests of the stores, on temporary directories and a mock of S3 on loopback.
#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types)]

mod cloud;
mod contract;
mod directory;
mod mock;
mod proxy;
