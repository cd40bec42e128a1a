//! The output of a flush or compaction: tables and blob files, split at a target size, and deleted
//! if the job fails.
//!
//! Tables of format 3 have two *summaries*:
//! * *Sums* count keys without a scan. A bit in each record says whether its key `existed` before,
//!   so the record adds 1 if it creates the key, and −1 if it deletes it (`table/sum.rs`).
//! * The *outline* speeds up listing. It has the newest record of each key with only the *head*,
//!   the first bytes, of its value (`table/outline.rs`).
//!
//! A flush adds its data to the block cache if the memtable was read, and always adds the records
//! of leases, locks, sessions and expiry. A compaction replaces cached blocks with its output, but
//! for user data only if the input table was read. Neither adds blocks with only old versions.
//!
//! A *family* is a column family, and *blob files* hold large values.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use holdfast_env::Disk;

use crate::blob::{BlobFile, BlobWriter};
use crate::budget::SplitRewriteStart;
use crate::error::{Error, Result};
use crate::file_writer::Throttle;
use crate::generation::Generation;
use crate::options::{Compression, ExpiresAt};
use crate::table::{
    FRAGMENTS_MAX, FileDescriptor, IndexLoading, StoredValue, Table, TableFile, TableWriter,
    WriteSettings, WriterOptions,
};
use crate::tombstone::{FragmentedTombstones, RangeTombstone, Stamp, successor};
use crate::tree::Tree;
use crate::types::Family;
use crate::version::Version;

/// Files that no manifest lists yet: deleted when they are dropped, unless they are kept.
pub(crate) struct NewFiles {
    disk: Arc<dyn Disk>,
    paths: Vec<PathBuf>,
    is_kept: bool,
}

impl NewFiles {
    /// Leaves the files on disk; they are deleted when the engine is next opened.
    pub(crate) fn keep(&mut self) {
        self.is_kept = true;
    }

    /// Keeps the files if the manifest edit that lists them was committed. After a fatal error the
    /// edit may or may not be on the disk, so the files stay, too.
    pub(crate) fn keep_after(&mut self, outcome: &Result<()>) {
        self.is_kept = outcome.as_ref().err().is_none_or(Error::is_fatal);
    }
}

impl Drop for NewFiles {
    fn drop(&mut self) {
        if self.is_kept {
            return;
        }
        for path in &self.paths {
            // A file that cannot be deleted now is deleted as unreferenced when the engine is next
            // opened.
            let _ = self.disk.remove_file(path);
        }
    }
}

/// The finished files of a job.
pub(crate) struct JobOutput {
    pub(crate) tables: Vec<Arc<Table>>,
    /// Bytes of tables and blob files.
    pub(crate) bytes: u64,
    pub(crate) files: NewFiles,
}

/// Tables being written.
pub(crate) struct Output<'a> {
    /// The LSM tree, with its options and its disk.
    tree: &'a Tree,
    /// The directory in which the files are created.
    generation: &'a Arc<Generation>,
    compression: Compression,
    table_bytes_max: u64,
    level: usize,
    /// The oldest readable revision and the other settings with which the tables are written.
    settings: WriteSettings,
    writer: Option<TableWriter>,
    last_key: Option<(Family, Vec<u8>)>,
    /// The family being written, and those of its range tombstones that no table has yet.
    range_tombstones: Option<(Family, VecDeque<RangeTombstone>)>,
    /// Finished tables, each with the id that its blocks are cached under.
    finished: Vec<(FileDescriptor, u64)>,
    blob_writer: Option<BlobWriter>,
    finished_blobs: Vec<FileDescriptor>,
    /// Blob files that records may keep their references to.
    kept_blobs: Vec<Arc<BlobFile>>,
    /// Free disk space that the job must leave, bytes.
    reserved_bytes: u64,
    /// Set if the job only drops the other half's keys after the engine's shard has split in two.
    /// Such a job has a lower rate limit.
    rewrite: Option<SplitRewriteStart>,
    /// The tree's existing tables, in which unknown `existed` bits are looked up. `None` if the new
    /// tables get no summaries.
    below: Option<Arc<Version>>,
    /// Whether the `existed` bit of the last record has to be looked up, unless an older version of
    /// its key follows.
    is_existed_unknown: bool,
    files: NewFiles,
}

impl<'a> Output<'a> {
    pub(crate) fn new(
        tree: &'a Tree,
        generation: &'a Arc<Generation>,
        level: usize,
        table_bytes_max: u64,
        settings: WriteSettings,
    ) -> Self {
        Self {
            tree,
            generation,
            compression: tree.options.compression[level],
            level,
            table_bytes_max,
            settings,
            writer: None,
            last_key: None,
            range_tombstones: None,
            finished: Vec::new(),
            blob_writer: None,
            finished_blobs: Vec::new(),
            kept_blobs: Vec::new(),
            reserved_bytes: 0,
            rewrite: None,
            below: None,
            is_existed_unknown: false,
            files: NewFiles { disk: tree.context.disk.clone(), paths: Vec::new(), is_kept: false },
        }
    }

    /// Lets records keep their references to these files.
    pub(crate) fn keep_blobs<'b>(&mut self, blobs: impl Iterator<Item = &'b Arc<BlobFile>>) {
        self.kept_blobs.extend(blobs.cloned());
    }

    /// Makes the job fail for lack of space, instead of beginning another file, once less than
    /// `bytes` are free.
    pub(crate) fn reserve_space(&mut self, bytes: u64) {
        self.reserved_bytes = bytes;
    }

    /// Gives the tables sums and outlines. The job must then call [`Output::inherit_existed`] for
    /// each data record that it reads. Bits that no record has are looked up in the deeper levels
    /// of `below`.
    pub(crate) fn summarize(&mut self, below: Arc<Version>) {
        self.below = Some(below);
    }

    /// Whether the next record, which has this data key, needs the head of its value.
    pub(crate) fn wants_head(&self, key: &[u8]) -> bool {
        self.below.is_some()
            && self.tree.options.head_bytes.is_some()
            && self.writer.as_ref().is_none_or(TableWriter::has_outline)
            && self.last_key.as_ref().is_none_or(|(_, last)| last != key)
    }

    /// Gives the last record of `key` the `existed` bit of the data record that the job has just
    /// read. That is the record itself if it `was_added`, and otherwise an older version that is
    /// dropped. The surviving version replaces all dropped ones, so it takes the bit of the oldest.
    #[inline]
    pub(crate) fn inherit_existed(&mut self, key: &[u8], was_added: bool, existed: Option<bool>) {
        let (Some(writer), Some(_)) = (&mut self.writer, &self.below) else { return };
        let is_last = |(_, last): &(Family, Vec<u8>)| last == key;
        // `defect!` is true only if a test enables this seeded bug: the bit is not inherited.
        if was_added
            || self.last_key.as_ref().is_some_and(is_last)
                && !holdfast_env::defect!(SURVIVOR_KEEPS_ITS_BIT)
        {
            writer.set_existed(existed == Some(true));
            self.is_existed_unknown = existed.is_none();
        }
    }

    /// Makes the `existed` bit of the last record final. `older` is the record that follows, if it
    /// has the same key.
    #[inline]
    fn resolve_existed(&mut self, older: Option<StoredValue<'_>>) -> Result<()> {
        if std::mem::take(&mut self.is_existed_unknown)
            && let (Some(writer), Some(below), Some((_, key))) =
                (&mut self.writer, &self.below, &self.last_key)
        {
            writer.set_existed(match older {
                Some(older) => !older.is_tombstone(),
                None => below.is_live_below(self.level, key)?,
            });
        }
        Ok(())
    }

    fn check_free_space(&self) -> Result<()> {
        if self.reserved_bytes == 0 {
            return Ok(());
        }
        let dir = self.generation.dir();
        match self.tree.context.disk.space(dir) {
            Ok(space) if space.available_bytes < self.reserved_bytes => {
                Err(Error::io("write", dir, io::ErrorKind::StorageFull.into()))
            }
            // If the free space is unknown, a failing write will report a full disk.
            _ => Ok(()),
        }
    }

    /// Adds a record. Begins another table if the current one is full, but never between versions
    /// of a key. A large value goes to a blob file. For a value that is already in one, `head` has
    /// at least its head, if that is known.
    pub(crate) fn add(
        &mut self,
        family: Family,
        key: &[u8],
        (seq, ordinal): Stamp,
        value: StoredValue<'_>,
        head: Option<&[u8]>,
    ) -> Result<()> {
        let same_key = self.last_key.as_ref().is_some_and(|(f, k)| *f == family && k == key);
        self.resolve_existed(same_key.then_some(value))?;
        if !same_key && self.is_full() {
            self.split_table()?;
        }
        if !same_key {
            let (last_family, last_key) =
                self.last_key.get_or_insert_with(|| (family, Vec::with_capacity(key.len())));
            *last_family = family;
            last_key.clear();
            last_key.extend_from_slice(key);
        }
        if self.writer.is_none() {
            self.writer = Some(self.begin_table()?);
        }
        let expires = self.expires_at(family, value);
        let value_bytes = value.len();
        let stored = self.separate_value(value, expires)?;
        // The writer is used in place: taking it out and putting it back for every record would
        // copy a kilobyte.
        let Some(writer) = &mut self.writer else { return Ok(()) };
        writer.add(family, key, seq, ordinal, stored)?;
        if writer.has_outline()
            && family == Family::Data
            && !same_key
            && let Some(heads) = self.tree.options.head_bytes
        {
            let head = match value {
                StoredValue::Inline(value) => StoredValue::Inline(heads.of(value)),
                _ => head.map_or(value, |head| StoredValue::Inline(heads.of(head))),
            };
            writer.outline(key, (seq, ordinal), head);
        }
        if let Some(at_ms) = expires {
            writer.count_expiry(at_ms, key.len() + value_bytes);
        }
        Ok(())
    }

    /// Puts the block of the last record into the cache when it is written.
    pub(crate) fn cache_current_block(&mut self) {
        if let Some(writer) = &mut self.writer {
            writer.cache_current_block();
        }
    }

    /// Whether the cache takes another block without evicting one.
    pub(crate) fn has_cache_capacity(&self) -> bool {
        self.tree.context.shared.has_cache_capacity()
    }

    /// Returns when a value expires, if it does.
    fn expires_at(&self, family: Family, value: StoredValue<'_>) -> Option<u64> {
        match (value, self.tree.options.expires_at) {
            (StoredValue::Inline(value), Some(ExpiresAt(of))) if family == Family::Data => {
                of(value)
            }
            (StoredValue::Blob(reference), _) => reference.expires_at,
            _ => None,
        }
    }

    /// Begins `family`, whose records come next, with the range tombstones over them.
    pub(crate) fn begin_family(&mut self, family: Family, range_tombstones: FragmentedTombstones) {
        assert!(self.range_tombstones.is_none(), "families end before others begin");
        self.range_tombstones = Some((family, range_tombstones.into_fragments().into()));
    }

    /// Ends the family. The rest of its range tombstones goes to the last table, and to further
    /// ones if there are many.
    pub(crate) fn end_family(&mut self) -> Result<()> {
        self.resolve_existed(None)?;
        let Some((family, mut remaining)) = self.range_tombstones.take() else { return Ok(()) };
        while !remaining.is_empty() {
            let mut writer = match self.writer.take() {
                Some(writer) => writer,
                None => self.begin_table()?,
            };
            let mut taken = 0;
            while let Some(fragment) = remaining.pop_front() {
                let has_same_bounds =
                    remaining.front().is_some_and(|next| next.start == fragment.start);
                let largest = fragment.largest();
                writer.add_range_tombstone(family, fragment);
                taken += 1;
                // The next table must not begin before this one ends, by its fragments or its
                // records.
                let is_behind_records = |start: &[u8]| {
                    let last_key = self.last_key.as_ref().filter(|(last, _)| *last == family);
                    last_key.is_none_or(|(_, key)| start > &key[..])
                };
                let is_apart = remaining
                    .front()
                    .is_some_and(|next| next.start > largest && is_behind_records(&next.start));
                if taken >= fragments_max() && !has_same_bounds && is_apart {
                    break;
                }
            }
            self.writer = Some(writer);
            if !remaining.is_empty() {
                self.finish_table()?;
            }
        }
        Ok(())
    }

    /// Whether the next key should begin another table.
    fn is_full(&self) -> bool {
        let Some(writer) = &self.writer else { return false };
        let has_many_fragments = || {
            let (Some((family, remaining)), Some((last_family, last_key))) =
                (&self.range_tombstones, &self.last_key)
            else {
                return false;
            };
            let nth = remaining.get(fragments_max());
            family == last_family && nth.is_some_and(|fragment| fragment.start <= *last_key)
        };
        writer.bytes() >= self.table_bytes_max || has_many_fragments()
    }

    /// Ends the table after the last key. Range tombstones are split there, too: a table's bounds
    /// include the keys it hides, and tables of a level must not overlap.
    fn split_table(&mut self) -> Result<()> {
        if let (Some((family, remaining)), Some((last_family, last_key)), Some(writer)) =
            (&mut self.range_tombstones, &self.last_key, &mut self.writer)
            && family == last_family
        {
            let next_key = successor(last_key);
            let mut rest = Vec::new();
            while remaining.front().is_some_and(|fragment| fragment.start < next_key) {
                let Some(fragment) = remaining.pop_front() else { break };
                if fragment.end > next_key {
                    rest.push(RangeTombstone { start: next_key.clone(), ..fragment.clone() });
                }
                let end = fragment.end.clone().min(next_key.clone());
                writer.add_range_tombstone(*family, RangeTombstone { end, ..fragment });
            }
            rest.into_iter().rev().for_each(|fragment| remaining.push_front(fragment));
        }
        self.finish_table()
    }

    /// Writes a large value to a blob file and returns its reference; a short value is returned as
    /// it is.
    fn separate_value<'v>(
        &mut self,
        value: StoredValue<'v>,
        expires: Option<u64>,
    ) -> Result<StoredValue<'v>> {
        let StoredValue::Inline(bytes) = value else { return Ok(value) };
        let options = &self.tree.options;
        if bytes.len() < options.blob_bytes_min {
            return Ok(value);
        }
        if self.blob_writer.as_ref().is_some_and(|w| w.bytes() >= options.blob_file_bytes) {
            self.finish_blob()?;
        }
        let mut writer = match self.blob_writer.take() {
            Some(writer) => writer,
            None => self.begin_blob()?,
        };
        let reference = writer.add(bytes, expires)?;
        self.blob_writer = Some(writer);
        Ok(StoredValue::Blob(reference))
    }

    fn begin_blob(&mut self) -> Result<BlobWriter> {
        self.check_free_space()?;
        let number = self.generation.take_file_number();
        let path = self.generation.blob_path(number);
        self.files.paths.push(path.clone());
        let disk = self.tree.context.disk.as_ref();
        let unique_id = self.tree.entropy.u128();
        let epoch = self.settings.span_epoch;
        BlobWriter::create(disk, &path, number, unique_id, epoch, self.compression, self.throttle())
    }

    fn finish_blob(&mut self) -> Result<()> {
        if let Some(writer) = self.blob_writer.take() {
            self.finished_blobs.push(writer.finish()?);
        }
        Ok(())
    }

    fn begin_table(&mut self) -> Result<TableWriter> {
        self.check_free_space()?;
        let number = self.generation.take_file_number();
        let path = self.generation.table_path(number);
        self.files.paths.push(path.clone());
        let options = &self.tree.options;
        let options = WriterOptions {
            block_bytes: options.block_bytes,
            restart_interval: options.restart_interval,
            bloom_bits_per_key: options.bloom_bits_per_key,
            partition_bytes: options.partition_bytes,
            compression: self.compression,
            has_sums: self.below.is_some(),
        };
        let unique_id = self.tree.entropy.u128();
        let disk = self.tree.context.disk.as_ref();
        TableWriter::create(disk, &path, number, unique_id, options, self.throttle())
    }

    /// Applies the rate limit of rewrites after a split, as a part of the rewrite begun at `start`.
    pub(crate) fn throttle_as_split_rewrite(&mut self, start: SplitRewriteStart) {
        self.rewrite = Some(start);
    }

    pub(crate) fn throttle(&self) -> Throttle {
        let shared = self.tree.context.shared.clone();
        let generation = self.generation.clone();
        Throttle { shared, generation, can_wait: self.settings.can_wait, rewrite: self.rewrite }
    }

    fn finish_table(&mut self) -> Result<()> {
        if let Some(writer) = self.writer.take() {
            let cache_id = writer.cache_id();
            self.finished.push((writer.finish(self.settings)?, cache_id));
        }
        Ok(())
    }

    /// Makes all files and their names durable and opens them.
    pub(crate) fn finish(mut self) -> Result<JobOutput> {
        self.finish_table()?;
        self.finish_blob()?;
        if self.finished.is_empty() {
            return Ok(JobOutput { tables: Vec::new(), bytes: 0, files: self.files });
        }
        let dir = self.generation.dir();
        if !holdfast_env::defect!(SKIP_DIRECTORY_FSYNC) {
            self.tree.context.disk.sync_dir(dir).map_err(|e| Error::fatal_io("sync", dir, e))?;
        }
        let mut blobs = std::mem::take(&mut self.kept_blobs);
        for descriptor in &self.finished_blobs {
            let path = self.generation.blob_path(descriptor.number);
            let blob = BlobFile::open(self.tree.context.clone(), path, *descriptor)?;
            blobs.push(Arc::new(blob));
        }
        let blob = |number| blobs.iter().find(|b| b.number() == number).cloned();
        let open = |(descriptor, cache_id): &(FileDescriptor, u64)| {
            let path = self.generation.table_path(descriptor.number);
            let file = TableFile::new(self.tree.context.clone(), path, *cache_id);
            Table::open(file, *descriptor, self.level, &blob, IndexLoading::Eager).map(Arc::new)
        };
        let tables = self.finished.iter().map(open).collect::<Result<Vec<_>>>()?;
        let all = self.finished.iter().map(|(table, _)| table).chain(&self.finished_blobs);
        let bytes = all.map(|descriptor| descriptor.bytes).sum();
        Ok(JobOutput { tables, bytes, files: self.files })
    }
}

/// Returns the number of range tombstones after which a table ends.
fn fragments_max() -> usize {
    holdfast_env::squeezed!("tombstones of a table", FRAGMENTS_MAX, 2)
}
