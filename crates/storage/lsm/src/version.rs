//! A version of the tree: its tables at one moment. It never changes; a flush or compaction
//! installs a new one.
//!
//! Invariants:
//! * Level 0 is ordered newest first and may overlap; below it tables are sorted and disjoint.
//! * For any key, a level nearer to level 0 never holds an older record than a deeper level, nor a
//!   range tombstone over the key that is older than such a record.
//! * `floor`, the oldest readable revision, is the highest that any table was ever written with. It
//!   is at most the revision of `point`: a read of the newest state is always possible.
//!
//! An `Edit` is a record of the manifest, which adds and removes files. A *base* is an edit that
//! lists all files. *Blob files* hold large values. A *generation* is one directory of the tree,
//! and is replaced when a Raft snapshot is installed.

use std::sync::Arc;

use bytes::Bytes;

use crate::blob_map::BlobMap;
use crate::error::{Error, Result};
use crate::generation::Generation;
use crate::limits::LEVELS;
use crate::manifest::{Edit, LeveledTable};
use crate::read::{Direction, KeyRange, Source};
use crate::table::{
    FamilyProperties, KeyPosition, LevelMap, LevelSource, Lookup, ReadMode, SeqRange, Table,
    TableSource, key_hash,
};
use crate::tombstone::RangeTombstone;
use crate::types::{Family, ReadPoint};

/// The tables, blob files and read point of the tree at one moment.
pub(crate) struct Version {
    /// The directory of these files, with its manifest.
    pub(crate) generation: Arc<Generation>,
    /// Counts the versions of the generation.
    number: u64,
    levels: [Arc<[Arc<Table>]>; LEVELS],
    /// The sorted levels that have tables, each with the map from keys to tables. Most levels are
    /// empty, and a node has such a list for every shard.
    sorted: Box<[(usize, LevelMap)]>,
    /// Bytes of each level.
    level_bytes: [u64; LEVELS],
    blobs: Arc<BlobMap>,
    /// The tables that have range tombstones: there are hardly any, and every scan needs them.
    with_range_tombstones: Box<[Arc<Table>]>,
    /// The durable read point: the revision and log index up to which everything is in the tables.
    pub(crate) point: ReadPoint,
    pub(crate) floor: u64,
}

impl Version {
    /// Creates the version that `base` describes; `tables` are its tables, opened, in the
    /// same order.
    pub(crate) fn new(
        generation: Arc<Generation>,
        base: &Edit,
        tables: Vec<Arc<Table>>,
    ) -> Result<Self> {
        let mut levels = [const { Vec::new() }; LEVELS];
        for (LeveledTable { level, .. }, table) in base.added.iter().zip(tables) {
            if let Some(level) = levels.get_mut(*level) {
                level.push(table);
            }
        }
        let dir = generation.dir().to_path_buf();
        let blobs = BlobMap::of(levels.iter().flatten());
        let version = Self::of(generation, 0, levels, base, Arc::new(blobs));
        if !version.is_sound() {
            return Err(Error::corrupt(&dir, 0, "tables of a level overlap"));
        }
        Ok(version)
    }

    /// Returns the version after `edit`; `added` are the tables it adds, opened.
    pub(crate) fn after(&self, edit: &Edit, added: &[Arc<Table>]) -> Self {
        let mut levels = self.levels.each_ref().map(|level| level.to_vec());
        let is_removed = |t: &mut Arc<Table>| edit.removed.contains(&t.number());
        let removed: Vec<_> =
            levels.iter_mut().flat_map(|level| level.extract_if(.., is_removed)).collect();
        assert_eq!(removed.len(), edit.removed.len(), "an edit removes only tables that are there");
        for (LeveledTable { level, .. }, table) in edit.added.iter().zip(added) {
            levels[*level].push(table.clone());
        }
        let generation = self.generation.clone();
        let mut blobs = self.blobs.clone();
        if removed.iter().chain(added).any(|table| !table.blobs().is_empty()) {
            let blobs = Arc::make_mut(&mut blobs);
            added.iter().for_each(|table| blobs.add(table));
            removed.iter().for_each(|table| blobs.remove(table));
        }
        let version = Self::of(generation, self.number + 1, levels, edit, blobs);
        let is_twice = |pair: &[Arc<Table>]| matches!(pair, [a, b] if a.number() == b.number());
        assert!(!version.levels[0].windows(2).any(is_twice), "an edit names no table twice");
        assert!(version.is_sound(), "an edit keeps levels disjoint and the newest state readable");
        version
    }

    fn of(
        generation: Arc<Generation>,
        number: u64,
        levels: [Vec<Arc<Table>>; LEVELS],
        edit: &Edit,
        blobs: Arc<BlobMap>,
    ) -> Self {
        let levels = sorted(levels);
        let level_bytes = levels.each_ref().map(|level| level.iter().map(|t| t.bytes()).sum());
        let point = edit.point;
        let floor = edit.floor;
        let sorted = levels.iter().enumerate().skip(1).filter(|(_, level)| !level.is_empty());
        let sorted = sorted.map(|(number, level)| (number, LevelMap::new(level))).collect();
        let tables = levels.iter().flat_map(|level| level.iter());
        let with_range_tombstones =
            tables.filter(|t| t.properties().range_tombstones > 0).cloned().collect();
        Self {
            generation,
            number,
            levels,
            sorted,
            level_bytes,
            blobs,
            with_range_tombstones,
            point,
            floor,
        }
    }

    /// Whether the tables of each sorted level are disjoint, and the newest state can be read.
    fn is_sound(&self) -> bool {
        let disjoint = |level: &Arc<[Arc<Table>]>| {
            level.windows(2).all(|pair| match pair {
                [a, b] => a.largest() < b.smallest(),
                _ => true,
            })
        };
        self.levels[1..].iter().all(disjoint) && self.floor <= self.point.revision.0
    }

    /// Returns this version as the first record of a manifest.
    pub(crate) fn to_base(&self) -> Edit {
        let leveled = |(level, tables): (usize, &Arc<[Arc<Table>]>)| {
            tables.iter().map(move |t| LeveledTable { level, table: *t.descriptor() }).collect()
        };
        Edit {
            is_base: true,
            point: self.point,
            floor: self.floor,
            next_file: self.generation.next_file(),
            removed: Vec::new(),
            removed_blobs: Vec::new(),
            added_blobs: self.blobs.iter().map(|b| *b.file.descriptor()).collect(),
            added: self.levels.iter().enumerate().flat_map(|l| -> Vec<_> { leveled(l) }).collect(),
        }
    }

    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    pub(crate) fn level(&self, level: usize) -> &[Arc<Table>] {
        self.levels.get(level).map_or(&[], |tables| tables)
    }

    pub(crate) fn level_bytes(&self, level: usize) -> u64 {
        self.level_bytes.get(level).copied().unwrap_or(0)
    }

    /// Returns the bytes of all tables.
    pub(crate) fn bytes(&self) -> u64 {
        self.level_bytes.iter().sum()
    }

    /// Returns the bytes of all tables and of the large values that they refer to.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.bytes() + self.blobs.live_bytes()
    }

    pub(crate) fn tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.levels.iter().flat_map(|level| level.iter())
    }

    /// The blob files its tables refer to.
    pub(crate) fn blobs(&self) -> &BlobMap {
        &self.blobs
    }

    /// Returns the average length of a data record, key and value before compression; 0
    /// without data.
    pub(crate) fn record_bytes(&self) -> u64 {
        let data = self.tables().filter_map(|t| t.family(Family::Data));
        let (raw, records) =
            data.fold((0, 0), |(raw, records), f| (raw + f.raw_bytes, records + f.records));
        raw / records.max(1)
    }

    /// Returns the newest record of `key` with a sequence number of at most `seq_max`.
    pub(crate) fn get(
        &self,
        family: Family,
        key: &[u8],
        hash: u64,
        seq_max: u64,
        mode: ReadMode,
    ) -> Result<Lookup> {
        for table in self.levels[0].iter().filter(|t| t.may_have_record_or_tombstone(family, key)) {
            let position = table.locate_key(family, key, hash);
            match get_unhidden(position, family, key, hash, seq_max, mode)? {
                Lookup::Absent => {}
                decided => return Ok(decided),
            }
        }
        let mut positions = [None; LEVELS];
        for (position, level) in positions.iter_mut().zip(&self.sorted) {
            *position = self.table_of(level, family, key).map(|t| t.locate_key(family, key, hash));
        }
        for position in positions.into_iter().flatten() {
            match get_unhidden(position, family, key, hash, seq_max, mode)? {
                Lookup::Absent => {}
                decided => return Ok(decided),
            }
        }
        Ok(Lookup::Absent)
    }

    /// Iterates over the range tombstones of `family` in all tables.
    pub(crate) fn range_tombstones(&self, family: Family) -> impl Iterator<Item = &RangeTombstone> {
        self.with_range_tombstones
            .iter()
            .filter_map(move |t| t.tombstones(family))
            .flat_map(|f| f.fragments())
    }

    /// Whether any table has a range tombstone over data.
    pub(crate) fn has_data_range_tombstones(&self) -> bool {
        self.range_tombstones(Family::Data).next().is_some()
    }

    /// Adds streams like [`TableSource::newest`] of all tables over `range` to `out`, newest first.
    pub(crate) fn newest_sources(
        &self,
        range: &KeyRange,
        seq_max: u64,
        out: &mut Vec<Source>,
    ) -> Result<()> {
        let may_match = |f: &FamilyProperties| range.touches(f) && f.seq_min <= seq_max;
        for table in self.levels[0].iter().filter(|t| t.family(Family::Data).is_some_and(may_match))
        {
            out.push(Source::Table(TableSource::newest(table.clone(), range, seq_max)?));
        }
        for level in self.levels[1..].iter().filter(|level| !level.is_empty()) {
            out.push(Source::Level(LevelSource::newest(level, range, seq_max)?));
        }
        Ok(())
    }

    /// Adds streams of all tables over `range` to `out`, newest first.
    pub(crate) fn sources(
        &self,
        family: Family,
        range: &KeyRange,
        direction: Direction,
        seqs: SeqRange,
        out: &mut Vec<Source>,
    ) -> Result<()> {
        for table in self.levels[0].iter() {
            let may_match =
                |f: &FamilyProperties| range.touches(f) && seqs.overlaps(f.seq_min, f.seq_max);
            if table.family(family).is_some_and(may_match) {
                let table = table.clone();
                let source = TableSource::new(table, family, range, direction, seqs)?;
                out.push(Source::Table(source));
            }
        }
        for level in self.levels[1..].iter().filter(|level| !level.is_empty()) {
            let source = LevelSource::new(level, family, range, direction, seqs)?;
            out.push(Source::Level(source));
        }
        Ok(())
    }

    /// Adds streams of the records of `family` with these sequence numbers to `out`, newest tables
    /// first, bypassing the cache.
    pub(crate) fn sources_once(
        &self,
        family: Family,
        seqs: SeqRange,
        out: &mut Vec<Source>,
    ) -> Result<()> {
        let may_match = |f: &FamilyProperties| seqs.overlaps(f.seq_min, f.seq_max);
        for table in self.levels[0].iter().filter(|t| t.family(family).is_some_and(may_match)) {
            out.push(Source::Table(TableSource::once(table.clone(), family, seqs)?));
        }
        for level in self.levels[1..].iter().filter(|level| !level.is_empty()) {
            out.push(Source::Level(LevelSource::once(level, family, seqs)?));
        }
        Ok(())
    }

    /// Adds streams of the data blocks that may have records of `range` in `seqs` to `out`, newest
    /// tables first, bypassing the cache.
    pub(crate) fn block_sources(
        &self,
        range: &KeyRange,
        direction: Direction,
        seqs: SeqRange,
        out: &mut Vec<Source>,
    ) -> Result<()> {
        let may_match =
            |f: &FamilyProperties| range.touches(f) && seqs.overlaps(f.seq_min, f.seq_max);
        for table in self.levels[0].iter().filter(|t| t.family(Family::Data).is_some_and(may_match))
        {
            out.push(Source::Table(TableSource::blocks(table.clone(), range, direction, seqs)?));
        }
        for level in self.levels[1..].iter().filter(|level| !level.is_empty()) {
            out.push(Source::Level(LevelSource::blocks(level, range, direction, seqs)?));
        }
        Ok(())
    }

    /// Returns the tables of `level` and above that may have a change of a data key, oldest first.
    pub(crate) fn upward_from(
        &self,
        level: usize,
        key: &[u8],
    ) -> impl Iterator<Item = &Arc<Table>> {
        let sorted = self.sorted.iter().rev().filter(move |(number, _)| *number <= level);
        let sorted = sorted.filter_map(move |level| self.table_of(level, Family::Data, key));
        sorted.chain(self.levels[0].iter().rev())
    }

    /// Whether a table below `level` may hold `key`.
    pub(crate) fn has_below(&self, level: usize, family: Family, key: &[u8]) -> bool {
        let below = self.sorted.iter().filter(|(number, _)| *number > level);
        let mut tables = below.filter_map(|level| self.table_of(level, family, key));
        tables.any(|table| table.may_hold(family, key))
    }

    /// Whether the newest record of a data key below `level` has a value. Waits for the disk.
    pub(crate) fn is_live_below(&self, level: usize, key: &[u8]) -> Result<bool> {
        let hash = key_hash(Family::Data, key);
        let mode = ReadMode::SkipBlobs(|_, _| Bytes::new());
        let below = self.sorted.iter().filter(|(number, _)| *number > level);
        for table in below.filter_map(|level| self.table_of(level, Family::Data, key)) {
            let position = table.locate_key(Family::Data, key, hash);
            if let Lookup::Found(record) = position.get(key, hash, u64::MAX, mode)? {
                return Ok(record.is_some());
            }
        }
        Ok(false)
    }

    /// Returns the only table of a sorted level that can hold `key`, or the next one of its family.
    #[inline]
    fn table_of(
        &self,
        (level, map): &(usize, LevelMap),
        family: Family,
        key: &[u8],
    ) -> Option<&Arc<Table>> {
        self.levels.get(*level)?.get(map.table_of(family, key)?)
    }

    /// Whether a table below `level` may hold a key from `start` up to `end`.
    pub(crate) fn has_any_below(
        &self,
        level: usize,
        family: Family,
        start: &[u8],
        end: &[u8],
    ) -> bool {
        let holds = |table: &Arc<Table>| {
            let overlaps = |f: &FamilyProperties| *start <= *f.key_max && *f.key_min < *end;
            table.family(family).is_some_and(overlaps)
        };
        self.levels.iter().skip(level + 1).any(|tables| tables.iter().any(holds))
    }
}

/// Looks up `key` in a table and applies the table's range tombstones.
#[inline]
fn get_unhidden(
    position: KeyPosition<'_>,
    family: Family,
    key: &[u8],
    hash: u64,
    seq_max: u64,
    mode: ReadMode,
) -> Result<Lookup> {
    let range_tombstones = position.table().tombstones(family);
    let Some(hidden_at) = range_tombstones.and_then(|t| t.covering(key, seq_max)) else {
        return position.get(key, hash, seq_max, mode);
    };
    // Everything further down is older than the tombstone.
    Ok(match position.get(key, hash, seq_max, mode)? {
        Lookup::Found(Some(record)) if (record.seq, record.ordinal) < hidden_at => {
            Lookup::Found(None)
        }
        Lookup::Absent => Lookup::Found(None),
        decided => decided,
    })
}

fn sorted(mut levels: [Vec<Arc<Table>>; LEVELS]) -> [Arc<[Arc<Table>]>; LEVELS] {
    for (number, level) in levels.iter_mut().enumerate() {
        if number == 0 {
            level.sort_by_key(|t| std::cmp::Reverse(t.number()));
        } else {
            level.sort_by(|a, b| a.smallest().cmp(b.smallest()));
        }
    }
    levels.map(Arc::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_has_room_for_the_maps_of_its_own_levels_only() {
        assert!(size_of::<Version>() < size_of::<LevelMap>(), "{} bytes", size_of::<Version>());
    }
}
