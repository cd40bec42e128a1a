//! The workloads, which are the same for every engine. They run in the engine's own process.

use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};

use crate::answer::{Answer, Watch, p99_ns};
use crate::store::{Key, Open, Settings, Store, key};

/// Number of records in a batch of writes.
const BATCH: usize = 16;
/// Maximum number of flushes until level 0 is compacted.
const FLUSHES_MAX: usize = 20;
/// Length of the text that values are taken from, in addition to their own.
const TEXT_BYTES: usize = 1 << 20;

/// A request to an engine.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Closes what is open, and opens or creates the data in a folder.
    Open { folder: String, keys: u64, value_bytes: usize, cache_bytes: u64 },
    /// Writes one of `parts` equal parts of the keys, at most `per_second` if that is not 0.
    Fill { order: Order, part: u64, parts: u64, per_second: u64 },
    /// Flushes and compacts until there is nothing left to do.
    Settle,
    /// Forces the compaction of what a settled engine has left in level 0. The number of tables
    /// there is chance, and reads must find the same state in all engines.
    EmptyLevel0,
    /// Reads this many records, one after another if they are all, so that they are in the cache.
    Warm { reads: u64 },
    /// Repeats an operation for a while.
    Repeat(Slice),
}

/// The order in which keys are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Order {
    Sequential,
    /// Each key once.
    Random,
    /// Random keys, of which some come several times and others never.
    Overwrite,
}

/// An operation, and for how long it is repeated.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Slice {
    pub work: Work,
    pub threads: u64,
    /// Time before the measurement, in which the processor's caches are filled again.
    pub warm_up: Duration,
    pub time: Duration,
    /// Number of operations between two looks at the clock.
    pub step: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Work {
    Get,
    /// Gets from a thousandth of the keys.
    Hot,
    /// Gets of keys that do not exist, between those that do.
    Missing,
    Scan {
        count: usize,
        is_backward: bool,
    },
    /// Nine gets followed by one write, of one key each.
    Mixed,
}

/// An engine with open data.
struct Data {
    store: Box<dyn Store>,
    keys: u64,
    value_bytes: usize,
}

/// The engine of this process.
pub struct Engine {
    open: Open,
    folder: PathBuf,
    text: Vec<u8>,
    random: Random,
    data: Option<Data>,
}

impl Engine {
    /// Returns the engine with data in folders below `folder`.
    pub fn new(open: Open, folder: PathBuf) -> Self {
        Self { open, folder, text: Vec::new(), random: Random(1), data: None }
    }

    /// Does what a request wants, and measures it.
    pub fn answer(&mut self, request: Request) -> Result<Answer> {
        if let Request::Open { folder, keys, value_bytes, cache_bytes } = &request {
            return self.open(folder, *keys, *value_bytes, *cache_bytes);
        }
        let data = self.data.as_ref().context("nothing is open")?;
        let (text, random) = (self.text.as_slice(), &mut self.random);
        match request {
            Request::Open { .. } => bail!("was answered above"),
            Request::Fill { order, part, parts, per_second } => {
                let total = order.positions(data.keys);
                let positions = total * part / parts..total * (part + 1) / parts;
                data.fill(text, random, order, positions, per_second)
            }
            Request::Settle => data.settle(),
            Request::EmptyLevel0 => data.empty_level0(text, random),
            Request::Warm { reads } => data.warm(random, reads),
            Request::Repeat(slice) => data.repeat(text, random, slice),
        }
    }

    fn open(
        &mut self,
        folder: &str,
        keys: u64,
        value_bytes: usize,
        cache_bytes: u64,
    ) -> Result<Answer> {
        // Closes the data that was open.
        self.data = None;
        self.text = text(TEXT_BYTES + value_bytes);
        let settings = Settings::new(cache_bytes, value_bytes);
        let watch = Watch::start();
        let store = (self.open)(&self.folder.join(folder), settings)?;
        let answer = watch.read(1);
        self.data = Some(Data { store, keys, value_bytes });
        Ok(answer)
    }
}

impl Order {
    /// Returns the number of positions that [`Order::key`] goes through for all keys.
    fn positions(self, keys: u64) -> u64 {
        if self == Self::Random { keys.next_power_of_two() } else { keys }
    }

    /// Returns the number of the key at a position; `None` if it has none.
    fn key(self, position: u64, keys: u64, random: &mut Random) -> Option<u64> {
        match self {
            Self::Sequential => Some(position),
            Self::Random => {
                // A permutation: multiplication by an odd factor modulo a power of two.
                let mask = keys.next_power_of_two() - 1;
                let number = position.wrapping_mul(0x9e37_79b9_7f4a_7c15) & mask;
                (number < keys).then_some(number)
            }
            Self::Overwrite => Some(random.next() % keys),
        }
    }
}

impl Data {
    /// Returns a random part of `text`: equal values would compress to almost nothing.
    fn value<'a>(&self, text: &'a [u8], random: &mut Random) -> &'a [u8] {
        let start = random.next() as usize % TEXT_BYTES;
        &text[start..start + self.value_bytes]
    }

    fn fill(
        &self,
        text: &[u8],
        random: &mut Random,
        order: Order,
        positions: std::ops::Range<u64>,
        per_second: u64,
    ) -> Result<Answer> {
        let store = self.store.as_ref();
        let watch = Watch::start();
        let (mut count, mut batch) = (0_u64, Vec::with_capacity(BATCH));
        for position in positions {
            let Some(number) = order.key(position, self.keys, random) else { continue };
            batch.push((key(number), self.value(text, random)));
            count += 1;
            if batch.len() == BATCH {
                if let Some(due) = (count * 1_000_000_000).checked_div(per_second) {
                    thread::sleep(Duration::from_nanos(due).saturating_sub(watch.elapsed()));
                }
                store.write(&batch)?;
                batch.clear();
            }
        }
        if !batch.is_empty() {
            store.write(&batch)?;
        }
        Ok(watch.read(count))
    }

    fn settle(&self) -> Result<Answer> {
        let watch = Watch::start();
        self.store.settle()?;
        let answer = watch.read(0);
        Ok(Answer { filter_bytes: self.store.filter_bytes(), ..answer })
    }

    /// Flushes single records until level 0 has enough tables to be compacted.
    fn empty_level0(&self, text: &[u8], random: &mut Random) -> Result<Answer> {
        let store = self.store.as_ref();
        let watch = Watch::start();
        for _ in 0..FLUSHES_MAX {
            if store.level0_tables() == 0 {
                break;
            }
            store.write(&[(key(0), self.value(text, random))])?;
            store.settle()?;
        }
        Ok(watch.read(0))
    }

    fn warm(&self, random: &mut Random, reads: u64) -> Result<Answer> {
        let watch = Watch::start();
        for n in 0..reads {
            let number = if reads < self.keys { random.next() % self.keys } else { n % self.keys };
            let found = self.store.get(&key(number))?;
            ensure!(found == Some(self.value_bytes), "key {number} is missing");
        }
        Ok(watch.read(reads))
    }

    /// Repeats an operation in several threads at once; the calling thread is one of them.
    fn repeat(&self, text: &[u8], random: &mut Random, slice: Slice) -> Result<Answer> {
        let begin = Instant::now();
        let mut seeds = || Random(random.next());
        let (own, others) = (seeds(), (1..slice.threads).map(|_| seeds()).collect::<Vec<_>>());
        let run = |random: Random| self.repeated(text, random, slice, begin);
        let run = &run;
        thread::scope(|scope| -> Result<Answer> {
            let others: Vec<_> = others.into_iter().map(|r| scope.spawn(move || run(r))).collect();
            let mut answer = run(own)?;
            for other in others {
                answer.operations += other.join().expect("a reader does not panic")?.operations;
            }
            Ok(answer)
        })
    }

    fn repeated(
        &self,
        text: &[u8],
        mut random: Random,
        slice: Slice,
        begin: Instant,
    ) -> Result<Answer> {
        let mut number = 0;
        let mut step = || -> Result<()> {
            for _ in 0..slice.step {
                self.operate(slice.work, number, text, &mut random)?;
                number += 1;
            }
            Ok(())
        };
        while begin.elapsed() < slice.warm_up {
            step()?;
        }
        let (watch, mut times) = (Watch::start(), Vec::new());
        // The first one counts even if a stall before it took all the time.
        while times.is_empty() || begin.elapsed() < slice.warm_up + slice.time {
            let start = Instant::now();
            step()?;
            times.push(start.elapsed());
        }
        let answer = watch.read(times.len() as u64 * slice.step);
        Ok(Answer { p99_ns: p99_ns(times), ..answer })
    }

    fn operate(&self, work: Work, number: u64, text: &[u8], random: &mut Random) -> Result<()> {
        let (store, wanted) = (self.store.as_ref(), random.next() % self.keys);
        let is_there = |key: &Key| Ok::<_, anyhow::Error>(store.get(key)?.is_some());
        match work {
            Work::Get => ensure!(is_there(&key(wanted))?, "key {wanted} is missing"),
            Work::Hot => {
                let wanted = wanted % (self.keys / 1_000).max(1);
                ensure!(is_there(&key(wanted))?, "key {wanted} is missing");
            }
            Work::Missing => {
                let mut missing = key(wanted);
                missing[19] |= 0x40;
                ensure!(!is_there(&missing)?, "a key was found that was never written");
            }
            Work::Scan { count, is_backward } => {
                let bytes = store.scan(&key(wanted), count, is_backward)?;
                ensure!(bytes > 0, "a scan from key {wanted} found nothing");
            }
            Work::Mixed if number % 10 == 9 => {
                store.write(&[(key(wanted), self.value(text, random))])?
            }
            Work::Mixed => ensure!(is_there(&key(wanted))?, "key {wanted} is missing"),
        }
        Ok(())
    }
}

/// Returns a text of which half compresses and the other half does not.
fn text(bytes: usize) -> Vec<u8> {
    let mut random = Random(7);
    let mut text = Vec::with_capacity(bytes + 8);
    while text.len() < bytes {
        text.extend_from_slice(&random.next().to_le_bytes()[..4]);
        text.extend_from_slice(b"abcd");
    }
    text
}

/// SplitMix64.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: u64 = 3_000;

    fn engine(name: &str) -> (Engine, PathBuf) {
        let folder = std::env::temp_dir().join(format!("bench-{name}-{}", std::process::id()));
        std::fs::create_dir_all(&folder).expect("a folder");
        (Engine::new(crate::holdfast::open, folder.clone()), folder)
    }

    #[test]
    fn parts_of_a_random_fill_write_every_key_once() {
        let mut seen = vec![0; KEYS as usize];
        let (total, parts) = (Order::Random.positions(KEYS), 7);
        for part in 0..parts {
            for position in total * part / parts..total * (part + 1) / parts {
                if let Some(number) = Order::Random.key(position, KEYS, &mut Random(1)) {
                    seen[number as usize] += 1;
                }
            }
        }
        assert!(seen.iter().all(|times| *times == 1));
    }

    #[test]
    fn every_operation_finds_what_a_fill_has_written() {
        let (mut engine, folder) = engine("operations");
        let mut ask = |request| engine.answer(request).expect("an answer");
        let cache_bytes = 1 << 20;
        ask(Request::Open { folder: "a".into(), keys: KEYS, value_bytes: 100, cache_bytes });
        let fill = Request::Fill { order: Order::Random, part: 0, parts: 1, per_second: 0 };
        assert_eq!(ask(fill).operations, KEYS);
        ask(Request::Settle);
        ask(Request::EmptyLevel0);
        assert_eq!(ask(Request::Warm { reads: KEYS }).operations, KEYS);
        let scan = |is_backward| Work::Scan { count: 10, is_backward };
        for work in [Work::Get, Work::Hot, Work::Missing, scan(false), scan(true), Work::Mixed] {
            let (warm_up, time) = (Duration::from_millis(1), Duration::from_millis(20));
            let answer = ask(Request::Repeat(Slice { work, threads: 2, warm_up, time, step: 1 }));
            assert!(answer.operations > 0 && answer.cpu_ns > 0, "{work:?}: {answer:?}");
        }
        let (warm_up, time) = (Duration::ZERO, Duration::ZERO);
        let late = Slice { work: Work::Get, threads: 1, warm_up, time, step: 3 };
        assert_eq!(ask(Request::Repeat(late)).operations, 3, "a stall loses no turn");
        drop(engine);
        std::fs::remove_dir_all(folder).expect("the folder is there");
    }

    #[test]
    fn half_of_a_text_is_noise() {
        let text = text(1_000);
        assert!(text.len() >= 1_000);
        assert_eq!(text.chunks(8).filter(|chunk| chunk.ends_with(b"abcd")).count(), 125);
    }
}
