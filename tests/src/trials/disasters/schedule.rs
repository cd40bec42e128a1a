//! Draws the steps of a run from its seed. No step depends on the result of an earlier one.

use holdfast_testkit::Random;

use super::model::{Damage, EXTRA, PREFIXES, SHOP};

/// Each recovery needs addresses for two more nodes.
const RECOVERIES_MAX: usize = 3;

/// One action of a client, the operator or the environment. A `pick` selects among the keys,
/// ranges, backups or bytes that exist when the step runs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    /// Creates the second keyspace.
    Create {
        replicas: u32,
    },
    /// Puts some keys, and deletes a few.
    Write {
        keyspace: &'static str,
        pick: u64,
    },
    Delete {
        keyspace: &'static str,
        prefix: &'static str,
    },
    Split {
        keyspace: &'static str,
        pick: u64,
    },
    /// Changes the history of [`SHOP`].
    History {
        setting: &'static str,
    },
    /// Lets time pass, so that a period can begin between two deletions.
    Pause,
    Undelete {
        keyspace: &'static str,
        selection: Selection,
        uses_store: bool,
    },
    Backup {
        is_full: bool,
    },
    Salvage,
    Damage {
        damage: Damage,
        pick: u64,
    },
    Verify {
        flags: &'static str,
    },
    Prune {
        keeps_all: bool,
    },
    /// Restores the newest state into another cluster.
    Restore {
        uses_salvage: bool,
    },
    /// Replaces [`SHOP`] with one of its backups.
    RollBack {
        pick: u64,
    },
    /// Stops a node, whose data becomes stale.
    Stop {
        node: usize,
    },
    /// Starts the stopped node.
    Start,
    /// Loses all nodes but one, which is the stopped node if there is one.
    Lose {
        survivor: usize,
    },
    /// Recovers the cluster, and replaces the lost nodes.
    Recover {
        uses_store: bool,
    },
    /// Starts the lost nodes by themselves, and backs them up into the same store.
    Revive,
}

/// The deletions that an undelete selects.
#[derive(Clone, Copy, Debug)]
pub(super) enum Selection {
    /// The last `del --prefix`.
    Last,
    /// All with this prefix.
    All(&'static str),
    /// Those with this prefix since the last [`Step::Pause`].
    SincePause(&'static str),
}

/// The history that outlasts every run.
pub(super) const LONG_HISTORY: &str = "24h";

/// The facts that decide which steps are possible, and how likely.
#[derive(Default)]
struct Situation {
    /// The replication factor of [`EXTRA`], once it was created.
    extra: Option<u32>,
    stopped: Option<usize>,
    is_lost: bool,
    is_salvaged: bool,
    is_history_short: bool,
    recoveries: usize,
    /// The previous step. Commands are more likely right after a change that concerns them.
    last: Option<Step>,
}

/// Returns the first `count` steps of `seed`.
pub(super) fn steps(seed: u64, count: usize) -> Vec<Step> {
    let mut random = Random::new(seed);
    // Each run favors other kinds of steps, as in swarm testing.
    let factors: [u64; 32] = std::array::from_fn(|_| 1 + random.below(3));
    let mut situation = Situation::default();
    let draw = |_| {
        let choices = situation.choices(&mut random).into_iter().zip(factors);
        let lots =
            choices.flat_map(|((weight, step), factor)| (0..weight * factor).map(move |_| step));
        let step = one_of(&mut random, &lots.collect::<Vec<_>>());
        situation.follow(step);
        step
    };
    (0..count).map(draw).collect()
}

fn one_of<T: Copy>(random: &mut Random, all: &[T]) -> T {
    all[random.below(all.len() as u64) as usize]
}

impl Situation {
    /// Returns one step of each possible kind, with its weight.
    fn choices(&self, random: &mut Random) -> Vec<(u64, Step)> {
        let when = |is_possible: bool, weight: u64| if is_possible { weight } else { 0 };
        let pick = random.u64();
        let damage = one_of(random, &Damage::ALL);
        // Only a corrupt object cannot be seen in a listing.
        let damage = if random.chance(40) { Damage::CorruptObject } else { damage };
        let after_damage = when(matches!(self.last, Some(Step::Damage { .. })), 25);
        let after_history = when(matches!(self.last, Some(Step::History { .. })), 30);
        let mut choices = vec![
            (2, Step::Damage { damage, pick }),
            (
                2 + after_damage,
                Step::Verify { flags: one_of(random, &["", "", "--backup latest", "--quick"]) },
            ),
            (3 + after_damage / 2, Step::Prune { keeps_all: random.chance(20) }),
            (3 + when(self.is_salvaged, 12), Step::Restore { uses_salvage: random.chance(40) }),
        ];
        if self.is_lost {
            choices.push((when(!self.is_salvaged, 30), Step::Salvage));
            choices.push((10, Step::Recover { uses_store: random.chance(80) }));
            return choices;
        }
        let keyspace = if self.extra.is_some() && random.chance(40) { EXTRA } else { SHOP };
        let prefix = one_of(random, &PREFIXES);
        let wide = one_of(random, &[prefix, "k/"]);
        let selections = [Selection::Last, Selection::All(wide), Selection::SincePause(wide)];
        let selection = one_of(random, &selections);
        let short = one_of(random, &["latest", "1s"]);
        let setting = if self.is_history_short { LONG_HISTORY } else { short };
        let node = self.stopped.unwrap_or(one_of(random, &[1, 2, 3]));
        let is_whole = self.stopped.is_none();
        // A backup needs every range, so no node with an only replica may be absent.
        let is_redundant = self.extra != Some(1);
        let may_lose = self.recoveries < RECOVERIES_MAX;
        choices.extend([
            (when(self.extra.is_none(), 2), Step::Create { replicas: one_of(random, &[1, 3]) }),
            (12, Step::Write { keyspace, pick }),
            (5, Step::Delete { keyspace, prefix }),
            (when(is_whole, 2), Step::Split { keyspace, pick }),
            (1 + when(self.is_history_short, 15), Step::History { setting }),
            (1, Step::Pause),
            (
                5 + after_history,
                Step::Undelete { keyspace, selection, uses_store: random.chance(40) },
            ),
            (10, Step::Backup { is_full: random.chance(30) }),
            (when(is_whole, 1), Step::Salvage),
            (1, Step::RollBack { pick }),
            (when(is_whole && is_redundant, 5), Step::Stop { node }),
            (when(!is_whole, 1), Step::Start),
            (when(may_lose, if is_whole { 1 } else { 6 }), Step::Lose { survivor: node }),
            (when(self.recoveries > 0 && is_whole && is_redundant, 2), Step::Revive),
        ]);
        choices
    }

    fn follow(&mut self, step: Step) {
        self.last = Some(step);
        match step {
            Step::Create { replicas } => self.extra = Some(replicas),
            Step::History { setting } => self.is_history_short = setting != LONG_HISTORY,
            Step::Salvage => self.is_salvaged = self.is_lost,
            Step::Stop { node } => self.stopped = Some(node),
            Step::Start => self.stopped = None,
            Step::Lose { .. } => self.is_lost = true,
            Step::Recover { .. } => {
                let recoveries = self.recoveries + 1;
                *self = Self { extra: self.extra, recoveries, ..Self::default() };
            }
            _ => {}
        }
    }
}
