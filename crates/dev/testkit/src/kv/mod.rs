//! The implementations of [`Kv`] over the Rust SDK and the etcd API.

mod client;
mod etcd;

pub use client::ClientKv;
pub(crate) use client::item;
pub use etcd::EtcdKv;
pub use holdfast_checkers::kv::{Delivered, Kv, WatchEnd, WatchStart, Watching};
