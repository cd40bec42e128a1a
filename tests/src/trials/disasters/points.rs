//! The steps that run a schedule, and the rules for `restore --at`.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio::time::sleep;

use super::deletions::now_ms;
use super::model::{EXTRA, State};
use super::world::{PATIENCE, STORE, World, scan};
use crate::cli::Running;
use crate::eventually;

/// The pause in which a schedule usually records a point. No rule assumes that it has.
const POINT_PAUSE: Duration = Duration::from_millis(2_200);
const DAY_MS: u64 = 86_400_000;

/// A running schedule, and the states that the cluster had during the pauses since its start.
pub(super) struct Recording {
    process: Running,
    pauses: Vec<(Range<u64>, State)>,
}

/// A time between two backups that the second one lists.
#[derive(Clone)]
pub(super) struct Point {
    time: String,
    backup: String,
    state: State,
}

impl World {
    /// Starts a schedule whose only backup is its last one. Damage would cause another.
    pub(super) async fn record(&mut self) -> Result<()> {
        self.back_up(false).await?;
        if !self.store.is_undamaged() {
            return Ok(());
        }
        let line = format!("backup run {STORE} --every 24h --points 1s");
        let process = self.launch(&self.endpoints(), &line)?;
        eventually(PATIENCE, async || {
            ensure!(process.has_printed("\"running\""), "the schedule does not run");
            Ok(())
        })
        .await?;
        self.recording = Some(Recording { process, pauses: Vec::new() });
        Ok(())
    }

    pub(super) async fn point(&mut self) {
        if let Some(recording) = &mut self.recording {
            let begun_ms = now_ms();
            sleep(POINT_PAUSE).await;
            recording.pauses.push((begun_ms..now_ms(), self.live.clone()));
        }
    }

    /// Stops the schedule, and notes its last backup and the points in it.
    pub(super) async fn stop_recording(&mut self, recording: Recording) -> Result<()> {
        recording.process.terminate()?;
        ensure!(
            self.finish(recording.process, "backup run").await?.code == 0,
            "the schedule failed"
        );
        let new = self.note_new_backups(&self.live.clone()).await?;
        let [backup] = new.as_slice() else { anyhow::bail!("the schedule has created {new:?}") };
        self.histories.values_mut().for_each(|history| history.backed_up(backup["kind"] == "full"));
        let id = backup["id"].as_str().unwrap_or_default();
        let times = backup["times"].as_array().into_iter().flatten().map(|one| &one["time"]);
        let times: Vec<&str> = times.filter_map(Value::as_str).collect();
        for (pause, state) in recording.pauses {
            // A cut takes some time, so only the first half of the pause is safe.
            let length_ms = (pause.end - pause.start) / 2;
            let is_within = |ms| (ms + DAY_MS - pause.start % DAY_MS) % DAY_MS < length_ms;
            let time = times.iter().find(|time| time_of_day_ms(time).is_some_and(is_within));
            let point = |time: &&str| Point { time: (*time).into(), backup: id.into(), state };
            self.points.extend(time.map(point));
        }
        Ok(())
    }

    /// Restores a point into the spare cluster. A keyspace that was created or dropped around it is
    /// a gap, but costs the others nothing.
    pub(super) async fn restore_point(&mut self, pick: u64) -> Result<()> {
        let (store, recoveries) = (self.store.clone(), self.live.recoveries);
        self.points
            .retain(|one| store.get(&one.backup).is_some() && one.state.recoveries == recoveries);
        if self.points.is_empty() || !store.is_undamaged() {
            return Ok(());
        }
        let Point { time, backup, mut state } =
            self.points[pick as usize % self.points.len()].clone();
        self.clear_spare().await?;
        let (endpoints, line) =
            (self.spare.endpoints(), format!("restore {STORE} --at {time} --yes"));
        let is_complete = self.run_at(&endpoints, &line).await?.code == 0;
        if !is_complete {
            self.must_in_spare(&format!("{line} --allow-partial")).await?;
        }
        let (keyspaces, found) = scan(&self.connect(endpoints.clone()).await?).await?;
        if !is_complete && !keyspaces.contains(EXTRA) {
            state = state.without_extra();
        }
        state.check(&found).with_context(|| format!("the state is not that of {time}"))?;
        // The users are those of the next backup.
        let next = &store.get(&backup).context("the backup is gone")?.state;
        self.check_readings(&endpoints[0], next.alone(), false).await?;
        self.count("restored points");
        self.clear_spare().await
    }
}

/// Parses a time such as `2026-12-30T22:41:10.123Z`, without its date.
fn time_of_day_ms(time: &str) -> Option<u64> {
    let number = |digits: Range<usize>| time.get(digits)?.parse::<u64>().ok();
    Some(
        ((number(11..13)? * 60 + number(14..16)?) * 60 + number(17..19)?) * 1_000 + number(20..23)?,
    )
}
