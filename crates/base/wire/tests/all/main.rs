//! The wire formats, compared with what other programs expect.

#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod etcd;
mod peer;
