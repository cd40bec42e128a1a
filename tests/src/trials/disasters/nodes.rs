//! The steps that stop, lose and replace nodes, and the rules for `cluster recover`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_model::{Span, position};
use holdfast_wire::v1::MapResponse;
use tokio::time::sleep;

use super::model::{EXTRA, State, Store, newest};
use super::schedule::Recovery;
use super::setbacks::Loss;
use super::world::{Lost, PATIENCE, STORE, World, scan};
use crate::eventually;

/// The pause between two looks at a cluster during a long wait.
const LOOK: Duration = Duration::from_millis(400);

impl World {
    /// Waits until nothing moves, and every replica has all writes. All nodes must be running.
    /// After a recovery, this includes the minute before new replicas vote.
    pub(super) async fn settle(&self) -> Result<MapResponse> {
        let client = self.client().await?;
        let settled = eventually(4 * PATIENCE, async || {
            sleep(LOOK).await;
            let map = client.backups().current_map().await?;
            let mut replicas = Vec::new();
            for node in self.running() {
                let status = self.cluster.status(node).await?;
                ensure!(status.map_revision >= map.revision, "node {node} has an old map");
                replicas.extend(status.replicas);
            }
            for range in &map.ranges {
                let keyspace = map.keyspaces.iter().find(|one| one.id == range.keyspace_id);
                let is_single =
                    keyspace.is_some_and(|of| of.name == EXTRA && of.replication_factor == 1);
                let count = if is_single { 1 } else { 3 };
                let voters = range.replicas.iter().filter(|replica| replica.voter).count();
                let own: Vec<_> = replicas.iter().filter(|one| one.range_id == range.id).collect();
                ensure!(voters == count && own.len() == count, "{range:?} has {own:?}");
                let end = own.iter().map(|replica| replica.last_log_index).max();
                ensure!(own.iter().all(|one| Some(one.applied_index) == end), "one lags: {own:?}");
            }
            ensure!(self.cluster.moves().await?.moves.is_empty(), "replicas are moving");
            Ok(map)
        });
        settled.await.context("the cluster does not settle")
    }

    pub(super) async fn stop_node(&mut self, node: usize) -> Result<()> {
        self.settle().await?;
        self.cluster.node_mut(node).stop().await?;
        self.stopped = Some((node, self.live.clone()));
        Ok(())
    }

    pub(super) async fn start_node(&mut self) -> Result<()> {
        let (node, _) = self.stopped.take().context("no node is stopped")?;
        self.cluster.node_mut(node).start()?;
        self.settle().await.map(drop)
    }

    pub(super) async fn lose(&mut self, survivor: usize) -> Result<()> {
        self.snapshot = None;
        let others: Vec<usize> = (1..=3).rev().filter(|node| *node != survivor).collect();
        let mut ids = Vec::new();
        for &node in &others {
            ids.push(self.cluster.status(node).await?.node_id.to_string());
        }
        let remaining = match &self.stopped {
            Some((_, stale)) => stale.clone(),
            None => self.part_of(survivor).await?,
        };
        let mut nodes: Vec<_> = others.iter().map(|node| self.cluster.take_out(*node)).collect();
        nodes.iter_mut().try_for_each(|node| node.kill())?;
        if self.stopped.take().is_some() {
            self.cluster.node_mut(1).start()?;
            self.count("stale survivors");
        }
        let state = std::mem::replace(&mut self.live, remaining);
        self.lost = Some(Lost { nodes, ids: ids.join(","), state });
        self.serving().await
    }

    /// Waits until all nodes have joined and opened their replicas, which needs no quorum.
    async fn serving(&self) -> Result<()> {
        eventually(PATIENCE, async || {
            sleep(LOOK).await;
            for node in self.running() {
                let status = self.cluster.status(node).await?;
                let are_open = status.replicas.iter().all(|replica| replica.applied_index > 0);
                ensure!(status.state == "serving" && are_open, "a node is starting: {status:?}");
            }
            Ok(())
        })
        .await
    }

    /// Returns the part of the data of which `node` has a replica.
    async fn part_of(&self, node: usize) -> Result<State> {
        let id = self.cluster.status(node).await?.node_id;
        let mut state = self.live.clone();
        for range in self.settle().await?.ranges {
            if range.replicas.iter().all(|replica| replica.node_id != id) {
                let span = Span { start: range.start, end: range.end };
                state
                    .cells
                    .retain(|key, _| key.0 != EXTRA || !span.contains(position(key.1.as_bytes())));
                state.is_partial = true;
            }
        }
        Ok(state)
    }

    pub(super) async fn recover(&mut self, step: usize, how: Recovery) -> Result<()> {
        let lost = format!("--lost {}", self.lost.as_ref().context("no node is lost")?.ids);
        let trace_bytes = self.trace.len();
        eventually(PATIENCE, async || {
            sleep(LOOK).await;
            self.trace.truncate(trace_bytes);
            self.must(&format!("cluster recover {lost} --dry-run")).await
        })
        .await?;
        let mut line = format!("cluster recover --yes {}", if how.names_lost { &lost } else { "" });
        let uses_store = how.uses_store && self.store.sound().next().is_some();
        if uses_store {
            line += &format!(" --from {STORE}");
        }
        if let Some(after_ms) = how.interrupted_ms {
            let running = self.launch(&self.endpoints(), &line)?;
            sleep(Duration::from_millis(after_ms)).await;
            self.interrupt(running, &line, true).await?;
        }
        let store = if uses_store { self.store.clone() } else { Store::default() };
        let is_complete = self.recover_from(&store, &line).await?;
        let kept = self.live.clone();
        self.note_new_backups(&kept).await?;
        let mut sources = if is_complete { store.for_complete() } else { store.for_partial(true) };
        sources.extend(kept.alone());
        let (keyspaces, found) = scan(&self.client().await?).await?;
        let cells = newest(sources.clone(), &found).context("the recovery has lost newer data")?;
        let is_exact = is_complete || !uses_store;
        let readings = self.check_readings(&self.endpoints()[0], sources, is_exact).await?;
        let recoveries = kept.recoveries + 1;
        self.live = State { recoveries, step, keyspaces, cells, readings, ..State::default() };
        self.count("recoveries");
        if !is_exact {
            self.revoke_all().await?;
        }
        if !uses_store || !is_complete {
            let kept = self.loss.take().map_or(kept, |earlier| earlier.kept);
            self.loss = Some(Loss { kept, is_unnoticed: !uses_store });
        }
        for keyspace in self.live.keyspaces.clone() {
            self.restart_history(keyspace).await?;
        }
        self.cluster.add_node().await?;
        self.cluster.add_node().await?;
        self.serving().await
    }

    /// Accepts more loss after each refusal. Returns whether all data in `store` was used.
    async fn recover_from(&mut self, store: &Store, line: &str) -> Result<bool> {
        let is_compared = line.contains("--from");
        if self.run(line).await?.code == 0 {
            ensure!(!store.cannot_complete(&self.live), "ranges were given up without consent");
            // Scripts that name the lost nodes go on working while the survivor knows of no backup.
            ensure!(
                is_compared || line.contains("--lost"),
                "the store was ignored without consent"
            );
            return Ok(true);
        }
        self.count("refusals");
        // Older damage can hide data of a keyspace that only the survivor still has.
        let is_superseded = store.is_damage_superseded() && !self.has_dropped;
        let is_readable = is_compared && (store.is_undamaged() || is_superseded);
        ensure!(!is_readable || !store.completes(&self.live), "a possible recovery was refused");
        if self.run(&format!("{line} --empty")).await?.code == 0 {
            return Ok(true);
        }
        ensure!(!is_readable, "a possible recovery with --empty was refused");
        self.must(&format!("{line} --allow-partial")).await?;
        self.count("partial results");
        Ok(false)
    }

    pub(super) async fn revive(&mut self) -> Result<()> {
        let Some(Lost { mut nodes, state, .. }) = self.lost.take() else { return Ok(()) };
        // A lost node exits as soon as it reaches one of the others.
        (1..=3).try_for_each(|node| self.cluster.node_mut(node).kill())?;
        nodes.iter_mut().try_for_each(|node| node.start())?;
        let endpoints: Vec<String> = nodes.iter().map(|node| node.client.clone()).collect();
        state.check(&scan(&self.connect(endpoints.clone()).await?).await?.1)?;
        let outcome = self.run_at(&endpoints, &format!("backup create {STORE}")).await?;
        if outcome.code == 0 {
            let is_known = self.store.sound().any(|one| one.state.recoveries > state.recoveries);
            ensure!(!is_known, "lost nodes were backed up into the store of the recovered cluster");
            self.note_backup(&outcome.json, state)?;
            let kept = State::empty();
            self.loss.get_or_insert(Loss { kept, is_unnoticed: false });
        }
        nodes.into_iter().try_for_each(|node| node.discard())?;
        (1..=3).try_for_each(|node| self.cluster.node_mut(node).start())?;
        self.count("returns of lost nodes");
        self.serving().await
    }
}
