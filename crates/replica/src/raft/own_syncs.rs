//! The syncs of a leader's journal and the answers of its followers, as openraft learns of them.
//!
//! Unless a range has a single voter, an entry is committed only once two of them have it.
//! Reporting the first one to openraft would wake its core for nothing, and the reactor as well if
//! that is the leader's own journal. So the first one waits, and the core learns of both at once.
//!
//! Invariant: openraft does not wait for a sync that has ended. A sync stays unreported only while
//! this replica leads and an entry is under way that the sync does not commit, with all that
//! openraft knows. The event that commits the entry reports the sync as well. So nothing stays
//! unreported once everything is committed.

use holdfast_env::lock::Mutex;
use openraft::storage::IOFlushed;

use crate::raft::types::TypeConfig;

/// The syncs and answers for one replica's log.
#[derive(Default)]
pub(crate) struct OwnSyncs(Mutex<State>);

#[derive(Default)]
struct State {
    /// Whether this replica leads, and no entry is committed before two voters have it.
    needs_answers: bool,
    /// Last index for which another replica has answered; the same holds for it.
    answered: u64,
    /// The newest sync that openraft does not know of; it covers all earlier ones.
    unreported: Option<IOFlushed<TypeConfig>>,
}

impl OwnSyncs {
    /// Notes that entries up to `index` are durable here, of a log that ends at `end`; those up to
    /// `committed`, and maybe more, are committed. Returns the sync if openraft has to learn of it
    /// now.
    ///
    /// One sync can cover several entries, of which another replica has answered for the first ones
    /// only: they may be committed already.
    #[must_use]
    pub(crate) fn ended(
        &self,
        index: u64,
        end: u64,
        committed: u64,
        sync: IOFlushed<TypeConfig>,
    ) -> Option<IOFlushed<TypeConfig>> {
        let mut state = self.0.lock();
        let covered = state.unreported.take();
        // The end may be noted only after the sync has ended.
        let is_under_way = end.max(index) > committed;
        let can_wait = state.needs_answers && is_under_way && state.answered <= committed;
        let due = if can_wait {
            state.unreported = Some(sync);
            None
        } else {
            Some(sync)
        };
        drop(state);
        drop(covered);
        due
    }

    /// Notes that another replica has matched `index`, which is not committed.
    pub(crate) fn answered(&self, index: u64) {
        let mut state = self.0.lock();
        state.answered = state.answered.max(index);
        let unreported = state.unreported.take();
        drop(state);
        report(unreported);
    }

    /// Notes whether this replica leads a range with several voters, after any change of the leader
    /// or the members. Reports everything that has ended to openraft.
    pub(crate) fn lead(&self, needs_answers: bool) {
        let mut state = self.0.lock();
        state.needs_answers = needs_answers;
        let unreported = state.unreported.take();
        drop(state);
        report(unreported);
    }
}

fn report(sync: Option<IOFlushed<TypeConfig>>) {
    if let Some(sync) = sync {
        sync.io_completed(Ok(()));
    }
}
