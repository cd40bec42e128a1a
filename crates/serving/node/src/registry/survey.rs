//! The survey of a disaster recovery: describes the log, membership and state of each local
//! replica, so that the recovery's coordinator can choose the replicas to rebuild ranges (shards)
//! from. The *journal* holds the Raft logs of all replicas, each under its [`GroupId`].
//!
//! A replica is *running*, *closed* (it exists but does not run now), or *retired* (it has lost
//! data). It is *held* while the node drops its Raft messages for the recovery, and *suspended*
//! while its range rejects clients. The `Registry` manages this node's replicas, and
//! `HostedReplica` is a running one. A replica's *descriptor* is the metadata that it was created
//! with.

use std::collections::BTreeSet;

use futures_util::stream::{self, StreamExt};
use holdfast_journal::GroupId;
use holdfast_model::millis;
use holdfast_replica::{HostedReplica, MembershipInfo, highest_term};
use holdfast_wire::peer::v1::replica_survey::State;
use holdfast_wire::peer::v1::{
    EntryId, ReplicaSurvey, SurveyedConfig, SurveyedCuts, SurveyedMembership, VoterSet,
};
use holdfast_wire::system::v1::ReplicaDescriptor;
use holdfast_wire::v1;
use prost::Message;

use super::{OPENING_MAX, Registry};

impl Registry {
    /// Describes every replica that has a log here, or had one that was lost. Cost: reads the last
    /// entry of each log, and the unapplied ones.
    pub(super) async fn survey(&self) -> Vec<ReplicaSurvey> {
        let logged = self.journal().groups().into_iter();
        let groups: BTreeSet<GroupId> = logged.chain(self.not_running().into_keys()).collect();
        let surveyed = groups.into_iter().map(|group| self.survey_one(group));
        stream::iter(surveyed).buffered(OPENING_MAX).collect().await
    }

    async fn survey_one(&self, group: GroupId) -> ReplicaSurvey {
        let journal = self.journal();
        let hosted = self.hosted().get(&group.range).filter(|h| h.group == group).cloned();
        let last_entry_at_ms = match &hosted {
            Some(hosted) => hosted.replica.last_command_at_ms().await.unwrap_or(0),
            None => 0,
        };
        // A backup records its *cut*, a consistent state of all ranges, with an entry in each log.
        // The unapplied ones are listed before the revision is read, so that one that is applied
        // meanwhile is not missed.
        let unapplied_cuts = match &hosted {
            Some(hosted) => hosted.replica.unapplied_cuts().await.map(|ids| SurveyedCuts { ids }),
            None => None,
        };
        let last = journal.log_state(group).last;
        let logged = ReplicaSurvey {
            range_id: group.range.0,
            replica_id: group.replica.0,
            descriptor: journal.descriptor(group).and_then(|b| ReplicaDescriptor::decode(b).ok()),
            last: last.map(|at| EntryId { term: at.term, leader: at.leader, index: at.index }),
            term: highest_term(journal, group),
            last_entry_at_ms,
            unapplied_cuts,
            ..ReplicaSurvey::default()
        };
        let failure = hosted.as_ref().and_then(|hosted| hosted.replica.failure());
        let retired = self.inner.retired.lock().get(&group).cloned();
        let retired = retired.or(failure.map(|failure| failure.to_string()));
        // A retired replica has lost data, and never runs again.
        let retired = retired.or(journal.is_retired(group).then(|| "its log is corrupt".into()));
        match (retired, hosted) {
            (Some(problem), _) => ReplicaSurvey { state: State::Retired.into(), problem, ..logged },
            (None, Some(hosted)) => self.survey_running(&hosted, logged),
            (None, None) => {
                let problem = self.not_running().remove(&group);
                let problem = problem.unwrap_or_else(|| "it is being created or deleted".into());
                ReplicaSurvey { state: State::Closed.into(), problem, ..logged }
            }
        }
    }

    fn survey_running(&self, hosted: &HostedReplica, logged: ReplicaSurvey) -> ReplicaSurvey {
        let replica = &hosted.replica;
        let status = replica.status();
        let now = self.inner.deps.environment.clock.monotonic();
        // The recovery may have restarted the replica, which then no longer knows when it last
        // heard from a leader.
        let before_hold = self.inner.isolated_replicas.lock().get(&hosted.group).copied().flatten();
        let heard_ago = replica.heard_ago().or(before_hold.map(|at| now.saturating_sub(at)));
        // For a moment after a snapshot is installed, the log ends before it.
        let applied = status.applied.map(entry_id);
        let is_ahead = |applied: &EntryId| logged.last.is_none_or(|at| at.index < applied.index);
        // The range's interval of key hashes, its split counter (`epoch`), and how long it keeps
        // old versions (`history`).
        let config = hosted.range_config().map(|config| SurveyedConfig {
            keyspace_id: config.keyspace.0,
            start: config.span.start,
            end: config.span.end,
            epoch: config.epoch.0,
            history: Some(config.history.into()),
        });
        ReplicaSurvey {
            descriptor: Some(hosted.descriptor.clone()),
            state: State::Running.into(),
            last: applied.filter(is_ahead).or(logged.last),
            membership: surveyed(&replica.membership()),
            committed_membership: surveyed(&replica.committed_membership()),
            config,
            applied_index: status.point.index.0,
            revision: status.point.revision.0,
            suspended: replica.reader().is_suspended(),
            heard_ago_ms: heard_ago.map(millis),
            leads: hosted.leads(),
            bytes: hosted.data_bytes(),
            ..logged
        }
    }
}

pub(super) fn entry_id(position: holdfast_kv::LogPosition) -> EntryId {
    EntryId { term: position.term.0, leader: position.leader.0, index: position.index.0 }
}

fn surveyed(membership: &MembershipInfo) -> Option<SurveyedMembership> {
    let voters = &membership.voters;
    let sets =
        voters.iter().map(|set| VoterSet { replica_ids: set.iter().map(|id| id.0).collect() });
    let members = membership.members.iter().map(|(id, node)| v1::Replica {
        id: id.0,
        node_id: node.0,
        voter: voters.iter().any(|set| set.contains(id)),
    });
    Some(SurveyedMembership {
        position: Some(entry_id(membership.position?)),
        committed: membership.committed,
        voters: sets.collect(),
        members: members.collect(),
    })
}
