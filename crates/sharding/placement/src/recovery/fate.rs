//! Decides what a recovery does with one range (shard) after nodes were permanently lost. That is
//! the range's *fate*.
//!
//! A range whose remaining replicas can still elect a leader is left alone. Otherwise, the usable
//! replica with the newest log becomes the *survivor*, and is *forced*: made the only member,
//! outside Raft. During a recovery, nodes *hold* such a range, which means that they drop its Raft
//! messages.
//!
//! For example, if one of three voters remains, it is the survivor. Writes may be lost, because the
//! other two were a majority and could commit without it.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use holdfast_env::defect;
use holdfast_model::{NodeId, ReplicaId};

use crate::Membership;
use crate::vote::majority;

/// The ID of a log entry. A log is newer than another if the ID of its last entry is greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryId {
    /// The term in which it was appended.
    pub term: u64,
    /// The replica that appended it. Two leaders can share a term.
    pub leader: u64,
    /// Its position in the log.
    pub index: u64,
}

/// Whether a remaining replica can be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// It runs, and its data is not known to be wrong.
    Usable,
    /// It runs and votes, but its data differs from that of the other replicas.
    Distrusted,
    /// It is corrupt, or its node has begun to destroy it.
    Retired,
    /// It is intact, but does not run now.
    Closed,
}

/// A replica on a remaining node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemainingReplica {
    /// The node that hosts it.
    pub node: NodeId,
    pub replica: ReplicaId,
    /// Whether it can be used.
    pub condition: Condition,
    /// The last entry of its log; `None` if it is empty.
    pub last: Option<EntryId>,
    /// The last membership in its log, which is the one by which it votes.
    pub membership: Membership,
    /// The last membership that it knows to be committed.
    pub committed: Membership,
}

/// The remaining replicas of a range, and its state in the recovery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeRemains {
    /// The replicas on all remaining nodes.
    pub replicas: Vec<RemainingReplica>,
    /// Whether any node holds the range.
    pub is_held: bool,
    /// Whether a node was lost while the range was held. It may have been forced there, and have
    /// acknowledged writes that no other replica knows.
    pub was_forced_elsewhere: bool,
}

/// The replica from which a range is rebuilt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Survivor {
    /// The node that hosts it.
    pub node: NodeId,
    pub replica: ReplicaId,
    /// The last entry of its log.
    pub last: EntryId,
}

/// The action of a recovery on a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// The remaining replicas can elect a leader and commit. Nothing is lost.
    Healthy,
    /// The survivor has to become the only member. Its whole log is kept.
    Force {
        /// The usable replica with the newest log.
        survivor: Survivor,
        /// Whether that log is certain to contain every acknowledged write.
        is_lossless: bool,
    },
    /// The survivor is the only member already.
    Forced(Survivor),
    /// No usable replica remains.
    NoSurvivor,
    /// The fate depends on a replica on this node that does not run now.
    Undecided(NodeId),
}

impl RemainingReplica {
    fn votes(&self) -> bool {
        matches!(self.condition, Condition::Usable | Condition::Distrusted)
    }

    fn as_survivor(&self) -> Survivor {
        Survivor { node: self.node, replica: self.replica, last: self.last.unwrap_or_default() }
    }

    fn is_only_member(&self) -> bool {
        self.membership.members.keys().eq([&self.replica])
    }
}

impl RangeRemains {
    /// Returns what a recovery does with the range. Cost: quadratic in its replicas.
    pub fn fate(&self) -> Fate {
        let newest = self.newest(RemainingReplica::votes);
        if !self.is_held && newest.is_some_and(|newest| self.can_continue(newest)) {
            return Fate::Healthy;
        }
        // It may be the survivor, and may even have been forced already.
        if let Some(closed) = self.replicas.iter().find(|r| r.condition == Condition::Closed) {
            return Fate::Undecided(closed.node);
        }
        if let Some(forced) = newest.filter(|newest| newest.is_only_member()) {
            return Fate::Forced(forced.as_survivor());
        }
        match self.newest(|remaining| remaining.condition == Condition::Usable) {
            Some(best) => {
                Fate::Force { survivor: best.as_survivor(), is_lossless: self.is_lossless(best) }
            }
            None => Fate::NoSurvivor,
        }
    }

    /// Returns the replica with the newest log among those that are `eligible` and not empty.
    fn newest(&self, eligible: impl Fn(&RemainingReplica) -> bool) -> Option<&RemainingReplica> {
        let rank = |remaining: &&RemainingReplica| {
            let mut last = remaining.last.unwrap_or_default();
            // `defect!` is a seeded bug that only tests enable: the longest log wins, whatever its
            // term.
            if defect!(SURVIVOR_BY_INDEX) {
                last = EntryId { index: last.index, ..EntryId::default() };
            }
            (last, remaining.membership.is_voter(remaining.replica), Reverse(remaining.replica))
        };
        let has_log = |remaining: &&RemainingReplica| !remaining.membership.members.is_empty();
        self.replicas
            .iter()
            .filter(has_log)
            .filter(|remaining| eligible(remaining))
            .max_by_key(rank)
    }

    /// Whether Raft alone brings the range back. It is not enough that some replica can be elected:
    /// the `newest` log may still spread, and its membership would stop the range.
    fn can_continue(&self, newest: &RemainingReplica) -> bool {
        let can_be_elected = |candidate: &RemainingReplica| {
            candidate.votes()
                && candidate.membership.is_voter(candidate.replica)
                && self.has_quorum(&candidate.membership, |voter| voter.last <= candidate.last)
        };
        self.has_quorum(&newest.membership, |_| true) && self.replicas.iter().any(can_be_elected)
    }

    fn has_quorum(
        &self,
        membership: &Membership,
        agrees: impl Fn(&RemainingReplica) -> bool,
    ) -> bool {
        let mut sets = membership.voters.iter();
        sets.all(|set| self.count(set, |r| r.votes() && agrees(r)) >= majority(set.len()))
    }

    /// Whether every quorum that can have committed something after the log of `survivor` contains
    /// a usable remaining replica. None of those has a newer log, so nothing was committed.
    fn is_lossless(&self, survivor: &RemainingReplica) -> bool {
        let meets_every_majority = |set: &BTreeSet<ReplicaId>| {
            set.len() - self.count(set, |r| r.condition == Condition::Usable) < majority(set.len())
        };
        let mut sets = survivor.membership.voters.iter().chain(&survivor.committed.voters);
        // A survivor commits alone once it is forced, and may have become corrupt since.
        let term = |remaining: &RemainingReplica| remaining.last.map(|last| last.term);
        let was_forced = self.is_held && self.replicas.iter().any(|r| term(r) > term(survivor));
        !self.was_forced_elsewhere && !was_forced && sets.all(meets_every_majority)
    }

    fn count(
        &self,
        set: &BTreeSet<ReplicaId>,
        counts: impl Fn(&RemainingReplica) -> bool,
    ) -> usize {
        self.replicas.iter().filter(|r| set.contains(&r.replica) && counts(r)).count()
    }
}

impl Fate {
    /// Whether this fate may lose something that the `confirmed` one keeps.
    pub fn is_worse_than(self, confirmed: Self) -> bool {
        match (self, confirmed) {
            (Self::Healthy | Self::Forced(_) | Self::Force { is_lossless: true, .. }, _)
            | (_, Self::NoSurvivor) => false,
            (Self::Force { survivor, .. }, Self::Force { survivor: old, is_lossless: false }) => {
                // The newer log of another replica can lack entries that a later leader committed.
                let leader = |of: Survivor| (of.last.term, of.last.leader);
                let continues = survivor.replica == old.replica || leader(survivor) == leader(old);
                survivor.last < old.last || !continues
            }
            _ => true,
        }
    }
}
