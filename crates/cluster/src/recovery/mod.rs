//! Recovery after a lost majority.
//!
//! The node that an operator asks coordinates it, and every remaining node takes part. Neither
//! needs range 0 or a leader.

mod participant;

pub use participant::Participant;
