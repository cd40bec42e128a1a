//! Recovers an *image*, a copy of a node's disk as a power cut would leave it, in the same way as
//! the node's next start. This shows what is durable without disturbing the running node.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_env::Disk;
use holdfast_env::sim::{SimClock, SimDisk, SimEntropy};
use holdfast_journal::{GroupId, Journal, JournalOptions};
use holdfast_lsm::{Engine, EngineOptions, Shared, SharedOptions};

use super::disks::DATA;

/// Size of each cache of a recovered engine, which is read only once.
const CACHE_BYTES: u64 = 1 << 20;

/// An image whose journal was recovered.
pub(super) struct Image {
    disk: Arc<SimDisk>,
    pub(super) journal: Arc<Journal>,
}

/// Returns the directory of a replica's engine.
pub(super) fn directory_of(group: GroupId) -> PathBuf {
    Path::new(DATA).join("ranges").join(format!("{}-{}", group.range.0, group.replica.0))
}

impl Image {
    /// Recovers the journal on `disk`, which is an image and is changed by that.
    ///
    /// # Errors
    /// A description of the damage: a power cut alone must not cause any.
    pub(super) fn recover(disk: SimDisk, options: &JournalOptions) -> Result<Self, String> {
        disk.set_capacity(None);
        let disk = Arc::new(disk);
        let entropy = Arc::new(SimEntropy::new(0));
        let clock = Arc::new(SimClock::default());
        let directory = Path::new(DATA).join("journal");
        let opened = Journal::open(disk.clone(), entropy, clock, &directory, options.clone());
        let (journal, _, recovery) =
            opened.map_err(|error| format!("the journal does not open: {error}"))?;
        if let Some(group) = recovery.retired.first() {
            return Err(format!("the journal retires {group}"));
        }
        if recovery.lost_end || !recovery.damage.is_empty() {
            return Err(format!("the journal has lost durable records at {:?}", recovery.damage));
        }
        Ok(Self { disk, journal })
    }

    /// Recovers the engine of a replica, and returns the index of the last entry that it has
    /// applied; 0 if there is no engine yet.
    ///
    /// # Errors
    /// A description of the damage.
    pub(super) fn applied(&self, group: GroupId) -> Result<u64, String> {
        let directory = directory_of(group);
        if !self.disk.exists(&directory).unwrap_or(false) {
            return Ok(0);
        }
        let damaged = |error| format!("the engine of {group} is damaged: {error}");
        let shared = Shared::new(SharedOptions {
            cache_bytes: CACHE_BYTES,
            index_bytes: CACHE_BYTES,
            ..SharedOptions::default()
        });
        let engine = Engine::open(
            self.disk.clone(),
            Arc::new(SimEntropy::new(0)),
            &directory,
            Arc::new(shared.expect("these options are valid")),
            Arc::new(|| u64::MAX),
            EngineOptions::default(),
        );
        let engine = engine.map_err(damaged)?;
        engine.scrubber().step(u64::MAX).map_err(damaged)?;
        Ok(engine.durable_point().index.0)
    }

    /// Checks that the engine and the log of a replica fit together. Only a snapshot may take the
    /// engine beyond the end of the log.
    ///
    /// # Errors
    /// A description of the damage or the gap.
    pub(super) fn check_replica(&self, group: GroupId, had_snapshot: bool) -> Result<(), String> {
        let applied = self.applied(group)?;
        let log = self.journal.log_state(group);
        let purged = log.purged.map_or(0, |position| position.index);
        let last = log.last.map_or(0, |position| position.index);
        if purged > applied {
            return Err(format!(
                "the log of {group} is purged to {purged}, its engine at {applied}"
            ));
        }
        if applied > last && !had_snapshot {
            return Err(format!("the engine of {group} is at {applied}, its log ends at {last}"));
        }
        Ok(())
    }
}
