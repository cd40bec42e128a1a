//! Tasks, timers, threads and the network, behind interfaces that a simulation can replace.
//!
//! Owns: spawning ([`spawn`], [`Tasks`], [`Reactors`]), waiting ([`sleep`], [`timeout`],
//! [`interval`], [`Deadline`], [`Backoff`], [`join_limited`], [`out_of_line()`],
//! [`throttled_step`]), polling many streams in one task ([`ReadyQueue`], [`FairStreams`]), OS
//! threads ([`thread()`], [`Pool`], and [`Workers`], which a simulation replaces), connections
//! ([`net`]), TLS ([`tls`]), the containment of panics ([`request`]), the time that requests spend
//! waiting ([`stages`]), the fair shares of keyspaces ([`account`]), and copies of long values in
//! short steps ([`Segments`]).
//! Must never know: files other than certificates, storage, what travels over a connection.
//! Invariants:
//! * Nothing below `server` and `cli` calls bare tokio spawn, time or net; so a simulation that
//!   owns the tokio runtime, the [`net::Net`] and the pools controls all concurrency.
//! * Every queue is bounded, every thread is named.
//! * Every task started through [`Tasks`] has finished when [`Tasks::stop`] returns `Ok`.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod account;
mod address;
mod affinity;
mod backoff;
mod balance;
mod byte_stream;
mod fair_streams;
mod few;
mod names;
pub mod net;
mod out_of_line;
mod pool;
mod priority;
mod reactors;
mod ready_queue;
pub mod request;
mod segments;
pub mod stages;
mod tasks;
mod thread;
mod time;
pub mod tls;
mod workers;
mod write_buffer;

pub use affinity::Affinity;
pub use backoff::{Backoff, jitter};
pub use balance::Assignment;
pub use fair_streams::FairStreams;
pub use few::join_limited;
pub use net::BoxFuture;
pub use out_of_line::{box_in_place, out_of_line};
pub use pool::{CallerInterest, Pool, PoolError};
pub use priority::Priority;
pub use reactors::Reactors;
pub use ready_queue::{ReadyQueue, ReadyWaker};
pub use segments::Segments;
pub use tasks::{StillRunning, Stop, Tasks, spawn, spawn_on, yield_now};
pub use thread::{Thread, thread};
pub use time::{
    Alarm, Deadline, Elapsed, Interval, interval, sleep, stall_point, throttled_step, timeout,
};
pub use tokio::runtime::Handle;
pub use tokio::task::{JoinError, JoinHandle};
pub use workers::{NextStep, StepDelay, Work, Worker, WorkerWaker, Workers, before_waiting};
