//! The kinds of faults that a simulated run can inject into the network, processes, clocks and
//! disks. A *segment* is a unit of TCP data on the simulated network.

use std::fmt;

macro_rules! kinds {
    ($($(#[$text:meta])* $kind:ident,)*) => {
        /// A kind of fault.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum FaultKind {
            $($(#[$text])* $kind,)*
        }

        impl FaultKind {
            /// All kinds.
            pub const ALL: &[Self] = &[$(Self::$kind),*];
        }
    };
}

kinds! {
    /// One machine is cut off from all others.
    Isolate,
    /// A majority and a minority are cut off from each other.
    Halves,
    /// Every machine reaches a majority, but no two reach the same one.
    MajorityRing,
    /// Two halves are connected only through one machine.
    Bridge,
    /// One machine receives nothing from another, but can send to it.
    OneWay,
    /// Segments between two machines are held back, then arrive all at once.
    Hold,
    /// A link is slow and reorders more segments.
    Latency,
    /// Links repeatedly lose the segments in flight, which leaves connections half open.
    Flap,
    /// Clients and a machine are cut off from each other.
    ClientCut,
    /// A process is killed.
    Kill,
    /// The process that leads most ranges is killed.
    KillLeader,
    /// A machine loses power.
    PowerCut,
    /// All machines lose power at once.
    PowerCutAll,
    /// A process is killed, and again during its recovery.
    KillInRecovery,
    /// A node shuts down cleanly and starts again.
    Restart,
    /// A process is paused for a while, then continues unaware of it.
    Pause,
    /// Like `Pause`, for the process that leads most ranges.
    PauseLeader,
    /// A leader is asked to transfer its leadership.
    Transfer,
    /// All leaders are repeatedly asked to transfer their leadership.
    TransferStorm,
    /// A machine's clock runs up to ten per cent fast or slow.
    ClockRate,
    /// A machine's wall clock jumps.
    ClockJump,
    /// A machine's clocks stop for a while. Runs with this fault have no reads that rely on clocks.
    ClockFreeze,
    /// Some disk operations fail with an I/O error.
    DiskError,
    /// A disk is full for a while, or some writes are cut short for lack of space.
    DiskFull,
    /// A sync fails and its data is lost; the next sync reports success.
    SyncFails,
    /// A disk is many times slower.
    SlowDisk,
    /// A disk completes no operation for a while.
    HungDisk,
    /// A bit of a file is flipped.
    BitFlip,
    /// Some sectors of a file cannot be read.
    BadSector,
    /// A write goes to the wrong place in its file, or is dropped.
    StrayWrite,
    /// Syncs report success without effect, then the machine loses power.
    SyncLies,
    /// A machine restarts with an empty disk.
    Wipe,
    /// A machine loses power while it writes its journal, and part of the write survives.
    TornWrite,
    /// A follower is down until it needs a snapshot, whose transfer is then interrupted.
    SnapshotCut,
    /// A majority or all of the processes are killed at once, and stay down for seconds.
    KillQuorum,
    /// All nodes are stopped or killed at once, and start again.
    RestartAll,
    /// The largest minority is cut off from the majority for longer than an election takes.
    Minority,
    /// One machine either receives nothing from all others, or they receive nothing from it.
    OneWayAll,
    /// The wall clocks of one machine or of all are wrong from before the bootstrap, and are
    /// stepped to the right time later.
    WallSkew,
    /// Connections hang in one direction: those to a machine, those from it, or those from one
    /// machine to another.
    Firewall,
    /// The machine that leads most ranges is cut off for an election. If clock rates are extreme,
    /// its clock is the only slow one, so that its leases last longest. In runs with readers, a
    /// leader that has a learner is cut off together with it instead.
    IsolateLeader,
}

impl FaultKind {
    /// Whether the fault has little effect except in runs that are [configured for
    /// it](super::Options::of).
    pub fn is_aimed(self) -> bool {
        matches!(self, Self::TornWrite | Self::SnapshotCut | Self::Firewall)
    }

    /// Whether only runs of the [swarm](super::Options::swarm) have this fault.
    pub fn is_of_swarm(self) -> bool {
        use FaultKind::{IsolateLeader, KillQuorum, Minority, OneWayAll, RestartAll, WallSkew};
        matches!(self, KillQuorum | RestartAll | Minority | OneWayAll | WallSkew | IsolateLeader)
    }

    /// Whether the fault destroys data. All such faults of a run strike the same machine, so that a
    /// quorum of every range keeps an intact copy.
    pub fn is_destructive(self) -> bool {
        matches!(
            self,
            Self::BitFlip | Self::BadSector | Self::StrayWrite | Self::SyncLies | Self::Wipe
        )
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}
