//! The steps that set all disks back, and the rule for the first backup after a loss.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::model::{Backup, State};
use super::world::World;
use crate::node::copy_directory;

/// The folder of a node that has the copy of its data directory.
const SNAPSHOT: &str = "snapshot";

/// An event after which the store can be ahead of the cluster.
pub(super) struct Loss {
    /// The state that the cluster went on from.
    pub kept: State,
    /// Whether no command has compared that with the store.
    pub is_unnoticed: bool,
}

impl World {
    pub(super) async fn take_snapshot(&mut self) -> Result<()> {
        self.settle().await?;
        self.copy_disks(false).await?;
        self.snapshot = Some(self.live.clone());
        Ok(())
    }

    pub(super) async fn set_back(&mut self) -> Result<()> {
        let kept = self.snapshot.take().context("there is no snapshot")?;
        self.copy_disks(true).await?;
        self.live =
            State { step: self.live.step, recoveries: self.live.recoveries, ..kept.clone() };
        self.loss = Some(Loss { kept, is_unnoticed: true });
        self.points.clear();
        self.has_dropped = true;
        for keyspace in self.live.keyspaces.clone() {
            self.restart_history(keyspace).await?;
        }
        self.count("setbacks");
        Ok(())
    }

    /// Copies the data directories while all nodes are off, so that none can notice an old one.
    async fn copy_disks(&mut self, is_back: bool) -> Result<()> {
        self.cluster.kill(1..=3)?;
        for node in (1..=3).map(|node| self.cluster.node(node)) {
            let (data, copy) = (node.data(), node.folder().join(SNAPSHOT));
            if is_back { copy_directory(&copy, &data)? } else { copy_directory(&data, &copy)? }
        }
        self.cluster.start_all().await?;
        self.settle().await.map(drop)
    }

    /// Runs the `backup create` in `line`. It must be refused if the store has changes that the
    /// cluster has lost, until the operator accepts that.
    pub(super) async fn back_up_after_loss(&mut self, line: &str, loss: Loss) -> Result<Value> {
        let Loss { kept, is_unnoticed } = loss;
        let is_later = |backup: &Backup| backup.state.order() > kept.order();
        let has_more = |Backup { state, .. }: &Backup| {
            state.readings != kept.readings || !kept.is_partial && state.values() != kept.values()
        };
        let is_ahead = self.store.best().is_some_and(|best| is_later(best) && has_more(best));
        let outcome = self.run(line).await?;
        if outcome.code == 0 {
            ensure!(!is_ahead || !is_unnoticed, "an older state has become the newest backup");
            return Ok(outcome.json);
        }
        let may_be_ahead = kept.is_partial || self.store.0.iter().any(is_later);
        ensure!(may_be_ahead, "a backup is possible, but failed");
        self.live.recoveries += 1;
        self.count("accepted losses");
        self.must(&format!("{line} --allow-partial")).await
    }
}
