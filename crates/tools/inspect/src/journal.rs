//! Inspects the journal, a node's write-ahead log: its files (segments), the log of each replica
//! (group), and the records. The witness is the file that records which segments must exist.
//!
//! Records are written in numbered *batches*. The *claim* of a batch states that all batches below
//! that number were durable when it was written. A *mark* is a batch without records, which proves
//! that earlier ones were synced. The findings go into a [`Document`], the report.

use std::path::Path;

use anyhow::Result;
use holdfast_env::Disk;
use holdfast_journal::{
    BatchKind, Error, InspectedBatch, InspectedRecord, LogPosition, SegmentInspector,
    inspect_directory,
};
use serde_json::{Value, json};

use super::OutputOptions;
use super::document::{Document, List};
use super::secrets::{SECRET, is_secret_payload};
use super::tree::preview;

/// Inspects a directory of segments, or one segment.
pub fn journal(
    disk: &dyn Disk,
    path: &Path,
    options: OutputOptions,
    document: &mut Document,
) -> Result<()> {
    if SegmentInspector::is_segment(path) {
        return segment(disk, path, options, document);
    }
    let found = match inspect_directory(disk, path) {
        Ok(found) => found,
        Err(Error::Corrupt { path, offset, what }) => {
            document.problem(&path, offset, &format!("expected {what}"));
            return Ok(());
        }
        Err(error) => return Err(error.into()),
    };
    document.section(path, "journal");
    document.fact("bytes read", found.recovery.scanned_bytes);
    // Spare files are segments that are prepared, but not in use yet.
    document.fact("spare files", found.spares);
    document.fact("end of the log", found.end);
    document.fact("torn tail", found.recovery.torn_tail);
    if let Some(witness) = found.witness {
        document.fact("oldest segment needed", witness.oldest);
        document.fact("newest segment witnessed", witness.newest);
        document.fact("records witnessed", witness.records);
    }
    // Live records are still needed, and dead ones are not.
    let columns = ["segment", "bytes", "record bytes", "live", "dead"];
    let mut segments = List::new("segments", &columns);
    for s in &found.segments {
        let dead = s.record_bytes - s.live_bytes;
        let cells = [u64::from(s.sequence), s.bytes, s.record_bytes, s.live_bytes, dead];
        segments.row(cells.map(Value::from).to_vec());
    }
    document.list(segments);
    let columns = ["group", "first", "last", "purged", "committed", "vote bytes"];
    let mut groups = List::new("groups", &columns);
    for group in &found.recovery.groups {
        groups.row(vec![
            json!(group.group.to_string()),
            json!(group.first_index),
            json!(group.last_index),
            position(group.purged),
            position(group.committed),
            json!(group.vote.as_ref().map(|vote| vote.len())),
        ]);
    }
    document.list(groups);
    for (path, offset) in &found.recovery.damage {
        document.problem(path, *offset, "durable batches are corrupt or missing here");
    }
    // These groups have lost durable records.
    for group in &found.recovery.retired {
        document.problem(path, 0, &format!("the log of {group} is incomplete"));
    }
    if options.dump {
        for found in found.segments {
            segment(disk, &found.path, options, document)?;
        }
    }
    Ok(())
}

fn position(position: Option<LogPosition>) -> Value {
    position.map_or(Value::Null, |p| json!(format!("{}@{}", p.index, p.term)))
}

/// Inspects one segment. An invalid batch at its very end may be a torn write that was never
/// acknowledged; only the whole directory shows whether it is.
fn segment(
    disk: &dyn Disk,
    path: &Path,
    options: OutputOptions,
    document: &mut Document,
) -> Result<()> {
    let inspector = match SegmentInspector::open(disk, path) {
        Ok(inspector) => inspector,
        Err(Error::Corrupt { path, offset, what }) => {
            document.problem(&path, offset, &format!("expected {what}"));
            return Ok(());
        }
        Err(error) => return Err(error.into()),
    };
    let header = inspector.header();
    document.section(path, "segment");
    document.fact("sequence", header.sequence);
    document.fact("bytes", header.segment_bytes);
    document.fact("first record", header.first_sequence);
    let columns =
        ["offset", "bytes", "kind", "number", "claim", "oldest", "records", "whole", "linked"];
    // "oldest" is the oldest segment that was needed when the batch was written. A batch is "whole"
    // if it is undamaged, and "linked" if it has the checksum of the previous batch.
    let mut list = List::new("batches", &columns);
    // A "moved" record was copied here out of an older segment.
    let columns = ["record", "offset", "kind", "group", "position", "moved", "payload"];
    let mut records = List::new("records", &columns);
    let mut batches: Vec<(u64, u64, bool)> = Vec::new();
    let mut durable_below = 0;
    for batch in inspector {
        durable_below = durable_below.max(batch.durable_below);
        batches.push((batch.offset, batch.number, batch.whole));
        if list.len() < options.limit {
            list.row(row(&batch));
        }
        if options.dump {
            dump(&batch, options.limit, &mut records);
        }
    }
    document.fact("batches", batches.len());
    document.list(list);
    document.list(records);
    let mut expected = header.first_number;
    // Only the batches below the highest claim are known to have been durable.
    for (offset, number, whole) in
        batches.into_iter().filter(|(_, number, _)| *number < durable_below)
    {
        if number < expected {
            continue;
        }
        if number > expected {
            document.problem(path, offset, "durable batches before this one are missing");
        }
        if !whole {
            document.problem(path, offset, "a durable batch is corrupt");
        }
        expected = number + 1;
    }
    Ok(())
}

fn row(batch: &InspectedBatch) -> Vec<Value> {
    let kind = match batch.kind {
        BatchKind::Records => "records",
        BatchKind::Mark => "mark",
        BatchKind::Filler => "filler",
    };
    vec![
        json!(batch.offset),
        json!(batch.bytes),
        json!(kind),
        json!(batch.number),
        json!(batch.durable_below),
        json!(batch.oldest),
        json!(batch.records.len().max(batch.tails.len())),
        json!(batch.whole),
        json!(batch.linked),
    ]
}

fn dump(batch: &InspectedBatch, limit: usize, list: &mut List) {
    for record in &batch.records {
        if list.len() >= limit {
            return;
        }
        list.row(record_row(record));
    }
}

fn record_row(record: &InspectedRecord) -> Vec<Value> {
    let payload = if is_secret_payload(&record.payload) {
        SECRET.to_owned()
    } else {
        preview(&record.payload)
    };
    vec![
        json!(record.sequence),
        json!(record.offset),
        json!(format!("{:?}", record.kind).to_lowercase()),
        json!(record.group.to_string()),
        position(Some(record.position)),
        json!(record.rewritten),
        json!(payload),
    ]
}

#[cfg(test)]
mod tests {
    use holdfast_journal::{GroupId, RecordKind};

    use super::*;

    #[test]
    fn a_dump_shows_payloads_unless_they_are_secret() {
        for (payload, expected) in [("sys/auth", SECRET), ("sys/nodes", "sys/nodes")] {
            let record = InspectedRecord {
                sequence: 1,
                offset: 0,
                kind: RecordKind::Entry,
                rewritten: false,
                group: GroupId::default(),
                previous: 0,
                position: LogPosition::default(),
                payload: payload.into(),
            };
            assert_eq!(record_row(&record).last(), Some(&json!(expected)));
        }
    }
}
