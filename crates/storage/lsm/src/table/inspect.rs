//! Reads every part of a table file for `holdfast inspect`, and finds parts that contradict each
//! other.
//!
//! A *partition* is the index and filter of some data blocks. *Sums* are stored for each block and
//! partition, so that keys can be counted without reading them. The *outline* is a compact list of
//! the newest record of each key, for listing keys.
//!
//! A family's *section* is its blocks and partitions, and the *properties* are the table's
//! statistics. A *family* is a column family, and `Family::Data` has the clients' keys.
//!
//! Owns: the walk over all parts, the comparison of records with indexes, filters, sums, the
//! outline and properties.
//! Invariants:
//! * Nothing is written, and damage ends only the part it is in.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_env::{Disk, File, OpenMode};

use crate::error::{Error, Result};
use crate::inspect::{
    InspectedFamily, InspectedRecord, InspectedTable, InspectedValue, Problem, Section,
};
use crate::table::block::{Block, StoredValue};
use crate::table::filter::key_hash;
use crate::table::format::{BlockHandle, FOOTER_BYTES, Footer};
use crate::table::inspect_summary::{OutlineDigest, RecomputedSummary};
use crate::table::missing_is_corrupt;
use crate::table::partition::Partition;
use crate::table::parts::{self, TableMetadata, load_partition, read_block};
use crate::table::properties::FamilyProperties;
use crate::table::sum::KeyCountSum;
use crate::table::walk::BlockCursor;
use crate::table::writer::FileDescriptor;
use crate::types::Family;

/// Receives records; returns whether it wants more.
pub(crate) type Visit<'a> = &'a mut dyn FnMut(InspectedRecord) -> bool;

/// Reads the table at `path`: its metadata and, if `deep`, every data block, whose records go to
/// `visit` until it returns false.
pub(crate) fn inspect(
    disk: &dyn Disk,
    path: &Path,
    deep: bool,
    visit: Visit<'_>,
) -> Result<InspectedTable> {
    let file = disk.open(path, OpenMode::Read).map_err(|e| missing_is_corrupt(e, path, "open"))?;
    let bytes = file.len().map_err(|e| Error::io("measure", path, e))?;
    let mut walk = Inspector {
        file: file.as_ref(),
        path,
        descriptor: FileDescriptor { number: 0, bytes, unique_id: 0, checksum: 0 },
        found: InspectedTable { bytes, ..InspectedTable::default() },
        is_wanted: true,
    };
    match walk.open() {
        Ok(metadata) => walk.check_sections(&metadata, deep, visit),
        Err(error) => walk.record_problem(error)?,
    }
    Ok(walk.found)
}

struct Inspector<'a> {
    file: &'a dyn File,
    path: &'a Path,
    descriptor: FileDescriptor,
    found: InspectedTable,
    /// Whether the visitor wants more records.
    is_wanted: bool,
}

/// Counts of one family, to be compared with its properties.
#[derive(Default)]
struct FamilyCounts {
    records: u64,
    tombstones: u64,
    /// The key and sequence number of the previous record.
    last: Option<(Bytes, u64)>,
    /// The sums and outline recomputed from the records. Set for the client data of a table with
    /// sums.
    recomputed: Option<RecomputedSummary>,
}

impl Inspector<'_> {
    /// Reads everything but partitions and data. The unique id, which seeds the checksums, is taken
    /// from the file itself.
    fn open(&mut self) -> Result<TableMetadata> {
        let Some(offset) = self.found.bytes.checked_sub(FOOTER_BYTES as u64) else {
            return Err(Error::corrupt(self.path, 0, "file is truncated"));
        };
        let mut footer = [0; FOOTER_BYTES];
        self.file
            .read_exact_at(&mut footer, offset)
            .map_err(|e| missing_is_corrupt(e, self.path, "read"))?;
        self.descriptor.unique_id = Footer::read_unique_id(&footer).unwrap_or(0);
        self.found.unique_id = self.descriptor.unique_id;
        TableMetadata::load(self.file, self.path, &self.descriptor)
    }

    /// Records corruption; returns other errors, which end the inspection.
    fn record_problem(&mut self, error: Error) -> Result<()> {
        match error {
            Error::Corrupt { path, offset, what } => {
                self.found.problems.push(Problem { path, offset, what: what.to_owned() });
                Ok(())
            }
            other => Err(other),
        }
    }

    fn report(&mut self, offset: u64, what: impl Into<String>) {
        let path = self.path.to_path_buf();
        let what = what.into();
        self.found.problems.push(Problem { path, offset, what });
    }

    fn section(&mut self, name: &'static str, handle: BlockHandle, is_checked: bool) {
        let offset = handle.offset;
        let bytes = u64::from(handle.bytes);
        self.found.sections.push(Section { name, offset, bytes, is_checked });
    }

    fn check_sections(&mut self, metadata: &TableMetadata, deep: bool, visit: Visit<'_>) {
        self.describe(metadata);
        let Some(sections) = metadata.sections() else {
            self.report(metadata.footer.properties.offset, "blocks of families do not add up");
            return;
        };
        let mut newest = None;
        for section in sections.families.iter().flatten() {
            // Whether this section has sums to check.
            let is_counted =
                metadata.top_index.has_sums() && section.properties.family == Family::Data;
            let mut counts = FamilyCounts {
                recomputed: is_counted.then(RecomputedSummary::default),
                ..<_>::default()
            };
            let mut is_intact = true;
            for partition_number in section.partitions.clone() {
                let partition = self.partition(metadata, partition_number);
                is_intact &= partition.is_some_and(|partition| {
                    self.blocks(&partition, &section.properties, deep, &mut counts, visit)
                });
            }
            if let Some(recomputed) = counts.recomputed.as_ref().filter(|_| is_intact) {
                newest = Some(recomputed.newest.value());
            }
            let expected = &section.properties;
            let same =
                counts.records == expected.records && counts.tombstones == expected.tombstones;
            if deep && is_intact && !same {
                let what =
                    format!("the counts of {:?} differ from its properties", expected.family);
                self.report(metadata.footer.properties.offset, what);
            }
        }
        if let Some(outline) = &sections.outline {
            let found = self.outline(metadata, outline, deep);
            if deep && found.zip(newest).is_some_and(|(found, newest)| found != newest) {
                self.report(metadata.footer.properties.offset, "the outline differs from the data");
            }
        }
        self.found.sections.sort_by_key(|section| section.offset);
    }

    /// Reads a partition, and compares its sums with the one in the top-level index.
    fn partition(
        &mut self,
        metadata: &TableMetadata,
        partition_number: usize,
    ) -> Option<Arc<Partition>> {
        let (handle, _) = metadata.top_index.entry(partition_number)?;
        let loaded = load_partition(
            self.file,
            self.path,
            &self.descriptor,
            &metadata.top_index,
            partition_number,
        );
        let partition =
            loaded.map_err(|error| self.report(handle.offset, error.to_string())).ok()?;
        self.section("partition", handle, true);
        let mut sum = KeyCountSum::default();
        partition.blocks().for_each(|number| sum.add(partition.sum(number)));
        if sum != metadata.top_index.sum(partition_number) {
            self.report(handle.offset, "the sum of a partition differs from those of its blocks");
        }
        Some(partition)
    }

    /// Reads a block of the section called `name`.
    fn block(&mut self, name: &'static str, handle: BlockHandle) -> Option<Block> {
        let decode = |content: &[u8]| <Block>::new(content.into()).map_err(str::to_owned);
        let read = read_block(self.file, self.path, &self.descriptor, handle, decode);
        let block = read.unwrap_or_else(|error| Err(error.to_string()));
        let block = block.map_err(|what| self.report(handle.offset, what)).ok()?;
        self.section(name, handle, true);
        Some(block)
    }

    /// Returns the digest of the records of the outline, if all of them can be read.
    fn outline(
        &mut self,
        metadata: &TableMetadata,
        outline: &parts::Section,
        deep: bool,
    ) -> Option<u64> {
        let (mut digest, mut is_intact) = (OutlineDigest::default(), true);
        for partition_number in outline.partitions.clone() {
            let Some(partition) = self.partition(metadata, partition_number) else {
                is_intact = false;
                continue;
            };
            for (handle, _) in partition.blocks().filter_map(|number| partition.block(number)) {
                if !deep {
                    self.section("outline", handle, false);
                    continue;
                }
                let mut walk = BlockCursor::new();
                let block = self.block("outline", handle);
                is_intact &= block.and_then(|block| walk.enter_forward(block, None)).is_some();
                while walk.forward() == Some(true) {
                    digest.add(&walk);
                }
            }
        }
        is_intact.then(|| digest.value())
    }

    fn describe(&mut self, metadata: &TableMetadata) {
        let footer = &metadata.footer;
        self.section("top", footer.top_index, true);
        if footer.tombstones.bytes > 0 {
            self.section("range tombstones", footer.tombstones, true);
        }
        self.section("properties", footer.properties, true);
        let offset = self.found.bytes - FOOTER_BYTES as u64;
        self.section("footer", BlockHandle { offset, bytes: FOOTER_BYTES as u32 }, true);
        let properties = &metadata.properties;
        self.found.floor = properties.floor;
        self.found.format = footer.version;
        self.found.garbage = properties.garbage;
        self.found.span_epoch = properties.span_epoch;
        self.found.range_tombstones = properties.range_tombstones;
        self.found.blobs = properties.blobs.iter().map(|used| (used.file, used.bytes)).collect();
        self.found.families = properties.families.iter().map(family).collect();
    }

    /// Reads the data blocks of a partition; false if one of them cannot be read whole.
    fn blocks(
        &mut self,
        partition: &Partition,
        expected: &FamilyProperties,
        deep: bool,
        counts: &mut FamilyCounts,
        visit: Visit<'_>,
    ) -> bool {
        let mut is_intact = true;
        for number in partition.blocks() {
            let Some((handle, seqs)) = partition.block(number) else { continue };
            if !deep {
                self.section("data", handle, false);
                continue;
            }
            let Some(block) = self.block("data", handle) else {
                // The next readable record is not the next older one: sums cannot be checked.
                (is_intact, counts.recomputed) = (false, None);
                continue;
            };
            let mut context =
                BlockContext { partition, expected, seqs, offset: handle.offset, counts };
            is_intact &= self.records(block, &mut context, visit);
            let recomputed =
                counts.recomputed.as_mut().map(|recomputed| std::mem::take(&mut recomputed.sum));
            if recomputed.is_some_and(|sum| sum != partition.sum(number)) {
                self.report(handle.offset, "the sum of a block differs from its records");
            }
        }
        is_intact
    }

    fn records(&mut self, block: Block, context: &mut BlockContext<'_>, visit: Visit<'_>) -> bool {
        let mut walk = BlockCursor::new();
        let mut more = walk.enter_forward(block, None).and_then(|()| walk.forward());
        while more == Some(true) {
            let (Some(parsed), Some(stored)) = (walk.record(), walk.stored()) else {
                more = None;
                break;
            };
            let seq = parsed.seq;
            let ordinal = parsed.ordinal;
            if let Some(what) = context.contradiction(walk.key(), seq) {
                self.report(context.offset, what);
            }
            if context.counts.recomputed.as_mut().is_some_and(|recomputed| !recomputed.add(&walk)) {
                self.report(
                    context.offset,
                    "a record contradicts the `existed` bit of the next one",
                );
            }
            context.counts.records += 1;
            context.counts.tombstones += u64::from(stored.is_tombstone());
            let size = (stored.len() as u64).checked_ilog2().map_or(0, |log| log as usize + 1);
            if let Some(count) = self.found.value_sizes.get_mut(size) {
                *count += 1;
            }
            let key = Bytes::copy_from_slice(walk.key());
            context.counts.last = Some((key.clone(), seq));
            if let StoredValue::Blob(at) = stored {
                self.found.references.push((at.file, at.handle.offset, at.handle.bytes, at.raw));
            }
            if self.is_wanted {
                let value = match stored {
                    StoredValue::Tombstone => InspectedValue::Tombstone,
                    StoredValue::Inline(value) => {
                        InspectedValue::Inline(Bytes::copy_from_slice(value))
                    }
                    StoredValue::Blob(at) => InspectedValue::Blob { file: at.file, bytes: at.raw },
                };
                let family = context.expected.family;
                self.is_wanted = visit(InspectedRecord { family, key, seq, ordinal, value });
            }
            more = walk.forward();
        }
        if more.is_none() {
            self.report(context.offset, "block is malformed");
        }
        more.is_some()
    }
}

/// The block of a record, and what index and properties say about its records.
struct BlockContext<'a> {
    partition: &'a Partition,
    expected: &'a FamilyProperties,
    seqs: (u64, u64),
    offset: u64,
    counts: &'a mut FamilyCounts,
}

impl BlockContext<'_> {
    /// Returns how a record contradicts its index, filter, properties or predecessor, if it does.
    fn contradiction(&self, key: &[u8], seq: u64) -> Option<&'static str> {
        let follows = self.counts.last.as_ref().is_none_or(|(last_key, last_seq)| {
            (last_key.as_ref(), std::cmp::Reverse(*last_seq)) < (key, std::cmp::Reverse(seq))
        });
        let expected = self.expected;
        match () {
            () if !follows => Some("records are not in order"),
            () if seq < self.seqs.0 || seq > self.seqs.1 => {
                Some("a sequence number is outside the bounds of its block")
            }
            () if key < expected.key_min.as_ref() || key > expected.key_max.as_ref() => {
                Some("a key is outside the bounds of its family")
            }
            () if !self.partition.filter().may_contain(key_hash(expected.family, key)) => {
                Some("the filter lacks a key of the table")
            }
            () => None,
        }
    }
}

fn family(expected: &FamilyProperties) -> InspectedFamily {
    InspectedFamily {
        family: expected.family,
        blocks: expected.blocks,
        records: expected.records,
        tombstones: expected.tombstones,
        raw_bytes: expected.raw_bytes,
        seqs: (expected.seq_min, expected.seq_max),
        keys: (expected.key_min.clone(), expected.key_max.clone()),
    }
}
