//! Keeps the *copy* up to date with a running etcd. The copy is the Holdfast keyspace into which a
//! migration imports etcd's data.
//!
//! The follower watches all keys, imports each complete revision, and mirrors etcd's compaction.
//! Each import also updates the *cursor*, a record in the copy with the progress of the migration,
//! such as the last imported revision.
//!
//! *Fragments* are etcd's way to divide a large watch response into several messages. A process
//! *owns* the copy if the cursor names it as its writer.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use futures_util::{FutureExt, StreamExt};
use holdfast_runtime::{Deadline, sleep, timeout};
use holdfast_wire::v1::ImportRequest;

use super::revisions::RevisionAssembler;
use crate::copy::{BATCH_BYTES_MAX, KeyspaceCopy};
use crate::cursor::Cursor;
use crate::destination::{self, Destination};
use crate::etcd::ALL_KEYS;
use crate::limits::Violations;
use crate::load::{Batch, UNKNOWN_TTL_MS, lease};
use crate::retry::{RETRY_LIMIT, RETRY_PAUSE, with_retries};
use crate::{Error, Etcd, Observer, Result, WatchStream};

/// The time for which a watch may deliver nothing although etcd is ahead.
const WATCH_IDLE_MAX: Duration = Duration::from_secs(5);
/// The same for a watch without fragments, whose first response may have millions of events.
const WHOLE_RESPONSE_MAX: Duration = Duration::from_secs(30);
/// The time for which changes are batched when no caller is waiting for them.
pub const LINGER: Duration = Duration::from_millis(20);
const REMEDY: &str = "delete these keys in etcd, compact its history, and run the command again";

pub struct Follower<'a, E, D> {
    pub etcd: &'a E,
    pub copy: KeyspaceCopy<'a, D>,
    observer: &'a dyn Observer,
    /// The TTLs of the leases that the copy has.
    pub(super) leases: BTreeMap<u64, u64>,
    /// The leases that have gained a key since their TTL was read. Such a lease may have been
    /// revoked and granted again with another TTL.
    pub(super) touched: BTreeSet<u64>,
    watch: Option<WatchStream>,
    /// Whether the watch is opened without fragments, because one with them has stalled. The time
    /// that etcd takes for a fragment grows with the square of its events.
    is_unfragmented: bool,
    /// Assembles the events of the watch into whole revisions.
    revisions: RevisionAssembler,
    /// The revision up to which this process has compacted the copy, at least 1.
    compacted: u64,
    /// Whether the user was warned that only the last change of a key in a revision is kept.
    has_reported_superseded: bool,
}

impl<'a, E: Etcd, D: Destination> Follower<'a, E, D> {
    /// Continues a copy that this process owns.
    pub async fn new(
        etcd: &'a E,
        copy: KeyspaceCopy<'a, D>,
        observer: &'a dyn Observer,
    ) -> Result<Self> {
        let leases = destination::leases(copy.destination, &copy.keyspace_ref).await?;
        Ok(Self {
            etcd,
            copy,
            observer,
            leases: leases.iter().map(|lease| (lease.id, lease.ttl_ms)).collect(),
            touched: BTreeSet::new(),
            watch: None,
            is_unfragmented: false,
            revisions: RevisionAssembler::default(),
            compacted: 1,
            has_reported_superseded: false,
        })
    }

    pub fn revision(&self) -> u64 {
        self.copy.cursor.revision
    }

    /// Returns etcd's revision, which cannot be lower than that of the copy.
    pub async fn target(&self, retry_for: Duration) -> Result<u64> {
        let (etcd, copied) = (self.etcd, self.revision());
        match with_retries(retry_for, async || etcd.revision().await).await? {
            revision if revision >= copied => Ok(revision),
            revision => Err(Error::Mismatch(format!(
                "etcd is at revision {revision} and the copy at {copied}, so etcd was restored or \
                 replaced"
            ))),
        }
    }

    /// Imports every change that etcd has acknowledged so far.
    pub async fn catch_up(&mut self) -> Result<()> {
        let target = self.target(RETRY_LIMIT).await?;
        self.reach(target, None).await
    }

    /// Imports revisions up to `target`, but returns after the first progress beyond `until`.
    pub async fn reach(&mut self, target: u64, until: Option<Deadline>) -> Result<()> {
        let mut deadline = Deadline::after(RETRY_LIMIT);
        while self.revision() < target {
            let before = self.revision();
            let wait = if self.is_unfragmented { WHOLE_RESPONSE_MAX } else { WATCH_IDLE_MAX };
            let stepped = self.step(wait).await;
            // After a stall, try the other kind of watch. After progress, go back to fragments.
            self.is_unfragmented = match stepped {
                Ok(true) => self.is_unfragmented && self.revision() == before,
                Ok(false) => !self.is_unfragmented,
                Err(_) => false,
            };
            let failure = match stepped {
                Ok(true) if self.revision() == before => continue,
                Ok(true) if until.is_some_and(Deadline::has_passed) => break,
                Ok(true) => {
                    deadline = Deadline::after(RETRY_LIMIT);
                    continue;
                }
                Ok(false) => Error::Unavailable(format!("the watch stalls at revision {before}")),
                Err(error @ Error::Unavailable(_)) => error,
                Err(error) => return Err(error),
            };
            if deadline.has_passed() {
                return Err(failure);
            }
            self.reconnect().await;
        }
        Ok(())
    }

    /// Keeps following while `work` runs, so that the copy does not fall behind.
    pub async fn follow_during<T>(&mut self, work: impl Future<Output = Result<T>>) -> Result<T> {
        // An import is never canceled, because that would leave the cursor unknown.
        let is_done = Cell::new(false);
        let following = async {
            while !is_done.get() {
                match self.step(LINGER).await {
                    Ok(_) => {}
                    Err(Error::Unavailable(_)) => self.reconnect().await,
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        };
        let (result, followed) =
            join(work.inspect(|_| is_done.set(true)), Box::pin(following)).await;
        followed.and(result)
    }

    /// Waits up to `wait` for changes, and imports them. Returns whether etcd has sent anything.
    /// After [`Error::Unavailable`], the caller must reconnect.
    pub async fn step(&mut self, wait: Duration) -> Result<bool> {
        let mut watch = match self.watch.take() {
            Some(watch) => watch,
            None => {
                // The watch starts at the last copied revision, whose digest must match.
                self.revisions = RevisionAssembler::after(self.revision(), self.copy.cursor.digest);
                self.etcd.watch(self.revision(), !self.is_unfragmented).await?
            }
        };
        let mut next = timeout(wait, watch.next()).await.ok();
        let (has_received, mut bytes) = (next.is_some(), 0);
        while let Some(response) = next {
            let closed = || Error::Unavailable("the watch was closed".into());
            bytes += self.revisions.push(response.ok_or_else(closed)??)?.max(1);
            next = if bytes < BATCH_BYTES_MAX { watch.next().now_or_never() } else { None };
        }
        self.store().await?;
        self.watch = Some(watch);
        Ok(has_received)
    }

    pub async fn reconnect(&mut self) {
        self.watch = None;
        self.etcd.rotate();
        sleep(RETRY_PAUSE).await;
    }

    /// Compacts the copy as far as etcd is compacted. etcd reports that revision only to a watch,
    /// which reads all history if there is nothing to report, so it is found by bisection.
    pub async fn compact(&mut self) -> Result<()> {
        let (mut low, mut high) = (self.compacted, self.revision());
        if !self.is_compacted(low).await? {
            return Ok(());
        }
        while low + 1 < high {
            let middle = low.midpoint(high);
            *(if self.is_compacted(middle).await? { &mut low } else { &mut high }) = middle;
        }
        self.copy.add(ImportRequest { compact_revision: high, ..<_>::default() }).await?;
        self.compacted = high;
        Ok(())
    }

    async fn is_compacted(&self, revision: u64) -> Result<bool> {
        let read = async || self.etcd.range(&ALL_KEYS, &Bytes::new(), revision, 1).await;
        match with_retries(RETRY_LIMIT, read).await {
            Err(Error::Compacted) => Ok(true),
            result => result.map(|_| false),
        }
    }

    /// Imports the complete revisions. A large one takes several requests.
    async fn store(&mut self) -> Result<()> {
        let mut violations = Violations::default();
        let changes = self.revisions.ready.iter().flat_map(|revision| &revision.changes);
        changes.for_each(|change| violations.version(change));
        violations.into_result(REMEDY)?;
        let (mut batch, mut next) = (Batch::default(), self.copy.cursor.clone());
        while let Some(revision) = self.revisions.ready.pop_front() {
            if revision.superseded > 0
                && !std::mem::replace(&mut self.has_reported_superseded, true)
            {
                self.observer.warn(&format!(
                    "revision {} changes a key twice; the history has only the last change of \
                     such revisions",
                    revision.number
                ));
            }
            let stored = usize::try_from(next.position).unwrap_or(usize::MAX);
            for change in revision.changes.into_iter().skip(stored) {
                if batch.is_full() {
                    self.flush(&next, &mut batch).await?;
                }
                self.provide_lease(change.lease_id, &mut batch);
                batch.push(change);
                next.position += 1;
            }
            (next.revision, next.position, next.digest) = (revision.number, 0, revision.digest);
        }
        if next.revision > self.revision() { self.flush(&next, &mut batch).await } else { Ok(()) }
    }

    /// Adds a lease that the copy lacks, with a placeholder TTL: etcd may have revoked it by now.
    fn provide_lease(&mut self, id: u64, batch: &mut Batch) {
        if id == 0 {
            return;
        }
        self.touched.insert(id);
        self.leases.entry(id).or_insert_with(|| {
            batch.request.leases.push(lease(id, UNKNOWN_TTL_MS));
            UNKNOWN_TTL_MS
        });
    }

    async fn flush(&mut self, next: &Cursor, batch: &mut Batch) -> Result<()> {
        let request = ImportRequest { revision: next.revision, ..batch.take() };
        self.copy.store(next.clone(), request).await
    }
}
