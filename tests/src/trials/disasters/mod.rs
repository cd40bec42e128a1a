//! A model-based test of the commands that back up, restore, recover and undelete.
//!
//! A seed determines a sequence of steps (`schedule.rs`), which runs on real processes (`world.rs`)
//! and on a model (`model.rs`). The other files each have some steps with their rules. In short:
//!
//! * If a command succeeds, the data is what it reported, and the newest that the store could give.
//! * A credential reads exactly what was granted to it in that state.
//! * `prune` never deletes the newest state that can be restored.
//! * A command that the model knows to be possible is not refused.

mod access;
mod backups;
mod deletions;
mod keyspaces;
mod model;
mod nodes;
mod points;
mod restores;
mod schedule;
mod setbacks;
mod world;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Instant;

use anyhow::{Result, bail};
use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt, stream};

use self::world::World;
use super::Figure;

/// Runs mostly wait, so several share the machine.
const RUNS_AT_ONCE: usize = 5;

/// The number of checked results of each kind, such as `restores`.
type Counts = BTreeMap<&'static str, usize>;

/// Runs the first `steps` steps of `seed` on clusters of their own, and counts what was checked.
///
/// # Errors
/// The first violation, with the files that have all commands so far and the logs of the nodes.
pub fn disasters(seed: u64, steps: usize) -> LocalBoxFuture<'static, Result<Counts>> {
    Box::pin(async move {
        let begun = Instant::now();
        let mut world = World::start().await?;
        for (number, step) in (1..).zip(schedule::steps(seed, steps)) {
            world.trace += &format!("step {number} at {:.1?}: {step:?}\n", begun.elapsed());
            if let Err(error) = Box::pin(world.step(number, step)).await {
                let name = format!("disasters-{}-{seed}.txt", std::process::id());
                let trace = crate::keep(&name, world.trace.as_bytes())?;
                let logs = world.cluster.keep_logs(seed)?.join("\n");
                bail!("step {number}: {error:#}\n    trace: {}\n{logs}", trace.display());
            }
        }
        Ok(world.counts)
    })
}

pub(crate) async fn trial(seeds: Range<u64>, steps: usize) -> Vec<Figure> {
    let run = |seed| async move { (seed, Instant::now(), disasters(seed, steps).await) };
    let mut runs = stream::iter(seeds).map(run).buffer_unordered(RUNS_AT_ONCE);
    let mut sums = Counts::new();
    let mut failed = 0;
    while let Some((seed, begun, result)) = runs.next().await {
        match result {
            Ok(counts) => {
                println!("  seed {seed} passed in {:.0?}: {counts:?}", begun.elapsed());
                counts
                    .into_iter()
                    .for_each(|(kind, count)| *sums.entry(kind).or_default() += count);
            }
            Err(error) => {
                println!("  seed {seed} FAILED: {error:#}");
                failed += 1;
            }
        }
    }
    let counts = sums.into_iter().map(|(kind, count)| Figure::count(kind, count));
    counts.chain([Figure::zero("failed runs", failed)]).collect()
}
