//! Counts the visible keys of an interval.
//!
//! The fast path reads no key. It uses *sums*, the numbers of created and deleted keys that the
//! storage engine keeps in the indexes of its tables. But those sums include keys that have expired
//! and are not removed yet, which reads hide. So the keys are scanned if such a key may exist, and
//! whenever the engine has no sums.
//!
//! A `ReadView` is the state that one read sees: its *read point* (revision, log index and
//! replicated clock), the configuration of the range (the shard), and the time up to which expired
//! keys are hidden. A *span* is the interval of key hashes that the range owns. `is_wanted` returns
//! false once the caller has cancelled the read.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use holdfast_env::{defect, sometimes};
use holdfast_lsm::{Family, ReadPoint};
use holdfast_model::Span;

use super::pages::successor;
use super::{At, ReadView, Reader, newest};
use crate::records::ExpiryClass;
use crate::write_buffer::interval;
use crate::{Result, record_expires_at_ms};

/// Maximum number of keys that one `count` examines.
const COUNT_EXAMINED_MAX: usize = 100_000;

/// One page of a count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CountPage<K> {
    /// Number of keys found.
    pub count: u64,
    /// The position to continue from; none if the count is complete.
    pub resume: Option<K>,
    /// The read point of the count.
    pub point: ReadPoint,
}

impl Reader {
    /// Counts the keys in `[start, end)`. Cost: usually a few blocks, however many keys there are;
    /// otherwise it examines a limited number of keys per call.
    ///
    /// # Errors
    /// As [`Reader::scan`].
    pub fn count(&self, start: &Bytes, end: &Bytes, at: At) -> Result<CountPage<Bytes>> {
        self.read_at(at, |view| {
            let (count, resume) = self.count_keys(view, start, end, COUNT_EXAMINED_MAX)?;
            Ok(CountPage { count, resume, point: view.point })
        })
    }

    /// Counts the visible keys of `[start, end)` without reading their records. If `examined_max`
    /// keys had to be examined, also returns the position to continue from.
    pub(super) fn count_keys(
        &self,
        view: &ReadView,
        start: &Bytes,
        end: &Bytes,
        examined_max: usize,
    ) -> Result<(u64, Option<Bytes>)> {
        if !end.is_empty() && end <= start {
            return Ok((0, None));
        }
        // `defect!` is true only if a test enables a seeded bug, in which expired keys are counted.
        if (!self.may_hide_keys(view)? || defect!(HIDDEN_KEYS_COUNTED))
            && let Some(count) = self.count_by_sums(view, start, end)?
        {
            // Records for the simulation that this path was reached.
            sometimes!(COUNTED_BY_SUMS);
            return Ok((count, None));
        }
        self.count_by_visits(view, start, end, examined_max)
    }

    /// Whether the view may hide a stored key because it has expired.
    fn may_hide_keys(&self, view: &ReadView) -> Result<bool> {
        let Some(clock_ms) = view.expiry_cutoff_ms else { return Ok(false) };
        // The expiry index lists keys by their expiry time, and has no entry before the time
        // `floor_ms`.
        let floor_ms = self.shared.floors.load().of(ExpiryClass::Keys);
        if floor_ms <= clock_ms {
            let (first, end) = ExpiryClass::Keys.interval(floor_ms, clock_ms.saturating_add(1));
            let bounds = (Bound::Included(first), Bound::Excluded(end));
            let due = self.engine.scan(Family::Expiry, bounds, newest(), false)?;
            if due.while_wanted(self.is_wanted.clone()).next().transpose()?.is_some() {
                return Ok(true);
            }
        }
        // An expired key that a prepared transaction (a *part*) has locked may no longer be in the
        // index.
        if self.has_parts() && self.parts().has_overdue(clock_ms) {
            return Ok(true);
        }
        // The index keeps no history, so it is valid only from the revision of its last removal on.
        // This is checked last, since apply may have removed an entry while the index was read.
        Ok(view.point.revision.0 < self.shared.expiry_index_valid_from.load(Ordering::SeqCst))
    }

    /// Returns the engine's count, unless a Raft snapshot may have replaced the state meanwhile.
    /// The engine then briefly does not know which keys the range owns, and its sums include those
    /// of other ranges.
    fn count_by_sums(&self, view: &ReadView, start: &Bytes, end: &Bytes) -> Result<Option<u64>> {
        let before = self.shared.metadata.load_full();
        let count = self.engine.count(interval(start, end), view.point, self.is_wanted.clone())?;
        let is_settled =
            || before.config.is_some() && Arc::ptr_eq(&before, &self.shared.metadata.load());
        Ok(count.filter(|_| view.config.span == Span::ALL || is_settled()))
    }

    fn count_by_visits(
        &self,
        view: &ReadView,
        start: &Bytes,
        end: &Bytes,
        examined_max: usize,
    ) -> Result<(u64, Option<Bytes>)> {
        let (mut count, mut examined, mut resume) = (0, 0, None);
        let mut wanted = Ok(());
        let bounds = interval(start, end);
        let expires_at = record_expires_at_ms;
        let is_wanted = self.is_wanted.clone();
        self.engine.visit_keys(
            bounds,
            view.point,
            expires_at,
            is_wanted,
            |key, expires_at_ms| {
                let is_hidden =
                    view.expiry_cutoff_ms.zip(expires_at_ms).is_some_and(|(now, at)| at <= now);
                count += u64::from(!is_hidden && view.config.owns(key));
                examined += 1;
                wanted = self.check_cancelled(examined);
                if examined < examined_max && wanted.is_ok() {
                    return true;
                }
                resume = Some(successor(key));
                false
            },
        )?;
        wanted.map(|()| (count, resume))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use holdfast_env::sim::{SimDisk, SimEntropy};
    use holdfast_lsm::{Batch, Engine, EngineOptions, Shared, SharedOptions, staging_dir};
    use holdfast_model::{History, KeyspaceId, LogIndex, RangeEpoch, RangeId, ReplicaId, Term};
    use prost::Message;

    use super::*;
    use crate::command::{Command, Configure, Envelope, Put};
    use crate::{Kind, LogEntry, LogPosition, StateMachine};

    fn apply(machine: &mut StateMachine, index: u64, command: Command) {
        let envelope = Envelope { apply_version: 1, commands: vec![command], ..<_>::default() };
        let position = LogPosition { term: Term(1), leader: ReplicaId(1), index: LogIndex(index) };
        let kind = Kind::Normal(envelope.encode_to_vec().into());
        machine.apply(&[LogEntry { position, kind }], 0).unwrap();
    }

    fn configure(span: Span, epoch: u64) -> Command {
        let epoch = RangeEpoch(epoch);
        Command::single(Configure::new(RangeId(1), KeyspaceId(1), span, epoch, History::Manual))
    }

    #[test]
    fn a_count_skips_foreign_keys_while_the_state_is_replaced() {
        let shared = Arc::new(Shared::new(SharedOptions::default()).unwrap());
        shared.allow_summaries();
        let (disk, entropy) = (Arc::new(SimDisk::new()), Arc::new(SimEntropy::new(1)));
        let (dir, durable) = (Path::new("/r1"), Arc::new(|| u64::MAX));
        let engine = Engine::open(disk, entropy, dir, shared, durable, EngineOptions::default());
        let engine = Arc::new(engine.unwrap());
        let flush = || {
            engine.seal();
            engine.next_flush().unwrap().run().unwrap();
        };
        let mut machine = StateMachine::open(engine.clone()).unwrap();
        apply(&mut machine, 1, configure(Span::ALL, 1));
        // One key in each half of the ring.
        for (index, key) in [(2, "a"), (3, "b")] {
            apply(&mut machine, index, Command::single(Put { key: key.into(), ..Put::default() }));
        }
        flush();
        apply(&mut machine, 4, configure(Span { start: 0, end: 1 << 63 }, 2));
        flush();
        let reader = machine.reader();
        let view = reader.view(At::Revision(reader.point().revision)).unwrap();

        let staged = engine.stage_links(&staging_dir(dir, 1), Batch::new(), reader.point());
        machine.withdraw();
        engine.switch_to(&staged.unwrap(), 0).unwrap();
        let all = interval(&"a".into(), &Bytes::new());
        assert_eq!(engine.count(all, view.point, reader.is_wanted.clone()).unwrap(), Some(2));
        let count = reader.count_keys(&view, &"a".into(), &Bytes::new(), usize::MAX);
        machine.replaced().unwrap();

        assert_eq!(reader.unless_epoch_changed(view.config, count).unwrap(), (1, None));
    }
}
