//! A model of the journal, made of plain maps, and random work applied to both.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::Entropy;
use holdfast_env::sim::SimEntropy;
use holdfast_journal::{DurableCallback, Entry, Error, GroupId, Journal, LogPosition};

use crate::rig::{Rig, at, group};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ModelGroup {
    descriptor: Bytes,
    vote: Option<Bytes>,
    purged: Option<LogPosition>,
    entries: BTreeMap<u64, Entry>,
}

/// Maximum number of groups that random work retires.
const RETIRED_MAX: usize = 3;

pub type Model = BTreeMap<GroupId, ModelGroup>;

/// One piece of random work; its effect depends on the current state.
#[derive(Clone, Copy, Debug)]
pub struct Op {
    pub kind: u8,
    pub group: u8,
    pub argument: u16,
}

/// Returns `count` pieces of work derived from `seed`.
pub fn ops(seed: u64, count: usize) -> Vec<Op> {
    let entropy = SimEntropy::new(seed);
    let op = |_| {
        let random = entropy.u64();
        Op { kind: random as u8, group: (random >> 8) as u8, argument: (random >> 16) as u16 }
    };
    (0..count).map(op).collect()
}

/// A journal, its model, and the model after every change so far.
pub struct World {
    pub rig: Rig,
    pub model: Model,
    pub history: Vec<Model>,
    /// Number of acknowledged changes.
    pub acknowledged: Arc<AtomicUsize>,
    /// Retired groups, each with the number of changes before it was retired.
    pub retired: BTreeMap<GroupId, usize>,
    replicas: u64,
}

impl World {
    pub fn new(rig: Rig) -> Self {
        let history = vec![Model::new()];
        let (model, retired) = (Model::new(), BTreeMap::new());
        Self { rig, model, history, acknowledged: Arc::default(), retired, replicas: 0 }
    }

    /// Returns the callback of the next `changes`.
    fn done(&self, changes: usize) -> DurableCallback {
        let acknowledged = Arc::clone(&self.acknowledged);
        let change = self.history.len() + changes - 1;
        Box::new(move |result| {
            if result.is_ok() {
                acknowledged.fetch_max(change, Ordering::SeqCst);
            }
        })
    }

    /// Does one piece of work; errors are those of the disk.
    pub fn apply(&mut self, op: Op) -> holdfast_journal::Result<()> {
        let argument = u64::from(op.argument);
        match op.kind % 32 {
            0..=9 => return self.rig.writer.step().map(drop),
            10..=11 => {
                self.rig.clock.advance(Duration::from_millis(1 + argument % 12));
                return self.rig.writer.step().map(drop);
            }
            _ => {}
        }
        let keys: Vec<GroupId> = self.model.keys().copied().collect();
        let Some(&g) = keys.get(usize::from(op.group) % keys.len().max(1)) else {
            return self.create();
        };
        let done = self.done(1);
        let journal = &self.rig.journal;
        let state = self.model.get_mut(&g).unwrap();
        match op.kind % 32 {
            12 if keys.len() < 6 => return self.create(),
            13 if argument.is_multiple_of(4) => {
                journal.destroy_group(g, done)?;
                self.model.remove(&g);
            }
            13 if argument % 4 == 1 && keys.len() > 1 && self.retired.len() < RETIRED_MAX => {
                journal.retire_group(g);
                self.retired.insert(g, self.history.len());
                self.model.remove(&g);
                return Ok(());
            }
            14..=16 => {
                let vote = Bytes::from(vec![op.argument as u8; 1 + usize::from(op.argument % 64)]);
                journal.save_vote(g, vote.clone(), done)?;
                state.vote = Some(vote);
            }
            17..=18 => {
                let (first, next) = state.bounds();
                let keep = first + argument % (next - first + 1);
                journal.truncate_after(g, keep.checked_sub(1), done)?;
                state.entries.split_off(&keep);
            }
            19..=22 => {
                let (first, next) = state.bounds();
                // Now and then beyond the end, as after a snapshot.
                let upto = first + argument % (next - first + 2);
                let upto = at(journal.position(g, upto).map_or(9, |p| p.term), upto);
                journal.purge(g, upto)?;
                if state.purged.is_none_or(|purged| purged.index < upto.index) {
                    state.entries = state.entries.split_off(&(upto.index + 1));
                    state.purged = Some(upto);
                }
            }
            23..=24 => {
                let (first, _) = state.bounds();
                journal.save_committed(g, at(1, first))?;
                return Ok(());
            }
            _ => return self.append(g, op.argument),
        }
        self.history.push(self.model.clone());
        Ok(())
    }

    fn create(&mut self) -> holdfast_journal::Result<()> {
        self.replicas += 1;
        let descriptor = Bytes::from(format!("replica {}", self.replicas));
        let created = group(self.replicas);
        match self.rig.journal.create_group(created, descriptor.clone(), self.done(1)) {
            // Like an append, it is refused if other groups fill the journal.
            Err(Error::Full { .. }) => return self.rig.writer.step().map(drop),
            result => result?,
        }
        let state = ModelGroup { descriptor, ..ModelGroup::default() };
        self.model.insert(created, state);
        self.history.push(self.model.clone());
        Ok(())
    }

    fn append(&mut self, g: GroupId, argument: u16) -> holdfast_journal::Result<()> {
        let (_, next) = self.model[&g].bounds();
        let size = match argument % 16 {
            0 => 3000,
            small => usize::from(small) * 40,
        };
        let last_term = self.model[&g].entries.values().last().map_or(1, |e| e.position.term);
        let term = last_term + u64::from(argument.is_multiple_of(3));
        let fresh = (next..next + 1 + u64::from(argument / 16 % 4)).map(|index| Entry {
            position: at(term, index),
            payload: Bytes::from(vec![(argument as u8).wrapping_add(index as u8); size]),
        });
        let fresh: Vec<Entry> = fresh.collect();
        match self.rig.journal.append(g, fresh.clone(), self.done(fresh.len())) {
            Err(Error::Full { .. }) => return self.rig.writer.step().map(drop),
            result => result?,
        }
        // A crash may split the entries of one append.
        for entry in fresh {
            let state = self.model.get_mut(&g).unwrap();
            state.entries.insert(entry.position.index, entry);
            self.history.push(self.model.clone());
        }
        Ok(())
    }
}

impl World {
    /// Whether a journal opened on an image treats the retired groups correctly. `acknowledged` is
    /// the number of changes acknowledged when the image was taken: the verdict is durable with the
    /// next acknowledged change, and until then the group is whole.
    pub fn has_retired(&self, image: &Journal, acknowledged: usize) -> bool {
        let is_whole = |g: &GroupId, model: &Model| match model.get(g) {
            Some(state) => state.matches(image, *g),
            None => !image.groups().contains(g),
        };
        let is_right = |(g, before): (&GroupId, &usize)| {
            let before = self.history.get(acknowledged..*before).unwrap_or_default();
            image.is_retired(*g) || before.iter().any(|model| is_whole(g, model))
        };
        self.retired.iter().all(is_right)
            && image.retired_groups().iter().all(|g| self.retired.contains_key(g))
    }
}

impl ModelGroup {
    /// Returns the first index in the log, or to come, and the next index to come.
    fn bounds(&self) -> (u64, u64) {
        let start = self.purged.map_or(1, |purged| purged.index + 1);
        let next = self.entries.keys().last().map_or(start, |last| last + 1);
        (start, next)
    }

    /// Whether the journal gives the same answers for `g` as the model.
    pub fn matches(&self, journal: &Journal, g: GroupId) -> bool {
        let (start, next) = self.bounds();
        let last = self.entries.values().last().map(|e| e.position).or(self.purged);
        let state = journal.log_state(g);
        journal.descriptor(g) == Some(self.descriptor.clone())
            && journal.vote(g) == self.vote
            && (state.purged, state.last) == (self.purged, last)
            && self.entries.iter().all(|(i, e)| journal.position(g, *i) == Some(e.position))
            && journal.read(g, start..next, u64::MAX).ok()
                == Some(self.entries.values().cloned().collect::<Vec<_>>())
    }
}

/// Whether the journal gives the same answers as the model for all groups that are not `retired`.
pub fn matches(model: &Model, journal: &Journal, retired: &BTreeMap<GroupId, usize>) -> bool {
    let is_kept = |g: &GroupId| !retired.contains_key(g);
    journal.groups().into_iter().filter(is_kept).eq(model.keys().copied().filter(is_kept))
        && model.iter().filter(|(g, _)| is_kept(g)).all(|(g, state)| state.matches(journal, *g))
}
