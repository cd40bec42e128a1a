//! The journal through its public interface, on real and simulated disks.
#![allow(clippy::unwrap_used)] // a test may panic

mod basics;
mod commit;
mod crash;
mod damage;
mod golden;
mod model;
mod real;
mod recycling;
mod rig;
mod sizing;
mod space;
mod world;
