//! Sends a candidate's requests for votes and pre-votes, so that elections finish on slow disks.
//!
//! A *campaign* needs two syncs in a row: the candidate saves its vote, and then a voter does. A
//! time limit could abort every campaign on slow disks, so a campaign has none. Only the next one
//! replaces it, and that needs a majority of *pre-votes*, in which voters state that they would
//! vote. A replica that [is voting](NetworkShared::is_voting) neither requests nor grants
//! pre-votes.
//!
//! For example, A is down, and a sync takes 2 s on B and C. B campaigns, and its election timeout
//! passes several times while B and then C sync their votes. Neither gives a pre-vote meanwhile, so
//! B wins after 4 s. If A and C were both fast, they could elect a leader without waiting for B.

use std::time::Duration;

use futures_util::future::join;
use holdfast_env::defect;
use holdfast_model::Term;
use holdfast_runtime::{Deadline, sleep};
use holdfast_wire::peer::v1 as peer;

use crate::peers::{PeerAddress, PeerError};
use crate::promises::{self, Promise};
use crate::raft::convert;
use crate::raft::network::NetworkShared;
use crate::raft::types::VoteRequest;
use crate::split::child;

// `NetworkShared` is the state that all of a replica's connections to its peers share.
impl NetworkShared {
    /// Whether an election may be in progress here: openraft's main task waits for the disk,
    /// usually to save a vote, or has done so within an election timeout. openraft counts that
    /// timeout from the start of the wait, when the candidate cannot have won yet.
    pub(crate) fn is_voting(&self) -> bool {
        let has_voted = self.disk_wait.has_waited_within(self.timings.election_min);
        // `defect!` is true only if a test enables a seeded bug, in which a new campaign starts
        // while votes are being synced.
        (has_voted || self.awaits_successor()) && !defect!(CAMPAIGN_ABANDONED)
    }

    /// Whether the voter chosen by a leadership transfer of this term may still be syncing its log
    /// or its vote.
    pub(crate) fn awaits_successor(&self) -> bool {
        let term = self.leadership.info().term;
        self.successor_due.lock().is_some_and(|(of, until)| of == term && !until.has_passed())
    }

    /// Notes that the leader of `term` has asked a successor to take over. The successor's campaign
    /// is in progress before its request arrives, which takes as long as its disk needs.
    pub(crate) fn expect_successor(&self, term: Term) {
        let mut due = self.successor_due.lock();
        if due.is_none_or(|(known, _)| known < term) {
            *due = Some((term, Deadline::after(self.disk_wait.sync_allowance())));
        }
    }

    /// Requests a pre-vote. It needs no disk, and the next election timeout repeats it.
    pub(super) async fn request_pre_vote(
        &self,
        to: &PeerAddress,
        request: &VoteRequest,
    ) -> Result<peer::VoteResponse, PeerError> {
        if self.is_voting() {
            return Err(PeerError::Refused("an election is in progress".into()));
        }
        let request = convert::vote_request_to_wire(request, true);
        // In a range that a split has just created, the voter may be restarting to install its
        // initial data.
        let repeats = || child::has_only_seed(&self.journal, self.group());
        self.request(to, request, self.timings.election_max, repeats).await
    }

    /// Requests a vote, and waits for the response as long as the campaign lasts.
    pub(super) async fn request_vote(
        &self,
        to: &PeerAddress,
        request: &VoteRequest,
    ) -> Result<peer::VoteResponse, PeerError> {
        let is_transfer = request.leadership_transfer_from.is_some();
        // Lets a simulation check that the candidate's own vote is durable.
        promises::report(self.group(), Promise::vote(&request.vote, is_transfer));
        // Wait at least one election timeout: a response that comes just after the victory still
        // carries the voter's time, from which a new leader continues the replicated clock by which
        // keys expire. `superseded` completes once the campaign is won or replaced by a later vote.
        let is_over = join(sleep(self.timings.election_min), self.acks.superseded(request.vote));
        let request = convert::vote_request_to_wire(request, false);
        // A long limit, only for a voter that is alive but has lost the request.
        let mut limit = self.timings.session_idle_max;
        if defect!(CAMPAIGN_ABANDONED) {
            limit = self.timings.election_min;
        }
        tokio::select! {
            biased;
            response = self.request(to, request, limit, || true) => response,
            _ = is_over => Err(PeerError::Timeout),
        }
    }

    /// Sends `request`, and repeats it while the voter refuses to handle it and `repeats` holds.
    ///
    /// A request without a response is never repeated: each one restarts the voter's election
    /// timeout, so a candidate that receives nothing would keep the others from campaigning.
    async fn request(
        &self,
        to: &PeerAddress,
        request: peer::VoteRequest,
        limit: Duration,
        repeats: impl Fn() -> bool,
    ) -> Result<peer::VoteResponse, PeerError> {
        let deadline = Deadline::after(limit);
        loop {
            let response = self.peers.vote(to, request, deadline.remaining()).await;
            // The pauses grow with the wait, so they add little to it.
            let waited = limit.saturating_sub(deadline.remaining());
            let pause = (waited / 8).max(child::RETRY_PAUSE).min(self.timings.election_min);
            let is_refused = matches!(response, Err(PeerError::Refused(_)));
            if !is_refused || deadline.remaining() <= pause || !repeats() {
                return response;
            }
            sleep(pause).await;
        }
    }
}
