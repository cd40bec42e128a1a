//! Reads from `/proc` the CPU time, disk I/O, network traffic and memory that the nodes have used.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use crate::nodes::cpu_of;

/// The nodes have settled when they use less than this share of a core each, for this long.
const SETTLED_SHARE: f64 = 0.04;
const SETTLED_TIME: Duration = Duration::from_secs(2);
/// Time limit of the compactions that follow a phase.
const SETTLE_LIMIT: Duration = Duration::from_secs(1_800);

/// Counters of all nodes together.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    cpu_seconds: f64,
    written_bytes: u64,
    read_bytes: u64,
    network_bytes: u64,
}

/// The cost of one operation on all nodes together.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    /// CPU time, in microseconds.
    pub cpu_us: f64,
    /// Bytes written to the disk.
    pub written_bytes: f64,
    /// Bytes read from the disk, not from the page cache.
    pub read_bytes: f64,
    /// Bytes of all packets on the loopback interface, including those of other programs.
    pub network_bytes: f64,
}

impl Usage {
    /// Reads the counters of these processes.
    ///
    /// # Errors
    /// A process has exited, or the kernel does not provide a counter.
    pub fn of(pids: &[i32]) -> Result<Self> {
        let sum = |label| -> Result<u64> {
            pids.iter().map(|pid| counter(&format!("/proc/{pid}/io"), label)).sum()
        };
        Ok(Self {
            cpu_seconds: cpu_of(pids),
            written_bytes: sum("write_bytes:")?,
            read_bytes: sum("read_bytes:")?,
            network_bytes: counter("/proc/net/dev", "lo:")?,
        })
    }

    /// Returns the cost of each of the `operations` since `before`.
    pub fn since(self, before: Self, operations: u64) -> Cost {
        let operations = operations.max(1) as f64;
        let each = |now: u64, before: u64| now.saturating_sub(before) as f64 / operations;
        Cost {
            cpu_us: (self.cpu_seconds - before.cpu_seconds) * 1e6 / operations,
            written_bytes: each(self.written_bytes, before.written_bytes),
            read_bytes: each(self.read_bytes, before.read_bytes),
            network_bytes: each(self.network_bytes, before.network_bytes),
        }
    }
}

/// Returns the highest resident memory that any of these processes has ever had.
///
/// # Errors
/// No process runs.
pub fn peak_resident_bytes(pids: &[i32]) -> Result<u64> {
    let peaks = pids.iter().map(|pid| counter(&format!("/proc/{pid}/status"), "VmHWM:"));
    let peak_kib = peaks.collect::<Result<Vec<_>>>()?.into_iter().max();
    Ok(peak_kib.context("no node is running")? << 10)
}

/// Waits until the processes have finished their flushes and compactions.
///
/// # Errors
/// They are still busy after [`SETTLE_LIMIT`].
pub async fn settle(pids: &[i32]) -> Result<()> {
    let idle_seconds = SETTLED_SHARE * SETTLED_TIME.as_secs_f64() * pids.len() as f64;
    let end = Instant::now() + SETTLE_LIMIT;
    while Instant::now() < end {
        let before = cpu_of(pids);
        tokio::time::sleep(SETTLED_TIME).await;
        if cpu_of(pids) - before <= idle_seconds {
            return Ok(());
        }
    }
    bail!("the nodes are still busy {} s after the last request", SETTLE_LIMIT.as_secs())
}

/// Returns the first number in the line of a file that begins with `label`.
fn counter(path: &str, label: &str) -> Result<u64> {
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {path}"))?;
    number_after(&text, label).with_context(|| format!("{path} has no counter {label:?}"))
}

fn number_after(text: &str, label: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.trim_start().strip_prefix(label))?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_matches_only_at_the_start_of_a_line() {
        let text = "cancelled_write_bytes: 1\nwrite_bytes: 2\n    lo:345 6\n";
        assert_eq!(number_after(text, "write_bytes:"), Some(2));
        assert_eq!(number_after(text, "lo:"), Some(345));
        assert_eq!(number_after(text, "read_bytes:"), None);
    }
}
