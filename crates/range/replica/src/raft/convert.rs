//! Conversions between openraft's messages and the peer protocol.
//!
//! Messages of peers are checked here; one that lacks a field is refused, never given a default.
//! Some also carry *range time*, the leader's clock by which the data of the range (the shard)
//! expires.

use holdfast_model::{ReplicaId, Term};
use holdfast_wire::peer::v1 as peer;
use openraft::Membership;

use crate::error::{Error, Result};
use crate::raft::codec;
use crate::raft::types::{
    AppendEntries, AppendError, AppendResult, Entry, LeaderId, LogId, StoredMembership,
    TransferLeaderRequest, Vote, VoteRequest, VoteResponse,
};

pub(crate) fn vote_to_wire(vote: &Vote) -> peer::Vote {
    peer::Vote {
        term: vote.leader_id.term,
        node: vote.leader_id.node_id.0,
        committed: vote.committed,
    }
}

pub(crate) fn vote_from_wire(vote: Option<&peer::Vote>) -> Result<Vote> {
    let vote = vote.ok_or(Error::Malformed("the vote is missing"))?;
    let leader_id = LeaderId { term: vote.term, node_id: ReplicaId(vote.node) };
    Ok(Vote { leader_id, committed: vote.committed })
}

pub(crate) fn log_id_to_wire(log_id: &LogId) -> peer::LogId {
    peer::LogId {
        term: log_id.leader_id.term,
        leader: log_id.leader_id.node_id.0,
        index: log_id.index,
    }
}

pub(crate) fn log_id_from_wire(log_id: &peer::LogId) -> LogId {
    codec::log_id(log_id.term, log_id.leader, log_id.index)
}

/// `clock_ms` is the leader's range time.
pub(crate) fn append_to_wire(request: &AppendEntries, clock_ms: u64) -> peer::AppendRequest {
    let entry = |entry: &Entry| peer::LogEntry {
        log_id: Some(log_id_to_wire(&entry.log_id)),
        payload: codec::encode_payload(&entry.payload),
    };
    peer::AppendRequest {
        vote: Some(vote_to_wire(&request.vote)),
        prev: request.prev_log_id.as_ref().map(log_id_to_wire),
        commit: request.leader_commit.as_ref().map(log_id_to_wire),
        entries: request.entries.iter().map(entry).collect(),
        clock_ms,
        // The recent leaders of the log with their first indexes, by which diverged logs are
        // detected. The sender adds them to the first append of a stream.
        runs: Vec::new(),
    }
}

pub(crate) fn append_from_wire(request: peer::AppendRequest) -> Result<AppendEntries> {
    let vote = vote_from_wire(request.vote.as_ref())?;
    let prev_log_id = request.prev.as_ref().map(log_id_from_wire);
    let first = prev_log_id.map_or(0, |id| id.index + 1);
    let mut entries = Vec::with_capacity(request.entries.len());
    for (next, entry) in (first..).zip(request.entries) {
        let log_id = entry.log_id.as_ref().ok_or(Error::Malformed("an entry has no log id"))?;
        if log_id.index != next {
            return Err(Error::Malformed("the entries are not consecutive"));
        }
        let payload = codec::decode_payload(entry.payload)
            .map_err(|_| Error::Malformed("an entry has a malformed membership"))?;
        entries.push(Entry { log_id: log_id_from_wire(log_id), payload });
    }
    let leader_commit = request.commit.as_ref().map(log_id_from_wire);
    Ok(AppendEntries { vote, prev_log_id, entries, leader_commit })
}

pub(crate) fn append_result_to_wire(result: &AppendResult) -> peer::AppendResponse {
    use peer::append_response::Kind;
    let (kind, log_id, vote) = match result {
        Ok(matched) => (Kind::Matched, matched.as_ref().map(log_id_to_wire), None),
        Err(AppendError::Conflict { log_id, .. }) => {
            (Kind::Conflict, Some(log_id_to_wire(log_id)), None)
        }
        Err(AppendError::HigherVote(vote)) => (Kind::HigherVote, None, Some(vote_to_wire(vote))),
    };
    peer::AppendResponse { kind: kind.into(), log_id, vote, ..Default::default() }
}

/// Returns the response to an append if the Raft group has stopped.
pub(crate) fn append_fatal_to_wire(detail: String) -> peer::AppendResponse {
    let kind = peer::append_response::Kind::Fatal.into();
    peer::AppendResponse { kind, detail, ..Default::default() }
}

/// # Errors
/// [`Error::Stopped`] if the peer's group has stopped, [`Error::Malformed`].
pub(crate) fn append_result_from_wire(response: &peer::AppendResponse) -> Result<AppendResult> {
    use peer::append_response::Kind;
    let log_id = response.log_id.as_ref().map(log_id_from_wire);
    Ok(match response.kind() {
        Kind::Matched => Ok(log_id),
        Kind::Conflict => {
            let log_id = log_id.ok_or(Error::Malformed("a conflict response has no log id"))?;
            Err(AppendError::Conflict { log_id, hint: None })
        }
        Kind::HigherVote => Err(AppendError::HigherVote(vote_from_wire(response.vote.as_ref())?)),
        Kind::Fatal => return Err(Error::Stopped(response.detail.clone())),
        Kind::Unspecified => return Err(Error::Malformed("an append response has no type")),
    })
}

pub(crate) fn vote_request_to_wire(request: &VoteRequest, pre_vote: bool) -> peer::VoteRequest {
    peer::VoteRequest {
        vote: Some(vote_to_wire(&request.vote)),
        last_log_id: request.last_log_id.as_ref().map(log_id_to_wire),
        leadership_transfer: request.leadership_transfer_from.is_some(),
        pre_vote,
        transfer_from: request.leadership_transfer_from.as_ref().map(vote_to_wire),
    }
}

/// `own` is the vote of this replica. A candidate of an earlier release does not say which leader
/// asked it to take over, but that leader led in the term before the candidate's.
pub(crate) fn vote_request_from_wire(
    request: &peer::VoteRequest,
    own: Vote,
) -> Result<VoteRequest> {
    let vote = vote_from_wire(request.vote.as_ref())?;
    let follows_own =
        own.committed && own.leader_id.term.checked_add(1) == Some(vote.leader_id.term);
    let leadership_transfer_from = match &request.transfer_from {
        Some(leader) => Some(vote_from_wire(Some(leader))?),
        None => (request.leadership_transfer && follows_own).then_some(own),
    };
    let last_log_id = request.last_log_id.as_ref().map(log_id_from_wire);
    Ok(VoteRequest { vote, last_log_id, leadership_transfer_from })
}

/// `known` is the last term whose leader sent its range time, and that time plus the time that has
/// passed since.
pub(crate) fn vote_response_to_wire(
    response: &VoteResponse,
    known: Option<(Term, u64)>,
) -> peer::VoteResponse {
    let (clock_term, clock_ms) = known.unwrap_or_default();
    peer::VoteResponse {
        vote: Some(vote_to_wire(&response.vote)),
        granted: response.vote_granted,
        last_log_id: response.last_log_id.as_ref().map(log_id_to_wire),
        clock_term: clock_term.0,
        clock_ms,
        committed: None,
    }
}

pub(crate) fn vote_response_from_wire(response: &peer::VoteResponse) -> Result<VoteResponse> {
    Ok(VoteResponse {
        vote: vote_from_wire(response.vote.as_ref())?,
        vote_granted: response.granted,
        last_log_id: response.last_log_id.as_ref().map(log_id_from_wire),
    })
}

pub(crate) fn transfer_to_wire(request: &TransferLeaderRequest) -> peer::TransferLeader {
    peer::TransferLeader {
        from_leader: Some(vote_to_wire(request.from_leader())),
        to_replica: request.to_node_id().0,
        last_log_id: request.last_log_id().map(log_id_to_wire),
    }
}

pub(crate) fn transfer_from_wire(request: &peer::TransferLeader) -> Result<TransferLeaderRequest> {
    Ok(TransferLeaderRequest::new(
        vote_from_wire(request.from_leader.as_ref())?,
        ReplicaId(request.to_replica),
        request.last_log_id.as_ref().map(log_id_from_wire),
    ))
}

/// Returns the membership in a snapshot's header.
pub(crate) fn membership_from_header(header: &peer::SnapshotHeader) -> Result<StoredMembership> {
    let log_id = header.membership_log_id.as_ref().map(log_id_from_wire);
    let membership = match header.membership.is_empty() {
        true => Membership::default(),
        false => codec::decode_membership(&header.membership)
            .map_err(|_| Error::Malformed("the snapshot has a malformed membership"))?,
    };
    Ok(StoredMembership::new(log_id, membership))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::{EncodedCommands, Payload};

    fn request() -> AppendEntries {
        let entry = |index, payload| Entry { log_id: codec::log_id(3, 1001, index), payload };
        AppendEntries {
            vote: Vote::new_committed(3, ReplicaId(1001)),
            prev_log_id: Some(codec::log_id(2, 1000, 6)),
            entries: vec![
                entry(7, Payload::Blank),
                entry(8, Payload::Normal(EncodedCommands(holdfast_kv::Envelope::pack(1, &[])))),
            ],
            leader_commit: Some(codec::log_id(2, 1000, 5)),
        }
    }

    #[test]
    fn an_append_survives_the_wire() {
        let back = append_from_wire(append_to_wire(&request(), 7)).unwrap();
        assert_eq!(format!("{back:?}"), format!("{:?}", request()));
        assert_eq!(back.entries, request().entries);
    }

    #[test]
    fn an_append_with_a_gap_or_without_a_vote_is_refused() {
        let mut gap = append_to_wire(&request(), 7);
        gap.entries.remove(0);
        assert!(append_from_wire(gap).is_err());
        let voteless = peer::AppendRequest { vote: None, ..append_to_wire(&request(), 7) };
        assert!(append_from_wire(voteless).is_err());
    }

    #[test]
    fn answers_to_appends_survive_the_wire() {
        let vote = Vote::new(9, ReplicaId(7));
        let id = codec::log_id(1, 2, 3);
        let results: [AppendResult; 4] = [
            Ok(None),
            Ok(Some(id)),
            Err(AppendError::Conflict { log_id: id, hint: None }),
            Err(AppendError::HigherVote(vote)),
        ];
        for result in results {
            let back = append_result_from_wire(&append_result_to_wire(&result)).unwrap();
            assert_eq!(back, result);
        }
        let fatal = append_result_from_wire(&append_fatal_to_wire("disk".into()));
        assert!(matches!(fatal, Err(Error::Stopped(_))));
        assert!(append_result_from_wire(&peer::AppendResponse::default()).is_err());
    }

    #[test]
    fn vote_request_keeps_the_leader_that_transfers() {
        let mut request = VoteRequest::new(Vote::new(4, ReplicaId(2)), None);
        request.leadership_transfer_from = Some(Vote::new_committed(3, ReplicaId(1)));
        let wire = vote_request_to_wire(&request, true);
        assert!(wire.pre_vote && wire.leadership_transfer, "earlier releases need the flag");
        let own = Vote::new_committed(3, ReplicaId(3));
        assert_eq!(vote_request_from_wire(&wire, own).unwrap(), request);
    }

    #[test]
    fn transfer_flag_alone_stands_for_the_leader_of_the_previous_term() {
        let vote = Some(vote_to_wire(&Vote::new(4, ReplicaId(2))));
        let from = |leadership_transfer, own| {
            let wire = peer::VoteRequest { vote, leadership_transfer, ..Default::default() };
            vote_request_from_wire(&wire, own).unwrap().leadership_transfer_from
        };
        let leader = |term| Vote::new_committed(term, ReplicaId(1));
        assert_eq!(from(true, leader(3)), Some(leader(3)));
        assert_eq!(from(false, leader(3)), None);
        assert_eq!([2, 4].map(|term| from(true, leader(term))), [None; 2]);
        assert_eq!(from(true, Vote::new(3, ReplicaId(1))), None);
    }
}
