//! Draws the steps of a run from its seed. No step depends on the result of an earlier one.

use holdfast_testkit::Random;

use super::access::USERS;
use super::model::{Damage, EXTRA, PREFIXES, SHOP, TENANT};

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
    /// Replaces a user by a new one who may read `keyspace`.
    Grant {
        user: &'static str,
        keyspace: &'static str,
    },
    Revoke {
        user: &'static str,
    },
    /// Adds a tenant, in the place of the previous one.
    AddTenant {
        has_users: bool,
    },
    RemoveTenant {
        keeps_data: bool,
    },
    /// Restores the keyspace of a tenant into the live cluster.
    CopyTenant {
        is_in_place: bool,
    },
    /// Also stops the schedule, if it runs.
    Backup {
        is_full: bool,
    },
    /// Backs up beside a client that writes.
    BusyBackup,
    InterruptedBackup {
        pick: u64,
    },
    /// Backs up while [`EXTRA`] is unavailable.
    Outage,
    /// Starts a schedule that records points.
    Record,
    /// Lets the schedule record a point.
    Point,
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
        has_user: bool,
    },
    /// Begins such a restore, which the next one continues.
    InterruptedRestore,
    RestorePoint {
        pick: u64,
    },
    /// Copies the data directories of all nodes.
    Snapshot,
    /// Starts all nodes from these copies.
    SetBack,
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
    Recover(Recovery),
    /// Starts the lost nodes by themselves, and backs them up into the same store.
    Revive,
}

/// The way in which the operator recovers.
#[derive(Clone, Copy, Debug)]
pub(super) struct Recovery {
    pub uses_store: bool,
    pub names_lost: bool,
    /// The time after which the first attempt is killed.
    pub interrupted_ms: Option<u64>,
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
    has_tenant: bool,
    is_recording: bool,
    has_points: bool,
    has_snapshot: bool,
    /// Whether the cluster was set back, and not backed up since.
    is_set_back: bool,
    recoveries: usize,
    /// The previous step. Commands are more likely right after a change that concerns them.
    last: Option<Step>,
}

/// Returns the first `count` steps of `seed`.
pub(super) fn steps(seed: u64, count: usize) -> Vec<Step> {
    let mut random = Random::new(seed);
    // Each run favors other kinds of steps, as in swarm testing.
    let factors: [u64; 40] = std::array::from_fn(|_| 1 + random.below(3));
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

fn when(is_possible: bool, weight: u64) -> u64 {
    if is_possible { weight } else { 0 }
}

impl Situation {
    /// Returns one step of each kind, with its weight. That is 0 if the step is impossible.
    fn choices(&self, random: &mut Random) -> Vec<(u64, Step)> {
        let (of_store, of_clients) = (self.of_store(random), self.of_clients(random));
        let mut of_operator = self.of_operator(random);
        let recovery = Recovery {
            uses_store: random.chance(80),
            names_lost: random.chance(40),
            interrupted_ms: Some(random.below(1_500)).filter(|_| random.chance(30)),
        };
        let is_waiting = self.is_recording || self.is_set_back;
        of_operator.iter_mut().for_each(|one| one.0 *= u64::from(!is_waiting));
        let backup = (10 + when(self.is_set_back, 10), Step::Backup { is_full: random.chance(30) });
        let live = of_clients.into_iter().chain(of_operator).chain([backup]);
        let mut choices: Vec<_> =
            live.map(|(weight, it)| (when(!self.is_lost, weight), it)).collect();
        choices.extend(
            of_store.into_iter().map(|(weight, it)| (when(!self.is_recording, weight), it)),
        );
        choices.push((when(self.is_recording, 20), Step::Point));
        choices.push((when(self.is_lost && !self.is_salvaged, 15), Step::Salvage));
        choices.push((when(self.is_lost, 10), Step::Recover(recovery)));
        choices
    }

    /// Returns the steps that need only the store.
    fn of_store(&self, random: &mut Random) -> Vec<(u64, Step)> {
        let pick = random.u64();
        let damage = one_of(random, &Damage::ALL);
        // Only a corrupt object cannot be seen in a listing.
        let damage = if random.chance(40) { Damage::CorruptObject } else { damage };
        let after_damage = when(matches!(self.last, Some(Step::Damage { .. })), 25);
        let flags = one_of(random, &["", "", "--backup latest", "--quick"]);
        let restore =
            Step::Restore { uses_salvage: random.chance(40), has_user: random.chance(30) };
        vec![
            (2, Step::Damage { damage, pick }),
            (2 + after_damage, Step::Verify { flags }),
            (3 + after_damage / 2, Step::Prune { keeps_all: random.chance(20) }),
            (5 + when(self.is_salvaged, 12), restore),
            (2, Step::InterruptedRestore),
            (when(self.has_points, 12), Step::RestorePoint { pick }),
        ]
    }

    fn keyspace(&self, random: &mut Random) -> &'static str {
        if self.extra.is_some() && random.chance(40) { EXTRA } else { SHOP }
    }

    /// Returns the steps that change keys, users and tenants.
    fn of_clients(&self, random: &mut Random) -> Vec<(u64, Step)> {
        let (keyspace, user) = (self.keyspace(random), one_of(random, &USERS));
        vec![
            (when(self.extra.is_none(), 3), Step::Create { replicas: one_of(random, &[1, 3]) }),
            (12, Step::Write { keyspace, pick: random.u64() }),
            (5, Step::Delete { keyspace, prefix: one_of(random, &PREFIXES) }),
            (4, Step::Grant { user, keyspace: one_of(random, &[SHOP, TENANT]) }),
            (1, Step::Revoke { user }),
            (3, Step::AddTenant { has_users: random.chance(50) }),
            (when(self.has_tenant, 1), Step::RemoveTenant { keeps_data: random.chance(50) }),
        ]
    }

    /// Returns the other steps that need a quorum.
    fn of_operator(&self, random: &mut Random) -> Vec<(u64, Step)> {
        let (keyspace, pick) = (self.keyspace(random), random.u64());
        let after_history = when(matches!(self.last, Some(Step::History { .. })), 30);
        let prefix = one_of(random, &PREFIXES);
        let wide = one_of(random, &[prefix, "k/"]);
        let selections = [Selection::Last, Selection::All(wide), Selection::SincePause(wide)];
        let selection = one_of(random, &selections);
        let undelete = Step::Undelete { keyspace, selection, uses_store: random.chance(40) };
        let short = one_of(random, &["latest", "1s"]);
        let setting = if self.is_history_short { LONG_HISTORY } else { short };
        let node = self.stopped.unwrap_or(one_of(random, &[1, 2, 3]));
        let is_whole = self.stopped.is_none();
        // Clients need every range, so no node with an only replica may stay away.
        let is_redundant = self.extra != Some(1);
        let may_lose = self.recoveries < RECOVERIES_MAX;
        vec![
            (when(is_whole, 2), Step::Split { keyspace, pick }),
            (1 + when(self.is_history_short, 15), Step::History { setting }),
            (1, Step::Pause),
            (5 + after_history, undelete),
            (when(self.has_tenant, 2), Step::CopyTenant { is_in_place: random.chance(40) }),
            (2, Step::BusyBackup),
            (1, Step::InterruptedBackup { pick }),
            (when(is_whole && !is_redundant, 3), Step::Outage),
            (2, Step::Record),
            // A cluster does not note a salvage, so only revisions show that it has lost one.
            (when(is_whole && !self.has_snapshot, 1), Step::Salvage),
            (1, Step::RollBack { pick }),
            (when(is_whole && !self.has_snapshot, 1), Step::Snapshot),
            (when(is_whole && self.has_snapshot, 5), Step::SetBack),
            (when(is_whole && is_redundant, 5), Step::Stop { node }),
            (when(!is_whole, 1), Step::Start),
            (when(may_lose, if is_whole { 1 } else { 7 }), Step::Lose { survivor: node }),
            (when(self.recoveries > 0 && is_whole && is_redundant, 2), Step::Revive),
        ]
    }

    fn follow(&mut self, step: Step) {
        self.last = Some(step);
        match step {
            Step::Create { replicas } => self.extra = Some(replicas),
            Step::History { setting } => self.is_history_short = setting != LONG_HISTORY,
            Step::AddTenant { .. } => self.has_tenant = true,
            Step::Record => self.is_recording = true,
            Step::Point => self.has_points = true,
            Step::RestorePoint { .. } => self.has_points = false,
            Step::Backup { .. } => (self.is_recording, self.is_set_back) = (false, false),
            Step::Snapshot => self.has_snapshot = true,
            Step::SetBack => {
                (self.has_snapshot, self.is_set_back, self.is_history_short) = (false, true, false);
            }
            Step::Salvage => self.is_salvaged = self.is_lost,
            Step::Stop { node } => self.stopped = Some(node),
            Step::Start => self.stopped = None,
            Step::Lose { .. } => self.is_lost = true,
            Step::Recover(_) => {
                let (extra, has_tenant, recoveries) =
                    (self.extra, self.has_tenant, self.recoveries);
                *self = Self { extra, has_tenant, recoveries: recoveries + 1, ..Self::default() };
            }
            _ => {}
        }
    }
}
