//! The scenarios of the model checker for replica moves, which change the members of one Raft
//! group: what operators request, what fails, and which nodes have outdated metadata.
//!
//! The metadata, including each planned move, is stored in another Raft group, *range 0*. Every
//! node follows it with a copy that may lag. To *drain* a node is to move all replicas off it.

/// The desired configuration of the cluster, until the operators change it in the next phase.
#[derive(Clone, Copy, Debug)]
pub(super) struct Phase {
    pub replicas: usize,
    /// Nodes that are being drained.
    pub leaving: &'static [u64],
    /// Nodes that have not joined yet.
    pub absent: &'static [u64],
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Scenario {
    pub name: &'static str,
    /// The nodes of the first voters.
    pub founders: &'static [u64],
    pub nodes: u64,
    pub phases: &'static [Phase],
    /// The number of elections that may happen although there is a leader.
    pub elections: u8,
    /// Nodes that may die.
    pub may_fail: &'static [u64],
    /// Whether one of the dead comes back; none dies afterwards.
    pub returns: bool,
    /// Nodes whose copies of range 0 may be old.
    pub lagging: &'static [u64],
    /// Whether a deposed leader may continue to act, and reach range 0.
    pub is_cut_off: bool,
    /// A node whose replica may be found damaged; 0 for none.
    pub damaged: u64,
    /// Whether drained nodes are removed permanently.
    pub removes_nodes: bool,
}

impl Scenario {
    /// The fewest voters that were there or are wanted.
    pub fn voters_min(&self) -> usize {
        let wanted = self.phases.iter().map(|phase| phase.replicas);
        wanted.min().unwrap_or(0).min(self.founders.len())
    }
}

const fn phase(replicas: usize, leaving: &'static [u64]) -> Phase {
    Phase { replicas, leaving, absent: &[] }
}

const THREE: Scenario = Scenario {
    name: "",
    founders: &[1, 2, 3],
    nodes: 4,
    phases: &[phase(3, &[])],
    elections: 0,
    may_fail: &[],
    returns: false,
    lagging: &[],
    is_cut_off: false,
    damaged: 0,
    removes_nodes: false,
};

/// Node 3 is to leave, then it is to stay.
const BACK: &[Phase] = &[phase(3, &[]), phase(3, &[3]), phase(3, &[4])];
/// Node 3 is to leave, then node 2 instead.
const OTHER: &[Phase] = &[phase(3, &[]), phase(3, &[3]), phase(3, &[2])];
const GROWTH: &[Phase] = &[Phase { replicas: 3, leaving: &[], absent: &[2, 3, 4] }, phase(3, &[])];
const PAIR: &[Phase] = &[
    Phase { replicas: 3, leaving: &[], absent: &[2, 3] },
    Phase { replicas: 3, leaving: &[], absent: &[3] },
    phase(3, &[]),
];

pub(super) const ALL: [Scenario; 19] = [
    Scenario { name: "move", phases: BACK, elections: 1, lagging: &[2], ..THREE },
    Scenario { name: "two moves", phases: OTHER, elections: 1, lagging: &[2], ..THREE },
    Scenario { name: "cut off", phases: BACK, elections: 1, is_cut_off: true, ..THREE },
    Scenario { name: "cut off twice", phases: OTHER, elections: 1, is_cut_off: true, ..THREE },
    Scenario {
        name: "more, then fewer replicas",
        phases: &[phase(3, &[]), phase(4, &[]), phase(3, &[])],
        elections: 1,
        is_cut_off: true,
        ..THREE
    },
    Scenario {
        name: "remove the drained node",
        phases: BACK,
        elections: 1,
        lagging: &[2],
        removes_nodes: true,
        ..THREE
    },
    Scenario {
        name: "death",
        nodes: 5,
        phases: &[phase(3, &[]), phase(3, &[2])],
        may_fail: &[3, 4, 5],
        ..THREE
    },
    Scenario {
        name: "death without a spare node",
        phases: &[phase(3, &[]), phase(3, &[2])],
        may_fail: &[3, 4],
        ..THREE
    },
    Scenario {
        name: "a dead node comes back",
        elections: 1,
        may_fail: &[3],
        lagging: &[2],
        returns: true,
        is_cut_off: true,
        ..THREE
    },
    Scenario {
        name: "a newcomer dies and comes back",
        phases: &[phase(3, &[]), phase(3, &[2])],
        nodes: 5,
        may_fail: &[4, 5],
        returns: true,
        ..THREE
    },
    Scenario { name: "damage without a spare node", nodes: 3, damaged: 3, ..THREE },
    Scenario { name: "damage", damaged: 3, elections: 1, ..THREE },
    Scenario { name: "growth", founders: &[1], nodes: 3, phases: GROWTH, elections: 1, ..THREE },
    Scenario {
        name: "growth with a death",
        founders: &[1],
        phases: GROWTH,
        elections: 1,
        may_fail: &[2],
        lagging: &[2],
        ..THREE
    },
    Scenario {
        name: "leave a single node",
        founders: &[1],
        nodes: 2,
        phases: &[phase(1, &[]), phase(1, &[1])],
        ..THREE
    },
    Scenario { name: "a pair, then three", founders: &[1], nodes: 3, phases: PAIR, ..THREE },
    Scenario {
        name: "a pair, and the first leaves",
        founders: &[1],
        nodes: 2,
        phases: &[Phase { replicas: 3, leaving: &[], absent: &[2] }, phase(3, &[]), phase(3, &[1])],
        elections: 1,
        ..THREE
    },
    Scenario {
        name: "two voters become one",
        founders: &[1, 2],
        nodes: 2,
        phases: &[phase(2, &[]), phase(1, &[1])],
        elections: 1,
        ..THREE
    },
    Scenario {
        name: "three voters become one",
        nodes: 3,
        phases: &[phase(3, &[]), phase(1, &[1])],
        elections: 1,
        lagging: &[2],
        ..THREE
    },
];

pub(super) fn scenario(name: &str) -> &'static Scenario {
    ALL.iter().find(|scenario| scenario.name == name).expect("the scenario exists")
}
