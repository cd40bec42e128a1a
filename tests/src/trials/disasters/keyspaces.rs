//! The steps that create, fill and split keyspaces.

use anyhow::Result;
use holdfast_testkit::Random;

use super::deletions::{History, now_ms};
use super::model::{Cell, keys};
use super::schedule::LONG_HISTORY;
use super::world::World;
use crate::splits::published_map;

impl World {
    pub(super) async fn create(&mut self, keyspace: &'static str, replicas: u32) -> Result<()> {
        // With single replicas, every node should have one.
        let ranges = if replicas == 1 { 4 } else { 1 };
        let line = format!(
            "keyspace create {keyspace} --ranges {ranges} --splits manual \
             --replication-factor {replicas} --history {LONG_HISTORY}"
        );
        self.must(&line).await?;
        self.live.keyspaces.insert(keyspace);
        self.histories.insert(keyspace, History::default());
        self.write(keyspace, 0).await
    }

    pub(super) async fn write(&mut self, keyspace: &'static str, pick: u64) -> Result<()> {
        let client = self.client().await?.keyspace(keyspace);
        let mut random = Random::new(pick);
        for key in keys().filter(|key| key.0 == keyspace) {
            if random.chance(40) {
                let value = format!("{} of step {}", key.1, self.live.step);
                client.put(key.1.clone(), value.clone()).await?;
                self.live.cells.insert(key, Cell::Live(value));
            } else if random.chance(5) {
                let begun_ms = now_ms();
                client.delete(key.1.clone()).await?;
                self.note_deletion(keyspace, &key.1, begun_ms);
            }
        }
        Ok(())
    }

    pub(super) async fn split(&mut self, keyspace: &str, pick: u64) -> Result<()> {
        self.settle().await?;
        let map = published_map(&self.client().await?.keyspace(keyspace)).await?;
        let ranges = map.ranges_of(keyspace)?;
        let range = ranges[pick as usize % ranges.len()].id.0;
        self.must(&format!("cluster split {range} --wait")).await?;
        self.count("splits");
        Ok(())
    }
}
