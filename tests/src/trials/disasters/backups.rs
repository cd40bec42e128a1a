//! The steps that change the store, and the rules for `backup create`, `verify` and `prune`.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_testkit::Random;
use serde_json::Value;
use tokio::time::sleep;

use super::model::{Backup, Cell, Damage, EXTRA, Key, SHOP, State, Store, keys};
use super::world::{DEAD_AFTER, STORE, World};

const MANIFEST: &str = "MANIFEST";
/// The only data object of a backup as small as these.
const OBJECT: &str = "000001.data";
/// The limit for commands that only report to the cluster, which may have no quorum.
const BRIEFLY: &str = "--timeout 1s";
/// A little more than the usual duration of a backup.
const BACKUP_MS: u64 = 250;
const WRITE_PAUSE: Duration = Duration::from_millis(2);

impl World {
    pub(super) async fn back_up(&mut self, is_full: bool) -> Result<()> {
        if let Some(recording) = self.recording.take() {
            return self.stop_recording(recording).await;
        }
        let line = format!("backup create {STORE} {}", if is_full { "--full" } else { "" });
        let created = match self.loss.take() {
            Some(loss) => self.back_up_after_loss(&line, loss).await?,
            None => self.must(&line).await?,
        };
        self.note_own_backup(&created, self.live.clone())
    }

    fn note_own_backup(&mut self, created: &Value, state: State) -> Result<()> {
        for history in self.histories.values_mut() {
            history.backed_up(created["kind"] == "full");
        }
        self.count("backups");
        self.note_backup(created, state)
    }

    /// Backs up while a client writes one key after another. The backup must have the first few.
    pub(super) async fn back_up_beside_writes(&mut self) -> Result<()> {
        if self.loss.is_some() || !self.store.is_undamaged() {
            return self.back_up(false).await;
        }
        let (client, line) =
            (self.client().await?.keyspace(SHOP), format!("backup create {STORE}"));
        let mut states = vec![self.live.clone()];
        let mut running = self.launch(&self.endpoints(), &line)?;
        for key in keys().filter(|key| key.0 == SHOP).collect::<Vec<_>>().into_iter().cycle() {
            let value = format!("write {} of step {}", states.len(), self.live.step);
            client.put(key.1.clone(), value.clone()).await?;
            self.live.cells.insert(key, Cell::Live(value));
            states.push(self.live.clone());
            sleep(WRITE_PAUSE).await;
            if !running.is_running() {
                break;
            }
        }
        let created = self.finish(running, &line).await?;
        ensure!(created.code == 0, "a backup beside writes has failed");
        let found = self.look_into(created.json["id"].as_str().unwrap_or_default(), SHOP).await?;
        let is_it =
            |state: &State| state.values().iter().filter(|(key, _)| key.0 == SHOP).eq(&found);
        let state = states.into_iter().find(is_it).context("a backup is no consistent cut")?;
        self.count("backups beside writes");
        self.note_own_backup(&created.json, state)
    }

    pub(super) async fn interrupt_backup(&mut self, pick: u64) -> Result<()> {
        if self.loss.is_some() {
            return self.back_up(false).await;
        }
        let (line, mut random) = (format!("backup create {STORE}"), Random::new(pick));
        let running = self.launch(&self.endpoints(), &line)?;
        sleep(Duration::from_millis(random.below(BACKUP_MS))).await;
        self.interrupt(running, &line, random.chance(30)).await?;
        self.histories.values_mut().for_each(|history| history.backed_up(true));
        self.note_new_backups(&self.live.clone()).await.map(drop)
    }

    /// Backs up while a node is down that has the only replica of a range of [`EXTRA`].
    pub(super) async fn back_up_during_outage(&mut self) -> Result<()> {
        let map = self.settle().await?;
        let single = map.ranges.iter().find(|range| range.replicas.len() == 1);
        let Some(range) = single.filter(|_| self.loss.is_none()) else { return Ok(()) };
        self.stop_node(self.cluster.number_of(range.replicas[0].node_id).await?).await?;
        self.write(SHOP, range.id).await?;
        let created = self.run(&format!("backup create {STORE}")).await?;
        let is_reported = created.code == 1 && created.json["missing"].to_string().contains(EXTRA);
        ensure!(is_reported, "the backup must take what is available, and report the rest");
        self.note_own_backup(&created.json, self.live.without_extra())?;
        self.histories.entry(EXTRA).or_default().backed_up(true);
        self.count("outages");
        self.start_node().await
    }

    /// Adds the backups that the model does not know as those of `state`, and returns them.
    pub(super) async fn note_new_backups(&mut self, state: &State) -> Result<Vec<Value>> {
        let trace_bytes = self.trace.len();
        let listed = self.run(&format!("backup list {STORE}")).await?.json;
        self.trace.truncate(trace_bytes);
        let mut new = listed["backups"].as_array().cloned().unwrap_or_default();
        new.retain(|one| one["id"].as_str().is_some_and(|id| self.store.get(id).is_none()));
        new.iter().try_for_each(|one| self.note_backup(one, state.clone()))?;
        Ok(new)
    }

    pub(super) async fn salvage(&mut self) -> Result<()> {
        if self.has_quorum() {
            self.settle().await?;
        }
        // The command waits this long for the lost nodes.
        let line = format!("backup create {STORE} --salvage --timeout {}s", DEAD_AFTER.as_secs());
        let outcome = self.run(&line).await?;
        let code = i32::from(self.live.is_partial);
        ensure!(outcome.code == code, "the salvage must exit with code {code}");
        self.count("salvages");
        self.note_backup(&outcome.json, self.live.clone())
    }

    /// Adds a backup of `state` to the model.
    pub(super) fn note_backup(&mut self, created: &Value, state: State) -> Result<()> {
        let id = created["id"].as_str().context("the backup has no ID")?.to_owned();
        let previous = created["previous"].as_str().map(str::to_owned);
        if let Some(previous) = &previous {
            let parent =
                self.store.get(previous).context("an increment follows a pruned backup")?;
            ensure!(!parent.is_reported, "an increment follows {previous}, which failed to verify");
        }
        let is_salvage = created["kind"] == "salvage";
        let backup = Backup { id, previous, state, is_salvage, damage: None, is_reported: false };
        self.store.0.push(backup);
        Ok(())
    }

    /// Returns the path of a file of a backup, if it exists.
    fn file(&self, backup: &Backup, name: &str) -> Option<PathBuf> {
        let clusters = fs::read_dir(self.cluster.folder().join(STORE)).ok()?.flatten();
        clusters
            .map(|cluster| cluster.path().join(&backup.id).join(name))
            .find(|path| path.exists())
    }

    pub(super) fn damage(&mut self, damage: Damage, pick: u64) -> Result<()> {
        let is_of_object = matches!(damage, Damage::CorruptObject | Damage::MissingObject);
        let name = if is_of_object { OBJECT } else { MANIFEST };
        let undamaged = self.store.0.iter().enumerate().filter(|(_, one)| one.damage.is_none());
        let mut files = undamaged.filter_map(|(index, one)| Some((index, self.file(one, name)?)));
        let mut random = Random::new(pick);
        // Recent backups matter most.
        let Some((index, path)) = files.rfind(|_| random.chance(65)) else { return Ok(()) };
        if matches!(damage, Damage::MissingObject | Damage::MissingManifest) {
            fs::remove_file(&path)?;
        } else {
            let mut bytes = fs::read(&path)?;
            let offset = random.below(bytes.len() as u64) as usize;
            bytes[offset] ^= 1 << random.below(8);
            fs::write(&path, bytes)?;
        }
        self.store.0[index].damage = Some(damage);
        self.trace += &format!("  damaged {}\n", self.store.0[index].id);
        self.count("damaged backups");
        Ok(())
    }

    pub(super) async fn verify(&mut self, flags: &str) -> Result<()> {
        if self.store.0.iter().all(|backup| backup.damage == Some(Damage::MissingManifest)) {
            return Ok(());
        }
        let outcome = self.run(&format!("backup verify {STORE} {flags} {BRIEFLY}")).await?;
        let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let faults = list(&outcome.json["faults"]);
        let reported: Vec<Value> = faults.iter().flat_map(|one| list(&one["backups"])).collect();
        let verdicts = list(&outcome.json["backups"]);
        let store = self.store.clone();
        let is_whole = |backup: &Backup| store.is_sound(backup) && !backup.state.is_partial;
        ensure!(
            outcome.code == 0 || !store.0.iter().all(is_whole),
            "a sound store fails to verify"
        );
        for backup in &mut self.store.0 {
            let id = backup.id.as_str();
            let is_reported = reported.iter().any(|one| one == id);
            ensure!(!is_reported || !is_whole(backup), "verify reports the sound backup {id}");
            let is_checked =
                !flags.contains("latest") || verdicts.iter().any(|one| one["id"] == id);
            let is_evident = match backup.damage {
                None | Some(Damage::MissingManifest) => false,
                Some(Damage::CorruptObject) => flags != "--quick",
                Some(Damage::MissingObject | Damage::CorruptManifest) => true,
            };
            let is_noticed = is_reported && outcome.code != 0;
            ensure!(!is_checked || !is_evident || is_noticed, "verify overlooks damage in {id}");
            backup.is_reported |= is_reported;
        }
        self.count("verifications");
        Ok(())
    }

    pub(super) async fn prune(&mut self, keeps_all: bool) -> Result<()> {
        if self.store.0.is_empty() {
            return Ok(());
        }
        let before = self.store.clone();
        let files = |world: &Self, backup| [MANIFEST, OBJECT].map(|name| world.file(backup, name));
        let had: Vec<_> = before.0.iter().map(|backup| (backup, files(self, backup))).collect();
        let keep = if keeps_all { "24h" } else { "1ms" };
        let outcome =
            self.run(&format!("backup prune {STORE} --keep {keep} --yes {BRIEFLY}")).await?;
        ensure!(outcome.code == 0 || !before.is_undamaged(), "prune failed in a sound store");
        for (backup, had) in had {
            if files(self, backup) != had {
                let id = &backup.id;
                ensure!(!keeps_all, "prune deleted {id}, which is within the retention period");
                self.store.0.retain(|other| other.id != *id);
                self.count("pruned backups");
            }
        }
        let is_kept = restorable(&self.store) == restorable(&before);
        ensure!(is_kept, "prune deleted the newest state that could be restored");
        Ok(())
    }
}

/// Returns the newest state that can be restored: for each key with salvages, and then without.
fn restorable(store: &Store) -> Vec<Option<(usize, usize)>> {
    let of_key = |key: Key| {
        let states = store.sound().map(|backup| &backup.state);
        let states = states.filter(|state| state.cells.contains_key(&key));
        let newest = states.max_by_key(|state| state.order());
        newest.filter(|state| state.keyspaces.contains(key.0)).map(State::order)
    };
    keys().map(of_key).chain([store.best().map(|best| best.state.order())]).collect()
}
