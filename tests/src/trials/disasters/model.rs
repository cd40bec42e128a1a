//! The model: the keys that the cluster and each backup must have, and which of them are newest.
//!
//! States are ordered by the test's own counts of recoveries and steps. The model reads no
//! revision, time or manifest of a backup, so it cannot repeat a mistake of the product.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use anyhow::{Result, bail, ensure};

/// The keyspace that always exists, with three replicas.
pub(super) const SHOP: &str = "shop";
/// The keyspace that some runs create later.
pub(super) const EXTRA: &str = "extra";
/// The name that all tenants get, one after another.
pub(super) const TENANT: &str = "blue";
pub(super) const PREFIXES: [&str; 3] = ["k/a/", "k/b/", "k/c/"];
const KEYS_PER_PREFIX: usize = 8;

/// A keyspace and a key.
pub(super) type Key = (&'static str, String);
/// The result of scanning a cluster.
pub(super) type Values = BTreeMap<Key, String>;

/// A user or a tenant, and the step at which it got a credential.
pub(super) type Holder = (&'static str, usize);
/// All that credentials can read: a keyspace, and there the secret of a tenant, if it has one.
pub(super) type Readings = BTreeSet<(Holder, &'static str, Option<String>)>;

/// The last change of a key. No two steps write the same value.
#[derive(Clone, Debug)]
pub(super) enum Cell {
    Unwritten,
    Live(String),
    /// The last value, and the wall times between which it was deleted.
    Deleted(String, Range<u64>),
}

/// The data of the cluster at one step, or the part of it that one node has.
#[derive(Clone, Debug, Default)]
pub(super) struct State {
    /// The number of recoveries, and of losses that the operator has accepted.
    pub recoveries: usize,
    pub step: usize,
    pub keyspaces: BTreeSet<&'static str>,
    /// All of [`keys`], except those in missing ranges.
    pub cells: BTreeMap<Key, Cell>,
    /// Whether ranges of [`EXTRA`] are missing.
    pub is_partial: bool,
    pub readings: Readings,
    /// The name and the keys of the keyspace that a restore has last replaced and suspended.
    pub replaced: Option<(String, Values)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Damage {
    CorruptObject,
    MissingObject,
    CorruptManifest,
    /// The backup then looks like one that never finished.
    MissingManifest,
}

#[derive(Clone, Debug)]
pub(super) struct Backup {
    pub id: String,
    /// The backup that an increment follows.
    pub previous: Option<String>,
    pub state: State,
    pub is_salvage: bool,
    pub damage: Option<Damage>,
    /// Whether a verification has reported it as damaged.
    pub is_reported: bool,
}

/// The backups in the store, in the order of their creation.
#[derive(Clone, Debug, Default)]
pub(super) struct Store(pub Vec<Backup>);

/// A state from which a command may take keys.
#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    pub state: &'a State,
    /// Whether the command must not fall back to an older state.
    pub is_binding: bool,
}

/// Returns all keys that a run can write.
pub(super) fn keys() -> impl Iterator<Item = Key> {
    let names = |prefix| (0..KEYS_PER_PREFIX).map(move |number| format!("{prefix}{number}"));
    PREFIXES.into_iter().flat_map(names).flat_map(|key| [(SHOP, key.clone()), (EXTRA, key)])
}

/// Checks that each key has its value from the newest binding source that covers it, or from a
/// newer source. Returns the cells that explain `found`.
pub(super) fn newest(mut sources: Vec<Source<'_>>, found: &Values) -> Result<BTreeMap<Key, Cell>> {
    sources.sort_by_key(|source| Reverse(source.state.order()));
    let explain = |key: Key| {
        let value = found.get(&key);
        for Source { state, is_binding } in &sources {
            match state.cells.get(&key) {
                Some(cell) if cell.value() == value => return Ok((key, cell.clone())),
                Some(cell) if *is_binding => {
                    bail!("{key:?} is {value:?}, but was {:?} at step {}", cell.value(), state.step)
                }
                _ => {}
            }
        }
        ensure!(value.is_none(), "{key:?} is {value:?}, which no source has");
        Ok((key, Cell::Unwritten))
    };
    keys().chain(found.keys().cloned()).map(explain).collect()
}

/// Checks that credentials read what they could in the newest binding source, or in a newer one.
/// After a partial result, they may read less.
pub(super) fn newest_readings(
    mut sources: Vec<Source<'_>>,
    found: &Readings,
    is_complete: bool,
) -> Result<()> {
    sources.sort_by_key(|source| Reverse(source.state.order()));
    for Source { state: State { readings, step, .. }, is_binding } in sources {
        if found == readings || !is_complete && found.is_subset(readings) {
            return Ok(());
        }
        ensure!(
            !is_binding,
            "credentials read {found:?}, but were granted {readings:?} at step {step}"
        );
    }
    ensure!(found.is_empty(), "credentials read {found:?}, which no source grants");
    Ok(())
}

impl Cell {
    pub fn value(&self) -> Option<&String> {
        match self {
            Self::Live(value) => Some(value),
            Self::Unwritten | Self::Deleted(..) => None,
        }
    }
}

impl State {
    pub fn empty() -> Self {
        Self { cells: keys().map(|key| (key, Cell::Unwritten)).collect(), ..Self::default() }
    }

    pub fn values(&self) -> Values {
        let live = |(key, cell): (&Key, &Cell)| Some((key.clone(), cell.value()?.clone()));
        self.cells.iter().filter_map(live).collect()
    }

    /// Returns this state as the only source of a command.
    pub fn alone(&self) -> Vec<Source<'_>> {
        vec![Source { state: self, is_binding: true }]
    }

    /// Returns the secret of the tenant, if there is one.
    pub fn secret(&self) -> Option<String> {
        self.readings.iter().find(|(holder, ..)| holder.0 == TENANT)?.2.clone()
    }

    /// Returns the backup of this state while [`EXTRA`] is unavailable.
    pub fn without_extra(&self) -> Self {
        let mut state = Self { is_partial: true, ..self.clone() };
        state.keyspaces.remove(EXTRA);
        state.cells.retain(|key, _| key.0 != EXTRA);
        state
    }

    /// Returns a value that is greater for a newer state.
    pub fn order(&self) -> (usize, usize) {
        (self.recoveries, self.step)
    }

    /// Checks that `found` has exactly the live keys of this state.
    pub fn check(&self, found: &Values) -> Result<()> {
        newest(self.alone(), found).map(drop)
    }
}

impl Damage {
    pub const ALL: [Self; 4] =
        [Self::CorruptObject, Self::MissingObject, Self::CorruptManifest, Self::MissingManifest];
}

impl Store {
    pub fn get(&self, id: &str) -> Option<&Backup> {
        self.0.iter().find(|backup| backup.id == id)
    }

    /// Whether `backup` and all that it follows exist and are undamaged.
    pub fn is_sound(&self, backup: &Backup) -> bool {
        let is_sound = |id: &String| self.get(id).is_some_and(|previous| self.is_sound(previous));
        backup.damage.is_none() && backup.previous.as_ref().is_none_or(is_sound)
    }

    pub fn sound(&self) -> impl Iterator<Item = &Backup> {
        self.0.iter().filter(|backup| self.is_sound(backup))
    }

    pub fn is_undamaged(&self) -> bool {
        self.sound().count() == self.0.len()
    }

    /// Returns the newest sound backup that is no salvage.
    pub fn best(&self) -> Option<&Backup> {
        self.sound().filter(|backup| !backup.is_salvage).max_by_key(|backup| backup.state.order())
    }

    /// Whether all damage is in backups that the best one has superseded.
    pub fn is_damage_superseded(&self) -> bool {
        let Some(best) = self.best() else { return self.is_undamaged() };
        let earlier = self.0.iter().take_while(|backup| backup.id != best.id).count();
        self.0.iter().enumerate().all(|(index, backup)| {
            self.is_sound(backup) || index < earlier && backup.state.order() < best.state.order()
        })
    }

    /// Whether the best backup has the ranges that `state` lacks, if any.
    pub fn completes(&self, state: &State) -> bool {
        !state.is_partial || self.best().is_some_and(|best| best.state.keyspaces.contains(EXTRA))
    }

    /// Whether `state` lacks keys that no backup has, not even a damaged one.
    pub fn cannot_complete(&self, state: &State) -> bool {
        let states = || self.0.iter().map(|backup| &backup.state).chain([state]);
        let has =
            |of: &State, key: &Key| of.keyspaces.contains(key.0) && of.cells.contains_key(key);
        state.is_partial && keys().any(|key| !states().any(|of| has(of, &key)))
    }

    /// Returns the sources of a command that claims a complete result. It must refuse rather than
    /// pass over any backup that the store still shows.
    pub fn for_complete(&self) -> Vec<Source<'_>> {
        self.sources(|backup| backup.damage != Some(Damage::MissingManifest))
    }

    /// Returns the sources of a command with `--allow-partial`.
    pub fn for_partial(&self, uses_salvage: bool) -> Vec<Source<'_>> {
        self.sources(|backup| self.is_sound(backup) && (uses_salvage || !backup.is_salvage))
    }

    fn sources(&self, is_binding: impl Fn(&Backup) -> bool) -> Vec<Source<'_>> {
        let backups = self.0.iter();
        backups.map(|one| Source { state: &one.state, is_binding: is_binding(one) }).collect()
    }
}
