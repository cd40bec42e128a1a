//! Tests that no input makes a decoder panic, loop or allocate more than it was given.
//!
//! Checksums keep damage away from the decoders; these tests are for damage that gets past them.
//!
//! A *partition* is the index and filter of some data blocks. *Sums* are key counts, which indexes
//! may store. A record's `existed` bit says whether its key had a value before. `put` overwrites a
//! number in a buffer, here to make a checksum match.

use std::sync::Arc;

use holdfast_env::sim::Target;
use proptest::prelude::*;

use crate::blob::BlobRef;
use crate::checksum;
use crate::fuzz::put;
use crate::manifest::Edit;
use crate::table::block::{Block, BlockSearch, StoredValue};
use crate::table::builder::BlockBuilder;
use crate::table::filter::Filter;
use crate::table::format::{BlockHandle, FOOTER_BYTES, Footer, load_block};
use crate::table::index::Index;
use crate::table::partition::{Partition, PartitionBuilder};
use crate::table::properties::Properties;
use crate::table::sum::KeyCountSum;
use crate::table::tombstones::TableTombstones;
use crate::table::top_index::{TopIndex, TopIndexBuilder};
use crate::table::walk::BlockCursor;
use crate::tombstone::{FragmentedTombstones, RangeTombstone};
use crate::types::Family;

/// More records than any block here can hold.
const RECORDS_MAX: usize = 100_000;

/// Searches and walks a block both ways.
fn use_block(content: &[u8]) {
    let Ok(block) = Block::new(Arc::<[u8]>::from(content)) else { return };
    for key in [&b""[..], b"key-07", b"zzz"] {
        if let Some(BlockSearch::Record(record)) = block.find(key, 50) {
            let _ = block.stored(&record);
            assert!(block.clone().into_bytes().slice(record.value).len() <= content.len());
        }
    }
    block.existed(9);
    let (mut forward, mut backward) = (BlockCursor::new(), BlockCursor::new());
    if forward.enter_forward(block.clone(), None).is_some() {
        let steps = (0..RECORDS_MAX).take_while(|_| forward.forward() == Some(true)).count();
        assert!(steps < RECORDS_MAX, "the walk never ends");
    }
    if backward.enter_backward(block, None).is_some() {
        let steps = (0..RECORDS_MAX).take_while(|_| backward.backward() == Some(true)).count();
        assert!(steps < RECORDS_MAX, "the walk back never ends");
    }
}

/// Uses a partition of blocks; returns whether it was accepted.
fn use_partition(bytes: &[u8]) -> bool {
    let decode = |has_sums| Partition::decode(bytes, 3, 0..1_000, has_sums);
    let Ok(partition) = decode(false).or_else(|_| decode(true)) else { return false };
    for number in partition.seek(b"key")..partition.blocks().end {
        assert!(partition.block(number).is_some());
        partition.sum(number);
    }
    true
}

/// Unique id of every file here.
const UNIQUE_ID: u128 = 7;
/// Length of the file whose footer is read.
const FILE_BYTES: u64 = 2_000;

/// Decodes a footer whose checksum is right, whatever else is wrong.
fn use_footer(bytes: &[u8]) -> bool {
    let mut sealed = bytes.to_vec();
    let covered = FOOTER_BYTES - 16;
    let offset = FILE_BYTES - FOOTER_BYTES as u64;
    let sum = checksum::at(UNIQUE_ID, offset, sealed.get(..covered).unwrap_or_default());
    put(&mut sealed, covered, sum);
    Footer::decode(&sealed, FILE_BYTES, UNIQUE_ID).is_ok()
}

/// Decodes a stored block whose checksum is right.
fn use_stored_block(bytes: &[u8]) -> bool {
    let mut sealed = bytes.to_vec();
    let covered = sealed.len().saturating_sub(8);
    let sum = checksum::at(UNIQUE_ID, 40, sealed.get(..covered).unwrap_or_default());
    put(&mut sealed, covered, sum);
    load_block(&sealed, UNIQUE_ID, 40, &mut Vec::new()).is_ok()
}

/// The decoders of a table by name; each returns whether it accepted the bytes.
pub(crate) const TARGETS: [Target; 10] = [
    ("block", |bytes| {
        use_block(bytes);
        Block::new(bytes).is_ok()
    }),
    ("filter", |bytes| Filter::decode(bytes).map(|filter| filter.may_contain(7)).is_ok()),
    ("index", |bytes| [false, true].iter().any(|s| Index::decode(bytes, 0..1_000, *s).is_ok())),
    ("top", |bytes| [false, true].iter().any(|s| TopIndex::decode(bytes, 1_400, *s).is_ok())),
    ("properties", |bytes| Properties::decode(bytes).is_ok()),
    ("footer", use_footer),
    ("stored_block", use_stored_block),
    ("tombstones", |bytes| {
        TableTombstones::decode(bytes).map(|found| found.bounds().unwrap()).is_ok()
    }),
    ("blob_reference", |bytes| BlobRef::decode(bytes).is_some()),
    ("partition", use_partition),
];

fn use_all(bytes: &[u8]) {
    for (_, target) in TARGETS {
        target(bytes);
    }
    let _ = Edit::decode(bytes);
}

fn a_block() -> Vec<u8> {
    let mut builder = BlockBuilder::new(3);
    for n in 0..20u32 {
        let key = format!("key-{n:02}");
        let value = vec![n as u8; n as usize];
        let handle = BlockHandle { offset: 40, bytes: 70 };
        let value = match n % 3 {
            0 => StoredValue::Tombstone,
            1 => StoredValue::Inline(&value),
            _ => StoredValue::Blob(BlobRef { file: 1, handle, raw: 60, expires_at: None }),
        };
        builder.add(key.as_bytes(), u64::from(n) + 30, n, value);
        builder.set_existed(n % 2 == 0);
    }
    builder.finish().to_vec()
}

fn a_partition_and_top() -> (Vec<u8>, Vec<u8>) {
    let mut builder = PartitionBuilder::default();
    for n in 0..10u32 {
        builder.add_key(u64::from(n) << 40);
        let handle = BlockHandle { offset: u64::from(n) * 100, bytes: 100 };
        builder.add_block(
            handle,
            (1, 9),
            Some(KeyCountSum::of(1, 5)),
            format!("key-{n}").as_bytes(),
        );
    }
    let built = builder.finish(10).unwrap();
    let mut top_index = TopIndexBuilder::default();
    top_index.push(&built, BlockHandle { offset: 1_000, bytes: 400 }, 1_000);
    (built.content.clone(), top_index.encode())
}

fn some_tombstones() -> TableTombstones {
    let fragment = |start: &'static str, end: &'static str, seq| {
        let start = start.as_bytes().into();
        let end = end.as_bytes().into();
        RangeTombstone { start, end, seq, ordinal: 3 }
    };
    let data = FragmentedTombstones::of(vec![fragment("a", "k", 5), fragment("c", "z", 9)], 0);
    let lease = FragmentedTombstones::of(vec![fragment("b", "d", 7)], 0);
    TableTombstones::of(vec![(Family::Data, data), (Family::Lease, lease)])
}

/// Returns valid contents of every kind.
fn contents() -> Vec<Vec<u8>> {
    let (partition, top_index) = a_partition_and_top();
    let mut properties = Properties::default();
    properties.count_blob(3, 70);
    let edit = Edit { is_base: true, removed_blobs: vec![1, 2], ..Edit::default() };
    let tombstones = some_tombstones().encode();
    vec![a_block(), partition, top_index, properties.encode(), edit.encode(), tombstones]
}

#[test]
fn whole_contents_are_read() {
    let (partition, top_index) = a_partition_and_top();
    assert_eq!(Partition::decode(&partition, 3, 0..1_000, true).unwrap().blocks(), 3..13);
    assert_eq!(TopIndex::decode(&top_index, 1_400, true).unwrap().0.blocks(0), (0..10, 0..1_000));
    assert!(TopIndex::decode(&top_index, 1_401, true).is_err(), "a gap behind the partitions");
    assert!(Partition::decode(&partition, 3, 0..999, true).is_err(), "a gap behind the blocks");
    let tombstones = some_tombstones();
    assert_eq!(TableTombstones::decode(&tombstones.encode()), Ok(tombstones));
    let block = Block::new(a_block()).unwrap();
    assert!(
        matches!(block.find(b"key-04", 50), Some(BlockSearch::Record(record)) if record.seq == 34)
    );
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        cases: 2_000,
        ..ProptestConfig::default()
    })]

    #[test]
    fn any_bytes_are_refused_or_read_without_harm(
        bytes in prop::collection::vec(any::<u8>(), 0..300),
    ) {
        use_all(&bytes);
    }

    #[test]
    fn contents_with_any_bytes_changed_are_refused_or_read_without_harm(
        which in 0..6usize,
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
        cut in any::<Option<prop::sample::Index>>(),
    ) {
        let mut bytes = contents().swap_remove(which);
        for (at, byte) in changes {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        if let Some(cut) = cut {
            bytes.truncate(cut.index(bytes.len()));
        }
        use_all(&bytes);
    }
}
