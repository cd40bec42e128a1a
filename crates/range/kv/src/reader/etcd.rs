//! Runs read-only etcd transactions, without a log entry. etcd's plain `Range` request is such a
//! transaction with one step.
//!
//! They use the same evaluator as log entries (`apply/etcd.rs`), on a state that rejects all
//! writes. A `Refusal` is an error for the client, as opposed to a failure of the storage engine.
//!
//! `At` selects the state to read: the newest or an earlier one. A `point` is a revision with the
//! time of the replicated clock.

use bytes::Bytes;
use holdfast_lsm::Family;
use holdfast_model::{LeaseId, Revision};

use super::{At, ReadView, Reader, ScanRequest, visible_entry};
use crate::apply::{BulkDeletion, EtcdTxnState, OpError, OpResult, Projection, evaluate_etcd};
use crate::command::{EtcdKeys, EtcdTxn, Put};
use crate::write_buffer::Visit;
use crate::{Entry, EtcdOutcome, Previous, Refusal, Result};

const READ_ONLY: Refusal =
    Refusal::Malformed { what: "a read-only transaction must not contain writes" };

/// A reader's state, which does not change.
struct ReadOnlyState<'r> {
    reader: &'r Reader,
    /// The revision that is read, the time up to which expired keys are hidden, and the
    /// configuration of the range (the shard).
    view: &'r ReadView,
    compacted: Revision,
}

impl Reader {
    /// Runs a read-only transaction. The outcome, or the refusal, is the one that applying it as a
    /// log entry would return at that state. Blocks on the disk if something is not in memory.
    ///
    /// # Errors
    /// As [`Reader::get`].
    pub fn etcd(&self, txn: &EtcdTxn, at: At) -> Result<std::result::Result<EtcdOutcome, Refusal>> {
        self.read_at(at, |view| {
            let mut state = ReadOnlyState { reader: self, view, compacted: self.compacted() };
            let result = evaluate_etcd(&mut state, txn);
            let revision = view.point.revision;
            match result {
                Ok(Some((succeeded, results))) => {
                    Ok(Ok(EtcdOutcome { succeeded, revision, changed: false, results }))
                }
                // The evaluator returns `None` only for a put.
                Ok(None) => Ok(Err(READ_ONLY)),
                Err(OpError::Refused(refusal)) => Ok(Err(refusal)),
                Err(OpError::Failed(error)) => Err(error),
            }
        })
    }
}

impl ReadOnlyState<'_> {
    /// Returns the state of the transaction, or that of an older revision, in which expired keys
    /// are not hidden.
    fn view_at(&self, revision: Option<Revision>) -> ReadView {
        let ReadView { point, expiry_cutoff_ms, config } = *self.view;
        match revision {
            Some(revision) => {
                ReadView { point: point.at_revision(revision), expiry_cutoff_ms: None, config }
            }
            None => ReadView { point, expiry_cutoff_ms, config },
        }
    }

    fn visit_at(
        &self,
        view: &ReadView,
        keys: &EtcdKeys,
        projection: Projection,
        each: &mut dyn FnMut(Entry) -> Visit,
    ) -> Result<()> {
        match keys {
            EtcdKeys::One(key) => {
                // Fails if the key belongs to another shard.
                self.reader.check_owned(view, key)?;
                let record = self.reader.engine.get(Family::Data, key, view.point)?;
                visible_entry(view, key, record)?.map(each);
            }
            EtcdKeys::Interval(start, end) => {
                let all = ScanRequest::new(start.clone(), end.clone());
                let request = ScanRequest { keys_only: projection == Projection::Keys, ..all };
                self.reader.visit_entries(view, &request, usize::MAX, each)?;
            }
        }
        Ok(())
    }
}

// The evaluator's access to the state. The methods that return `READ_ONLY` serve only writes.
impl EtcdTxnState for ReadOnlyState<'_> {
    /// Returns the revision that the transaction reads.
    fn start_revision(&self) -> Revision {
        self.view.point.revision
    }

    fn compacted(&self) -> Revision {
        self.compacted
    }

    /// There is no limit, because only the caller waits for a read, and its result is limited in
    /// bytes.
    fn keys_max(&self) -> usize {
        usize::MAX
    }

    fn has_changed(&self) -> bool {
        false
    }

    fn is_log_entry(&self) -> bool {
        false
    }

    /// Passes the visible entries of `keys` to `each`, until that asks to stop.
    fn visit(
        &mut self,
        keys: &EtcdKeys,
        at: Option<Revision>,
        projection: Projection,
        each: &mut dyn FnMut(Entry) -> Visit,
    ) -> OpResult<()> {
        Ok(self.visit_at(&self.view_at(at), keys, projection, each)?)
    }

    fn count(&mut self, start: &Bytes, end: &Bytes, at: Option<Revision>) -> OpResult<u64> {
        Ok(self.reader.count_keys(&self.view_at(at), start, end, usize::MAX)?.0)
    }

    fn lease_of(&mut self, _key: &Bytes) -> OpResult<Option<LeaseId>> {
        Err(READ_ONLY.into())
    }

    fn check_lease(&mut self, _id: LeaseId, _current_lease: LeaseId) -> OpResult<()> {
        Err(READ_ONLY.into())
    }

    fn remove_if_expired(&mut self, _key: &Bytes) -> OpResult<()> {
        Err(READ_ONLY.into())
    }

    fn put(&mut self, _put: &Put) -> OpResult<Option<Entry>> {
        Err(READ_ONLY.into())
    }

    /// Would record that a deletion has emptied an interval, so that later scans can skip it.
    fn note_emptied(&mut self, _start: &Bytes, _last: &Bytes, _keys: usize) {}

    fn delete_all(&mut self, _start: &Bytes, _to_delete: BulkDeletion) -> OpResult<u64> {
        Err(READ_ONLY.into())
    }

    fn delete(&mut self, _entry: &Entry, _previous: Previous) -> OpResult<()> {
        Err(READ_ONLY.into())
    }
}
