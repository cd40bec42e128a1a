//! The asynchronous interfaces to the world: tasks, timers, threads and the network.
//!
//! Owns: spawning ([`spawn`], [`Tasks`], [`Reactors`]), waiting ([`sleep`], [`timeout`],
//! [`interval`], [`Deadline`], [`few_at_once`], [`apart()`], [`step_aside`], [`Turns`]), OS
//! threads ([`thread()`], [`Pool`], and [`Workers`], which a simulation replaces), connections
//! ([`net`]), their encryption ([`tls`]), the containment of panics ([`request`]), and the time
//! that requests spend waiting ([`stages`]).
//! Must never know: files but those of certificates, storage, what travels over a connection.
//! Invariants:
//! * Nothing below `server` and `cli` calls bare tokio spawn, time or net; so a simulation that
//!   owns the tokio runtime, the [`net::Net`] and the pools owns all asynchrony.
//! * Every queue is bounded, every thread is named.
//! * What was started through [`Tasks`] has ended when [`Tasks::stop`] returns `Ok`.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod address;
mod affinity;
mod apart;
mod carrier;
mod few;
mod held;
mod names;
pub mod net;
mod pool;
mod priority;
mod reactors;
pub mod request;
pub mod stages;
mod tasks;
mod thread;
mod time;
pub mod tls;
mod turns;
mod workers;

pub use affinity::Affinity;
pub use apart::apart;
pub use few::few_at_once;
pub use net::BoxFuture;
pub use pool::{Pool, PoolError, Wanted};
pub use priority::Priority;
pub use reactors::Reactors;
pub use tasks::{StillRunning, Stop, Tasks, spawn, spawn_on, yield_now};
pub use thread::{Thread, thread};
pub use time::{
    Alarm, Deadline, Elapsed, Interval, interval, sleep, stall_point, step_aside, timeout,
};
pub use tokio::runtime::Handle;
pub use tokio::task::{JoinError, JoinHandle};
pub use turns::Turns;
pub use workers::{Nudge, Pace, Turn, Work, Worker, Workers, before_waiting};
