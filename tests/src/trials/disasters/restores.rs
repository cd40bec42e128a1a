//! The steps that restore backups, and the rules for `restore`.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::model::{Backup, EXTRA, SHOP, Source, Values, newest};
use super::world::{STORE, World, scan, scan_as};

/// The keyspaces that every cluster has.
const BUILT_IN: [&str; 3] = ["sys", "default", "etcd"];

impl World {
    /// Restores into the spare cluster, which may have a user already. After a refusal, the
    /// operator verifies the store and accepts a partial result.
    pub(super) async fn restore(&mut self, uses_salvage: bool, has_user: bool) -> Result<()> {
        if self.store.0.is_empty() {
            return Ok(());
        }
        if has_user {
            self.must_in_spare("auth user add provisioned").await?;
        }
        let flag = if uses_salvage { "--salvage" } else { "" };
        // An interrupted restore may have chosen an older backup, and is then abandoned.
        for _ in 0..=usize::from(self.is_interrupted) {
            let store = self.store.clone();
            if self.restore_into_spare(flag, store.for_complete()).await? {
                let last = store.sound().max_by_key(|backup| backup.state.order());
                let has_gap = last.is_some_and(|Backup { state, is_salvage, .. }| {
                    // A salvage without newer data takes nothing away from the backup before it.
                    let is_completed = uses_salvage || *is_salvage && store.completes(state);
                    store.cannot_complete(state) || state.is_partial && !is_completed
                });
                ensure!(!has_gap, "restore claims to be complete, but ranges are missing");
                self.count("restores");
                return Ok(());
            }
        }
        ensure!(!self.can_restore(uses_salvage), "a complete restore is possible, but failed");
        self.count("refusals");
        self.verify("").await?;
        let (store, flags) = (self.store.clone(), format!("{flag} --allow-partial"));
        if self.restore_into_spare(&flags, store.for_partial(uses_salvage)).await? {
            self.count("partial results");
        } else {
            // Backups from before a recovery are only restored by their ID.
            let recoveries = store.0.iter().map(|backup| backup.state.recoveries).max();
            let usable = store.sound().filter(|backup| uses_salvage || !backup.is_salvage);
            let is_possible = usable.map(|backup| backup.state.recoveries).max() == recoveries;
            ensure!(!is_possible, "a partial restore is possible, but failed");
        }
        Ok(())
    }

    /// Kills a restore into the spare cluster once it has created a keyspace.
    pub(super) async fn interrupt_restore(&mut self) -> Result<()> {
        self.clear_spare().await?;
        let (endpoints, line) = (self.spare.endpoints(), format!("restore {STORE} --yes"));
        let backups = self.connect(endpoints.clone()).await?.backups();
        let mut running = self.launch(&endpoints, &line)?;
        while running.is_running() && backups.current_map().await?.keyspaces.len() <= BUILT_IN.len()
        {
        }
        self.interrupt(running, &line, true).await?;
        self.is_interrupted = true;
        Ok(())
    }

    /// Whether `restore` has no reason to refuse.
    fn can_restore(&self, uses_salvage: bool) -> bool {
        let best = self.store.best().map(|best| best.state.order());
        let mut newer = self.store.0.iter().filter(|backup| Some(backup.state.order()) > best);
        self.store.is_damage_superseded()
            && self.store.best().is_none_or(|best| !best.state.is_partial)
            && newer.all(|salvage| uses_salvage && self.store.completes(&salvage.state))
    }

    /// Returns whether a restore succeeds, and then checks its result against `sources`. Empties
    /// the spare cluster again.
    async fn restore_into_spare(&mut self, flags: &str, sources: Vec<Source<'_>>) -> Result<bool> {
        let endpoints = self.spare.endpoints();
        let outcome = self.run_at(&endpoints, &format!("restore {STORE} --yes {flags}")).await?;
        let (keyspaces, found) = scan(&self.connect(endpoints.clone()).await?).await?;
        if outcome.code != 0 {
            let is_unchanged = keyspaces.is_empty() || self.is_interrupted;
            ensure!(is_unchanged, "a restore that failed has created {keyspaces:?}");
            return self.clear_spare().await.map(|()| false);
        }
        let is_complete = outcome.json["missing"].as_array().is_some_and(Vec::is_empty);
        ensure!(is_complete || flags.contains("--allow-partial"), "nobody has accepted a gap");
        self.check_claims(&outcome.json, &found, flags.contains("--salvage"))?;
        newest(sources.clone(), &found).context("the restore has not given the newest data")?;
        self.check_readings(&endpoints[0], sources, is_complete)
            .await
            .context("after a restore")?;
        self.check_replaced(outcome.json["backup"].as_str().unwrap_or_default()).await?;
        self.clear_spare().await.map(|()| true)
    }

    /// Checks that a backup has the keyspace that was suspended at its time.
    async fn check_replaced(&mut self, id: &str) -> Result<()> {
        let sound = self.store.sound().find(|backup| backup.id == id && !backup.is_salvage);
        if let Some((name, keys)) = sound.and_then(|backup| backup.state.replaced.clone()) {
            ensure!(self.look_into(id, &name).await? == keys, "{id} has other keys of {name}");
            self.count("suspended keyspaces");
        }
        Ok(())
    }

    /// Returns the keys that a backup has of [`SHOP`], or of a keyspace that once had this name.
    pub(super) async fn look_into(&mut self, id: &str, name: &str) -> Result<Values> {
        let line = format!("--keyspace {name} restore {STORE} --at {id} --as look --yes");
        self.must_in_spare(&line).await?;
        let found = scan_as(&self.connect(self.spare.endpoints()).await?, "look", SHOP).await;
        self.must_in_spare("keyspace drop look --yes").await?;
        found
    }

    pub(super) async fn clear_spare(&mut self) -> Result<()> {
        let backups = self.connect(self.spare.endpoints()).await?.backups();
        let (access, map) = (backups.list_users().await?, backups.current_map().await?);
        let mut lines = Vec::new();
        for tenant in backups.tenants().await? {
            lines.push(format!("tenant remove {} --keep-data --yes", tenant.name));
        }
        lines.extend(access.users.iter().map(|user| format!("auth user delete {}", user.name)));
        let roles = access.roles.iter().filter(|role| role.name != "root");
        lines.extend(roles.map(|role| format!("auth role delete {}", role.name)));
        let added = map.keyspaces.iter().filter(|one| !BUILT_IN.contains(&one.name.as_str()));
        lines.extend(added.map(|keyspace| format!("keyspace drop {} --yes", keyspace.name)));
        let trace_bytes = self.trace.len();
        for line in lines {
            self.must_in_spare(&line).await?;
        }
        self.trace.truncate(trace_bytes);
        self.is_interrupted = false;
        Ok(())
    }

    /// Checks the number of keys and the backup that a restore reports.
    fn check_claims(&self, result: &Value, found: &Values, uses_salvage: bool) -> Result<()> {
        let keyspaces = result["keyspaces"].as_array().context("the result has no keyspaces")?;
        let own = keyspaces.iter().filter(|one| one["name"] == SHOP || one["name"] == EXTRA);
        // There is no count for a keyspace that an interrupted restore has completed.
        let keys: Option<u64> = own.map(|keyspace| keyspace["keys"].as_u64()).sum();
        let is_right = keys.map_or(self.is_interrupted, |keys| keys == found.len() as u64);
        ensure!(is_right, "restore reports {keys:?} of {} keys", found.len());
        let backup = result["backup"].as_str().and_then(|id| self.store.get(id));
        let backup = backup.context("restore reports an unknown backup")?;
        if uses_salvage || backup.is_salvage || backup.state.is_partial {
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
        let result = self.must(&line).await?;
        let name = result["keyspaces"][0]["replaced"].as_str().context("nothing was replaced")?;
        let previous = self.live.values().into_iter().filter(|(key, _)| key.0 == SHOP);
        self.live.replaced = Some((name.to_owned(), previous.collect()));
        self.live.cells.extend(cells.into_iter().filter(|(key, _)| key.0 == SHOP));
        self.count("restores");
        self.restart_history(SHOP).await
    }
}
