//! The parts of a run that compare storage engines.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::answer::{Answer, field};
use crate::process::{Group, Launch, cool, disk_bytes};
use crate::rows::{Section, Unit};
use crate::store::{KEY_BYTES, VALUE_BYTES};
use crate::workload::{Order, Request, Slice, Work};

/// Size of a record in bytes.
const RECORD_BYTES: u64 = (KEY_BYTES + VALUE_BYTES) as u64;
/// Number of parts in which keys are written, one engine after another.
const PARTS: u64 = 20;
/// Rate of writes per second at which write amplification is measured, besides the greatest.
const CALM_RATE: u64 = 100_000;
/// Length of a turn of reads, and the time before it in which the processor's caches are filled.
const SLICE: Duration = Duration::from_millis(50);
const WARM_UP: Duration = Duration::from_millis(10);
/// Length of a turn whose reads come from the disk. A longer one would warm the page cache.
const SLICE_COLD: Duration = Duration::from_millis(100);
/// A cache for this many times the data holds all blocks while some are being rewritten. It must be
/// at least a fifth larger than the data.
const CACHE_TIMES: u64 = 3;
/// Size of a cache that holds almost nothing.
const CACHE_BYTES_NONE: u64 = 2 << 20;
/// Sizes of values in data that is larger than memory.
const VALUE_SIZES: [usize; 3] = [VALUE_BYTES, 4 << 10, 64 << 10];
/// Numbers of threads, as far as there are processors; the last number is that of all of them, up
/// to the greatest.
const THREADS: [u64; 2] = [1, 4];
const THREADS_MAX: u64 = 16;
const MIB: f64 = (1 << 20) as f64;
/// Folders of the data.
const SEQUENTIAL: &str = "sequential";
const RANDOM: &str = "random";
const LARGE: &str = "large";

/// Sizes and repetitions of a run.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub keys: u64,
    /// Size of the data that is larger than memory.
    pub large_bytes: u64,
    /// Number of times that the data is written, and of other long turns.
    pub rounds: u64,
    /// Number of short turns.
    pub turns: u64,
}

/// The engines, and the data that they share from part to part.
pub struct Storage {
    pub launches: Vec<Launch>,
    pub root: PathBuf,
    pub plan: Plan,
    /// Whether each engine has data with all keys.
    pub is_filled: bool,
}

impl Storage {
    fn start(&self) -> Result<Group> {
        Group::start(&self.launches, &self.root)
    }

    fn section(&self, title: &str, text: &str) -> Section {
        let engines = self.launches.iter().map(|launch| launch.name.clone()).collect();
        Section::new(title, text, engines)
    }

    fn raw_bytes(&self) -> u64 {
        self.plan.keys * RECORD_BYTES
    }

    /// Returns the size of a cache for all data: the caches of all engines fill at the same time,
    /// and may take half of the memory.
    ///
    /// # Errors
    /// If that is too little.
    pub fn whole_cache(&self) -> Result<u64> {
        let memory = field("/proc/meminfo", "MemTotal:") << 10;
        let share = memory / 2 / self.launches.len().max(1) as u64;
        let raw = self.raw_bytes();
        ensure!(
            share >= raw + raw / 5,
            "{} engines with {} MB each do not fit into memory: choose a smaller SCALE",
            self.launches.len(),
            raw / 1_000_000
        );
        Ok(share.min(CACHE_TIMES * raw))
    }

    fn open(&self, group: &mut Group, folder: &str, cache_bytes: u64) -> Result<Vec<Answer>> {
        let (keys, value_bytes) = (self.plan.keys, VALUE_BYTES);
        group.turn(&Request::Open { folder: folder.to_owned(), keys, value_bytes, cache_bytes })
    }

    /// Starts the engines with data that is there already, compacts what earlier parts wrote, and
    /// reads `warmed` records.
    fn reopen(&mut self, cache_bytes: u64, warmed: u64) -> Result<Group> {
        if !self.is_filled {
            let mut group = self.start()?;
            group.remove(RANDOM)?;
            self.open(&mut group, RANDOM, self.raw_bytes() / 10)?;
            for order in [Order::Random, Order::Overwrite] {
                fill(&mut group, order)?;
            }
            group.end()?;
            self.is_filled = true;
        }
        let mut group = self.start()?;
        self.open(&mut group, RANDOM, cache_bytes)?;
        group.turn(&Request::Settle)?;
        group.turn(&Request::EmptyLevel0)?;
        group.turn(&Request::Warm { reads: warmed })?;
        Ok(group)
    }

    /// Measures writing, and the memory and the space that it takes.
    pub fn fills(&mut self) -> Result<Section> {
        let mut section = self.section(
            "Writing",
            "Records are written in batches of 16, without syncs. The cache holds a tenth of the \
             data, and each round starts with an empty engine. The CPU time includes all pending \
             flushes and compactions, and so does the wall time \"until settled\".",
        );
        for round in 1..=self.plan.rounds {
            eprintln!("writing: round {round} of {}", self.plan.rounds);
            let mut group = self.start()?;
            group.remove(SEQUENTIAL)?;
            group.remove(RANDOM)?;
            self.open(&mut group, SEQUENTIAL, self.raw_bytes() / 10)?;
            note(&mut section, "sequential fill", &fill(&mut group, Order::Sequential)?);
            // Closes the other data, which can go then.
            self.open(&mut group, RANDOM, self.raw_bytes() / 10)?;
            group.remove(SEQUENTIAL)?;
            let random = fill(&mut group, Order::Random)?;
            note(&mut section, "random fill", &random);
            for peer in &mut group.peers {
                peer.disk_bytes_max = 0;
            }
            let overwrite = fill(&mut group, Order::Overwrite)?;
            note(&mut section, "overwrite", &overwrite);
            self.space(&mut section, &group, &random, &overwrite);
            self.calm(&mut section, &mut group)?;
            group.end()?;
        }
        self.is_filled = true;
        Ok(section)
    }

    fn space(&self, section: &mut Section, group: &Group, random: &[Fill], overwrite: &[Fill]) {
        let raw = self.raw_bytes() as f64;
        let written = random.iter().zip(overwrite);
        let written = written.map(|(a, b)| a.settled.written_bytes + b.settled.written_bytes);
        let times = |bytes: u64| bytes as f64 / raw;
        section.add("write amplification", Unit::Times, written.map(|b| times(b) / 2.0));
        let space = group.peers.iter().map(|peer| times(disk_bytes(&peer.folder.join(RANDOM))));
        section.add("space when settled", Unit::Times, space);
        let most = group.peers.iter().map(|peer| times(peer.disk_bytes_max));
        section.add("peak space while overwriting", Unit::Times, most);
        let memory = overwrite.iter().map(|fill| fill.settled.memory_bytes as f64 / MIB);
        section.add("peak memory while writing", Unit::Megabytes, memory);
        let filters = overwrite.iter().map(|fill| fill.settled.filter_bytes);
        let each = |bytes: u64| bytes as f64 / self.plan.keys as f64;
        let filters = filters.map(|bytes| bytes.map_or(f64::NAN, each));
        section.add("filter and index per key", Unit::Bytes, filters);
    }

    /// Overwrites at a rate that all engines can keep up with.
    fn calm(&self, section: &mut Section, group: &mut Group) -> Result<()> {
        let (order, per_second) = (Order::Overwrite, CALM_RATE);
        let mut sums = group.turn(&Request::Fill { order, part: 0, parts: 2, per_second })?;
        let records = sums.first().map_or(0, |answer| answer.operations);
        add(&mut sums, &group.turn(&Request::Settle)?);
        group.turn(&Request::EmptyLevel0)?;
        let raw = (records * RECORD_BYTES) as f64;
        let written = sums.iter().map(|answer| answer.written_bytes as f64 / raw);
        section.add("write amplification, 100,000 records per second", Unit::Times, written);
        Ok(())
    }

    /// Measures reads by one thread.
    pub fn reads(&mut self) -> Result<Section> {
        let mut section = self.section(
            "Reading",
            "The figures are the CPU time per operation on one thread. Unless a row says \
             otherwise, the cache holds all data. Other blocks come from the system's page \
             cache.",
        );
        let (keys, all) = (self.plan.keys, self.whole_cache()?);
        let scan = |count, is_backward| Work::Scan { count, is_backward };
        let mut group = self.reopen(all, 0)?;
        for _ in 0..self.plan.rounds {
            let opened = self.open(&mut group, RANDOM, all)?;
            section.add("open", Unit::Millis, opened.iter().map(|answer| answer.wall() / 1e6));
        }
        let warmed = group.turn(&Request::Warm { reads: keys })?;
        let memory = warmed.iter().map(|answer| answer.memory_bytes as f64 / MIB);
        section.add("peak memory, everything cached", Unit::Megabytes, memory);
        for (name, work, step) in [
            ("get, cached", Work::Get, 64),
            ("get, hot thousandth", Work::Hot, 64),
            ("get, missing", Work::Missing, 64),
            ("scan of 10", scan(10, false), 8),
            ("scan of 1,000", scan(1_000, false), 1),
            ("scan of 100, backward", scan(100, true), 1),
        ] {
            self.costs(&mut section, &mut group, name, work, step)?;
        }
        group.end()?;
        let mut group = self.reopen(CACHE_BYTES_NONE, 0)?;
        self.costs(&mut section, &mut group, "get, nothing cached", Work::Get, 8)?;
        group.end()?;
        for (name, cache_bytes, warmed) in [
            ("mixed 90/10", all, keys),
            ("mixed 90/10, cache for half of the data", self.raw_bytes() / 2, keys / 2),
            ("mixed 90/10, cache for a tenth of the data", self.raw_bytes() / 10, keys / 10),
        ] {
            let mut group = self.reopen(cache_bytes, warmed)?;
            self.costs(&mut section, &mut group, name, Work::Mixed, 10)?;
            group.end()?;
        }
        Ok(section)
    }

    /// Adds the processor time of an operation.
    fn costs(
        &self,
        section: &mut Section,
        group: &mut Group,
        name: &str,
        work: Work,
        step: u64,
    ) -> Result<()> {
        eprintln!("reading: {name}");
        let slice = Slice { work, threads: 1, warm_up: WARM_UP, time: SLICE, step };
        for _ in 0..self.plan.turns {
            let answers = group.turn(&Request::Repeat(slice))?;
            section.add(name, Unit::Nanos, answers.iter().map(Answer::cpu));
        }
        Ok(())
    }

    /// Measures several threads on the same data, as many as there are processors.
    pub fn threads(&mut self) -> Result<Section> {
        let mut section = self.section(
            "Several threads",
            "The figures are the total throughput of all threads, with all data in the cache.",
        );
        let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
        let most = cores.min(THREADS_MAX);
        let mut counts: Vec<u64> = THREADS.into_iter().filter(|count| *count < most).collect();
        counts.push(most);
        let mut group = self.reopen(self.whole_cache()?, self.plan.keys)?;
        for (name, work, step) in [
            ("get", Work::Get, 64),
            ("scan of 100", Work::Scan { count: 100, is_backward: false }, 1),
            ("mixed 90/10", Work::Mixed, 10),
        ] {
            for threads in &counts {
                eprintln!("{threads} threads: {name}");
                let slice = Slice { work, threads: *threads, warm_up: WARM_UP, time: SLICE, step };
                let name = format!("{name}, threads: {threads}");
                for _ in 0..self.plan.turns {
                    let answers = group.turn(&Request::Repeat(slice))?;
                    let rates = answers.iter().map(Answer::per_second);
                    section.add(&name, Unit::PerSecond, rates);
                    let costs = answers.iter().map(Answer::cpu);
                    section.add(&format!("{name}: CPU time"), Unit::Nanos, costs);
                }
            }
        }
        group.end()?;
        Ok(section)
    }

    /// Measures reads from the disk.
    pub fn large(&mut self) -> Result<Section> {
        let mut section = self.section(
            "Data ten times larger than memory",
            "The cache holds a tenth of the data. The page cache is emptied before each turn, so \
             everything else is read from disk. The figures are wall times on one thread.",
        );
        for value_bytes in VALUE_SIZES {
            let keys = (self.plan.large_bytes / (KEY_BYTES + value_bytes) as u64).max(1_000);
            let cache_bytes = self.plan.large_bytes / 10;
            let mut group = self.start()?;
            group.remove(LARGE)?;
            let folder = LARGE.to_owned();
            group.turn(&Request::Open { folder, keys, value_bytes, cache_bytes })?;
            eprintln!("larger than memory: writing values of {value_bytes} bytes");
            fill(&mut group, Order::Random)?;
            // As many blocks as the cache can hold, or values if those are longer.
            let reads = cache_bytes / (value_bytes as u64).max(8 << 10);
            group.turn(&Request::Warm { reads })?;
            let scan = Work::Scan { count: 100, is_backward: false };
            for (name, work) in [("get", Work::Get), ("scan of 100", scan)] {
                let name = format!("{name}, values of {value_bytes} bytes");
                self.cold(&mut section, &mut group, &name, work)?;
            }
            group.end()?;
        }
        Ok(section)
    }

    fn cold(&self, section: &mut Section, group: &mut Group, name: &str, work: Work) -> Result<()> {
        eprintln!("larger than memory: {name}");
        let warm_up = Duration::ZERO;
        let request =
            Request::Repeat(Slice { work, threads: 1, warm_up, time: SLICE_COLD, step: 1 });
        for _ in 0..self.plan.turns {
            let answers = group.turn_after(&request, |peer| cool(&peer.folder.join(LARGE)))?;
            let each = answers.iter().map(|answer| answer.wall() / 1e3);
            section.add(name, Unit::Micros, each);
            // A turn has too few scans for a percentile.
            if matches!(work, Work::Get) {
                let slow = answers.iter().map(|answer| answer.p99_ns as f64 / 1e3);
                section.add(&format!("{name}: p99"), Unit::Micros, slow);
            }
            let read = |answer: &Answer| answer.read_bytes as f64 / answer.operations.max(1) as f64;
            section.add(&format!("{name}: read"), Unit::Bytes, answers.iter().map(read));
        }
        Ok(())
    }
}

/// The cost of writing all keys: until the last one was written, until nothing was left to do, and
/// until level 0 was forced to be empty.
struct Fill {
    written: Answer,
    settled: Answer,
    emptied: Answer,
}

/// Writes all keys into all engines, which take turns part by part.
fn fill(group: &mut Group, order: Order) -> Result<Vec<Fill>> {
    let mut sums = vec![Answer::default(); group.peers.len()];
    for part in 0..PARTS {
        let request = Request::Fill { order, part, parts: PARTS, per_second: 0 };
        add(&mut sums, &group.turn(&request)?);
    }
    let written = sums.clone();
    add(&mut sums, &group.turn(&Request::Settle)?);
    let settled = sums.clone();
    add(&mut sums, &group.turn(&Request::EmptyLevel0)?);
    let all = written.into_iter().zip(settled).zip(sums);
    Ok(all.map(|((written, settled), emptied)| Fill { written, settled, emptied }).collect())
}

fn add(sums: &mut [Answer], parts: &[Answer]) {
    for (sum, part) in sums.iter_mut().zip(parts) {
        sum.add(part);
    }
}

fn note(section: &mut Section, name: &str, fills: &[Fill]) {
    section.add(name, Unit::Nanos, fills.iter().map(|fill| fill.settled.cpu()));
    let emptied = fills.iter().map(|fill| fill.emptied.cpu());
    section.add(&format!("{name}: until level 0 is empty"), Unit::Nanos, emptied);
    let wall = fills.iter().map(|fill| fill.written.wall());
    section.add(&format!("{name}: wall time"), Unit::Nanos, wall);
    let wall = fills.iter().map(|fill| fill.settled.wall());
    section.add(&format!("{name}: wall time until settled"), Unit::Nanos, wall);
}
