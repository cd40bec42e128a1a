//! Picks the compactions that drop foreign records after a range (shard) has split into two halves.
//!
//! Both halves begin with hard links to the same files. A record is *foreign* if its key belongs to
//! the other half. The range's *span* is its share of the keys, and its *epoch* increases when the
//! span changes. Each file records the epoch in which it was written, so a file of an older epoch
//! may have foreign records.
//!
//! These *rewrites* run when nothing else is due, one at a time, and each frees its input before
//! the next one begins. The space of a shared file is free once both halves have rewritten it, so
//! at worst the disk holds the original files and the rewritten ones of both halves.
//!
//! Level 0 is merged down, and other tables are rewritten in their level. The remaining values of
//! older blob files (files of large values) move to new ones, about 256 MiB per compaction. A file
//! that is no longer shared is freed in steps of 512 KiB. Rewrites are rate-limited. A job stops
//! waiting for that limit after two flushes on its node, because other compactions may need its
//! worker by then.
//!
//! `Picker` holds the inputs of one choice, and a `Plan` describes the chosen compaction.

use crate::blob_map::UsedBlob;
use crate::early::is_level0_due;
use crate::jobs::pick::{Picker, Plan, rank_blobs};
use crate::span::{FIRST_EPOCH, splits_between};
use crate::table::Table;
use crate::types::Family;

impl Picker<'_> {
    /// Plans to rewrite a table that is foreign, or that refers to a foreign blob file.
    pub(super) fn foreign(mut self) -> Option<Plan> {
        let epoch = self.epoch();
        if epoch == 0 || self.must_yield() {
            return None;
        }
        // A compaction moves the remaining values out of `dead_blobs`, so foreign blob files are
        // put there. Other compactions do not move these values, because that would take them too
        // long.
        let is_foreign = |used: &&UsedBlob| splits_between(used.file.span_epoch(), epoch) > 0;
        let blobs = self.version.blobs().iter().filter(is_foreign).collect();
        self.dead_blobs = rank_blobs(self.version, self.options, blobs);
        // Level 0 goes first, because its merge also rewrites tables of the next level.
        let is_level0_foreign = self.version.level(0).iter().any(|t| self.is_foreign(t));
        let plan = is_level0_foreign.then(|| self.level0()).flatten();
        let plan = plan
            .or_else(|| self.rewrite_where(|t| self.is_foreign(t)))
            .or_else(|| self.rewrite_where(|t| self.refers_to_dead(t)))?;
        Some(Plan { is_split_rewrite: true, ..plan })
    }

    /// Whether the table was written before the span changed last. If that change was no split, the
    /// table has no foreign records. It is still rewritten if it has client data, because stored
    /// key counts are used only from tables of the current epoch.
    pub(super) fn is_foreign(&self, table: &Table) -> bool {
        let (written, epoch) = (table.properties().span_epoch, self.epoch());
        splits_between(written, epoch) > 0
            || written < epoch && table.family(Family::Data).is_some()
    }

    /// Whether a rewrite is running already, or level 0 waits for tables that other compactions
    /// use. One rewrite after another would keep it waiting, and cause a write stall.
    fn must_yield(&self) -> bool {
        let running = &self.scheduler.compactions;
        let is_level0_waiting =
            || !self.scheduler.is_compacting_level0 && is_level0_due(self.version, self.options);
        running.iter().any(|compaction| compaction.plan.is_split_rewrite)
            || !running.is_empty() && is_level0_waiting()
    }

    /// Returns the epoch of the span, or 0 if there is none.
    fn epoch(&self) -> u64 {
        let epoch = self.span.as_ref().map_or(0, |span| span.epoch);
        // `defect!` is true only if a test enables this seeded bug: the new half of a split forgets
        // its epoch. That half installs its files like a snapshot, so its generation (directory
        // number) is above 1.
        if holdfast_env::defect!(CHILD_EPOCH_RESTARTS) && self.version.generation.number() > 1 {
            return epoch.min(FIRST_EPOCH);
        }
        epoch
    }
}
