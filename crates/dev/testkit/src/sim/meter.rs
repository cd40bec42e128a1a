//! Models the throughput of a simulated disk: it converts the bytes that a node reads and writes
//! into time.
//!
//! Checkers read whole replicas between two steps of the simulation, which can be more than a slow
//! disk delivers. These bytes take no time: otherwise a check would stall the node that it
//! observes.

use std::time::Duration;

use holdfast_env::sim::SimDisk;

/// Measures the use of a disk by one process.
pub(super) struct Meter {
    disk: SimDisk,
    bytes_per_second: u64,
    /// The bytes that the disk had moved at the last reading.
    seen_bytes: u64,
    /// The bytes of earlier steps for which no operation has waited yet.
    due_bytes: u64,
}

impl Meter {
    pub(super) fn new(disk: SimDisk, bytes_per_second: u64) -> Self {
        Self { disk, bytes_per_second, seen_bytes: 0, due_bytes: 0 }
    }

    /// Skips the bytes that were moved since the end of the last step.
    pub(super) fn begin_step(&mut self) {
        self.advance();
    }

    /// Keeps the remaining bytes of this step for the next operation.
    pub(super) fn end_step(&mut self) {
        self.due_bytes += self.advance();
    }

    /// Returns the time for the bytes that the process has moved since the last call.
    pub(super) fn take(&mut self) -> Duration {
        let bytes = std::mem::take(&mut self.due_bytes) + self.advance();
        Duration::from_micros(bytes.saturating_mul(1_000_000) / self.bytes_per_second)
    }

    /// Takes a reading, and returns the bytes since the last one.
    fn advance(&mut self) -> u64 {
        let counters = self.disk.counters();
        let moved = counters.bytes_read + counters.bytes_written;
        moved.saturating_sub(std::mem::replace(&mut self.seen_bytes, moved))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use holdfast_env::{Disk, OpenMode};

    use super::*;

    #[test]
    fn node_waits_for_its_own_bytes_but_not_for_those_of_checkers() {
        let disk = SimDisk::new();
        let mut meter = Meter::new(disk.clone(), 1_000);
        let file = disk.open(Path::new("/table"), OpenMode::CreateNew).unwrap();
        file.write_all_at(&[1; 500], 0).unwrap();
        meter.end_step();
        file.read_exact_at(&mut [0; 300], 0).unwrap();
        meter.begin_step();
        file.read_exact_at(&mut [0; 20], 0).unwrap();
        assert_eq!(meter.take(), Duration::from_millis(520));
        assert_eq!(meter.take(), Duration::ZERO);
    }
}
