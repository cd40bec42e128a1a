//! The steps that restore backups, and the rules for `restore`.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::model::{SHOP, Values, newest};
use super::world::{STORE, World, connect, scan};

impl World {
    /// Restores into the spare cluster. After a refusal, the operator verifies the store and
    /// accepts a partial result.
    pub(super) async fn restore(&mut self, uses_salvage: bool) -> Result<()> {
        if self.store.0.is_empty() {
            return Ok(());
        }
        let flag = if uses_salvage { "--salvage" } else { "" };
        if let Some(found) = self.restore_into_spare(flag).await? {
            newest(self.store.for_complete(), &found).context("restore claims to be complete")?;
            let last = self.store.sound().map(|backup| &backup.state).max_by_key(|of| of.order());
            let has_gap = last.is_some_and(|state| self.store.cannot_complete(state));
            ensure!(!has_gap, "restore claims to be complete, but ranges are missing");
            self.count("restores");
            return Ok(());
        }
        ensure!(!self.can_restore(uses_salvage), "a complete restore is possible, but failed");
        self.count("refusals");
        self.verify("").await?;
        if let Some(found) = self.restore_into_spare(&format!("{flag} --allow-partial")).await? {
            newest(self.store.for_partial(uses_salvage), &found).context("a partial restore")?;
            self.count("partial results");
        } else {
            // Backups from before a recovery are only restored by their ID.
            let recoveries = self.store.0.iter().map(|backup| backup.state.recoveries).max();
            let usable = self.store.sound().filter(|backup| uses_salvage || !backup.is_salvage);
            let is_possible = usable.map(|backup| backup.state.recoveries).max() == recoveries;
            ensure!(!is_possible, "a partial restore is possible, but failed");
        }
        Ok(())
    }

    /// Whether `restore` has no reason to refuse.
    fn can_restore(&self, uses_salvage: bool) -> bool {
        let best = self.store.best().map(|best| best.state.order());
        let mut newer = self.store.0.iter().filter(|backup| Some(backup.state.order()) > best);
        self.store.is_damage_superseded()
            && newer.all(|salvage| uses_salvage && self.store.completes(&salvage.state))
    }

    /// Returns the keys that a restore yields, or `None` if it fails. Drops them again.
    async fn restore_into_spare(&mut self, flags: &str) -> Result<Option<Values>> {
        let endpoints = self.spare.endpoints();
        let outcome = self.run_at(&endpoints, &format!("restore {STORE} --yes {flags}")).await?;
        let client = connect(endpoints.clone()).await?;
        let (keyspaces, found) = scan(&client).await?;
        if outcome.code == 0 {
            self.check_claims(&outcome.json, &found, flags.contains("--salvage"))?;
        } else {
            ensure!(keyspaces.is_empty(), "a restore that failed has created {keyspaces:?}");
        }
        for keyspace in client.backups().current_map().await?.keyspaces {
            if !["sys", "default", "etcd"].contains(&keyspace.name.as_str()) {
                let line = format!("keyspace drop {} --yes", keyspace.name);
                ensure!(self.run_at(&endpoints, &line).await?.code == 0, "`{line}` failed");
            }
        }
        Ok((outcome.code == 0).then_some(found))
    }

    /// Checks the number of keys and the backup that a restore reports.
    fn check_claims(&self, result: &Value, found: &Values, uses_salvage: bool) -> Result<()> {
        let keyspaces = result["keyspaces"].as_array().context("the result has no keyspaces")?;
        let keys: u64 = keyspaces.iter().filter_map(|keyspace| keyspace["keys"].as_u64()).sum();
        ensure!(keys == found.len() as u64, "restore reports {keys} of {} keys", found.len());
        let backup = result["backup"].as_str().and_then(|id| self.store.get(id));
        let backup = backup.context("restore reports an unknown backup")?;
        if uses_salvage || backup.is_salvage {
            // The keys can be from several backups.
            return Ok(());
        }
        backup.state.check(found).context("the keys are not those of the reported backup")
    }

    pub(super) async fn roll_back(&mut self, pick: u64) -> Result<()> {
        let sound: Vec<_> = self.store.sound().filter(|backup| !backup.is_salvage).collect();
        let Some(&backup) = sound.get(pick as usize % sound.len().max(1)) else { return Ok(()) };
        let line = format!("--keyspace {SHOP} restore {STORE} --at {} --replace --yes", backup.id);
        let cells = backup.state.cells.clone();
        // The plan waits this long for a stopped node.
        let limit = if self.stopped.is_some() { "--timeout 10s" } else { "" };
        self.must(&format!("{line} {limit}")).await?;
        self.has_replaced = true;
        self.live.cells.extend(cells.into_iter().filter(|(key, _)| key.0 == SHOP));
        self.count("restores");
        self.restart_history(SHOP).await
    }
}
