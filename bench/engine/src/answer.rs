//! Everything that a process measures while it answers one request.

use std::fs;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// The measurement of one request. A figure that the request does not measure is 0.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Answer {
    pub operations: u64,
    pub wall_ns: u64,
    /// Processor time of the whole process, its own threads included.
    pub cpu_ns: u64,
    /// Bytes written to files.
    pub written_bytes: u64,
    /// Bytes that had to come from the disk.
    pub read_bytes: u64,
    /// Peak memory of the process so far.
    pub memory_bytes: u64,
    /// Memory of filters and indexes, if the engine reports it.
    pub filter_bytes: Option<u64>,
    /// The 99th percentile of the latency of repeated operations.
    pub p99_ns: u64,
}

impl Answer {
    /// Adds a part of the same work.
    pub fn add(&mut self, part: &Self) {
        self.operations += part.operations;
        self.wall_ns += part.wall_ns;
        self.cpu_ns += part.cpu_ns;
        self.written_bytes += part.written_bytes;
        self.read_bytes += part.read_bytes;
        self.memory_bytes = self.memory_bytes.max(part.memory_bytes);
        self.filter_bytes = part.filter_bytes;
    }

    /// Returns the processor time of an operation in nanoseconds.
    pub fn cpu(&self) -> f64 {
        self.cpu_ns as f64 / self.operations.max(1) as f64
    }

    /// Returns the wall time of an operation in nanoseconds.
    pub fn wall(&self) -> f64 {
        self.wall_ns as f64 / self.operations.max(1) as f64
    }

    /// Returns operations per second of wall time.
    pub fn per_second(&self) -> f64 {
        self.operations as f64 * 1e9 / self.wall_ns.max(1) as f64
    }
}

/// Returns the 99th percentile of `times` in nanoseconds, or 0 if there are none.
pub fn p99_ns(mut times: Vec<Duration>) -> u64 {
    times.sort_unstable();
    times.get(times.len() * 99 / 100).copied().map_or(0, nanos)
}

/// Returns a duration in nanoseconds.
fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// Measures what this process uses since its start.
pub struct Watch {
    files: Files,
    cpu: Duration,
    wall: Instant,
}

impl Watch {
    pub fn start() -> Self {
        // The clocks last: reading files takes some microseconds.
        let files = Files::now();
        Self { files, cpu: cpu_time(), wall: Instant::now() }
    }

    /// Returns the time since the start.
    pub fn elapsed(&self) -> Duration {
        self.wall.elapsed()
    }

    /// Returns the measurement of `operations` operations.
    pub fn read(&self, operations: u64) -> Answer {
        let (wall, cpu) = (self.wall.elapsed(), cpu_time() - self.cpu);
        let files = Files::now();
        Answer {
            operations,
            wall_ns: nanos(wall),
            cpu_ns: nanos(cpu),
            written_bytes: files.written.saturating_sub(self.files.written),
            read_bytes: files.read.saturating_sub(self.files.read),
            memory_bytes: field("/proc/self/status", "VmHWM:") << 10,
            ..Answer::default()
        }
    }
}

fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or(0))
}

/// Bytes that this process has passed to the file system, and those that it made the disk read.
struct Files {
    written: u64,
    read: u64,
}

impl Files {
    fn now() -> Self {
        let read = |name| field("/proc/self/io", name);
        Self { written: read("wchar:"), read: read("read_bytes:") }
    }
}

/// Returns the number after `name` in a file of the kernel; 0 if there is none.
pub fn field(path: &str, name: &str) -> u64 {
    let text = fs::read_to_string(path).unwrap_or_default();
    let rest = text.lines().find_map(|line| line.strip_prefix(name));
    rest.and_then(|rest| rest.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn p99_is_the_fastest_of_the_slowest_percent() {
        let times = (1..=2_000).rev().map(Duration::from_nanos).collect();
        assert_eq!(p99_ns(times), 1_981);
        assert_eq!(p99_ns(Vec::new()), 0);
    }

    #[test]
    fn a_watch_sees_what_is_written() {
        let path = std::env::temp_dir().join(format!("bench-engine-watch-{}", std::process::id()));
        let watch = Watch::start();
        fs::write(&path, [1_u8; 100_000]).expect("a file");
        let seen = watch.read(1);
        fs::remove_file(&path).expect("the file is there");
        assert!(seen.written_bytes >= 100_000, "{seen:?}");
        assert!(seen.memory_bytes > 0 && seen.wall_ns > 0, "{seen:?}");
    }
}
