//! Write backpressure: decides whether commands that add data are accepted, delayed or refused.
//!
//! They are [delayed](super::delay) while the storage engine's flushes and compactions fall behind,
//! and refused if those are far behind, or if the disk or the journal (the node's shared log) is
//! full. Commands that free space are always accepted.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use holdfast_kv::{Command, Operation};

use super::{RETRY_AFTER, operations, overloaded};
use crate::error::ProposeError;

/// The overload at which commands that add data are refused.
pub(super) const OVERLOAD_MILLI: u32 = 1_000;

/// The reason why commands that add data are refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteStall {
    /// Flushes and compactions are far behind; this is temporary.
    CompactionDebt,
    /// Too much data is waiting to be written to the journal; this ends when the disk has caught
    /// up.
    JournalBacklog,
    /// The disk or the journal has no space.
    Full,
}

impl From<WriteStall> for ProposeError {
    fn from(reason: WriteStall) -> Self {
        match reason {
            WriteStall::CompactionDebt => {
                overloaded("flushes and compactions of the range are falling behind")
            }
            WriteStall::JournalBacklog => Self::DiskBehind { retry_after: RETRY_AFTER },
            WriteStall::Full => Self::DiskFull,
        }
    }
}

/// Whether commands that add data are accepted. While they are, the state is sampled once per Raft
/// log entry and not for each command, because sampling takes the journal's lock, which all ranges
/// (shards) share. Only commands with a long delay sample it themselves.
pub(crate) struct Backpressure {
    sample: Box<Sample>,
    refused: AtomicBool,
    /// The overload found last: the lag of flushes and compactions, in thousandths.
    overload_milli: AtomicU32,
    /// Whether this is the system range (range 0), the shard with the cluster's metadata. It
    /// accepts everything.
    pub(super) is_system: bool,
}

type Sample = dyn Fn() -> Result<u32, WriteStall> + Send + Sync;

impl Backpressure {
    /// `sample` returns how far flushes and compactions are behind, in thousandths; from
    /// 1,000 on, commands that add data are refused.
    pub(crate) fn new(
        sample: impl Fn() -> Result<u32, WriteStall> + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self::with_sample(Box::new(sample), false))
    }

    /// Returns the policy of range 0, the system range. It accepts the few writes that are needed
    /// to free space, such as dropping a keyspace.
    pub(crate) fn of_system() -> Arc<Self> {
        Arc::new(Self::with_sample(Box::new(|| Ok(0)), true))
    }

    fn with_sample(sample: Box<Sample>, is_system: bool) -> Self {
        let refused = AtomicBool::new(false);
        let overload_milli = AtomicU32::new(0);
        Self { sample, refused, overload_milli, is_system }
    }

    /// Returns the last sampled overload in thousandths; after a refusal, samples again.
    pub(super) fn check(&self) -> Result<u32, WriteStall> {
        if self.refused.load(Ordering::Relaxed) {
            self.resample()
        } else {
            Ok(self.overload_milli.load(Ordering::Relaxed))
        }
    }

    /// Whether the disk or the journal has no space now.
    pub(super) fn is_full(&self) -> bool {
        (self.sample)() == Err(WriteStall::Full)
    }

    pub(super) fn resample(&self) -> Result<u32, WriteStall> {
        let found = (self.sample)().and_then(|overload| match overload {
            OVERLOAD_MILLI.. => Err(WriteStall::CompactionDebt),
            less => Ok(less),
        });
        self.refused.store(found.is_err(), Ordering::Relaxed);
        self.overload_milli.store(found.unwrap_or(OVERLOAD_MILLI), Ordering::Relaxed);
        found
    }
}

/// Whether a command may add data. Commands that free space are accepted even if the disk is full.
pub fn adds_data(command: &Command) -> bool {
    let operation_grows = |operation: &Operation| match operation {
        Operation::Put(_)
        | Operation::Increment(_)
        | Operation::LeaseGrant(_)
        | Operation::LockAcquire(_) => true,
        // An import (of a restore) without records only reads or replaces its stored position.
        Operation::Import(import) => {
            !import.versions.is_empty() || !import.leases.is_empty() || import.has_users()
        }
        Operation::Txn(txn) => txn.stores(),
        Operation::Etcd(txn) => txn.stores(),
        // `share` is what this range executes of a transaction across ranges.
        Operation::Prepare(prepare) => prepare.share.txn.stores(),
        Operation::Decide(decide) => decide.share.txn.stores(),
        // `Prepare` to `Replay` are the steps of two-phase commit. The data of a `Finish` was
        // admitted with its `Prepare`.
        Operation::Finish(_)
        | Operation::Resolve(_)
        | Operation::Forget(_)
        | Operation::EndSweep(_)
        | Operation::Repair(_)
        | Operation::Replay(_)
        | Operation::Delete(_)
        | Operation::DeleteRange(_)
        | Operation::Renew(_)
        | Operation::LeaseRevoke(_)
        | Operation::LockKeepAlive(_)
        | Operation::LockRelease(_)
        // Small, and a client that has just connected needs it to delete anything.
        | Operation::SessionOpen(_)
        | Operation::SessionKeepAlive(_)
        | Operation::SessionClose(_)
        | Operation::Expire(_)
        | Operation::Compact(_)
        | Operation::Configure(_)
        | Operation::EtcdAuth(_)
        | Operation::EtcdAlarm(_)
        // `Mark` to `Advance` are the bookkeeping of backups and restores. They add no keys.
        | Operation::Mark(_)
        | Operation::ReleaseMarks(_) | Operation::DigestLeases(_) | Operation::ConfirmLeases(_)
        | Operation::Suspend(_)
        | Operation::Resume(_)
        | Operation::Advance(_)
        | Operation::Split(_)
        | Operation::Noop(()) => false,
    };
    operations(command).any(operation_grows)
}

/// Whether a command only finishes transactions across ranges. No limit refuses it, since keys stay
/// locked until then.
pub fn ends_transactions(command: &Command) -> bool {
    use Operation::{Finish, Forget, Resolve};
    !command.items.is_empty()
        && operations(command).all(|one| matches!(one, Finish(_) | Resolve(_) | Forget(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_is_refused_from_the_next_entry_on_and_accepted_as_soon_as_there_is_space() {
        let full = Arc::new(AtomicBool::new(false));
        let disk = full.clone();
        let sample = move || match disk.load(Ordering::Relaxed) {
            true => Err(WriteStall::Full),
            false => Ok(0),
        };
        let backpressure = Backpressure::new(sample);
        full.store(true, Ordering::Relaxed);
        assert_eq!(backpressure.check(), Ok(0), "it was not looked up since");
        assert_eq!(backpressure.resample(), Err(WriteStall::Full));
        assert_eq!(backpressure.check(), Err(WriteStall::Full));
        full.store(false, Ordering::Relaxed);
        assert_eq!(backpressure.check(), Ok(0));
    }

    #[test]
    fn writers_are_refused_only_while_the_engine_is_far_behind() {
        let overload = Arc::new(AtomicU32::new(0));
        let engine = overload.clone();
        let backpressure = Backpressure::new(move || Ok(engine.load(Ordering::Relaxed)));
        overload.store(999, Ordering::Relaxed);
        assert_eq!(backpressure.resample(), Ok(999));
        overload.store(1_000, Ordering::Relaxed);
        assert_eq!(backpressure.resample(), Err(WriteStall::CompactionDebt));
        assert_eq!(backpressure.check(), Err(WriteStall::CompactionDebt));
        overload.store(500, Ordering::Relaxed);
        assert_eq!(backpressure.check(), Ok(500), "a refusal is looked at again");
    }

    #[test]
    fn import_grows_only_with_records() {
        use holdfast_kv::command::Import;
        let bare = || Import { cursor: "next".into(), removed_leases: vec![7], ..<_>::default() };
        assert!(!adds_data(&Command::single(bare())));
        assert!(adds_data(&Command::single(Import { versions: vec![<_>::default()], ..bare() })));
        assert!(adds_data(&Command::single(Import { leases: vec![<_>::default()], ..bare() })));
        assert!(adds_data(&Command::single(Import { auth_set: Some(<_>::default()), ..bare() })));
    }

    #[test]
    fn what_frees_space_is_not_refused_on_a_full_disk() {
        assert!(adds_data(&Command::single(holdfast_kv::command::Put::default())));
        assert!(!adds_data(&Command::single(holdfast_kv::command::Delete::default())));
        // Without a session, a client that has just connected could not delete anything.
        assert!(!adds_data(&Command::single(holdfast_kv::command::SessionOpen::default())));
        let mixed =
            [Operation::Delete(Default::default()), Operation::Increment(Default::default())];
        assert!(adds_data(&Command::batch(mixed)));
    }
}
