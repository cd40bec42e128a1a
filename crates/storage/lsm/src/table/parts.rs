//! Reads and verifies the parts of a table file: the metadata needed to open it, or single blocks.
//!
//! A *table* is an SSTable of the LSM tree. A *partition* is the index and filter of some data
//! blocks. A *section* is the blocks of one column family, or of the *outline* (the newest record
//! of each client key with only the first bytes of its value, for listing keys quickly).
//!
//! A `FileDescriptor` is the manifest's entry for the file. *Sums* are the counts of keys that
//! newer formats store in the indexes.

use std::cell::RefCell;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use holdfast_env::File;

use crate::error::{Error, Result};
use crate::limits::{BLOCK_BYTES_MAX, TABLE_BYTES_MAX};
use crate::table::fence::{FencePointers, PackedKeys};
use crate::table::format::{
    BlockHandle, FOOTER_BYTES, Footer, VERSION_WITH_SUMS, grow_to, load_block,
};
use crate::table::partition::Partition;
use crate::table::properties::{FamilyProperties, Properties};
use crate::table::tombstones::TableTombstones;
use crate::table::top_index::TopIndex;
use crate::table::writer::FileDescriptor;
use crate::types::Family;

/// The part of a table that belongs to one family, or its outline.
#[derive(Debug)]
pub(super) struct Section {
    /// The numbers of its partitions.
    pub(super) partitions: Range<usize>,
    /// The separators (upper key bounds) of these partitions, packed for binary search.
    pub(super) fence: FencePointers,
    pub(super) blocks: Range<usize>,
    pub(super) properties: FamilyProperties,
}

/// The sections of a table.
#[derive(Debug)]
pub(super) struct Sections {
    pub(super) families: [Option<Section>; Family::COUNT],
    /// Its `properties` are those of the `Data` family. Boxed, because most small tables have none.
    pub(super) outline: Option<Box<Section>>,
}

/// The parts of a table that are read when it is opened.
pub(super) struct TableMetadata {
    descriptor: FileDescriptor,
    pub(super) footer: Footer,
    pub(super) top_index: TopIndex,
    pub(super) tombstones: TableTombstones,
    separators: PackedKeys,
    pub(super) properties: Properties,
}

impl TableMetadata {
    pub(super) fn load(file: &dyn File, path: &Path, descriptor: &FileDescriptor) -> Result<Self> {
        let actual = file.len().map_err(|e| Error::io("measure", path, e))?;
        if actual != descriptor.bytes || actual > TABLE_BYTES_MAX || actual < FOOTER_BYTES as u64 {
            return Err(Error::corrupt(path, actual, "table has the wrong length"));
        }
        let footer_offset = actual - FOOTER_BYTES as u64;
        let mut bytes = [0; FOOTER_BYTES];
        file.read_exact_at(&mut bytes, footer_offset).map_err(|e| Error::io("read", path, e))?;
        let footer = Footer::decode(&bytes, actual, descriptor.unique_id).map_err(|what| {
            let newer = Footer::newer_format_error(path, &bytes, footer_offset);
            newer.unwrap_or_else(|| Error::corrupt(path, footer_offset, what))
        })?;
        let load = |handle| read_block(file, path, descriptor, handle, <[u8]>::to_vec);
        let damaged = |handle: BlockHandle| move |what| Error::corrupt(path, handle.offset, what);
        let has_sums = footer.version >= VERSION_WITH_SUMS;
        let (top_index, separators) =
            TopIndex::decode(&load(footer.top_index)?, footer.top_index.offset, has_sums)
                .map_err(damaged(footer.top_index))?;
        let properties =
            Properties::decode(&load(footer.properties)?).map_err(damaged(footer.properties))?;
        let tombstones = match footer.tombstones.bytes {
            0 => TableTombstones::default(),
            _ => TableTombstones::decode(&load(footer.tombstones)?)
                .map_err(damaged(footer.tombstones))?,
        };
        // The properties count the fragments of range tombstones that the table must have.
        if tombstones.fragments().count() as u64 != properties.range_tombstones {
            let offset = footer.properties.offset;
            return Err(Error::corrupt(path, offset, "range tombstones do not add up"));
        }
        Ok(Self { descriptor: *descriptor, footer, top_index, separators, tombstones, properties })
    }

    /// Reads all partitions, in large pieces.
    pub(super) fn partitions(&self, file: &dyn File, path: &Path) -> Result<Vec<Arc<Partition>>> {
        const READ_BYTES: u64 = 1 << 20;
        let (mut buffer, mut start, mut scratch) = (Vec::new(), 0, Vec::new());
        let mut partitions = Vec::with_capacity(self.top_index.len());
        for (partition_number, handle) in
            (0..self.top_index.len()).filter_map(|p| Some((p, self.top_index.entry(p)?.0)))
        {
            if handle.bytes as usize > BLOCK_BYTES_MAX {
                return Err(Error::corrupt(path, handle.offset, "block is too long"));
            }
            if handle.end() > start + buffer.len() as u64 {
                let end =
                    self.footer.top_index.offset.min(handle.offset + READ_BYTES).max(handle.end());
                start = handle.offset;
                buffer.resize(usize::try_from(end - start).unwrap_or(0), 0);
                file.read_exact_at(&mut buffer, start)
                    .map_err(|e| missing_is_corrupt(e, path, "read"))?;
            }
            let from = usize::try_from(handle.offset - start).unwrap_or(usize::MAX);
            let stored = buffer.get(from..from.saturating_add(handle.bytes as usize));
            let stored = stored.unwrap_or_default();
            let content =
                load_block(stored, self.descriptor.unique_id, handle.offset, &mut scratch)
                    .map_err(|what| Error::corrupt(path, handle.offset, what))?;
            partitions.push(decode_partition(content, path, &self.top_index, partition_number)?);
        }
        Ok(partitions)
    }

    /// Returns the partitions and blocks of each family and of the outline; `None` if the counts
    /// contradict each other.
    pub(super) fn sections(&self) -> Option<Sections> {
        let (mut block, mut partition_number) = (0, 0);
        let mut next = |blocks: u32, properties: &FamilyProperties| {
            let (first_block, first_partition) = (block, partition_number);
            block += blocks as usize;
            while partition_number < self.top_index.len()
                && self.top_index.blocks(partition_number).0.end <= block
            {
                partition_number += 1;
            }
            // A partition never holds blocks of two sections.
            if partition_number == first_partition
                || self.top_index.blocks(partition_number - 1).0.end != block
            {
                return None;
            }
            let partitions = first_partition..partition_number;
            let fence = FencePointers::new(&self.separators, partitions.clone());
            let properties = properties.clone();
            Some(Section { partitions, fence, blocks: first_block..block, properties })
        };
        let mut families = [const { None }; Family::COUNT];
        for properties in &self.properties.families {
            *families.get_mut(properties.family.index())? =
                Some(next(properties.blocks, properties)?);
        }
        let data = self.properties.families.first().filter(|f| f.family == Family::Data);
        let outline = match self.properties.outline_blocks {
            0 => None,
            blocks => Some(Box::new(next(blocks, data?)?)),
        };
        (partition_number == self.top_index.len()).then_some(Sections { families, outline })
    }
}

pub(super) fn load_partition(
    file: &dyn File,
    path: &Path,
    descriptor: &FileDescriptor,
    top_index: &TopIndex,
    partition_number: usize,
) -> Result<Arc<Partition>> {
    let Some((handle, _)) = top_index.entry(partition_number) else {
        return Err(Error::corrupt(path, 0, "table has no such partition"));
    };
    read_block(file, path, descriptor, handle, |content| {
        decode_partition(content, path, top_index, partition_number)
    })?
}

fn decode_partition(
    content: &[u8],
    path: &Path,
    top_index: &TopIndex,
    partition_number: usize,
) -> Result<Arc<Partition>> {
    let offset = top_index.entry(partition_number).map_or(0, |(handle, _)| handle.offset);
    let (blocks, data) = top_index.blocks(partition_number);
    match Partition::decode(content, blocks.start, data, top_index.has_sums()) {
        Ok(partition) if partition.blocks() == blocks => Ok(Arc::new(partition)),
        Ok(_) => Err(Error::corrupt(path, offset, "partition has the wrong blocks")),
        Err(what) => Err(Error::corrupt(path, offset, what)),
    }
}

/// Buffers for a block on its way from the disk, kept by every thread that reads: fresh memory for
/// each block would cost more than its checksum.
#[derive(Default)]
struct Scratch {
    stored: Vec<u8>,
    raw: Vec<u8>,
}

/// Buffers longer than this are not kept.
const SCRATCH_BYTES_MAX: usize = 256 << 10;

thread_local! {
    static SCRATCH: RefCell<Scratch> = RefCell::default();
}

/// Reads and verifies a block; returns what `take` makes of its content.
pub(crate) fn read_block<T>(
    file: &dyn File,
    path: &Path,
    descriptor: &FileDescriptor,
    handle: BlockHandle,
    take: impl FnOnce(&[u8]) -> T,
) -> Result<T> {
    if handle.bytes as usize > BLOCK_BYTES_MAX {
        return Err(Error::corrupt(path, handle.offset, "block is too long"));
    }
    with_scratch(handle.bytes as usize, |stored, raw| {
        file.read_exact_at(stored, handle.offset)
            .map_err(|e| missing_is_corrupt(e, path, "read"))?;
        let content = load_block(stored, descriptor.unique_id, handle.offset, raw)
            .map_err(|what| Error::corrupt(path, handle.offset, what))?;
        Ok(take(content))
    })
}

/// Runs `read` with the buffers of this thread: `bytes` for stored blocks, which are not cleared,
/// and one for their content.
pub(super) fn with_scratch<T>(bytes: usize, read: impl FnOnce(&mut [u8], &mut Vec<u8>) -> T) -> T {
    let mut scratch = SCRATCH.take();
    let result = read(grow_to(&mut scratch.stored, bytes), &mut scratch.raw);
    if scratch.stored.len().max(scratch.raw.len()) <= SCRATCH_BYTES_MAX {
        SCRATCH.set(scratch);
    }
    result
}

/// Converts an I/O error: a file that the manifest lists is corrupt if it is missing or too short,
/// or if the file system finds it damaged.
pub(crate) fn missing_is_corrupt(
    error: std::io::Error,
    path: &Path,
    action: &'static str,
) -> Error {
    match error.kind() {
        std::io::ErrorKind::NotFound => Error::corrupt(path, 0, "file is missing"),
        std::io::ErrorKind::UnexpectedEof => Error::corrupt(path, 0, "file is truncated"),
        _ if is_damage(&error) => Error::corrupt(path, 0, "the file system reports corruption"),
        _ => Error::io(action, path, error),
    }
}

/// Whether `error` is how ext4 and XFS report a wrong checksum or structure of their own.
fn is_damage(error: &std::io::Error) -> bool {
    const EBADMSG: i32 = 74;
    const EUCLEAN: i32 = 117;
    cfg!(target_os = "linux") && matches!(error.raw_os_error(), Some(EBADMSG | EUCLEAN))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn damage_that_the_file_system_finds_is_corruption() {
        let converted = |number| {
            missing_is_corrupt(std::io::Error::from_raw_os_error(number), Path::new("a"), "read")
        };
        // EBADMSG and EUCLEAN.
        assert!([74, 117].into_iter().all(|number| converted(number).is_corruption()));
        // EIO, ENOMEM and EMFILE.
        assert!(![5, 12, 24].into_iter().any(|number| converted(number).is_corruption()));
    }
}
