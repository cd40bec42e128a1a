//! The steps that change the store, and the rules for `backup create`, `verify` and `prune`.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use holdfast_testkit::Random;
use serde_json::Value;

use super::model::{Backup, Damage, State, Store, keys};
use super::world::{DEAD_AFTER, STORE, World};

const MANIFEST: &str = "MANIFEST";
/// The only data object of a backup as small as these.
const OBJECT: &str = "000001.data";
/// The limit for commands that only report to the cluster, which may have no quorum.
const BRIEFLY: &str = "--timeout 1s";

impl World {
    pub(super) async fn back_up(&mut self, is_full: bool) -> Result<()> {
        let flag = if is_full { "--full" } else { "" };
        let created = self.must(&format!("backup create {STORE} {flag}")).await?;
        for history in self.histories.values_mut() {
            history.backed_up(created["kind"] == "full");
        }
        self.count("backups");
        self.note_backup(&created, self.live.clone())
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
    let of_key = |key| {
        let states = store.sound().map(|backup| &backup.state);
        states.filter(|state| state.cells.contains_key(&key)).map(State::order).max()
    };
    keys().map(of_key).chain([store.best().map(|best| best.state.order())]).collect()
}
