//! An idle range does not prevent the node's log from reusing its segments.

use anyhow::ensure;
use bytes::Bytes;
use holdfast_tests::{Options, ensure_eventually, scenario};

const SEGMENT_BYTES: u64 = 68 << 20;
const LIMIT_BYTES: u64 = 8 * SEGMENT_BYTES;
/// More than a sixteenth of a segment, which the journal may move at any time.
const VALUE_BYTES: usize = 5 << 20;

#[test]
fn an_idle_range_that_pins_the_oldest_segment_is_flushed_and_purged_not_moved() {
    let options = Options::single()
        .set(format!("journal.segment_bytes={SEGMENT_BYTES}"))
        .set(format!("journal.limit_bytes={LIMIT_BYTES}"))
        .set(format!("journal.retention_range_bytes={}", 16 << 20))
        .set("engine.memtable_budget_bytes=2147483648");
    scenario(options, async |cluster| {
        let client = cluster.client().await?;
        for keyspace in ["idle", "busy"] {
            let create = format!("keyspace create {keyspace} --ranges 1 --history latest");
            cluster.cli().ok(&create)?;
        }
        let idle = client.keyspace("idle");
        ensure!(idle.get("idle/0").await?.is_none(), "nothing is there yet");
        let range = idle.map().lookup("idle", holdfast_model::position(b"idle/0"))?.id.0;
        let purged = format!("holdfast_range_purged_index{{range=\"{range}\"}}");
        // Before the writes: a small range is flushed at 16 MiB, and may be purged right after.
        let before = cluster.node(1).metric(&purged)?;
        let value = Bytes::from(vec![b'v'; VALUE_BYTES]);
        for n in 0..4 {
            idle.put(format!("idle/{n}"), value.clone()).await?;
        }
        // Writes more than the limit of the log, as fast as it is purged.
        let busy = client.keyspace("busy");
        for n in 0..LIMIT_BYTES * 3 / 2 / VALUE_BYTES as u64 {
            let usage = || cluster.node(1).metric("holdfast_journal_usage_bytes");
            ensure_eventually!(usage()? <= 0.6 * LIMIT_BYTES as f64);
            busy.put(format!("busy/{}", n % 5), value.clone()).await?;
        }
        let now = cluster.node(1).metric(&purged)?;
        ensure!(now >= before + 4.0, "range {range} was purged up to {now}, before {before}");
        let freed = cluster.node(1).metric("holdfast_journal_freed_segments_total")?;
        ensure!(freed >= 8.0, "{freed} segments came free");
        let moved = cluster.node(1).metric("holdfast_journal_rewritten_bytes_total")?;
        // If a purge is late, a single value may be moved. The idle range retains three or more.
        ensure!(moved < 3.0 * VALUE_BYTES as f64, "{moved} bytes were moved instead");
        for n in 0..4 {
            let found = idle.get(format!("idle/{n}")).await?;
            ensure!(found.is_some_and(|entry| entry.value == value), "value {n} is lost");
        }
        Ok(())
    });
}
