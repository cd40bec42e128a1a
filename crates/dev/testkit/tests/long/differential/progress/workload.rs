//! Generates contention from a seed: groups of callers that use the same few keys.

use std::time::Duration;

use holdfast_testkit::Random;

/// The request of each call of a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Transfers between two accounts with `transact`.
    Transact,
    /// Reads two accounts, and sends one transaction that compares their revisions.
    CompareAndSwap,
    /// Scans the seats in `transact`, and then books or cancels one.
    Booking,
    /// Increments two counters in a transaction without compares.
    Transfer,
    Increment,
    Put,
    Get,
    /// Reads all accounts and counters with `get_together`.
    GetTogether,
    /// Reads the prefix of all keys and writes a total, in one transaction.
    PrefixTxn,
    SnapshotScan,
    /// Waits for the next state of the prefix of all keys.
    Follow,
}

/// A transaction that needs an unavailable range, and that its callers keep sending.
#[derive(Clone, Copy, Debug)]
pub enum DoomedTxn {
    Transfer,
    PrefixRead,
    PrefixDeletion,
}

/// Callers that repeat calls of one kind.
#[derive(Clone, Copy, Debug)]
pub struct Group {
    pub kind: Kind,
    pub callers: u32,
    /// The number of independent clients, which the callers share.
    pub clients: u32,
    /// The mean pause of a caller between two calls.
    pub pause: Duration,
}

/// The loss of a node that has the only replica of some ranges.
#[derive(Clone, Copy, Debug)]
pub struct Outage {
    pub txn: DoomedTxn,
    pub callers: u32,
}

#[derive(Clone, Debug)]
pub struct Workload {
    /// The number of accounts, and that of counters.
    pub keys: u32,
    pub groups: Vec<Group>,
    pub outage: Option<Outage>,
}

impl Kind {
    const ALL: [Self; 11] = [
        Self::Transact,
        Self::CompareAndSwap,
        Self::Booking,
        Self::Transfer,
        Self::Increment,
        Self::Put,
        Self::Get,
        Self::GetTogether,
        Self::PrefixTxn,
        Self::SnapshotScan,
        Self::Follow,
    ];

    /// Whether a call commits only if no other one has changed what it read.
    pub fn is_optimistic(self) -> bool {
        matches!(self, Self::Transact | Self::CompareAndSwap | Self::Booking)
    }

    fn changes_hot_keys(self) -> bool {
        use Kind::{CompareAndSwap, Increment, Put, Transact, Transfer};
        matches!(self, Transact | CompareAndSwap | Transfer | Increment | Put)
    }

    fn needs_all_ranges(self) -> bool {
        matches!(self, Self::Booking | Self::PrefixTxn | Self::SnapshotScan | Self::Follow)
    }
}

impl Workload {
    pub fn of(seed: u64) -> Self {
        let random = &mut Random::new(seed);
        let keys = pick(random, &[2, 2, 8, 16, 32]);
        let outage = random.chance(25).then(|| {
            use DoomedTxn::{PrefixDeletion, PrefixRead, Transfer};
            let txn = pick(random, &[Transfer, PrefixRead, PrefixDeletion]);
            Outage { txn, callers: pick(random, &[1, 4]) }
        });
        let mut kinds = Kind::ALL.to_vec();
        kinds.retain(|kind| random.chance(50) && !(outage.is_some() && kind.needs_all_ranges()));
        if !kinds.iter().any(|kind| kind.changes_hot_keys()) {
            kinds.push(pick(random, &[Kind::Transact, Kind::CompareAndSwap, Kind::Transfer]));
        }
        let groups = kinds.into_iter().map(|kind| Group::of(random, kind, keys)).collect();
        Self { keys, groups, outage }
    }
}

impl Group {
    fn of(random: &mut Random, kind: Kind, keys: u32) -> Self {
        // Simulated nodes have no limit on throughput, so the rates bound the CPU time of a run.
        let (callers, calls_per_second) = match kind {
            Kind::Transact | Kind::CompareAndSwap => (pick(random, &[8, 16, 32, 64]), 60),
            // Transfers of one key commit one after the other, so more callers only wait longer.
            Kind::Transfer => (pick(random, &[16, 32]).min(4 * keys), 60),
            Kind::Increment | Kind::Put => (pick(random, &[16, 64]), 120),
            Kind::Get => (pick(random, &[4, 16]), 60),
            Kind::GetTogether => (pick(random, &[1, 2]), 5),
            Kind::Booking | Kind::PrefixTxn | Kind::SnapshotScan | Kind::Follow => {
                (pick(random, &[1, 2]), 2)
            }
        };
        let clients = pick(random, &[1, callers.div_ceil(4), callers, callers]);
        Self { kind, callers, clients, pause: Duration::from_secs(1) * callers / calls_per_second }
    }
}

fn pick<T: Copy>(random: &mut Random, choices: &[T]) -> T {
    choices[random.below(choices.len() as u64) as usize]
}
