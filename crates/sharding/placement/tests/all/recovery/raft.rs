//! Raft, reduced to logs, terms, elections and commits.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use holdfast_model::{LogIndex, NodeId, ReplicaId};
use holdfast_placement::Membership;
use holdfast_placement::recovery::EntryId;

use super::world::{Message, World};

static NO_MEMBERS: Membership =
    Membership { position: LogIndex(0), voters: Vec::new(), members: BTreeMap::new() };

#[derive(Clone, Debug)]
pub enum Content {
    Blank,
    Write(u64),
    Members(Rc<Membership>),
}

#[derive(Clone, Debug)]
pub struct Entry {
    pub term: u64,
    pub leader: u64,
    pub content: Content,
}

#[derive(Clone, Debug)]
pub struct Replica {
    pub id: ReplicaId,
    /// The first entry has index 1.
    pub log: Vec<Entry>,
    pub commit: usize,
    pub term: u64,
    /// While it leads: the length of the log that each other member has acknowledged.
    pub matched: Option<BTreeMap<ReplicaId, usize>>,
}

/// A prefix of a leader's log on its way to another member.
#[derive(Clone, Debug)]
pub struct Append {
    from: NodeId,
    to: (ReplicaId, NodeId),
    term: u64,
    log: Vec<Entry>,
    commit: usize,
}

impl Replica {
    pub fn empty(id: ReplicaId) -> Self {
        Self { id, log: Vec::new(), commit: 0, term: 0, matched: None }
    }

    pub fn id_at(&self, index: usize) -> Option<EntryId> {
        let entry = self.log.get(index.checked_sub(1)?)?;
        Some(EntryId { term: entry.term, leader: entry.leader, index: index as u64 })
    }

    pub fn last(&self) -> Option<EntryId> {
        self.id_at(self.log.len())
    }

    /// Returns the memberships in the log, newest first.
    fn memberships(&self) -> impl Iterator<Item = &Membership> {
        self.log.iter().rev().filter_map(|entry| match &entry.content {
            Content::Members(membership) => Some(&**membership),
            _ => None,
        })
    }

    pub fn membership(&self) -> &Membership {
        self.memberships().next().unwrap_or(&NO_MEMBERS)
    }

    /// A membership is proposed only after the previous one is committed.
    pub fn committed_membership(&self) -> &Membership {
        let is_committed = self.membership().position.0 <= self.commit as u64;
        self.memberships().nth(usize::from(!is_committed)).unwrap_or(&NO_MEMBERS)
    }

    /// Returns the writes among the first `count` entries.
    pub fn writes(&self, count: usize) -> BTreeSet<u64> {
        let write = |entry: &Entry| match entry.content {
            Content::Write(write) => Some(write),
            _ => None,
        };
        self.log.iter().take(count).filter_map(write).collect()
    }

    pub fn append(&mut self, content: Content) {
        self.log.push(Entry { term: self.term, leader: self.id.0, content });
    }

    pub fn append_membership(&mut self, membership: Membership) {
        let position = LogIndex(self.log.len() as u64 + 1);
        self.append(Content::Members(Rc::new(Membership { position, ..membership })));
    }

    /// Whether it leads, and has committed an entry of its term.
    pub fn is_established(&self) -> bool {
        self.matched.is_some() && self.id_at(self.commit).is_some_and(|id| id.term == self.term)
    }
}

fn is_quorum(membership: &Membership, agrees: impl Fn(ReplicaId) -> bool) -> bool {
    let is_majority =
        |set: &BTreeSet<ReplicaId>| 2 * set.iter().filter(|id| agrees(**id)).count() > set.len();
    membership.voters.iter().all(is_majority)
}

impl World {
    pub fn leader(&self, node: NodeId) -> Option<&Replica> {
        self.replica(node).filter(|replica| replica.matched.is_some())
    }

    /// Returns the member `id` on node `to`, if `from` can exchange messages with it.
    pub fn peer(&self, from: NodeId, id: ReplicaId, to: NodeId) -> Option<&Replica> {
        self.replica(to).filter(|replica| replica.id == id && self.are_connected(from, to))
    }

    /// Lets the replica on `node` campaign. It changes nothing unless it wins, as with pre-votes.
    pub fn campaign(&mut self, node: NodeId) -> bool {
        let Some(candidate) = self.replica(node) else { return false };
        let membership = candidate.membership();
        let mut term = 0;
        let mut votes = BTreeMap::new();
        for (id, host) in membership.members.iter().filter(|(id, _)| membership.is_voter(**id)) {
            if let Some(voter) =
                self.peer(node, *id, *host).filter(|v| v.last() <= candidate.last())
            {
                term = term.max(voter.term + 1);
                votes.insert(*id, *host);
            }
        }
        if !votes.contains_key(&candidate.id)
            || !is_quorum(membership, |id| votes.contains_key(&id))
        {
            return false;
        }
        for host in votes.into_values() {
            let voter = self.node(host).replica.as_mut().unwrap();
            (voter.term, voter.matched) = (term, None);
        }
        let leader = self.node(node).replica.as_mut().unwrap();
        leader.matched = Some(BTreeMap::new());
        leader.append(Content::Blank);
        self.note(format_args!("{node} is elected in term {term}"));
        self.commit(node);
        true
    }

    pub fn write(&mut self, node: NodeId) {
        if self.leader(node).is_some() {
            self.serial += 1;
            let write = self.serial;
            self.node(node).replica.as_mut().unwrap().append(Content::Write(write));
            self.note(format_args!("{node} appends write {write}"));
            self.commit(node);
        }
    }

    /// Sends the leader's log to `to`. If `is_faulty`, it may be only a part, and may be delayed.
    pub fn replicate(&mut self, from: NodeId, to: NodeId, is_faulty: bool) {
        let cut = if is_faulty && self.one_in(4) { self.below(3) } else { 0 };
        let is_delayed = is_faulty && self.one_in(8);
        let Some(leader) = self.leader(from).filter(|_| from != to) else { return };
        let member = leader.membership().members.iter().find(|(_, host)| **host == to);
        let Some((id, _)) = member.filter(|(id, _)| self.peer(from, **id, to).is_some()) else {
            return;
        };
        let log = leader.log[..leader.log.len().saturating_sub(cut)].to_vec();
        let append = Append { from, to: (*id, to), term: leader.term, log, commit: leader.commit };
        if is_delayed { self.messages.push(Message::Append(append)) } else { self.receive(append) }
    }

    pub fn receive(&mut self, append: Append) {
        let Append { from, to: (id, to), term, log, commit } = append;
        if !self.accepts(from, to) || self.replica(to).is_none_or(|replica| replica.id != id) {
            return;
        }
        let is_answered = self.are_connected(from, to);
        let follower = self.node(to).replica.as_mut().unwrap();
        let is_current = follower.term <= term;
        let length = log.len();
        if is_current {
            let same = |(a, b): &(&Entry, &Entry)| (a.term, a.leader) == (b.term, b.leader);
            let common = follower.log.iter().zip(&log).take_while(same).count();
            let overwrites = common < length && common < follower.commit;
            if common < length {
                follower.log = log;
            }
            (follower.term, follower.matched) = (term, None);
            follower.commit = follower.commit.max(commit.min(length)).min(follower.log.len());
            if common < length {
                self.note(format_args!("{to} gets {length} entries from {from} in term {term}"));
            }
            if overwrites && !self.lost.contains(&to) {
                self.fail(format!("two histories: {from} overwrites committed entries on {to}"));
            }
        }
        let sender = self.node(from).replica.as_mut().filter(|r| r.term == term && is_answered);
        let Some(sender) = sender else { return };
        match &mut sender.matched {
            Some(matched) if is_current => {
                let known = matched.entry(id).or_default();
                *known = length.max(*known);
                self.commit(from);
            }
            matched => *matched = None,
        }
    }

    /// Lets the leader on `node` commit and acknowledge what a quorum has.
    pub fn commit(&mut self, node: NodeId) {
        let leader = self.node(node).replica.as_mut().unwrap();
        let Some(matched) = &leader.matched else { return };
        let is_stored = |index: &usize| {
            let has = |id| id == leader.id || matched.get(&id).is_some_and(|count| count >= index);
            leader.log[index - 1].term == leader.term && is_quorum(leader.membership(), has)
        };
        let Some(commit) = (leader.commit + 1..=leader.log.len()).rev().find(is_stored) else {
            return;
        };
        // A client waits only at the leader that appended its write.
        let own = leader.log[leader.commit..commit].iter().filter(|e| e.term == leader.term);
        let write = |entry: &Entry| match entry.content {
            Content::Write(write) => Some(write),
            _ => None,
        };
        let writes: Vec<u64> = own.filter_map(write).collect();
        leader.commit = commit;
        if !leader.committed_membership().is_voter(leader.id) {
            leader.matched = None;
        }
        self.note(format_args!("{node} commits {commit} entries, and acknowledges {writes:?}"));
        let is_lost = self.lost.contains(&node);
        let promises = &mut self.promises;
        if !(is_lost && promises.has_forked) {
            promises.acknowledged.extend(&writes);
        }
        if !is_lost && promises.confirmed.is_some() {
            promises.kept.extend(writes);
        }
    }
}
