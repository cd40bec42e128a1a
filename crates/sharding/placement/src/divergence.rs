//! Decides what to do when the replicas of a range (one shard) have different data at the same log
//! index.
//!
//! If a and b agree and c differs, c is usually wrong, and is replaced. But if b was copied from a,
//! their agreement proves little, and c may be the correct one. So a replica is replaced only if
//! none of the agreeing replicas can have been copied since all members last agreed. Every other
//! case is left to an operator.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use holdfast_model::ReplicaId;

/// The content of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataDigests {
    /// The digests of the parts of its state.
    pub digests: Vec<u64>,
    /// The version of the binary that computed them.
    pub version: String,
    /// A number that changes whenever the data may have been copied from another replica.
    pub lineage: u64,
}

/// A comparison of the members of a range.
#[derive(Clone, Copy, Debug)]
pub struct Comparison<'a> {
    /// All members.
    pub members: &'a BTreeSet<ReplicaId>,
    /// The contents of those that responded.
    pub contents: &'a BTreeMap<ReplicaId, DataDigests>,
    /// The lineage of each member when all were last seen to agree; empty if that is not known.
    pub agreed: &'a BTreeMap<ReplicaId, u64>,
    /// Whether the range gets or loses replicas.
    pub is_moving: bool,
    /// Whether automatic replacement is paused, because a replica was replaced recently.
    pub is_rate_limited: bool,
}

/// The verdict on a comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DivergenceVerdict {
    /// All members have the same content.
    Equal,
    /// The members that responded have the same content, but not all responded.
    Incomplete,
    /// Binaries of different versions computed different digests, which proves nothing.
    Incomparable,
    /// Some replicas differ.
    Different {
        /// The replicas that differ from most members; all that responded if no majority agrees.
        replicas: BTreeSet<ReplicaId>,
        /// One of the replicas that agree; `None` if no majority does.
        model: Option<ReplicaId>,
        /// The replica to replace now, or the reason why none is replaced.
        remedy: Result<ReplicaId, ReplacementBlocker>,
    },
}

/// The reason why a replica that differs is not replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplacementBlocker {
    /// Most replicas do not agree with each other.
    NoMajority,
    /// Not all members responded.
    Unreachable,
    /// Their binaries have different versions.
    MixedVersions,
    /// The replicas that agree may be copies of each other.
    PossibleCopies,
    /// The range gets or loses replicas.
    Moving,
    /// Another replica was replaced for this reason within a day.
    RateLimited,
}

impl fmt::Display for ReplacementBlocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoMajority => "no majority of the replicas agrees",
            Self::Unreachable => "not all replicas answered",
            Self::MixedVersions => "the nodes run different versions",
            Self::PossibleCopies => "those that agree may be copies of each other",
            Self::Moving => "the range is moving",
            Self::RateLimited => "another one was replaced within a day",
        })
    }
}

/// Judges a comparison.
pub fn judge(comparison: &Comparison<'_>) -> DivergenceVerdict {
    let contents = comparison.contents;
    let mut groups: BTreeMap<&[u64], BTreeSet<ReplicaId>> = BTreeMap::new();
    for (id, content) in contents {
        groups.entry(&content.digests).or_default().insert(*id);
    }
    if groups.len() < 2 {
        let is_complete = comparison.members.iter().all(|id| contents.contains_key(id));
        return if is_complete { DivergenceVerdict::Equal } else { DivergenceVerdict::Incomplete };
    }
    let versions: BTreeSet<&str> = contents.values().map(|c| c.version.as_str()).collect();
    let agreeing = groups.into_values().max_by_key(BTreeSet::len).unwrap_or_default();
    let is_majority = agreeing.len() >= 2 && agreeing.len() * 2 > comparison.members.len();
    // A difference is proven only between digests that the same binary version computed.
    let is_proven = versions.iter().any(|version| {
        let mut of_version = contents.values().filter(|content| content.version == **version);
        let first = of_version.next();
        of_version.any(|content| Some(&content.digests) != first.map(|first| &first.digests))
    });
    if !is_proven {
        return DivergenceVerdict::Incomparable;
    }
    let all: BTreeSet<ReplicaId> = contents.keys().copied().collect();
    let replicas = if is_majority { &all - &agreeing } else { all };
    let blocker = blocker(comparison, &agreeing, is_majority, versions.len() == 1);
    let remedy = match (blocker, replicas.first()) {
        (None, Some(replica)) => Ok(*replica),
        (blocker, _) => Err(blocker.unwrap_or(ReplacementBlocker::NoMajority)),
    };
    let model = agreeing.first().copied().filter(|_| is_majority);
    DivergenceVerdict::Different { replicas, model, remedy }
}

/// Returns the reason to replace no replica, if there is one.
fn blocker(
    comparison: &Comparison<'_>,
    agreeing: &BTreeSet<ReplicaId>,
    is_majority: bool,
    is_same_version: bool,
) -> Option<ReplacementBlocker> {
    let Comparison { members, contents, agreed, is_moving, is_rate_limited } = *comparison;
    let has_kept_its_data = |id: &ReplicaId| {
        let lineage = contents.get(id).map(|content| content.lineage);
        lineage.is_some() && lineage == agreed.get(id).copied()
    };
    if members.iter().any(|id| !contents.contains_key(id)) {
        Some(ReplacementBlocker::Unreachable)
    } else if !is_same_version {
        Some(ReplacementBlocker::MixedVersions)
    } else if !is_majority {
        Some(ReplacementBlocker::NoMajority)
    } else if is_moving {
        Some(ReplacementBlocker::Moving)
    } else if !agreeing.iter().all(has_kept_its_data) {
        Some(ReplacementBlocker::PossibleCopies)
    } else {
        is_rate_limited.then_some(ReplacementBlocker::RateLimited)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns contents with these digests, of replicas 1 and so on.
    fn contents(digests: &[u64]) -> BTreeMap<ReplicaId, DataDigests> {
        let content = |(id, digest): (u64, &u64)| {
            let content =
                DataDigests { digests: vec![*digest, 7], version: "1".into(), lineage: id };
            (ReplicaId(id), content)
        };
        (1..).zip(digests).map(content).collect()
    }

    fn ids(ids: &[u64]) -> BTreeSet<ReplicaId> {
        ids.iter().copied().map(ReplicaId).collect()
    }

    /// Judges contents of three members that all agreed before, after `change`.
    fn judged(
        mut contents: BTreeMap<ReplicaId, DataDigests>,
        change: impl FnOnce(&mut BTreeMap<ReplicaId, DataDigests>, &mut BTreeMap<ReplicaId, u64>),
        is_moving: bool,
        is_rate_limited: bool,
    ) -> DivergenceVerdict {
        let members = contents.keys().copied().collect();
        let mut agreed = contents.iter().map(|(id, content)| (*id, content.lineage)).collect();
        change(&mut contents, &mut agreed);
        let (contents, agreed) = (&contents, &agreed);
        judge(&Comparison { members: &members, contents, agreed, is_moving, is_rate_limited })
    }

    fn different(
        replicas: &[u64],
        model: u64,
        remedy: Result<u64, ReplacementBlocker>,
    ) -> DivergenceVerdict {
        let model = (model > 0).then_some(ReplicaId(model));
        DivergenceVerdict::Different {
            replicas: ids(replicas),
            model,
            remedy: remedy.map(ReplicaId),
        }
    }

    #[test]
    fn a_minority_is_replaced_and_only_if_nothing_speaks_against_it() {
        let one = || contents(&[5, 6, 5]);
        assert_eq!(judged(one(), |_, _| {}, false, false), different(&[2], 1, Ok(2)));
        let refused = |blocker| different(&[2], 1, Err(blocker));
        assert_eq!(judged(one(), |_, _| {}, true, false), refused(ReplacementBlocker::Moving));
        assert_eq!(judged(one(), |_, _| {}, false, true), refused(ReplacementBlocker::RateLimited));
        let unknown = judged(one(), |_, agreed| agreed.clear(), false, false);
        assert_eq!(unknown, refused(ReplacementBlocker::PossibleCopies));
        let copied = |contents: &mut BTreeMap<ReplicaId, DataDigests>, _: &mut BTreeMap<_, _>| {
            contents.get_mut(&ReplicaId(3)).unwrap().lineage = 9;
        };
        assert_eq!(
            judged(one(), copied, false, false),
            refused(ReplacementBlocker::PossibleCopies)
        );
        // The lineage of the replica that differs does not matter.
        let replaced = |contents: &mut BTreeMap<ReplicaId, DataDigests>, _: &mut BTreeMap<_, _>| {
            contents.get_mut(&ReplicaId(2)).unwrap().lineage = 9;
        };
        assert_eq!(judged(one(), replaced, false, false), different(&[2], 1, Ok(2)));
    }

    #[test]
    fn without_a_majority_nothing_is_touched() {
        for digests in [&[5, 6][..], &[5, 6, 7], &[5, 5, 6, 6]] {
            let all: Vec<u64> = (1..).take(digests.len()).collect();
            let judgement = judged(contents(digests), |_, _| {}, false, false);
            assert_eq!(
                judgement,
                different(&all, 0, Err(ReplacementBlocker::NoMajority)),
                "{digests:?}"
            );
        }
        let two_of_five = judged(contents(&[5, 6, 5, 7, 5]), |_, _| {}, false, false);
        assert_eq!(two_of_five, different(&[2, 4], 1, Ok(2)), "one after the other");
    }

    #[test]
    fn who_is_silent_or_of_another_version_proves_nothing() {
        let silent = |contents: &mut BTreeMap<ReplicaId, DataDigests>, _: &mut BTreeMap<_, _>| {
            contents.remove(&ReplicaId(3));
        };
        assert_eq!(
            judged(contents(&[5, 5, 5]), silent, false, false),
            DivergenceVerdict::Incomplete
        );
        let alone = judged(contents(&[5, 6, 5]), silent, false, false);
        assert_eq!(alone, different(&[1, 2], 0, Err(ReplacementBlocker::Unreachable)));
        let newer = |contents: &mut BTreeMap<ReplicaId, DataDigests>, _: &mut BTreeMap<_, _>| {
            contents.get_mut(&ReplicaId(2)).unwrap().version = "2".into();
        };
        assert_eq!(judged(contents(&[5, 5, 5]), newer, false, false), DivergenceVerdict::Equal);
        assert_eq!(
            judged(contents(&[5, 6, 5]), newer, false, false),
            DivergenceVerdict::Incomparable
        );
        let proven = judged(contents(&[5, 5, 6]), newer, false, false);
        assert_eq!(proven, different(&[3], 1, Err(ReplacementBlocker::MixedVersions)));
    }
}
