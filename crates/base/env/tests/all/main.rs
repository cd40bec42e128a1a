//! Tests of the interfaces from outside: both disks keep one contract, and the simulated one
//! its promises.

#![allow(clippy::unwrap_used)]

mod ballast;
mod contract;
mod power;
