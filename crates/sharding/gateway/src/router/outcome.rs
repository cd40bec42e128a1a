//! Converts the result of a write (`kv::Outcome`) to and from protobuf.
//!
//! A node forwards a write to the leader of its *range* (shard), which must send the result back.
//! The `kv` crate has no encoding for outcomes, since it never stores a complete one. This file
//! only copies fields, and interprets none. The macros `structs!` and `enums!` generate both
//! directions from one list of fields: `member_id as member` pairs the message's `member_id` with
//! the Rust type's `member`. See [`crate::wire_form`].
//!
//! The less obvious outcomes are:
//! * `Txn`: a transaction. `across` has its revision in each range, if it had several.
//!   `results_lost` is set for a retry if the old versions that it read have been compacted since.
//! * `Resolved`: the decision of a two-phase commit. `branch` says whether the transaction's
//!   compares held, and is absent if it was aborted.
//! * `Session`: the range has opened or renewed the state that deduplicates a client's retries.
//! * `Marked`: the revision at which a backup will read the range, and the key hashes (`span`) that
//!   the range owns. The other fields let the caller check that the backup has only whole
//!   transactions. `parts` and `decisions` identify those that are prepared and decided here.
//!   `has_overdue_part` is set if a prepared one has read a key whose TTL has since passed.
//! * `Filled`: the progress of a restore. The range is `suspended` while it rejects clients,
//!   `cursor` is how far the import has got, and `parts` counts its prepared transactions.
//! * `LeaseDigests`: a hash of each lease's keys (`attached`), to compare two copies of it. A lease
//!   `is_stale` if a restore or a recovery has brought it back, so that it cannot be renewed.

use bytes::Bytes;
use holdfast_kv as kv;
use holdfast_kv::command::{AuthPermission, EtcdAlarmKind};
use holdfast_model::{LeaseId, Revision, Span};
use holdfast_wire::peer::v1 as peer;
use holdfast_wire::peer::v1::forward_outcome::Kind;
use prost::Message;

use crate::convert;
use crate::errors::ApiError;
use crate::query::{ItemResult, refused};
use crate::wire_form::{WireForm, enums, functions, structs, unknown_type};

/// Encodes an item's result for another node.
pub(crate) fn to_message(result: ItemResult) -> peer::ForwardOutcome {
    let kind = match result {
        Ok(outcome) => kind_of(outcome),
        Err(error) => Kind::Refused(error.info()),
    };
    peer::ForwardOutcome { kind: Some(kind) }
}

fn kind_of(outcome: kv::Outcome) -> Kind {
    use kv::Outcome as O;
    match outcome {
        O::Applied(mutation) => Kind::Applied(mutation.into_wire()),
        O::ConditionFailed { current } => Kind::ConditionFailed(current.into_wire()),
        O::Txn(txn) => Kind::Txn(txn.into_wire()),
        // This and the next are steps of two-phase commit: a range's vote, and the decision.
        O::Voted(vote) => Kind::Vote(vote.into_wire()),
        O::Resolved(branch) => Kind::Resolved(peer::ForwardResolved { branch }),
        O::Noop => Kind::Noop(true),
        O::Etcd(etcd) => Kind::Etcd(etcd.into_wire()),
        O::Lease(lease) => Kind::Lease(lease.into_wire()),
        O::Renewed(all) => Kind::Renewed(peer::ForwardRenewed { renewals: all.into_wire() }),
        O::Lock(lock) => Kind::Lock(lock.into_wire()),
        O::Session { idle_max_ms } => Kind::SessionIdleMaxMs(idle_max_ms),
        O::Compacted { oldest } => Kind::Compacted(oldest.0),
        O::Alarms(all) => Kind::Alarms(peer::ForwardAlarms { alarms: all.into_wire() }),
        O::EtcdAuth(result) => Kind::Auth(result.into_wire()),
        O::Refused(refusal) => Kind::Refused(refused(&refusal).info()),
        // The range now retains a revision for a backup.
        O::Marked { revision, clock_ms, span, parts, decisions, has_overdue_part } => {
            Kind::Marked(peer::ForwardMarked {
                revision: revision.0,
                clock_ms,
                start: span.start,
                end: span.end,
                parts,
                decisions,
                has_overdue_part,
            })
        }
        // The state of the range after a step of a restore.
        O::Filled { suspended, cursor, revision, clock_ms, is_empty, compacted, parts } => {
            Kind::Filled(peer::ForwardFilled {
                suspended,
                cursor,
                revision: revision.0,
                clock_ms,
                is_empty,
                compacted: compacted.0,
                parts,
            })
        }
        O::LeaseDigests(page) => {
            Kind::LeaseDigests(peer::ForwardLeaseDigests { leases: page.into_wire() })
        }
        O::Expired { .. } | O::Configured(_) | O::Split { .. } => {
            let text = "the result of a range's internal operation was forwarded";
            Kind::Refused(ApiError::BadResult(text.into()).info())
        }
    }
}

/// Decodes an item's result from another node.
pub(super) fn from_message(message: peer::ForwardOutcome) -> ItemResult {
    use kv::Outcome as O;
    Ok(match message.kind.ok_or_else(|| unknown_type("result"))? {
        Kind::Applied(mutation) => O::Applied(WireForm::from_wire(mutation)?),
        Kind::ConditionFailed(found) => O::ConditionFailed { current: WireForm::from_wire(found)? },
        Kind::Txn(txn) => O::Txn(WireForm::from_wire(txn)?),
        Kind::Vote(vote) => O::Voted(WireForm::from_wire(vote)?),
        Kind::Resolved(resolved) => O::Resolved(resolved.branch),
        Kind::Noop(_) => O::Noop,
        Kind::Etcd(etcd) => O::Etcd(WireForm::from_wire(etcd)?),
        Kind::Lease(lease) => O::Lease(WireForm::from_wire(lease)?),
        Kind::Renewed(all) => O::Renewed(WireForm::from_wire(all.renewals)?),
        Kind::Lock(lock) => O::Lock(WireForm::from_wire(lock)?),
        Kind::SessionIdleMaxMs(idle_max_ms) => O::Session { idle_max_ms },
        Kind::Compacted(oldest) => O::Compacted { oldest: Revision(oldest) },
        Kind::Alarms(all) => O::Alarms(WireForm::from_wire(all.alarms)?),
        Kind::Auth(result) => O::EtcdAuth(WireForm::from_wire(result)?),
        Kind::Marked(marked) => O::Marked {
            revision: Revision(marked.revision),
            clock_ms: marked.clock_ms,
            span: Span { start: marked.start, end: marked.end },
            parts: marked.parts,
            decisions: marked.decisions,
            has_overdue_part: marked.has_overdue_part,
        },
        Kind::Filled(filled) => O::Filled {
            suspended: filled.suspended,
            cursor: filled.cursor,
            revision: Revision(filled.revision),
            clock_ms: filled.clock_ms,
            is_empty: filled.is_empty,
            compacted: Revision(filled.compacted),
            parts: filled.parts,
        },
        Kind::LeaseDigests(page) => O::LeaseDigests(WireForm::from_wire(page.leases)?),
        Kind::Refused(info) => return Err(ApiError::from_info(info)),
    })
}

structs! {
    kv::Mutation = peer::ForwardMutation {
        revision, create_revision, version, previous, count, number, more,
    }
    kv::TxnOutcome = peer::ForwardTxn {
        succeeded, revision, changed, results, results_lost, across,
    }
    kv::EtcdOutcome = peer::ForwardEtcd { succeeded, revision, changed, results }
    kv::LeaseOutcome = peer::ForwardLease { id, ttl_ms, expires_at_ms, keys_removed, revision }
    kv::LeaseDigest = peer::ForwardLeaseDigest { id, attached, is_stale }
    kv::LockState = peer::ForwardLockState { owner, token, value, expires_at_ms, lease, waiters }
    kv::Alarm = peer::ForwardAlarm { kind, member_id as member }
}

enums! {
    kv::TxnResult = peer::ForwardTxnResult, peer::forward_txn_result::Kind {
        Get { entries as 0 },
        Range { entries, flag as more },
        Put { entries as previous },
        Delete { count, entries as previous },
        Increment { number as 0 },
        Txn { flag as succeeded, results },
    } else "transaction step"

    kv::EtcdResult = peer::ForwardEtcdResult, peer::forward_etcd_result::Kind {
        Range { entries, flag as more, count, revision },
        Put { entries as previous, revision },
        DeleteRange { count, entries as previous, revision },
        Txn { flag as succeeded, results },
    } else "transaction step"

    kv::AuthResponse = peer::ForwardAuth, peer::forward_auth::Kind {
        Done {},
        Status { enabled, revision },
        User { names as roles },
        Role { permissions },
        Names { names as 0 },
    } else "response"
}

functions! {
    Option<kv::Entry> = peer::ForwardFound:
        |entry| peer::ForwardFound { entry: entry.into_wire() },
        |found| found.entry.map(convert::entry_from);
    // The renewal of a lease of another range has become an error before it is sent.
    kv::Renewal = peer::ForwardRenewal:
        |kv::Renewal { id, ttl_ms, expires_at_ms, is_foreign: _ }| {
            peer::ForwardRenewal { id: id.0, ttl_ms, expires_at_ms }
        },
        |peer::ForwardRenewal { id, ttl_ms, expires_at_ms }| {
            kv::Renewal { id: LeaseId(id), ttl_ms, expires_at_ms, is_foreign: false }
        };
}

/// A part of an outcome for which `kv` defines the encoding.
impl<M: Message + Default> WireForm<Bytes> for Box<M> {
    fn into_wire(self) -> Bytes {
        self.encode_to_vec().into()
    }

    fn from_wire(bytes: Bytes) -> Result<Self, ApiError> {
        Self::decode(bytes).map_err(|error| {
            ApiError::BadResult(format!("cannot decode a forwarded result: {error}"))
        })
    }
}

impl WireForm<u32> for EtcdAlarmKind {
    fn into_wire(self) -> u32 {
        i32::from(self).unsigned_abs()
    }

    fn from_wire(kind: u32) -> Result<Self, ApiError> {
        let kind = i32::try_from(kind).ok().and_then(|kind| Self::try_from(kind).ok());
        kind.ok_or_else(|| unknown_type("alarm"))
    }
}

impl WireForm<peer::ForwardPermission> for AuthPermission {
    fn into_wire(self) -> peer::ForwardPermission {
        let Self { verb, key, range_end } = self;
        peer::ForwardPermission { verb: verb.unsigned_abs(), key, range_end }
    }

    fn from_wire(message: peer::ForwardPermission) -> Result<Self, ApiError> {
        let verb = i32::try_from(message.verb).map_err(|_| unknown_type("permission"))?;
        Ok(Self { verb, key: message.key, range_end: message.range_end })
    }
}

impl WireForm<peer::ForwardLock> for kv::LockOutcome {
    fn into_wire(self) -> peer::ForwardLock {
        let Self { standing, expires_at_ms, changed, state } = self;
        let (token, waiting, ahead) = match standing {
            kv::LockOwnerStatus::Held { token } => (token.0, false, 0),
            kv::LockOwnerStatus::Waiting { ahead } => (0, true, ahead),
            kv::LockOwnerStatus::Absent => (0, false, 0),
        };
        let state = Some(state.into_wire());
        peer::ForwardLock { token, waiting, ahead, expires_at_ms, changed, state }
    }

    fn from_wire(message: peer::ForwardLock) -> Result<Self, ApiError> {
        let peer::ForwardLock { token, waiting, ahead, expires_at_ms, changed, state } = message;
        let standing = match (token, waiting) {
            (0, false) => kv::LockOwnerStatus::Absent,
            (0, true) => kv::LockOwnerStatus::Waiting { ahead },
            _ => kv::LockOwnerStatus::Held { token: Revision(token) },
        };
        let state = WireForm::from_wire(state.unwrap_or_default())?;
        Ok(Self { standing, expires_at_ms, changed, state })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry() -> kv::Entry {
        kv::Entry {
            key: "k".into(),
            value: "v".into(),
            revision: Revision(5),
            create_revision: Revision(3),
            version: 2,
            lease: LeaseId(7),
            expires_at_ms: 99,
        }
    }

    fn etcd() -> kv::EtcdOutcome {
        let revision = Revision(5);
        let (more, count, entries) = (true, 9, vec![entry(), entry()]);
        let range = kv::EtcdResult::Range { entries, more, count, revision };
        let results = vec![
            kv::EtcdResult::Put { previous: Some(entry()), revision },
            kv::EtcdResult::Put { previous: None, revision },
            kv::EtcdResult::DeleteRange { count: 3, previous: vec![entry()], revision },
            kv::EtcdResult::Txn { succeeded: false, results: vec![range] },
        ];
        kv::EtcdOutcome { succeeded: true, revision, changed: true, results }
    }

    fn auth_answers() -> impl Iterator<Item = kv::AuthResponse> {
        let names = vec!["a".to_owned(), "b".to_owned()];
        let (key, range_end) = ("k".into(), "\0".into());
        let permissions = vec![AuthPermission { verb: 2, key, range_end }];
        let responses = [
            kv::AuthResponse::Done,
            kv::AuthResponse::Status { enabled: true, revision: 7 },
            kv::AuthResponse::User { roles: names.clone() },
            kv::AuthResponse::Role { permissions },
            kv::AuthResponse::Names(names),
        ];
        responses.into_iter()
    }

    fn steps() -> Vec<kv::TxnResult> {
        vec![
            kv::TxnResult::Get(Some(entry())),
            kv::TxnResult::Get(None),
            kv::TxnResult::Range { entries: vec![entry()], more: true },
            kv::TxnResult::Put { previous: None },
            kv::TxnResult::Delete { count: 1, previous: vec![entry()] },
            kv::TxnResult::Increment(-4),
            kv::TxnResult::Txn { succeeded: true, results: vec![kv::TxnResult::Increment(1)] },
        ]
    }

    fn backup_outcomes() -> Vec<kv::Outcome> {
        vec![
            kv::Outcome::Marked {
                revision: Revision(1),
                clock_ms: 2,
                span: Span { start: 3, end: 4 },
                parts: vec![5],
                decisions: vec![6],
                has_overdue_part: true,
            },
            kv::Outcome::Filled {
                suspended: true,
                cursor: "c".into(),
                revision: Revision(1),
                clock_ms: 2,
                is_empty: false,
                compacted: Revision(3),
                parts: 4,
            },
            kv::Outcome::LeaseDigests(vec![kv::LeaseDigest {
                id: LeaseId(1),
                attached: 2,
                is_stale: true,
            }]),
        ]
    }

    fn outcomes() -> Vec<kv::Outcome> {
        let state = kv::LockState {
            owner: "o".into(),
            token: Revision(8),
            value: "text".into(),
            expires_at_ms: 5,
            lease: LeaseId(2),
            waiters: 3,
        };
        let lock = |standing| kv::LockOutcome {
            standing,
            expires_at_ms: 6,
            changed: true,
            state: state.clone(),
        };
        vec![
            kv::Outcome::Applied(kv::Mutation {
                revision: Revision(5),
                previous: Some(entry()),
                count: 1,
                number: -9,
                more: true,
                ..Default::default()
            }),
            kv::Outcome::ConditionFailed { current: None },
            kv::Outcome::ConditionFailed { current: Some(entry()) },
            kv::Outcome::Txn(kv::TxnOutcome {
                succeeded: true,
                revision: Revision(5),
                changed: true,
                results: steps(),
                results_lost: false,
                across: Some(Box::new(kv::CrossRangeDetails {
                    revisions: vec![0, 5],
                    ..<_>::default()
                })),
            }),
            kv::Outcome::Voted(Box::new(kv::command::Vote { holds: true, ..<_>::default() })),
            kv::Outcome::Resolved(Some(false)),
            kv::Outcome::Resolved(None),
            kv::Outcome::Noop,
            kv::Outcome::Etcd(etcd()),
            kv::Outcome::Lease(kv::LeaseOutcome {
                id: LeaseId(1),
                ttl_ms: 2,
                expires_at_ms: 3,
                keys_removed: 4,
                revision: Revision(5),
            }),
            kv::Outcome::Renewed(vec![kv::Renewal {
                id: LeaseId(1),
                ttl_ms: 2,
                expires_at_ms: 3,
                is_foreign: false,
            }]),
            kv::Outcome::Lock(lock(kv::LockOwnerStatus::Held { token: Revision(8) })),
            kv::Outcome::Lock(lock(kv::LockOwnerStatus::Waiting { ahead: 2 })),
            kv::Outcome::Lock(lock(kv::LockOwnerStatus::Absent)),
            kv::Outcome::Session { idle_max_ms: 900_000 },
            kv::Outcome::Compacted { oldest: Revision(4) },
            kv::Outcome::Alarms(vec![kv::Alarm { kind: EtcdAlarmKind::Corrupt, member: 9 }]),
        ]
        .into_iter()
        .chain(backup_outcomes())
        .chain(auth_answers().map(kv::Outcome::EtcdAuth))
        .collect()
    }

    #[test]
    fn an_outcome_survives_the_way_between_nodes() {
        for outcome in outcomes() {
            assert_eq!(from_message(to_message(Ok(outcome.clone()))), Ok(outcome));
        }
    }

    /// A round trip alone would not notice two fields that are swapped in both directions.
    #[test]
    fn outcomes_are_encoded_as_in_earlier_releases() {
        let outcomes = outcomes().into_iter().map(|outcome| to_message(Ok(outcome))).collect();
        let bytes = peer::ForwardResponse { outcomes, ..Default::default() }.encode_to_vec();
        assert_eq!(bytes, include_bytes!("../../tests/golden/outcomes.bin"));
    }

    #[test]
    fn unknown_kinds_from_later_releases_are_errors() {
        let results = vec![peer::ForwardTxnResult { kind: 99, ..Default::default() }];
        let alarms = vec![peer::ForwardAlarm { kind: 99, member_id: 1 }];
        for (kind, what) in [
            (None, "result"),
            (
                Some(Kind::Txn(peer::ForwardTxn { results, ..Default::default() })),
                "transaction step",
            ),
            (Some(Kind::Alarms(peer::ForwardAlarms { alarms })), "alarm"),
            (Some(Kind::Auth(peer::ForwardAuth { kind: 99, ..Default::default() })), "response"),
        ] {
            assert_eq!(from_message(peer::ForwardOutcome { kind }), Err(unknown_type(what)));
        }
    }

    #[test]
    fn a_refusal_keeps_its_code_and_text_between_nodes() {
        let refusals = [
            kv::Refusal::SessionExpired,
            kv::Refusal::SessionStale { watermark: 4 },
            kv::Refusal::DuplicateKey,
            kv::Refusal::LeaseExists,
            kv::Refusal::LockNotHeld,
            kv::Refusal::Overflow,
            kv::Refusal::WrongSpan { epoch: holdfast_model::RangeEpoch(3) },
            kv::Refusal::Auth(kv::AuthRefusal::UserNotFound),
            kv::Refusal::Auth(kv::AuthRefusal::AuthOldRevision),
        ];
        for refusal in refusals {
            let here = refused(&refusal);
            let there = from_message(to_message(Err(here.clone()))).unwrap_err();
            assert_eq!(there.info(), here.info());
            assert_eq!(there.may_retry_elsewhere(), here.may_retry_elsewhere());
        }
    }

    #[test]
    fn a_refusal_about_users_is_the_same_one_after_a_journey() {
        use kv::AuthRefusal as R;
        let refusals = [R::UserEmpty, R::AuthOldRevision, R::AuthFailed, R::RootUserNotExist];
        for refusal in refusals {
            let here = refused(&kv::Refusal::Auth(refusal));
            assert_eq!(from_message(to_message(Err(here.clone()))), Err(here));
        }
        let denied = refused(&kv::Refusal::Auth(R::PermissionDenied));
        assert!(from_message(to_message(Err(denied))).unwrap_err().is_auth_failure());
    }

    #[test]
    fn an_unknown_outcome_for_want_of_time_stays_one_between_nodes() {
        for (deadline, code) in
            [(true, tonic::Code::DeadlineExceeded), (false, tonic::Code::Aborted)]
        {
            let here = ApiError::OutcomeUnknown { reason: "no answer".into(), deadline };
            let there = from_message(to_message(Err(here))).unwrap_err();
            assert!(there.is_unknown());
            assert_eq!((there.grpc_code(), there.status().code()), (code, code));
        }
    }

    #[test]
    fn only_a_wrong_span_is_looked_for_elsewhere() {
        let wrong = kv::Refusal::WrongSpan { epoch: holdfast_model::RangeEpoch(3) };
        assert!(refused(&wrong).may_retry_elsewhere());
        assert!(!refused(&kv::Refusal::LeaseNotFound).may_retry_elsewhere());
        assert!(!refused(&kv::Refusal::SessionExpired).may_retry_elsewhere());
    }
}
