//! Tests of the engine through its public interface.
#![allow(clippy::unwrap_used)] // a test may panic

mod blobs;
mod compaction;
mod concurrent;
mod crash;
mod damage;
mod dead;
mod ended;
mod gaps;
mod golden;
mod harness;
mod held;
mod links;
mod lists;
mod memory;
mod model;
mod pace;
mod parts;
mod ranges;
mod reads;
mod rows;
mod scrub;
mod space;
mod span;
mod unread;
mod versions;
