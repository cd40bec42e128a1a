//! Ranges that split, and parties of splits that are killed.
//!
//! A split begins only while all voters are up to date. So some are requested just as the other
//! nemesis of a strike starts, and the later ones mostly begin while that one heals.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use holdfast_client::{Split, SplitChanges, Splits};
use holdfast_wire::v1;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{Field, Kind, Nemesis, Proof};
use crate::splits::{SPLITS_LIMIT, alter_splits, request_split, split_into};
use crate::wait::eventually;

/// Number of splits that are requested around the start of the other nemesis …
const EARLY: usize = 3;
/// … within this time after the start of this one, in milliseconds.
const EARLY_WITHIN_MS: u64 = 500;
/// Maximum number of further requests while the strike stands.
const LATER_MAX: usize = 4;
/// Percentage of the steps that request a split.
const STEP_PERCENT: u8 = 40;
/// Longest wait for a request, or for a stage of a split, while other faults stand.
const PATIENCE: Duration = Duration::from_millis(1_500);
/// The same without other faults.
const LIMIT: Duration = Duration::from_secs(30);
/// Pause between two looks at a split, which may take only tens of milliseconds.
const LOOK: Duration = Duration::from_millis(1);
/// Maximum number of splits until a party has been killed in one of them.
const ATTEMPTS_MAX: usize = 9;
/// The range whose leader plans all splits.
const SYSTEM_RANGE: u64 = 0;

pub(super) fn of(kind: Kind) -> Box<dyn Nemesis> {
    Box::new(Splitter { has_kills: kind == Kind::KillInSplit, ..Splitter::default() })
}

/// Figures about ranges that have split.
#[derive(Clone, Copy, Debug, Default)]
pub struct SplitCounts {
    /// Number of splits that have finished.
    pub finished: usize,
    /// Number of parties that were killed before their split was published.
    pub kills: usize,
}

/// Requests splits at random moments, and may kill a party of each.
#[derive(Default)]
struct Splitter {
    has_kills: bool,
    /// Number of ranges at the start.
    before: usize,
    /// The requests that wait for their moment.
    early: JoinSet<()>,
    /// Number of later requests that were recorded.
    later: usize,
    kills: usize,
}

#[async_trait(?Send)]
impl Nemesis for Splitter {
    async fn install(&mut self, field: &mut Field<'_>) -> Result<()> {
        self.before = field.cluster.splits_finished(&field.client, None, SPLITS_LIMIT).await?;
        // The other nemesis may keep all further ranges from splitting, if it destroys a node.
        split_into(&field.client, u32::try_from(self.before + 1)?, SPLITS_LIMIT).await?;
        if self.has_kills {
            self.kill_each_party(field).await?;
        }
        for _ in 0..EARLY {
            let pause = Duration::from_millis(field.random.below(EARLY_WITHIN_MS));
            let (client, pick) = (field.client.clone(), field.random.u64());
            self.early.spawn(async move {
                sleep(pause).await;
                // The other nemesis may make it fail.
                let _ = timeout(PATIENCE, request_split(&client, pick)).await;
            });
        }
        Ok(())
    }

    async fn step(&mut self, field: &mut Field<'_>) -> Result<()> {
        if !field.random.chance(STEP_PERCENT) || self.later >= LATER_MAX {
            return Ok(());
        }
        let party = Party::ALL[field.random.below(Party::ALL.len() as u64) as usize];
        let requested = request_split(&field.client, field.random.u64());
        let Ok(Ok(split)) = timeout(PATIENCE, requested).await else { return Ok(()) };
        self.later += 1;
        if self.has_kills {
            self.kills += usize::from(kill(field, party, &split, PATIENCE).await?);
        }
        Ok(())
    }

    async fn heal(&mut self, field: &mut Field<'_>) -> Result<Proof> {
        std::mem::take(&mut self.early).join_all().await;
        let lost = field.is_weak_lost.then_some(field.weak);
        if lost.is_some() {
            // Requests would wait for the lost node. Splits that have begun must still end.
            let never = SplitChanges { splits: Some(Splits::Never), ..SplitChanges::default() };
            eventually(LIMIT, async || alter_splits(&field.client, never).await).await?;
        }
        let after = field.cluster.splits_finished(&field.client, lost, SPLITS_LIMIT).await?;
        let finished = after.saturating_sub(self.before);
        field.splits.finished += finished;
        field.splits.kills += self.kills;
        let words = format!(
            "{} ranges have become {after}, {} parties were killed in a split",
            self.before, self.kills
        );
        Ok(Proof::of(finished > 0 && (self.kills > 0 || !self.has_kills), words))
    }
}

impl Splitter {
    /// Kills each party in a split of its own, and more until one was killed early enough.
    async fn kill_each_party(&mut self, field: &mut Field<'_>) -> Result<()> {
        for (attempt, party) in Party::ALL.into_iter().cycle().take(ATTEMPTS_MAX).enumerate() {
            if attempt >= Party::ALL.len() && self.kills > 0 {
                break;
            }
            let pick = field.random.u64();
            let split = eventually(LIMIT, async || request_split(&field.client, pick).await);
            let split = split.await?;
            self.kills += usize::from(kill(field, party, &split, LIMIT).await?);
            let finished = field.cluster.splits_finished(&field.client, None, SPLITS_LIMIT).await;
            finished.with_context(|| format!("{party:?} killed in {split:?}"))?;
            field.cluster.healthy().await?;
        }
        Ok(())
    }
}

/// A node that takes part in a split.
#[derive(Clone, Copy, Debug)]
enum Party {
    /// The leader of range 0, which plans splits.
    Driver,
    /// The leader of the range that splits, whose node usually leads the child too.
    Leader,
    /// Another voter of that range.
    Follower,
}

impl Party {
    const ALL: [Self; 3] = [Self::Driver, Self::Leader, Self::Follower];

    /// Returns the number of this party of `split`. Nodes that other faults affect are not asked,
    /// since they may not respond.
    async fn node(self, field: &mut Field<'_>, split: &Split) -> Result<usize> {
        let (range, role) = match self {
            Self::Driver => (SYSTEM_RANGE, "leader"),
            Self::Leader => (split.range.0, "leader"),
            Self::Follower => (split.range.0, "follower"),
        };
        for i in field.free() {
            let Ok(status) = field.cluster.status(i).await else { continue };
            if status.replicas.iter().any(|one| one.range_id == range && one.role == role) {
                return Ok(i);
            }
        }
        bail!("no free node is the {self:?}")
    }
}

/// A stage of a split, as one node reports it.
#[derive(Clone, Copy, Debug)]
enum Stage {
    /// Its map has the child as a hint.
    Planned,
    /// It has a replica of the child.
    Created,
    /// That replica has data.
    Seeded,
}

impl Stage {
    const ALL: [Self; 3] = [Self::Planned, Self::Created, Self::Seeded];

    /// Waits until `split` has reached this stage on `node`. Returns false if it was published
    /// before that was seen.
    async fn reached(self, field: &Field<'_>, node: usize, split: &Split) -> Result<bool> {
        let mut rpc = field.cluster.rpc(node).await?.cluster();
        loop {
            let ranges = rpc.map(v1::MapRequest::default()).await?.into_inner().ranges;
            let parent = ranges.into_iter().find(|range| range.id == split.range.0);
            let parent = parent.context("the map lacks the range")?;
            if parent.epoch > split.epoch.0 {
                return Ok(false);
            }
            if let Some(child) = parent.child.filter(|_| parent.epoch == split.epoch.0) {
                let replicas =
                    rpc.status(v1::StatusRequest::default()).await?.into_inner().replicas;
                let replica = replicas.iter().find(|replica| replica.range_id == child.id);
                let is_reached = match self {
                    Self::Planned => true,
                    Self::Created => replica.is_some(),
                    Self::Seeded => replica.is_some_and(|replica| replica.applied_index > 0),
                };
                if is_reached {
                    return Ok(true);
                }
            }
            sleep(LOOK).await;
        }
    }
}

/// Kills and restarts `party` at a random stage of `split`, if that comes within `limit`. Returns
/// whether the split was still in progress; if it was not, the halves are being rewritten.
async fn kill(field: &mut Field<'_>, party: Party, split: &Split, limit: Duration) -> Result<bool> {
    let stage = Stage::ALL[field.random.below(Stage::ALL.len() as u64) as usize];
    let Ok(node) = party.node(field, split).await else { return Ok(false) };
    let Ok(Ok(is_in_progress)) = timeout(limit, stage.reached(field, node, split)).await else {
        return Ok(false);
    };
    if !field.take_this(node) {
        return Ok(false);
    }
    field.cluster.node_mut(node).kill()?;
    field.cluster.node_mut(node).start()?;
    // It may exit again on a full disk; that nemesis starts it then.
    let _ = field.cluster.answers(node).await;
    field.give_back(&[node]);
    Ok(is_in_progress)
}
