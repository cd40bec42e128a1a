//! Looks up keyspaces in the cluster map, and checks what their kind and the cluster version allow.
//!
//! A keyspace is native or an *etcd keyspace*, which has one range and follows etcd's semantics. A
//! *suspended* keyspace rejects all clients, during a restore or after another one took its name.
//!
//! A *range* is one shard. A `Locator` is the address by which a request finds its range. A *resume
//! token* lets a client continue a scan or watch. The *cluster version* is raised at the end of an
//! upgrade, and enables features. `routes` is the map plus the splits that it does not show yet.

use bytes::Bytes;
use holdfast_kv as kv;
use holdfast_kv::command::{Put, Txn, TxnOperation};
use holdfast_model::limits::RANGES_PER_KEYSPACE_MAX;
use holdfast_model::{DEFAULT_KEYSPACE, ETCD_KEYSPACE, KeyspaceId, KeyspaceKind, RangeId};

use super::{Locator, RangeSpan, RequestedPositions, Topology, keyspace_of, no_range};
use crate::token::{Kind, Token, bound_to};
use crate::types::ApiError;

/// The first cluster version with guards (writes that require a held lock), and with puts that keep
/// the expiry.
const GUARDS_VERSION: u32 = 6;
/// The first cluster version whose resume tokens are bound to the cluster.
const BOUND_TOKENS_VERSION: u32 = 6;
/// The cluster version that compares and replaces intervals, and has initial TTLs.
const INTERVALS_VERSION: u32 = 7;

impl Topology {
    /// The name of the keyspace that a range belongs to; `None` if this node does not know it.
    pub(crate) fn keyspace_of_range(&self, range: RangeId) -> Option<String> {
        let map = self.map.peek();
        map.keyspace_of_range(range).map(|keyspace| keyspace.name.clone())
    }

    /// The name of the keyspace with this ID; `None` if this node does not know it.
    pub(crate) fn keyspace_with_id(&self, id: KeyspaceId) -> Option<String> {
        self.map.peek().keyspace_with_id(id).map(|keyspace| keyspace.name.clone())
    }

    /// Refuses a keyspace that does not exist before a request is split by range.
    pub(crate) fn require_keyspace(&self, keyspace: &str) -> Result<(), ApiError> {
        keyspace_of(&self.map.peek(), keyspace).map(|_| ())
    }

    /// Returns the range of a keyspace of one range, whose revisions order everything in it.
    pub(crate) fn only_range<'a>(&self, keyspace: &'a str) -> Result<Locator<'a>, ApiError> {
        let map = self.routes();
        let ranges = map.ranges_of(keyspace).map_err(|error| no_range(&map, error))?;
        match ranges.as_slice() {
            [_] if keyspace_of(&map, keyspace)?.splits.may_split() => {
                Err(ApiError::Invalid(format!(
                    "this request needs a keyspace with one range, but the ranges of {keyspace:?} \
                     may split; use a keyspace with `--ranges 1 --splits never`"
                )))
            }
            [range] => Ok(Locator::RangeSpan {
                keyspace,
                range_span: RangeSpan::of(range, RequestedPositions::Span),
            }),
            several => {
                let has = several.len();
                let text = format!(
                    "this request needs a keyspace with one range, but {keyspace:?} has {has}"
                );
                Err(ApiError::Invalid(text))
            }
        }
    }

    /// Returns the range of an etcd keyspace.
    pub(crate) fn etcd_range<'a>(&self, keyspace: &'a str) -> Result<Locator<'a>, ApiError> {
        check_etcd(keyspace, self.kind_of(keyspace)?)?;
        self.only_range(keyspace).map(|_| Locator::Etcd(keyspace))
    }

    /// Whether a keyspace is known to be an etcd keyspace.
    pub(crate) fn is_etcd(&self, keyspace: &str) -> bool {
        matches!(self.kind_of(keyspace), Ok(KeyspaceKind::Etcd))
    }

    /// Whether the resume tokens of a keyspace's scans and watches have the compact layout. Such a
    /// keyspace exists only in clusters where all nodes can read that layout.
    pub(crate) fn has_compact_tokens(&self, keyspace: &str) -> bool {
        let map = self.routes();
        map.keyspace(keyspace)
            .is_ok_and(|of| of.splits.may_split() || of.ranges > RANGES_PER_KEYSPACE_MAX)
    }

    /// Whether the ranges of `keyspace` may split; false if this node does not know it.
    pub(crate) fn may_split(&self, keyspace: &str) -> bool {
        self.map.peek().keyspace(keyspace).is_ok_and(|keyspace| keyspace.splits.may_split())
    }

    /// Whether the map shows a keyspace as suspended.
    pub(crate) fn is_suspended(&self, keyspace: &str) -> bool {
        self.map.peek().keyspace(keyspace).is_ok_and(|keyspace| keyspace.suspended)
    }

    /// Whether the map shows the keyspace of a range as suspended. That includes a keyspace that
    /// was replaced, and one that is taking the name of another.
    pub(crate) fn is_in_suspended_keyspace(&self, range: RangeId) -> bool {
        self.map.peek().keyspace_of_range(range).is_some_and(|keyspace| keyspace.suspended)
    }

    /// Returns the keyspaces that `keyspace` may have replaced: the suspended ones, and a built-in
    /// one even if it was dropped.
    fn predecessors(&self, keyspace: &str) -> Vec<KeyspaceId> {
        let map = self.map.peek();
        let built_in = match keyspace {
            "" | DEFAULT_KEYSPACE => Some(KeyspaceId(1)),
            ETCD_KEYSPACE => Some(KeyspaceId(2)),
            _ => None,
        };
        let suspended = map.keyspaces.values().filter(|known| known.suspended);
        suspended.map(|known| known.id).chain(built_in).collect()
    }

    /// Decodes the resume token of a scan or watch in `keyspace`. A *fingerprint* is a hash that
    /// ties a token to its request, and `of` computes it for a keyspace ID. Also returns the
    /// fingerprint for the tokens of the response.
    pub(crate) fn decode_resume_token(
        &self,
        keyspace: &str,
        (kind, token): (Kind, &Bytes),
        of: impl Fn(KeyspaceId) -> u64,
    ) -> Result<(u64, Option<Token>), ApiError> {
        let id = keyspace_of(&self.routes(), keyspace)?.id;
        let token = (!token.is_empty()).then(|| {
            let ids = [id].into_iter().chain(self.predecessors(keyspace));
            let cluster = self.map.peek().cluster;
            Token::decode(token, kind, cluster, ids.map(&of))
        });
        Ok((self.bind_to_cluster(of(id)), token.transpose()?))
    }

    /// Returns the fingerprint to put into new tokens for a request. If the cluster version allows,
    /// the cluster ID is mixed in, so that other clusters reject these tokens.
    pub(crate) fn bind_to_cluster(&self, fingerprint: u64) -> u64 {
        if self.local.version() >= BOUND_TOKENS_VERSION {
            bound_to(self.map.peek().cluster, fingerprint)
        } else {
            fingerprint
        }
    }

    pub(crate) fn kind_of(&self, keyspace: &str) -> Result<KeyspaceKind, ApiError> {
        Ok(keyspace_of(&self.map.peek(), keyspace)?.kind)
    }

    /// Checks that the cluster version and the kind of keyspace allow an operation. An etcd
    /// keyspace refuses per-key TTLs, which would leave gaps in its revisions: overwriting an
    /// expired key takes an extra revision for its removal.
    pub(crate) fn check_operation_supported(
        &self,
        keyspace: &str,
        operation: &kv::Operation,
    ) -> Result<(), ApiError> {
        if let Some((version, what)) = newer_feature(operation) {
            self.require_version(version, what)?;
        }
        if writes_ttl(operation) {
            return self.refuse_in_etcd(keyspace, "per-key TTLs; use a lease instead");
        }
        Ok(())
    }

    /// Rejects `what` in an etcd keyspace.
    pub(crate) fn refuse_in_etcd(&self, keyspace: &str, what: &str) -> Result<(), ApiError> {
        match self.kind_of(keyspace)? {
            KeyspaceKind::Native => Ok(()),
            KeyspaceKind::Etcd => {
                let text = format!(
                    "keyspace {keyspace:?} is an etcd keyspace and does not support {what}"
                );
                Err(ApiError::FailedPrecondition(text))
            }
        }
    }
}

/// Returns the newest feature of `operation` that an earlier release would ignore or could not
/// apply, after the cluster version that introduced it.
fn newer_feature(operation: &kv::Operation) -> Option<(u32, &'static str)> {
    const INITIAL_TTL: (u32, &str) = (INTERVALS_VERSION, "a TTL that applies only on creation");
    let of_put = |put: &Put| {
        let keeps = put.keeps_expiry.then_some((GUARDS_VERSION, "a put that keeps the expiry"));
        put.is_initial_ttl.then_some(INITIAL_TTL).or(keeps)
    };
    let txn = match operation {
        kv::Operation::Put(put) => return of_put(put),
        kv::Operation::Increment(add) => return add.is_initial_ttl.then_some(INITIAL_TTL),
        kv::Operation::Txn(txn) => txn,
        _ => return None,
    };
    let of_steps = txn.operations().filter_map(|step| match step {
        TxnOperation::Put(put) => of_put(put),
        TxnOperation::Increment(add) => add.is_initial_ttl.then_some(INITIAL_TTL),
        _ => None,
    });
    let others = [
        txn.guard().map(|_| (GUARDS_VERSION, "a guarded write")),
        txn.compares_digest().then_some((INTERVALS_VERSION, "comparing an interval")),
        txn.replaces_interval().then_some((INTERVALS_VERSION, "replacing an interval")),
    ];
    of_steps.chain(others.into_iter().flatten()).max()
}

/// Refuses a keyspace of `kind` unless that is etcd's.
pub(super) fn check_etcd(keyspace: &str, kind: KeyspaceKind) -> Result<(), ApiError> {
    match kind {
        KeyspaceKind::Etcd => Ok(()),
        KeyspaceKind::Native => {
            let text = format!("keyspace {keyspace:?} is not an etcd keyspace");
            Err(ApiError::FailedPrecondition(text))
        }
    }
}

/// Whether an operation writes a key with a TTL.
fn writes_ttl(operation: &kv::Operation) -> bool {
    match operation {
        kv::Operation::Put(put) => put.ttl_ms != 0,
        kv::Operation::Increment(increment) => increment.ttl_ms != 0,
        kv::Operation::Txn(txn) => has_ttl(txn),
        _ => false,
    }
}

fn has_ttl(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|step| match &step.operation {
        Some(TxnOperation::Put(put)) => put.ttl_ms != 0,
        Some(TxnOperation::Increment(increment)) => increment.ttl_ms != 0,
        Some(TxnOperation::Txn(nested)) => has_ttl(nested),
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use holdfast_kv::command::{Delete, Put, TxnStep};

    use super::*;

    fn txn(operation: TxnOperation) -> Txn {
        let step = TxnStep { operation: Some(operation) };
        Txn { failure: vec![step], ..Txn::default() }
    }

    #[test]
    fn a_ttl_is_found_wherever_a_transaction_hides_it() {
        let put = |ttl_ms| Put { key: "k".into(), ttl_ms, ..Put::default() };
        for (ttl_ms, found) in [(0, false), (1_000, true)] {
            assert_eq!(writes_ttl(&put(ttl_ms).into()), found);
            let nested = txn(TxnOperation::Txn(txn(TxnOperation::Put(put(ttl_ms)))));
            assert_eq!(writes_ttl(&nested.into()), found);
        }
        assert!(!writes_ttl(&Delete { key: "k".into(), ..Delete::default() }.into()));
    }
}
