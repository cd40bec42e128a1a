//! Recovery after a lost majority.
//!
//! The node that an operator asks coordinates it, and every remaining node takes part. Neither
//! needs range 0 or a leader.

mod backups;
mod coordinator;
mod inventory;
mod mend;
mod participant;
mod plan;
mod splits;
mod surveys;
#[cfg(test)]
mod tests;

pub(crate) use coordinator::Coordinator;
pub use participant::Participant;
