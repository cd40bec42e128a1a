//! Makes a replica the only member of its range (shard), after the majority was permanently lost.
//!
//! This is disaster recovery, and the only case in which a log grows without an election. The
//! replica is *forced*: while it is opened, the recovery's commands and a new membership are
//! appended to its log (in the node's *journal*), and the whole log is marked as committed. The
//! caller guarantees that no other replica of the range ever communicates with this one again.
//!
//! Invariants:
//! * The whole log is kept: its uncommitted end may have been acknowledged by a lost majority. The
//!   exception is a `Split`, which gives the upper half of the keys to a new range, if applying it
//!   would drop the last copy of those keys.
//! * The membership is the last entry. After a crash before it, the replica is like a deposed
//!   leader with the newest log of its range, and is forced again.
//! * Range time, the clock by which data expires, continues as after a restart of all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_journal::{DurableCallback, Entry, GroupId, Journal, LogPosition};
use holdfast_kv::command::Split;
use holdfast_kv::{Command, Envelope, Operation, Reader};
use holdfast_model::{NodeId, RangeId, ReplicaId, Span};
use holdfast_runtime::BoxFuture;
use prost::Message;
use tokio::sync::oneshot;

use crate::deps::Deps;
use crate::error::{Error, Result};
use crate::health::Health;
use crate::leadership::LastStamp;
use crate::raft::types::{EncodedCommands, LeaderId, Membership, Payload, RaftNode, Vote};
use crate::raft::{codec, log_store};
use crate::replica::Replica;
use crate::split::seed::SEARCH_BYTES_MAX;

/// The change that [`Replica::open_forced`] makes to a log.
#[derive(Clone, Debug)]
pub struct ForcedRecovery {
    /// The lowest term of the new entries. A higher one is taken if the replica has seen this one.
    pub term: u64,
    /// The commands that are applied after the old log, and before anything is served.
    pub commands: Vec<Command>,
}

/// Returns the highest term in the vote and the log of `group`; 0 if it has neither.
pub fn highest_term(journal: &Journal, group: GroupId) -> u64 {
    let vote = journal.vote(group).and_then(|bytes| codec::decode_vote(&bytes).ok());
    let last = journal.log_state(group).last;
    vote.map_or(0, |vote| vote.leader_id.term).max(last.map_or(0, |last| last.term))
}

impl Replica {
    /// Returns the time since the last message of a leader or, on the leader, since a quorum last
    /// responded; `None` if neither has happened since the replica was opened. Messages do not
    /// count while the log lacks entries that they reported as committed.
    pub fn heard_ago(&self) -> Option<Duration> {
        let inner = &self.inner;
        if self.is_leader() && inner.is_only_voter() {
            return Some(Duration::ZERO);
        }
        let has_heard = inner.leader_contact_nanos.load(Ordering::Acquire) != 0;
        let end = inner.journal.log_state(inner.group).last.map_or(0, |last| last.index);
        // Whether the log has every entry that a leader has reported as committed.
        let is_level = end >= inner.leader_commit_index.load(Ordering::Relaxed);
        let as_follower = (has_heard && is_level).then(|| inner.since_leader_contact());
        as_follower.into_iter().chain(inner.network.acks.last_ago()).min()
    }

    /// Returns the wall time at which the newest command of the log was proposed, estimated from
    /// its range time, in milliseconds; `None` if there is none, or if it cannot be read.
    pub fn last_command_at_ms(&self) -> BoxFuture<'_, Option<u64>> {
        let inner = self.inner.clone();
        Box::pin(async move {
            let read =
                move || last_stamp(&inner.journal, inner.group, &inner.health, &inner.reader);
            let last = self.inner.pool.run(read).await.ok()?;
            // `clock_ms` is the range time of that command, and `lag_ms` is how far that was behind
            // wall time.
            let lag_ms = last.lag_ms.unwrap_or(0);
            (last.clock_ms != 0).then(|| last.clock_ms.saturating_add_signed(lag_ms))
        })
    }

    /// Returns the IDs of the *cuts*, the consistent points of backups, that are recorded in the
    /// log but not applied yet; `None` if the log cannot be read. Cost: reads all entries that are
    /// not applied.
    pub fn unapplied_cuts(&self) -> BoxFuture<'_, Option<Vec<u64>>> {
        let inner = self.inner.clone();
        let read = move || {
            let mut cuts = Vec::new();
            let applied = inner.reader.point().index.0;
            let note = |entry: &Entry| cuts.extend(cuts_in(entry));
            visit_after(&inner.journal, inner.group, applied, note).ok().map(|()| cuts)
        };
        Box::pin(async move { self.inner.pool.run(read).await.ok()? })
    }

    /// Whether a stopped replica has also finished applying, so that its engine may be given to
    /// another one once everything in it is durable.
    pub fn has_released_engine(&self) -> bool {
        self.has_ended() && self.inner.state.is_closed()
    }

    /// Truncates the log of a stopped replica before the first `Split` that would lose keys of
    /// `kept`, an arc of the hash ring. A split gives the upper half of the keys to a new range,
    /// the *child*, so they are lost if `is_seedable` reports that the child's replica on this node
    /// cannot receive them. Entries that are known to be committed stay. Returns whether the log
    /// was truncated.
    ///
    /// # Errors
    /// [`Error::Journal`], [`Error::Stopped`]: call again.
    pub async fn drop_childless_split(
        &self,
        kept: Span,
        is_seedable: impl Fn(GroupId) -> bool + Send,
    ) -> Result<bool> {
        let inner = &self.inner;
        // The setting `may_split` is ignored: an entry that is not applied yet may allow splits.
        let Some(config) = inner.reader.range_config() else { return Ok(false) };
        let (journal, group) = (inner.journal.clone(), inner.group);
        let applied = inner.reader.point().index.0;
        let members = self.applied_membership_index().map_or(0, |index| index.0);
        let splits = inner.pool.run(move || splits_after(&journal, group, applied, members)).await;
        let splits = splits.map_err(|error| Error::Stopped(error.to_string()))?;
        let splits = splits.map_err(Error::Journal)?;
        let committed = inner.journal.committed(group).map_or(0, |position| position.index);
        // Each split halves the span (the range's arc) and raises the epoch. A `Split` for another
        // epoch has no effect.
        let (mut span, mut epoch) = (config.span, config.epoch.0);
        for (index, split) in splits {
            let Some((lower, upper)) = span.halves().filter(|_| split.epoch == epoch) else {
                continue;
            };
            let range = RangeId(split.child_range);
            let own = split.replicas.iter().find(|replica| replica.node == inner.options.node.0);
            let child = own.map(|own| GroupId { range, replica: ReplicaId(own.id) });
            if index > committed && kept.contains(upper.start) && !child.is_some_and(&is_seedable) {
                // Saving a vote for a later term first makes it legal to drop acknowledged entries.
                let term = highest_term(&inner.journal, group) + 1;
                durably(|done| inner.journal.save_vote(group, own_vote(group, term), done)).await?;
                durably(|done| inner.journal.truncate_after(group, Some(index - 1), done)).await?;
                return Ok(true);
            }
            (span, epoch) = (lower, epoch + 1);
        }
        Ok(false)
    }
}

/// Returns each `Split` in the log after the index `applied`, with its index, unless a membership
/// change has invalidated it. `members` is the index of the applied membership. Blocks.
fn splits_after(
    journal: &Journal,
    group: GroupId,
    applied: u64,
    mut members: u64,
) -> holdfast_journal::Result<Vec<(u64, Split)>> {
    let mut splits = Vec::new();
    visit_after(journal, group, applied, |entry| splits.extend(split_in(entry, &mut members)))?;
    Ok(splits)
}

/// Passes each entry after the index `applied` to `visit`. Blocks.
fn visit_after(
    journal: &Journal,
    group: GroupId,
    applied: u64,
    mut visit: impl FnMut(&Entry),
) -> holdfast_journal::Result<()> {
    let end = journal.log_state(group).last.map_or(0, |last| last.index + 1);
    let mut next = applied + 1;
    while next < end {
        let entries = journal.read(group, next..end, SEARCH_BYTES_MAX)?;
        entries.iter().for_each(&mut visit);
        next = entries.last().map_or(end, |entry| entry.position.index + 1);
    }
    Ok(())
}

/// Returns the cuts that `entry` marks.
fn cuts_in(entry: &Entry) -> impl Iterator<Item = u64> {
    let payload = Some(entry.payload.clone()).filter(|payload| !codec::is_membership(payload));
    let envelope = payload.and_then(|payload| Envelope::decode(payload).ok());
    let commands = envelope.into_iter().flat_map(|envelope| envelope.commands);
    commands.flat_map(|command| command.items).filter_map(|item| match item.operation? {
        Operation::Mark(mark) => Some(mark.cut),
        _ => None,
    })
}

/// Returns the `Split` in `entry` if it was planned on the membership at the index `members`, which
/// is updated if `entry` is the next membership.
fn split_in(entry: &Entry, members: &mut u64) -> Option<(u64, Split)> {
    if codec::is_membership(&entry.payload) {
        *members = entry.position.index;
    }
    if !codec::is_split(&entry.payload) {
        return None;
    }
    let mut envelope = Envelope::decode(entry.payload.clone()).ok()?;
    match envelope.commands.pop()?.items.pop()?.operation? {
        Operation::Split(split) if split.planned_on == *members => {
            Some((entry.position.index, *split))
        }
        _ => None,
    }
}

/// Returns the newest range time of the log or, if that is purged, of the applied state. Blocks.
fn last_stamp(journal: &Journal, group: GroupId, health: &Health, reader: &Reader) -> LastStamp {
    let last = log_store::last_stamp(journal, group, health);
    let clock_ms = reader.point().clock_ms;
    if last.clock_ms >= clock_ms {
        last
    } else {
        LastStamp { clock_ms, lag_ms: reader.lag_ms().ok().flatten(), ..last }
    }
}

/// Appends the commands and the new membership to the log of a replica that is being opened, and
/// marks the whole log as committed. The entries are durable when this returns.
pub(crate) async fn append(
    force: ForcedRecovery,
    (group, node): (GroupId, NodeId),
    deps: &Deps,
    (applied, reader): (Option<holdfast_kv::LogPosition>, Reader),
    health: &Arc<Health>,
) -> Result<()> {
    let journal = &deps.journal;
    let applied = applied.map(|at| codec::to_journal(&codec::from_kv(at)));
    // `defect!` is true only if a test enables a seeded bug, in which entries that are not known to
    // be committed are discarded.
    if defect!(LOG_END_DROPPED) {
        let known = journal.committed(group).max(applied).map(|position| position.index);
        durably(|done| journal.truncate_after(group, known, done)).await?;
    }
    let (log, health) = (journal.clone(), health.clone());
    let stamp = deps.pool.run(move || last_stamp(&log, group, &health, &reader)).await;
    let stamp = stamp.map_err(|error| Error::Stopped(error.to_string()))?;
    let term = force.term.max(highest_term(journal, group) + 1);
    let last = journal.log_state(group).last;
    let entries = entries(&force.commands, stamp, (group, node), term, last)?;
    let is_membership = |entry: &Entry| codec::is_membership(&entry.payload);
    assert!(entries.last().is_some_and(is_membership), "the membership is the last entry");
    let first = entries.first().map(|entry| entry.position.index);
    assert!(first > last.map(|last| last.index), "the whole log is kept");
    let end = entries.last().map(|entry| entry.position).unwrap_or_default();
    // The vote of a candidate that has led in `term`: openraft then holds an ordinary election.
    durably(|done| journal.save_vote(group, own_vote(group, term + 1), done)).await?;
    durably(|done| journal.append(group, entries, done)).await?;
    // openraft applies up to here before the replica runs. If a crash loses this record, the
    // election commits the same entries.
    journal.save_committed(group, end).map_err(Error::Journal)
}

/// Returns the vote of a candidate for itself.
fn own_vote(group: GroupId, term: u64) -> Bytes {
    let leader_id = LeaderId { term, node_id: group.replica };
    codec::encode_vote(&Vote { leader_id, committed: false })
}

/// Returns the entries that follow `last`.
fn entries(
    commands: &[Command],
    stamp: LastStamp,
    (group, node): (GroupId, NodeId),
    term: u64,
    last: Option<LogPosition>,
) -> Result<Vec<Entry>> {
    let commands: Vec<_> = commands.iter().map(Command::to_bytes).collect();
    let envelope = Envelope::pack_with_lag(stamp.clock_ms, stamp.lag_ms, &commands);
    let voters = vec![BTreeSet::from([group.replica])];
    let alone = Membership::new(voters, BTreeMap::from([(group.replica, RaftNode(node))]));
    let alone = alone.map_err(|error| Error::Membership(error.to_string()))?;
    // The state machine expects no command at index 0.
    let blank = last.is_none().then_some(Payload::Blank);
    let payloads = [Payload::Normal(EncodedCommands(envelope)), Payload::Membership(alone)];
    let indexes = last.map_or(0, |last| last.index + 1)..;
    let entry = |(index, payload)| Entry {
        position: LogPosition { term, leader: group.replica.0, index },
        payload: codec::encode_payload(&payload),
    };
    Ok(indexes.zip(blank.into_iter().chain(payloads)).map(entry).collect())
}

/// Waits until the record that `submit` passes to the journal is durable.
async fn durably(
    submit: impl FnOnce(DurableCallback) -> holdfast_journal::Result<()>,
) -> Result<()> {
    let (done, durable) = oneshot::channel();
    submit(Box::new(move |result| drop(done.send(result)))).map_err(Error::Journal)?;
    let result = durable.await.map_err(|_| Error::Stopped("the journal has stopped".into()))?;
    result.map_err(|error| Error::Stopped(format!("journal: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_split_that_a_membership_has_overtaken_is_no_reason_to_drop_entries() {
        let entry = |index, payload| Entry {
            position: LogPosition { term: 1, leader: 1, index },
            payload: codec::encode_payload(&payload),
        };
        let split = |index, planned_on| {
            let split = Split { planned_on, ..Split::default() };
            entry(index, Payload::Normal(EncodedCommands(Envelope::pack_split(0, None, &split))))
        };
        let voter = BTreeMap::from([(ReplicaId(1), RaftNode(NodeId(1)))]);
        let membership = Membership::new(vec![[ReplicaId(1)].into()], voter).unwrap();
        let log =
            [split(5, 2), entry(6, Payload::Membership(membership)), split(7, 2), split(8, 6)];
        let mut members = 2;
        let found = log.iter().filter_map(|entry| split_in(entry, &mut members));
        assert_eq!(found.map(|(index, _)| index).collect::<Vec<_>>(), [5, 8]);
    }
}
