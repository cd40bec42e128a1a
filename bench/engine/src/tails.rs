//! Latencies of the slowest operations, without other work and during flushes and compactions.
//!
//! One thread reads at a fixed rate, and writes in between if it is told to. The rate of reads is
//! the same with and without writes, because the machine interrupts a thread a certain number of
//! times per second. Without a fixed rate, the same interruptions would affect a larger share of
//! the reads in the slower part.
//!
//! Two delays are not attributed to the engine. One is the time that an operation waited for a
//! processor, which the kernel reports. The other is a standstill of the whole machine, which a
//! watch thread detects by sleeping for a millisecond at a time.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::answer::Watch as Usage;
use crate::answer::{Answer, Latency};
use crate::store::{Store, key};
use crate::workload::{BATCH, Random};

/// The sustained rate is measured over as many writes as there are keys, divided by this, but at
/// least over this many bytes: several memtables, so that their flushes and a compaction count.
const PROBE_SHARE: u64 = 2;
const PROBE_BYTES_MIN: u64 = 320 << 20;
/// Interval between reads, if writes leave time for them.
const READ_EVERY: Duration = Duration::from_micros(20);
/// Duration above which an operation counts as a stall.
pub const STALL: Duration = Duration::from_millis(20);
/// Duration above which the time that an operation waited for a processor is looked up, which takes
/// a microsecond or two.
const SLOW: Duration = Duration::from_micros(100);
/// Duration of a gap between two operations in which the thread may have waited for a processor.
const GAP: Duration = Duration::from_micros(20);
/// Duration of the watch thread's sleep, and the delay of its wake-up that counts as a standstill.
const WATCH_EVERY: Duration = Duration::from_millis(1);
const STANDSTILL: Duration = Duration::from_millis(10);
/// Maximum number of standstills recorded.
const STANDSTILLS_MAX: usize = 10_000;

/// Reads and writes of random keys.
pub struct Load<'a> {
    pub store: &'a dyn Store,
    pub keys: u64,
    pub value_bytes: usize,
    /// Draws a value.
    pub value: &'a dyn Fn(&mut Random) -> &'a [u8],
}

impl Load<'_> {
    fn write(&self, random: &mut Random) -> Result<()> {
        let batch: Vec<_> =
            (0..BATCH).map(|_| (key(random.next() % self.keys), (self.value)(random))).collect();
        self.store.write(&batch)
    }

    /// Writes as fast as the engine can in the long run; counts batches.
    pub fn sustained(&self, random: &mut Random) -> Result<Answer> {
        let least = PROBE_BYTES_MIN / self.value_bytes.max(1) as u64;
        let batches = (self.keys / PROBE_SHARE).max(least) / BATCH as u64;
        let usage = Usage::start();
        for _ in 0..batches {
            self.write(random)?;
        }
        self.store.settle()?;
        Ok(usage.read(batches))
    }

    /// Reads for `time`; also writes one batch per `interval`, if there is one.
    pub fn tail(
        &self,
        random: &mut Random,
        interval: Option<Duration>,
        time: Duration,
    ) -> Result<Answer> {
        let (mut reads, mut writes, mut stalls) = (Vec::new(), Vec::new(), 0);
        let (mut waits, watch, usage) = (Waits::open()?, Watch::start(), Usage::start());
        let begin = Instant::now();
        let (mut read_due, mut write_due, mut last) = (begin, begin, begin);
        let mut was_write = false;
        while begin.elapsed() < time {
            let now = Instant::now();
            if now - last > GAP {
                // What was waited for between two operations belongs to neither.
                waits.since_last()?;
            }
            last = now;
            // Even if writes fall behind, a read follows each of them: reads are what is looked at.
            let is_turn_of_read = was_write && now >= read_due;
            let is_write = interval.is_some() && now >= write_due && !is_turn_of_read;
            if !is_write && now < read_due {
                std::hint::spin_loop();
                continue;
            }
            let wanted = key(random.next() % self.keys);
            let start = Instant::now();
            if is_write {
                self.write(random)?;
            } else {
                self.store.get(&wanted)?;
            }
            let took = start.elapsed();
            let own = if took > SLOW { own(took, start, &mut waits, &watch)? } else { took };
            stalls += u64::from(own > STALL);
            if is_write { &mut writes } else { &mut reads }.push(own);
            match interval {
                Some(interval) if is_write => write_due += interval,
                // Reads that were missed because of writes are not repeated.
                _ => read_due = (read_due + READ_EVERY).max(start),
            }
            was_write = is_write;
            last = Instant::now();
        }
        let answer = usage.read((reads.len() + writes.len()) as u64);
        let (reads, writes) = (Latency::of(reads), Latency::of(writes));
        Ok(Answer { reads, writes, stalls, ..answer })
    }
}

/// Returns the time of an operation without waiting for a processor and standstills.
fn own(took: Duration, start: Instant, waits: &mut Waits, watch: &Watch) -> Result<Duration> {
    let own = took.saturating_sub(waits.since_last()?);
    if own <= STALL {
        return Ok(own);
    }
    let still = watch.stood_still(start);
    // Waiting for the watch thread is not an operation either.
    waits.since_last()?;
    let own = own.saturating_sub(still);
    if own > STALL {
        eprintln!("an operation took {took:.1?}, of which {own:.1?} were its own");
    }
    Ok(own)
}

/// The time that this thread was ready but waited for a processor.
struct Waits {
    file: File,
    /// The sum when it was last asked for.
    last: Duration,
}

impl Waits {
    fn open() -> Result<Self> {
        let file = File::open("/proc/thread-self/schedstat").context("the scheduler's figures")?;
        let mut waits = Self { file, last: Duration::ZERO };
        waits.since_last()?;
        Ok(waits)
    }

    /// Returns the time since the last call; so no wait is taken off two operations.
    fn since_last(&mut self) -> Result<Duration> {
        let mut text = [0; 64];
        let length = self.file.read_at(&mut text, 0)?;
        Ok(self.since(waited(std::str::from_utf8(&text[..length])?)?))
    }

    fn since(&mut self, sum: Duration) -> Duration {
        sum.saturating_sub(std::mem::replace(&mut self.last, sum))
    }
}

/// Returns the second figure of a `schedstat` file. The first is the time that the thread ran.
fn waited(text: &str) -> Result<Duration> {
    let nanos = text.split_whitespace().nth(1).context("two figures")?;
    Ok(Duration::from_nanos(nanos.parse()?))
}

/// Detects standstills of the machine: a sleeping thread wakes up late although no other thread had
/// the processor.
struct Watch {
    is_over: Arc<AtomicBool>,
    /// End and duration of each standstill.
    seen: Arc<Mutex<Vec<(Instant, Duration)>>>,
    thread: Option<JoinHandle<()>>,
}

impl Watch {
    fn start() -> Self {
        let (is_over, seen) = (Arc::new(AtomicBool::new(false)), Arc::<Mutex<Vec<_>>>::default());
        let thread = thread::spawn({
            let (is_over, seen) = (is_over.clone(), seen.clone());
            move || watch(&is_over, &seen)
        });
        Self { is_over, seen, thread: Some(thread) }
    }

    /// Returns the duration of standstills since `start`. Waits first, because the watch thread may
    /// wake up later than the caller.
    fn stood_still(&self, start: Instant) -> Duration {
        thread::sleep(2 * WATCH_EVERY);
        let seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let since = seen.iter().rev().take_while(|(end, _)| *end >= start);
        since.map(|(end, long)| (*long).min(*end - start)).sum()
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the watch does not panic");
        }
    }
}

fn watch(is_over: &AtomicBool, seen: &Mutex<Vec<(Instant, Duration)>>) {
    let mut waits = Waits::open().expect("the scheduler's figures were there before");
    while !is_over.load(Ordering::Relaxed) {
        let began = Instant::now();
        thread::sleep(WATCH_EVERY);
        let late = began.elapsed().saturating_sub(WATCH_EVERY);
        let Ok(waited) = waits.since_last() else { return };
        let late = late.saturating_sub(waited);
        if late >= STANDSTILL {
            let mut seen = seen.lock().unwrap_or_else(PoisonError::into_inner);
            if seen.len() < STANDSTILLS_MAX {
                seen.push((Instant::now(), late));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use super::*;
    use crate::store::Key;

    /// Counts reads and writes.
    #[derive(Default)]
    struct Counter {
        reads: AtomicU64,
        writes: AtomicU64,
    }

    impl Store for Counter {
        fn write(&self, _: &[(Key, &[u8])]) -> Result<()> {
            self.writes.fetch_add(1, Ordering::Relaxed);
            Ok(())
        }

        fn get(&self, _: &Key) -> Result<Option<usize>> {
            self.reads.fetch_add(1, Ordering::Relaxed);
            Ok(None)
        }

        fn scan(&self, _: &Key, _: usize, _: bool) -> Result<usize> {
            Ok(0)
        }

        fn settle(&self) -> Result<()> {
            Ok(())
        }

        fn level0_tables(&self) -> u64 {
            0
        }

        fn filter_bytes(&self) -> Option<u64> {
            None
        }
    }

    #[test]
    fn reads_go_on_while_writes_are_behind() {
        let counter = Counter::default();
        let load = Load { store: &counter, keys: 10, value_bytes: 5, value: &|_| b"value" };
        // More writes are due than any engine can do.
        let interval = Some(Duration::from_nanos(1));
        load.tail(&mut Random(1), interval, Duration::from_millis(20)).expect("no error");
        let [reads, writes] = [counter.reads, counter.writes].map(AtomicU64::into_inner);
        assert!(reads > 0 && writes > 0, "{reads} reads, {writes} writes");
    }

    #[test]
    fn the_second_figure_is_the_time_waited() {
        let waited = waited("1520757 300 12\n").expect("two figures");
        assert_eq!(waited, Duration::from_nanos(300));
    }

    #[test]
    fn a_wait_is_taken_off_once() {
        let mut waits = Waits::open().expect("a kernel with figures of its scheduler");
        waits.last = Duration::ZERO;
        let sums = [5, 5, 7].map(|sum| waits.since(Duration::from_millis(sum)));
        assert_eq!(sums, [5, 0, 2].map(Duration::from_millis));
    }
}
