//! A test fake of the ranges (shards) that hold the data of keyspaces, unlike range 0 with the
//! cluster's metadata. It implements only the commands that the control plane sends, as in a
//! restore:
//! * `Suspend` makes a range reject clients, and `Resume` ends that.
//! * `Advance` raises its revision to at least `floor`.
//! * `DigestLeases` returns a page of its leases, here always empty.
//!
//! `Suspend`, `Resume` and `Advance` carry an `order`, a sequence number by which a range ignores
//! delayed commands. They return `Outcome::Filled`, the status of a range that a restore fills with
//! data. Its fields about the import and the history are dummies here.

use std::collections::BTreeMap;

use holdfast_gateway::api::{ApiError, RangeRequest};
use holdfast_kv::{Operation, Outcome};
use holdfast_model::{RangeId, Revision};

/// The state of one range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RangeState {
    pub(super) is_suspended: bool,
    pub(super) has_keys: bool,
    pub(super) is_unavailable: bool,
    pub(super) revision: u64,
    /// The highest `order` of any command so far. A command with a lower one is late, and is
    /// ignored.
    pub(super) order: u64,
}

/// All ranges, and every command that they have received.
#[derive(Debug, Default)]
pub(super) struct OtherRanges {
    pub(super) states: BTreeMap<RangeId, RangeState>,
    pub(super) received: Vec<RangeRequest>,
}

impl OtherRanges {
    pub(super) fn apply(&mut self, request: RangeRequest) -> Result<Outcome, ApiError> {
        let state = self.states.get_mut(&request.range).unwrap();
        if state.is_unavailable {
            return Err(ApiError::NoQuorum("no leader".into()));
        }
        let (order, is_suspended, floor) = match &request.operation {
            Operation::Suspend(suspend) => (suspend.order, true, 0),
            Operation::Resume(resume) => (resume.order, false, 0),
            Operation::Advance(advance) => (advance.order, state.is_suspended, advance.floor),
            Operation::DigestLeases(_) => return Ok(Outcome::LeaseDigests(Vec::new())),
            other => unreachable!("{other:?} is not used"),
        };
        assert_ne!(order, 0, "a late command without an order would take effect");
        if order >= state.order {
            *state =
                RangeState { is_suspended, order, revision: state.revision.max(floor), ..*state };
        }
        self.received.push(request);
        Ok(Outcome::Filled {
            suspended: state.is_suspended,
            cursor: <_>::default(),
            revision: Revision(state.revision),
            clock_ms: 0,
            parts: 0,
            is_empty: !state.has_keys,
            compacted: Revision(0),
        })
    }
}
