//! Monitors the node's disk: its free space, and whether writes to the journal (the write-ahead log
//! of all replicas) hang. An idle disk is *probed* with small test writes.
//!
//! Free space is summarized as a [`Room`], which the node also reports to its peers:
//! * `Unspecified`: there is enough.
//! * `Scarce`: the node transfers its leaderships, and the engines compact deleted data eagerly.
//! * `None`: writes that add data are rejected, too.
//!
//! With the default thresholds, a disk becomes `Scarce` below 640 MiB and `None` below 512 MiB. At
//! 768 MiB it is `Scarce` again, and after 30 s there it has enough. No restart is needed.
//!
//! Bytes and inodes have separate thresholds. The scarcer resource decides the level.
//!
//! A disk that writes nothing while data waits passes three stages:
//! * After 2 s, the node accepts no more leaderships.
//! * After 5 s (later if the disk is merely slow), the disk *hangs*, and counts as `Scarce`.
//! * After 30 s, it has *timed out*, and the node stops serving clients.
//!
//! `Registry` holds the node's replicas, an *engine* is the LSM tree of one of them, and a
//! *reactor* is a thread that runs them.

use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering};
use std::time::Duration;

use holdfast_env::DiskSpace;
use holdfast_env::lock::Mutex;
use holdfast_lsm::Engine;
use holdfast_model::millis;
use holdfast_runtime::Stop;
use holdfast_wire::peer::v1::Room;

use super::headroom::{Headroom, freeable_bytes};
use super::sync_time::SyncLatency;
use super::{Registry, SpaceOptions};

/// Time that a problem must last before it is reported. Under load, the journal is briefly full and
/// a disk is briefly slow; if either lasts longer, an operator is needed.
const REPORT_AFTER: Duration = Duration::from_secs(5);
/// Time after which a disk that writes nothing gets no more leaderships. It is shorter than
/// [`REPORT_AFTER`], so that of nodes whose disks hang together, none takes over from another.
const NO_LEADERSHIP_AFTER: Duration = Duration::from_secs(2);
/// Syncs that the journal may need in a row, for example to begin a segment, before it shows any
/// progress. A slow disk counts as hanging only after this many times its mean sync latency.
const SYNCS_UNSEEN_MAX: u64 = 4;
/// Time after which a node whose disk hangs stops serving clients, until the disk responds again.
const HANG_MAX: Duration = Duration::from_secs(30);
/// Shortest time between two probes of an idle disk, whose hang no write would reveal.
const PROBE_GAP_MIN: Duration = Duration::from_millis(1_500);
/// Time for which flushes may fail before the node transfers its leaderships. Without flushes the
/// journal fills up, and a leader with a full journal blocks its range.
const FLUSH_FAILURE_MAX: Duration = Duration::from_secs(2);
/// A node accepts leaderships again once it has had enough disk space, and no failing flushes, for
/// this long. Free space fluctuates, because a compaction writes before it deletes.
const RECOVER_AFTER: Duration = Duration::from_secs(30);

/// All measurements of the disk as of the last check: its free space, and its hangs and failures.
#[derive(Debug, Default)]
pub(super) struct DiskState {
    /// The level of free space, a [`Room`] as an integer.
    room: AtomicI32,
    available_bytes: AtomicU64,
    /// The free inodes, if they are scarcer than bytes. A lock, because any reactor reads it.
    scarce_inodes: Mutex<Option<u64>>,
    /// Bytes that can be written before writes that add data are rejected. Valid once `is_known`.
    room_bytes: AtomicU64,
    is_known: AtomicBool,
    /// Whether bulk imports of keyspaces are rejected for lack of space.
    refuses_imports: AtomicBool,
    /// Clients' writes are rejected because the journal is full.
    journal_full: ConditionTimer,
    /// Logs do not advance because the journal is full.
    logs_stalled: ConditionTimer,
    /// Data or a probe waits to be written to the journal, and nothing becomes durable.
    disk_hangs: ConditionTimer,
    /// A memtable cannot be flushed.
    flushes_fail: ConditionTimer,
    /// The monotonic time in milliseconds until which the node reports failing flushes.
    flushes_fail_until_ms: AtomicU64,
    /// Whether the disk has hung for [`HANG_MAX`].
    has_disk_timed_out: AtomicBool,
    /// The durable end of the journal at the last check.
    durable: AtomicU64,
    /// The number of the journal's syncs at the last check, and their total time in milliseconds.
    syncs: (AtomicU64, AtomicU64),
    /// The mean time of the last syncs in milliseconds; 0 if they hung.
    sync_ms: AtomicU64,
    /// Whether a probe was in progress after the last check.
    was_probing: AtomicBool,
    /// The monotonic time in milliseconds from which an idle disk is probed.
    probe_at_ms: AtomicU64,
    /// The disk has plenty of free space.
    has_plenty: ConditionTimer,
    // Locked because the status reads it from any reactor.
    sync_time: Mutex<SyncLatency>,
}

/// The time since which a condition holds, in milliseconds of the monotonic clock; `u64::MAX` if it
/// does not hold.
#[derive(Debug)]
struct ConditionTimer(AtomicU64);

impl Default for ConditionTimer {
    fn default() -> Self {
        Self(AtomicU64::new(u64::MAX))
    }
}

impl ConditionTimer {
    fn note(&self, holds: bool, now: Duration) {
        let since = if holds { self.0.load(Ordering::Relaxed).min(millis(now)) } else { u64::MAX };
        self.0.store(since, Ordering::Relaxed);
    }

    /// Returns the time for which the condition has held; zero if it does not hold.
    fn lasted(&self, now: Duration) -> Duration {
        Duration::from_millis(millis(now).saturating_sub(self.0.load(Ordering::Relaxed)))
    }

    fn has_lasted(&self, time: Duration, now: Duration) -> bool {
        let until = self.0.load(Ordering::Relaxed).saturating_add(millis(time));
        until != u64::MAX && until <= millis(now)
    }
}

impl Registry {
    /// Returns the level of free space. A disk that hangs counts as scarce: other nodes should
    /// lead.
    pub fn space_level(&self) -> Room {
        let least = if self.does_disk_hang() { Room::Scarce } else { Room::Unspecified };
        self.measured_space_level().max(least)
    }

    fn measured_space_level(&self) -> Room {
        Room::try_from(self.inner.space.room.load(Ordering::Acquire)).unwrap_or_default()
    }

    /// Whether writes that add data are rejected because the disk is full.
    pub fn is_disk_full(&self) -> bool {
        self.space_level() == Room::None
    }

    /// Whether imports are rejected, to keep the remaining space for the keyspaces in service.
    pub fn refuses_imports(&self) -> bool {
        self.inner.space.refuses_imports.load(Ordering::Relaxed)
    }

    /// Returns the bytes that can be written until the disk counts as full; `None` before the first
    /// check.
    pub fn room_bytes(&self) -> Option<u64> {
        let space = &self.inner.space;
        let is_known = space.is_known.load(Ordering::Acquire);
        is_known.then(|| space.room_bytes.load(Ordering::Relaxed))
    }

    /// Returns the free bytes on the disk; 0 before the first check.
    pub fn available_bytes(&self) -> u64 {
        self.inner.space.available_bytes.load(Ordering::Relaxed)
    }

    /// Returns the free inodes if the disk is short of them rather than of bytes.
    pub fn scarce_inodes(&self) -> Option<u64> {
        *self.inner.space.scarce_inodes.lock()
    }

    /// Whether clients' writes have been refused for some seconds because the journal is full.
    pub fn is_journal_full(&self) -> bool {
        self.inner.space.journal_full.has_lasted(REPORT_AFTER, self.now())
    }

    /// Whether logs have not advanced for some seconds because the journal is full.
    pub fn do_logs_stand_still(&self) -> bool {
        self.inner.space.logs_stalled.has_lasted(REPORT_AFTER, self.now())
    }

    /// Returns the time for which logs have not advanced, because the journal is full or the disk
    /// hangs.
    pub fn stalled_for(&self) -> Duration {
        let space = &self.inner.space;
        let cause = if self.does_disk_hang() { &space.disk_hangs } else { &space.logs_stalled };
        cause.lasted(self.now())
    }

    /// Whether the disk has written nothing to the journal for some seconds while data waited, and
    /// for longer than its slowness explains.
    pub fn does_disk_hang(&self) -> bool {
        let space = &self.inner.space;
        let slow = Duration::from_millis(SYNCS_UNSEEN_MAX * space.sync_ms.load(Ordering::Relaxed));
        space.disk_hangs.has_lasted(REPORT_AFTER.max(slow), self.now())
    }

    /// Whether the disk has hung for so long that clients have to use other nodes. The process
    /// cannot exit instead: a thread in an uninterruptible sync would keep its sockets open.
    pub fn has_disk_timed_out(&self) -> bool {
        self.inner.space.has_disk_timed_out.load(Ordering::Relaxed)
    }

    /// Whether the disk has written nothing to the journal for a moment while data waited.
    pub fn is_disk_stalled(&self) -> bool {
        self.inner.space.disk_hangs.has_lasted(NO_LEADERSHIP_AFTER, self.now())
    }

    /// Whether a memtable cannot be flushed, or could not until recently. This is independent of
    /// [`Self::space_level`]: the cause may be a user quota or a lack of file descriptors.
    pub fn do_flushes_fail(&self) -> bool {
        millis(self.now()) < self.inner.space.flushes_fail_until_ms.load(Ordering::Relaxed)
    }

    /// Returns the recent time of a journal sync; `None` in the first seconds.
    pub fn sync_time(&self) -> Option<Duration> {
        self.inner.space.sync_time.lock().median()
    }

    /// Monitors free space until the node stops.
    pub async fn monitor_disk(self, stop: Stop) {
        let interval = self.inner.options.space.check_interval;
        let journal = async {
            let mut ticker = holdfast_runtime::interval(interval);
            loop {
                self.check_journal();
                if stop.or(ticker.tick()).await.is_none() {
                    return;
                }
            }
        };
        // A separate loop, because the query for free space blocks if the disk hangs.
        let space = async {
            let mut ticker = holdfast_runtime::interval(interval);
            let mut headroom = None;
            loop {
                let checked = stop.or(self.check_space()).await;
                stop.or(self.adjust_headroom(&mut headroom)).await;
                if checked.is_none() || stop.or(ticker.tick()).await.is_none() {
                    return;
                }
            }
        };
        futures_util::join!(journal, space);
    }

    fn now(&self) -> Duration {
        self.inner.deps.environment.clock.monotonic()
    }

    fn check_journal(&self) {
        let space = &self.inner.space;
        let journal = self.journal();
        let now = self.now();
        let stats = journal.stats();
        space.sync_time.lock().check(&stats, now);
        space.journal_full.note(journal.is_out_of_space(), now);
        space.logs_stalled.note(self.inner.admission.is_waiting_for_journal_space(), now);
        space.flushes_fail.note(self.inner.store.jobs.has_failing_flush(), now);
        if space.flushes_fail.has_lasted(FLUSH_FAILURE_MAX, now) {
            space.flushes_fail_until_ms.store(millis(now + RECOVER_AFTER), Ordering::Relaxed);
        }
        self.check_for_hang(now);
    }

    fn check_for_hang(&self, now: Duration) {
        let (space, journal) = (&self.inner.space, self.journal());
        // The end is read first: if all of it is durable by the second read, nothing was waiting.
        let end = journal.logical_end();
        let (durable, stats, is_probing) =
            (journal.durable(), journal.stats(), journal.is_probing());
        let syncs = stats.syncs - space.syncs.0.swap(stats.syncs, Ordering::Relaxed);
        let total_ms = millis(stats.sync_times.total);
        let took_ms = total_ms - space.syncs.1.swap(total_ms, Ordering::Relaxed);
        if let Some(mean_ms) = took_ms.checked_div(syncs) {
            let has_hung = took_ms > millis(REPORT_AFTER);
            space.sync_ms.store(if has_hung { 0 } else { mean_ms }, Ordering::Relaxed);
        }
        let is_unchanged = space.durable.swap(durable, Ordering::Relaxed) == durable;
        let has_responded = syncs > 0 || space.was_probing.load(Ordering::Relaxed) && !is_probing;
        space.disk_hangs.note(is_unchanged && !has_responded && (durable < end || is_probing), now);
        let is_lost = space.disk_hangs.has_lasted(HANG_MAX, now);
        match (space.has_disk_timed_out.swap(is_lost, Ordering::Relaxed), is_lost) {
            (false, true) => tracing::error!(
                "the disk has not responded for {HANG_MAX:?}: rejecting requests until it does; \
                 check or replace the disk"
            ),
            (true, false) => tracing::warn!("the disk responds again: serving requests"),
            _ => {}
        }
        // On a copy-on-write file system, even a probe needs disk space.
        let is_due = millis(now) >= space.probe_at_ms.load(Ordering::Relaxed);
        let probes = is_unchanged && is_due && !self.is_disk_full();
        if probes {
            space.probe_at_ms.store(millis(now + PROBE_GAP_MIN), Ordering::Relaxed);
            journal.probe();
        }
        space.was_probing.store(probes || is_probing, Ordering::Relaxed);
    }

    /// Creates or deletes the headroom file if that is due after the change `before`.
    async fn adjust_headroom(&self, before: &mut Option<Headroom>) {
        let (deps, options) = (&self.inner.deps, &self.inner.options);
        let data = || self.hosted().values().map(|one| one.engine.stats().held_bytes()).sum();
        let freeable = |of: &Engine| freeable_bytes(of.dead_bytes(), of.stats().held_bytes());
        let dead = || self.hosted().values().map(|one| freeable(&one.engine)).sum();
        let next = Headroom::next(*before, self.available_bytes(), &options.space, data, dead);
        let Some(next) = next else { return };
        let (disk, dir) = (deps.environment.disk.clone(), options.data_dir.clone());
        let Ok(done) = deps.pool.run(move || next.apply(disk.as_ref(), &dir)).await else { return };
        let done = done.inspect_err(|error| tracing::debug!(%error, "cannot adjust the headroom"));
        *before = done.ok().map(|()| next);
    }

    async fn check_space(&self) {
        let deps = &self.inner.deps;
        let options = &self.inner.options;
        let disk = deps.environment.disk.clone();
        let dir = options.data_dir.clone();
        let recover_above = options.space.recover_above_bytes;
        let query = move || {
            let space = disk.space(&dir)?;
            if let Err(error) =
                disk.keep_reserve(space.available_bytes.saturating_sub(recover_above))
            {
                tracing::debug!(%error, "cannot keep disk space in reserve");
            }
            Ok::<_, std::io::Error>(space)
        };
        let Ok(space) = deps.pool.run(query).await else { return };
        match space {
            Ok(space) => self.note_space(&space),
            Err(error) => tracing::warn!(%error, "cannot determine the free disk space"),
        }
    }

    fn note_space(&self, found: &DiskSpace) {
        let (space, options) = (&self.inner.space, &self.inner.options.space);
        let bytes = FreeResource::of_bytes(found, options);
        let scarcest = FreeResource::scarcest(found, options);
        let level = scarcest.level();
        let lacks_inodes = scarcest.resource == Resource::Inodes;
        *space.scarce_inodes.lock() = lacks_inodes.then_some(scarcest.available);
        space.available_bytes.store(bytes.available, Ordering::Relaxed);
        let usable = if level == Level::Exhausted { 0 } else { bytes.available };
        space.room_bytes.store(usable.saturating_sub(bytes.read_only_below), Ordering::Relaxed);
        space.is_known.store(true, Ordering::Release);
        // An import is fast, and continues until the next check has reached the other nodes.
        let reserve = (found.total_bytes / 10).min(bytes.recover_above.saturating_mul(2));
        let is_tight = level != Level::Plentiful || bytes.available < reserve;
        space.refuses_imports.store(is_tight, Ordering::Relaxed);
        let before = self.measured_space_level();
        let now = self.now();
        space.has_plenty.note(level == Level::Plentiful, now);
        let room = next_space_level(before, level, space.has_plenty.has_lasted(RECOVER_AFTER, now));
        self.memory().set_disk_low(room != Room::Unspecified);
        // The journal has a copy of recent writes. Freeing it takes flushes, which need space
        // first.
        // Without inodes the journal keeps its spare segments, since it could not create others.
        let can_flush = !lacks_inodes && bytes.available >= bytes.read_only_below / 2;
        self.journal().want_space(room == Room::None && can_flush);
        if room != before {
            space.room.store(room.into(), Ordering::Release);
            self.inner.admission.reject_new_data(room == Room::None);
            scarcest.log(before, room);
        }
    }
}

/// Something that a disk can run out of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Resource {
    Bytes,
    Inodes,
}

/// The free amount of a resource, and its thresholds.
#[derive(Clone, Copy, Debug)]
struct FreeResource {
    resource: Resource,
    available: u64,
    /// Writes that add data are rejected below this.
    read_only_below: u64,
    /// They are accepted again from this on.
    recover_above: u64,
}

/// The position of a free amount among its thresholds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    Exhausted,
    /// In the lower half between the thresholds.
    Low,
    /// In the upper half.
    Sufficient,
    Plentiful,
}

impl FreeResource {
    fn of_bytes(space: &DiskSpace, options: &SpaceOptions) -> Self {
        let (read_only_below, recover_above) =
            (options.read_only_below_bytes, options.recover_above_bytes);
        Self {
            resource: Resource::Bytes,
            available: space.available_bytes,
            read_only_below,
            recover_above,
        }
    }

    /// Returns the resource with the lowest level; bytes if the levels are equal.
    fn scarcest(space: &DiskSpace, options: &SpaceOptions) -> Self {
        let bytes = Self::of_bytes(space, options);
        let inodes = space.inodes.map(|inodes| Self {
            resource: Resource::Inodes,
            available: inodes.available,
            read_only_below: options.read_only_below_inodes,
            recover_above: options.recover_above_inodes(),
        });
        inodes.filter(|inodes| inodes.level() < bytes.level()).unwrap_or(bytes)
    }

    fn level(&self) -> Level {
        match self.available {
            available if available < self.read_only_below => Level::Exhausted,
            available if available < self.read_only_below.midpoint(self.recover_above) => {
                Level::Low
            }
            available if available < self.recover_above => Level::Sufficient,
            _ => Level::Plentiful,
        }
    }

    /// Logs that this resource has changed the disk's state from `before` to `room`.
    fn log(&self, before: Room, room: Room) {
        let Self { available, recover_above, .. } = *self;
        let (low, gone, remedy) = match self.resource {
            Resource::Bytes => (
                "disk space is low",
                "the disk is almost full",
                "free up space until disk.recover_above_bytes are available".to_owned(),
            ),
            Resource::Inodes => (
                "the disk is low on inodes",
                "the disk is almost out of inodes",
                format!("delete files of other programs until {recover_above} inodes are free"),
            ),
        };
        match room {
            Room::None => tracing::error!(available, "{gone}: only deletes are accepted; {remedy}"),
            Room::Scarce if before == Room::None => {
                tracing::info!(available, "disk space is available again: writes are accepted");
            }
            Room::Scarce => {
                tracing::warn!(
                    available,
                    "{low}: transferring leadership to other nodes; {remedy}"
                );
            }
            Room::Unspecified => {
                tracing::info!(
                    available,
                    "disk space is no longer low: this node can lead ranges again"
                );
            }
        }
    }
}

/// Returns the state of a disk whose scarcest resource is at `level`, and whose state was `before`.
///
/// Space becomes scarce halfway between the two thresholds, so that a disk that fills up slowly has
/// lost its leaderships before anything is rejected. Above the higher threshold, all writes are
/// accepted again. There is enough space once that has lasted (`has_plenty`).
fn next_space_level(before: Room, level: Level, has_plenty: bool) -> Room {
    match before {
        _ if level == Level::Exhausted => Room::None,
        _ if has_plenty => Room::Unspecified,
        Room::None if level == Level::Plentiful => Room::Scarce,
        Room::Unspecified if level >= Level::Sufficient => Room::Unspecified,
        Room::Unspecified | Room::Scarce => Room::Scarce,
        Room::None => Room::None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_passes_within_a_moment_does_not_last() {
        let read_only_below = ConditionTimer::default();
        let second = Duration::from_secs(1);
        let has_lasted = |now| read_only_below.has_lasted(REPORT_AFTER, now);
        assert!(!has_lasted(100 * second));
        read_only_below.note(true, second);
        read_only_below.note(true, 5 * second);
        assert!(!has_lasted(5 * second) && has_lasted(6 * second));
        read_only_below.note(false, 6 * second);
        read_only_below.note(true, 7 * second);
        assert!(!has_lasted(11 * second));
    }

    #[test]
    fn a_disk_runs_out_of_room_in_two_steps_and_recovers_in_two() {
        let options = SpaceOptions {
            read_only_below_bytes: 100,
            recover_above_bytes: 200,
            read_only_below_inodes: 100,
            check_interval: Duration::from_secs(1),
        };
        let steps = [
            (150, false, Room::Unspecified),
            (149, false, Room::Scarce),
            (199, false, Room::Scarce),
            (100, false, Room::Scarce),
            (99, false, Room::None),
            (199, false, Room::None),
            (200, false, Room::Scarce),
            (149, false, Room::Scarce),
            (200, true, Room::Unspecified),
            (99, false, Room::None),
        ];
        let by_bytes =
            |available_bytes| DiskSpace { total_bytes: 900, available_bytes, inodes: None };
        let by_inodes = |available| DiskSpace {
            inodes: Some(holdfast_env::Inodes { total: 900, available }),
            ..by_bytes(900)
        };
        for disk in [&by_bytes as &dyn Fn(u64) -> DiskSpace, &by_inodes] {
            let mut now = Room::Unspecified;
            for (available, has_plenty, expected) in steps {
                now = next_space_level(
                    now,
                    FreeResource::scarcest(&disk(available), &options).level(),
                    has_plenty,
                );
                assert_eq!(now, expected, "{:?}", disk(available));
            }
        }
        let disabled = SpaceOptions { read_only_below_inodes: 0, ..options };
        assert_eq!(FreeResource::scarcest(&by_inodes(0), &disabled).level(), Level::Plentiful);
    }
}
