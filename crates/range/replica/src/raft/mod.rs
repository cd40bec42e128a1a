//! openraft's interfaces as this crate implements them: types, storage and network.

pub(crate) mod answers;
pub(crate) mod codec;
pub(crate) mod convert;
#[cfg(test)]
mod lanes;
pub(crate) mod late_commits;
pub(crate) mod log_store;
pub(crate) mod machine;
pub(crate) mod network;
pub(crate) mod queue;
pub(crate) mod reopened;
pub(crate) mod restored;
pub(crate) mod runtime;
pub(crate) mod session;
pub(crate) mod snapshot;
pub(crate) mod staging;
#[cfg(test)]
mod suite;
pub(crate) mod tail;
pub(crate) mod timers;
pub(crate) mod transfers;
pub(crate) mod types;
pub(crate) mod values;
pub(crate) mod waiting;

/// openraft's handle of one range.
pub(crate) type Group = openraft::Raft<types::TypeConfig, machine::Machine>;
