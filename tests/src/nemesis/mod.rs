//! Faults that are injected into a cluster while its clients work: one family of nemeses per file.
//!
//! | family | nemeses |
//! |---|---|
//! | `process` | kills, also of all and in recovery, pause, stop, rolling restart, clock jump |
//! | `version` | a node that continues with another version of the executable |
//! | `clocks` | clocks that run too fast or too slow, each at its own rate |
//! | `network` | cuts of every shape, flapping, loss, delay, reset, half-open, bandwidth |
//! | `leaders` | storms of leader transfers |
//! | `disk` | full, busy, corrupt journal, table or manifest, lost directory |
//! | `load` | mass expiry, slow consumers, huge and malformed requests, flood of connections |
//! | `resources` | file descriptors and memory at their limit |
//! | `snapshot` | a node killed while it receives a snapshot, a snapshot that arrives damaged |
//! | `turnover` | nodes that join, even a single one, leave or are replaced; moves, kills in them |
//! | `splits` | ranges that split, kills in their splits |
//!
//! Owns: how each fault is injected, ended, and proven to have taken effect.
//! Must never know: what clients ask meanwhile, what is concluded from their history.
//! Invariants:
//! * Faults that destroy data strike only one node of a run, always the same.
//! * After [`Nemesis::heal`] no effect of the fault remains, except for destroyed data.
//! * A proof relies on reports of the system, the proxy or the node, never on the mere attempt.
//!
//! A time namespace can only shift the clocks that a node reads, by up to days, when it starts.
//! Wrong rates and wall clocks need another executable, built from the same parts with a wrong
//! clock. Both require a restart; clocks that change while a node runs are left to the simulation.

mod clocks;
mod disk;
mod leaders;
mod load;
mod network;
mod process;
mod resources;
mod snapshot;
mod splits;
mod turnover;
mod version;

use std::collections::BTreeSet;
use std::fmt;

use anyhow::{Context, Result};
use async_trait::async_trait;
use holdfast_client::Client;
use holdfast_testkit::Random;

use crate::cluster::Cluster;

pub use splits::SplitCounts;
pub use turnover::Turnovers;
pub(crate) use turnover::share;

/// The cluster under attack, and the state that nemeses share.
pub struct Field<'a> {
    /// The cluster.
    pub cluster: &'a mut Cluster,
    /// The source of all random choices.
    pub random: Random,
    /// A client for the keyspace of the load.
    pub client: Client,
    /// The only node whose data may be destroyed.
    pub weak: usize,
    /// Whether its data was destroyed.
    pub is_weak_lost: bool,
    /// Whether the weak node is reserved for a nemesis that destroys data.
    pub is_weak_reserved: bool,
    /// Whether the nemeses that act now leave a majority of nodes alone.
    pub has_majority: bool,
    /// Figures about nodes that came and went.
    pub turnovers: Turnovers,
    /// Figures about ranges that have split.
    pub splits: SplitCounts,
    /// Nodes that a nemesis currently affects.
    taken: BTreeSet<usize>,
}

impl<'a> Field<'a> {
    /// Returns a field for `cluster`, whose load uses the keyspace of `client`.
    pub fn new(cluster: &'a mut Cluster, client: Client, mut random: Random) -> Self {
        let weak = 1 + random.below(cluster.size() as u64) as usize;
        // The node with a separate disk is the best target for all disk faults.
        let small = (1..=cluster.size()).find(|i| cluster.node(*i).small_disk().is_some());
        let weak = small.unwrap_or(weak);
        Self {
            cluster,
            random,
            client,
            weak,
            is_weak_lost: false,
            is_weak_reserved: false,
            has_majority: true,
            turnovers: Turnovers::default(),
            splits: SplitCounts::default(),
            taken: BTreeSet::new(),
        }
    }

    /// Returns the running nodes that no nemesis affects.
    fn free(&mut self) -> Vec<usize> {
        let all = 1..=self.cluster.size();
        let reserved = self.is_weak_reserved.then_some(self.weak);
        let free = all.filter(|i| !self.taken.contains(i) && Some(*i) != reserved);
        free.filter(|i| self.cluster.node_mut(*i).is_running()).collect()
    }

    /// Takes `count` random free nodes, or all of them if there are fewer.
    fn take(&mut self, count: usize) -> Vec<usize> {
        let mut free = self.free();
        let mut taken = Vec::new();
        while taken.len() < count && !free.is_empty() {
            let at = self.random.below(free.len() as u64) as usize;
            taken.push(free.swap_remove(at));
        }
        self.taken.extend(&taken);
        taken
    }

    /// Takes the leader of a random range of the load if it is free, otherwise any free node.
    async fn take_leader(&mut self) -> Result<usize> {
        let ranges = self.ranges()?;
        let range = ranges[self.random.below(ranges.len() as u64) as usize];
        let leader = self.cluster.leader(range).await.ok();
        if let Some(leader) = leader.filter(|leader| self.free().contains(leader)) {
            self.taken.insert(leader);
            return Ok(leader);
        }
        self.take(1).first().copied().context("no node is free")
    }

    /// Takes `node`; returns false if it is not free.
    fn take_this(&mut self, node: usize) -> bool {
        self.cluster.node_mut(node).is_running() && self.taken.insert(node)
    }

    fn give_back(&mut self, nodes: &[usize]) {
        self.taken.retain(|node| !nodes.contains(node));
    }

    /// Returns the ranges of the load.
    fn ranges(&self) -> Result<Vec<u64>> {
        let map = self.client.map();
        let ranges = map.ranges_of(self.client.keyspace_name())?;
        Ok(ranges.iter().map(|range| range.id.0).collect())
    }

    /// Returns the size of the largest minority of nodes.
    fn minority(&self) -> usize {
        (self.cluster.size() - 1) / 2
    }
}

/// The evidence that a nemesis took effect.
#[derive(Clone, Debug)]
pub struct Proof {
    /// Whether it took effect.
    pub installed: bool,
    /// A description of what was observed.
    pub words: String,
}

impl Proof {
    fn of(installed: bool, words: impl Into<String>) -> Self {
        Self { installed, words: words.into() }
    }
}

/// A fault that can be injected and ended.
#[async_trait(?Send)]
pub trait Nemesis {
    /// Injects the fault.
    ///
    /// # Errors
    /// If the fault cannot be injected.
    async fn install(&mut self, field: &mut Field<'_>) -> Result<()>;

    /// Continues the fault; called a few times per second while it lasts.
    ///
    /// # Errors
    /// If the fault cannot continue.
    async fn step(&mut self, _field: &mut Field<'_>) -> Result<()> {
        Ok(())
    }

    /// Ends the fault, and proves that it took effect.
    ///
    /// # Errors
    /// If the fault cannot be ended.
    async fn heal(&mut self, field: &mut Field<'_>) -> Result<Proof>;
}

/// Every kind of nemesis.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    KillLeader,
    KillSome,
    KillAll,
    KillInRecovery,
    Pause,
    PauseMajority,
    GracefulStop,
    RollingRestart,
    ClockJump,
    WrongClocks,
    Isolate,
    IsolateLeader,
    Halves,
    MajorityRing,
    Bridge,
    OneWay,
    Flapping,
    Loss,
    Delay,
    Reset,
    HalfOpen,
    Bandwidth,
    LeaderStorm,
    DiskFull,
    DiskBusy,
    CorruptJournal,
    CorruptTable,
    CorruptManifest,
    LostDirectory,
    MassExpiry,
    SlowConsumers,
    BadRequests,
    ConnectionFlood,
    FewFiles,
    LittleMemory,
    KillInSnapshot,
    CorruptSnapshot,
    DrainNode,
    ReplaceNode,
    MoveReplicas,
    KillInMove,
    GrowFromOne,
    OtherVersion,
    SplitRanges,
    KillInSplit,
}

impl Kind {
    /// All kinds that a torture draws from. [`Kind::OtherVersion`] is missing, because it needs
    /// nodes that started with another version.
    pub const ALL: [Self; 44] = [
        Self::KillLeader,
        Self::Isolate,
        Self::Pause,
        Self::DrainNode,
        Self::KillAll,
        Self::MajorityRing,
        Self::KillInRecovery,
        Self::OneWay,
        Self::LeaderStorm,
        Self::KillInMove,
        Self::KillInSnapshot,
        Self::GracefulStop,
        Self::HalfOpen,
        Self::DiskFull,
        Self::ReplaceNode,
        Self::KillSome,
        Self::Bridge,
        Self::MassExpiry,
        Self::Delay,
        Self::RollingRestart,
        Self::MoveReplicas,
        Self::ClockJump,
        Self::WrongClocks,
        Self::Flapping,
        Self::FewFiles,
        Self::PauseMajority,
        Self::Loss,
        Self::SlowConsumers,
        Self::Reset,
        Self::BadRequests,
        Self::IsolateLeader,
        Self::LittleMemory,
        Self::CorruptSnapshot,
        Self::Halves,
        Self::ConnectionFlood,
        Self::Bandwidth,
        Self::GrowFromOne,
        Self::DiskBusy,
        Self::CorruptTable,
        Self::CorruptJournal,
        Self::LostDirectory,
        Self::CorruptManifest,
        Self::SplitRanges,
        Self::KillInSplit,
    ];

    /// Returns the family of the kind. Kinds that act together must belong to different families.
    /// Those of a greater family start first and end last, because they need a cluster that
    /// answers.
    pub fn family(self) -> u8 {
        match self {
            Self::KillLeader
            | Self::KillSome
            | Self::KillAll
            | Self::KillInRecovery
            | Self::Pause
            | Self::PauseMajority
            | Self::GracefulStop
            | Self::RollingRestart
            | Self::ClockJump
            | Self::WrongClocks => 0,
            Self::Isolate
            | Self::IsolateLeader
            | Self::Halves
            | Self::MajorityRing
            | Self::Bridge
            | Self::OneWay
            | Self::Flapping
            | Self::Loss
            | Self::Delay
            | Self::Reset
            | Self::HalfOpen
            | Self::Bandwidth => 1,
            Self::LeaderStorm => 2,
            Self::DiskFull | Self::DiskBusy => 3,
            Self::CorruptJournal
            | Self::CorruptTable
            | Self::CorruptManifest
            | Self::LostDirectory => 4,
            Self::MassExpiry | Self::SlowConsumers | Self::BadRequests | Self::ConnectionFlood => 5,
            Self::FewFiles | Self::LittleMemory => 6,
            Self::KillInSnapshot | Self::CorruptSnapshot => 7,
            Self::OtherVersion => 8,
            Self::DrainNode
            | Self::ReplaceNode
            | Self::MoveReplicas
            | Self::KillInMove
            | Self::GrowFromOne => 9,
            Self::SplitRanges | Self::KillInSplit => 10,
        }
    }

    /// Whether the two kinds can act at the same time.
    pub fn goes_with(self, other: Self) -> bool {
        // A single voter has no other to transfer leadership to.
        if [self, other].contains(&Self::GrowFromOne) && [self, other].contains(&Self::LeaderStorm)
        {
            return false;
        }
        let (one, other) = (self.family().min(other.family()), self.family().max(other.family()));
        // Families 3 and 4 would fill and destroy the same disk. With families 4 and 7, one node
        // would be destroyed and another waiting for a snapshot, which leaves a cluster of three
        // without a majority. Nodes of family 9 come and go beside kills, cuts, changes of leaders
        // and full disks; others count on the nodes that were there when they began.
        let is_apart = one != other && (one, other) != (3, 4) && (one, other) != (4, 7);
        is_apart && (other != 9 || one <= 3)
    }

    /// Whether a node permanently loses its data.
    pub fn is_destructive(self) -> bool {
        self.family() == 4
    }

    /// Whether nodes come and go, or replicas move, which takes minutes.
    pub fn is_turnover(self) -> bool {
        self.family() == 9
    }

    /// Whether ranges split, which the keyspace of the load must allow.
    pub fn is_split(self) -> bool {
        self.family() == 10
    }

    /// Returns the number of nodes, of `size`, that the fault may keep from their work at once.
    pub fn struck_max(self, size: usize) -> usize {
        match self {
            Self::KillSome | Self::KillAll | Self::PauseMajority => size,
            // Each node reaches another majority, or notices late that a connection is dead.
            Self::MajorityRing | Self::Bridge | Self::OneWay | Self::HalfOpen => size,
            Self::Halves => size / 2,
            // The newcomers do not vote yet, so any other fault may strike the only voter.
            Self::GrowFromOne => size / 2,
            Self::Loss | Self::Delay | Self::Reset | Self::Bandwidth | Self::DiskBusy => 0,
            Self::DrainNode | Self::MoveReplicas | Self::KillInMove => 0,
            _ if matches!(self.family(), 2 | 5 | 10) => 0,
            _ => 1,
        }
    }

    /// Returns the reason why the fault cannot be injected into `cluster`, if there is one.
    pub fn obstacle(self, cluster: &Cluster) -> Option<&'static str> {
        let has_disk = (1..=cluster.size()).any(|i| cluster.node(i).small_disk().is_some());
        match self {
            Self::DiskFull if !has_disk => Some("no right to mount a small disk here"),
            Self::ClockJump if !crate::node::can_move_clocks() => {
                Some("no right to a name space of time here")
            }
            Self::OtherVersion if !cluster.node(1).has_other_program() => {
                Some("the nodes have no other version")
            }
            Self::KillInSnapshot | Self::CorruptSnapshot if !cluster.has_short_logs() => {
                Some("not on clusters whose logs are as long as usual")
            }
            _ => None,
        }
    }

    /// Returns a nemesis of this kind.
    pub fn nemesis(self) -> Box<dyn Nemesis> {
        match self.family() {
            0 if self == Self::WrongClocks => Box::new(clocks::Wrong::default()),
            0 => process::of(self),
            1 => network::of(self),
            2 => Box::new(leaders::Storm::default()),
            3 | 4 => disk::of(self),
            5 => load::of(self),
            6 => resources::of(self),
            7 => snapshot::of(self),
            8 => Box::new(version::Other::default()),
            9 => turnover::of(self),
            _ => splits::of(self),
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // LeaderStorm → leader-storm
        for (at, letter) in format!("{self:?}").char_indices() {
            if letter.is_uppercase() && at > 0 {
                write!(f, "-")?;
            }
            write!(f, "{}", letter.to_ascii_lowercase())?;
        }
        Ok(())
    }
}
