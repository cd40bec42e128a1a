//! The steps that delete keys, change the history and undelete, and the rules for `undelete`.

use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Result, ensure};
use tokio::time::sleep;

use super::model::{Cell, SHOP, Values};
use super::schedule::{LONG_HISTORY, Selection};
use super::world::{Outcome, STORE, World, scan};

/// A deletion this close to the start of a period may count as inside or outside of it.
const MARGIN_MS: u64 = 750;
/// Each half of a pause.
const HALF_PAUSE: Duration = Duration::from_millis(1_000);
/// The time in which leaders usually compact a short history. No rule assumes that they have.
const COMPACTION: Duration = Duration::from_millis(6_100);
/// A period that is longer than every run, and shorter than [`LONG_HISTORY`].
const WHOLE_RUN_MS: u64 = 12 * 3_600_000;

/// The model of the history of a keyspace.
#[derive(Default)]
pub(super) struct History {
    /// The wall time since which the cluster has certainly kept it.
    kept_since_ms: u64,
    /// Whether increments have everything that the cluster may have dropped.
    is_in_store: bool,
    /// The wall times of all deletions.
    deletions: Vec<Range<u64>>,
    /// The start of the last `del --prefix`, and what it deleted.
    last: Option<(u64, Values)>,
}

/// The model's verdict on one `undelete`.
#[derive(Default)]
struct Expected {
    /// The keys that a complete result puts back.
    required: Values,
    /// Those, and the keys that were deleted around the start of the period.
    allowed: Values,
    /// Whether the command has no reason to refuse.
    is_possible: bool,
}

pub(super) fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

impl History {
    pub fn backed_up(&mut self, is_full: bool) {
        // A later full backup lacks the changes since the previous backup.
        self.is_in_store = match is_full || !self.is_in_store {
            true => self.deletions.is_empty() && self.kept_since_ms == 0,
            false => true,
        };
    }

    fn reaches(&self, time_ms: u64, uses_store: bool) -> bool {
        self.kept_since_ms < time_ms - MARGIN_MS || uses_store && self.is_in_store
    }
}

impl World {
    pub(super) async fn delete(&mut self, keyspace: &'static str, prefix: &str) -> Result<()> {
        let begun_ms = now_ms();
        let outcome = self.run(&format!("--keyspace {keyspace} del --prefix {prefix}")).await?;
        ensure!(outcome.code <= 1, "the deletion failed");
        let deleted = self.note_deletion(keyspace, prefix, begun_ms);
        self.history(keyspace).last = (!deleted.is_empty()).then_some((begun_ms, deleted));
        Ok(())
    }

    /// Deletes a prefix in the model, and returns the keys that it had.
    pub(super) fn note_deletion(
        &mut self,
        keyspace: &'static str,
        prefix: &str,
        begun_ms: u64,
    ) -> Values {
        let time = begun_ms..now_ms();
        let mut deleted = Values::new();
        for (key, cell) in &mut self.live.cells {
            let is_meant = key.0 == keyspace && key.1.starts_with(prefix);
            if let Some(value) = cell.value().filter(|_| is_meant).cloned() {
                *cell = Cell::Deleted(value.clone(), time.clone());
                deleted.insert(key.clone(), value);
            }
        }
        self.history(keyspace).deletions.push(time);
        deleted
    }

    fn history(&mut self, keyspace: &'static str) -> &mut History {
        self.histories.entry(keyspace).or_default()
    }

    pub(super) async fn set_history(&mut self, setting: &str) -> Result<()> {
        self.must(&format!("keyspace alter {SHOP} --history {setting}")).await?;
        if setting == LONG_HISTORY {
            self.history(SHOP).kept_since_ms = now_ms();
        } else {
            self.history(SHOP).kept_since_ms = u64::MAX;
            sleep(COMPACTION).await;
        }
        Ok(())
    }

    /// Starts the history over after a restore or a recovery, which can bring back an old setting.
    pub(super) async fn restart_history(&mut self, keyspace: &'static str) -> Result<()> {
        self.must(&format!("keyspace alter {keyspace} --history {LONG_HISTORY}")).await?;
        *self.history(keyspace) = History { kept_since_ms: now_ms(), ..History::default() };
        Ok(())
    }

    pub(super) async fn pause(&mut self) {
        sleep(HALF_PAUSE).await;
        self.pause_ms = Some(now_ms());
        sleep(HALF_PAUSE).await;
    }

    /// Undeletes, and accepts a partial result if a complete one is refused.
    pub(super) async fn undelete(
        &mut self,
        keyspace: &'static str,
        selection: Selection,
        uses_store: bool,
    ) -> Result<()> {
        let uses_store = uses_store && self.store.best().is_some();
        let from = if uses_store { format!("--from {STORE}") } else { String::new() };
        for flag in ["", "--allow-partial"] {
            let line = format!("--keyspace {keyspace} undelete --yes {from} {flag}");
            let begun_ms = now_ms();
            let (outcome, expected) = match selection {
                Selection::Last => {
                    let Some(expected) = self.expect_last(keyspace, uses_store) else { break };
                    (self.run(&line).await?, expected)
                }
                Selection::All(prefix) | Selection::SincePause(prefix) => {
                    let pause_ms =
                        self.pause_ms.filter(|_| !matches!(selection, Selection::All(_)));
                    let age_ms = pause_ms.map_or(WHOLE_RUN_MS, |pause_ms| begun_ms - pause_ms);
                    let line = format!("{line} --prefix {prefix} --since {age_ms}ms");
                    let outcome = self.run(&line).await?;
                    let start = begun_ms - age_ms..now_ms() - age_ms;
                    (outcome, self.expect_since(keyspace, prefix, &start, uses_store))
                }
            };
            if outcome.code <= 1 {
                let is_complete = flag.is_empty() || outcome.json["complete"] == true;
                return self.check_undeleted(&outcome, &expected, is_complete).await;
            }
            let is_excused = uses_store && !self.store.is_undamaged();
            ensure!(!expected.is_possible || is_excused, "undelete is possible, but was refused");
            self.live.check(&scan(&self.client().await?).await?.1)?;
            self.count("refusals");
        }
        Ok(())
    }

    fn expect_last(&self, keyspace: &str, uses_store: bool) -> Option<Expected> {
        let history = &self.histories[keyspace];
        let (begun_ms, mut required) = history.last.clone()?;
        required.retain(|key, _| self.live.cells[key].value().is_none());
        let is_possible = history.reaches(begun_ms, uses_store);
        Some(Expected { allowed: required.clone(), required, is_possible })
    }

    /// Returns the verdict for a period that begins at some time in `start`.
    fn expect_since(
        &self,
        keyspace: &str,
        prefix: &str,
        start: &Range<u64>,
        uses_store: bool,
    ) -> Expected {
        let is_before = |time: &Range<u64>| time.end + MARGIN_MS < start.start;
        let is_within = |time: &Range<u64>| start.end + MARGIN_MS < time.start;
        let history = &self.histories[keyspace];
        let is_clear = history.deletions.iter().all(|time| is_before(time) || is_within(time));
        let is_possible = is_clear && history.reaches(start.start, uses_store);
        let mut expected = Expected { is_possible, ..Expected::default() };
        for (key, cell) in &self.live.cells {
            let Cell::Deleted(value, time) = cell else { continue };
            if key.0 == keyspace && key.1.starts_with(prefix) && !is_before(time) {
                expected.allowed.insert(key.clone(), value.clone());
                expected.required.extend(is_within(time).then(|| (key.clone(), value.clone())));
            }
        }
        expected
    }

    /// Checks the keys that have come back, and adds them to the model.
    async fn check_undeleted(
        &mut self,
        outcome: &Outcome,
        expected: &Expected,
        is_complete: bool,
    ) -> Result<()> {
        let (_, mut back) = scan(&self.client().await?).await?;
        back.retain(|key, _| self.live.cells.get(key).is_some_and(|cell| cell.value().is_none()));
        ensure!(outcome.json["restored"] == back.len(), "undelete put back {} keys", back.len());
        if is_complete {
            for key in expected.required.keys() {
                ensure!(back.contains_key(key), "undelete claims to be complete without {key:?}");
            }
            for (key, value) in &back {
                let wanted = expected.allowed.get(key);
                ensure!(wanted == Some(value), "undelete gave {key:?} {value:?}, not {wanted:?}");
            }
        }
        self.count(if is_complete { "undeletes" } else { "partial results" });
        self.live.cells.extend(back.into_iter().map(|(key, value)| (key, Cell::Live(value))));
        Ok(())
    }
}
