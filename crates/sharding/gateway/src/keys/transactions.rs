//! Chooses how a transaction runs, on the node that received it.
//!
//! A transaction that only reads first tries an atomic read, which needs no log entry. Any other is
//! a single Raft command if one range (shard) holds all its keys, and else uses two-phase commit.
//!
//! Keys hash to *positions* on a ring, of which each range owns an arc. A *session* deduplicates
//! retried writes. The *cluster version* is the feature level that all nodes support.

use holdfast_kv as kv;
use holdfast_kv::command::{Txn, TxnOperation};
use holdfast_model::KeyspaceKind;
use prost::Message;

use super::KvService;
use crate::topology::Locator;
use crate::transactions::{RingExtent, TRANSACTIONS_VERSION, check_flat};
use crate::types::{ApiError, ApiResponse, CallContext, SessionTag};

impl KvService {
    /// Runs a transaction that has been authorized.
    pub(super) async fn transact(
        &self,
        call: &CallContext,
        keyspace: &str,
        txn: &Txn,
        session: Option<SessionTag>,
    ) -> Result<ApiResponse<kv::Outcome>, ApiError> {
        // Whether the transaction reads an interval of keys in all ranges.
        let covers_all = txn.covers_all();
        if covers_all {
            let what = "reading an interval of all ranges in a transaction";
            self.topology.require_version(TRANSACTIONS_VERSION, what)?;
        }
        // The other paths are boxed, so that the state of a transaction in one range stays small.
        // Before that version, a transaction must fit into one range. If its keyspace may split,
        // the keys must also lie in the same eighth of the ring, as if there were already eight
        // ranges. Otherwise it could work only while the keyspace is small.
        if self.topology.local.version() < TRANSACTIONS_VERSION {
            return Box::pin(self.transactions.run_in_single_range(call, keyspace, txn, session))
                .await;
        }
        // The `extent` is the arc of the ring that holds all keys.
        let mut extent = RingExtent::of(txn, || covers_all || self.topology.may_split(keyspace))?;
        if self.transactions.allows_remote_leases() {
            extent = extent.with_leases(txn);
        }
        // A retry in a session must return the same results, and only the log stores them.
        let only_reads = |step: &_| matches!(step, TxnOperation::Get(_) | TxnOperation::Range(_));
        if session.is_none()
            && txn.operations().all(only_reads)
            && let Some(read) = Box::pin(self.read_only(call, keyspace, txn, extent.home)).await?
        {
            return Ok(read);
        }
        // The transaction is first sent as if one range owned the whole arc. Routing fails with a
        // split error if it lies in several ranges.
        let locator = extent.together(keyspace);
        let is_apart = || self.topology.resolve(locator).is_err_and(|error| error.is_split());
        match self.router.execute_operation(call, locator, session, txn.clone()).await {
            Err(error) if error.is_split() && is_apart() => {
                // No public API has the forms that cannot be divided among ranges.
                check_flat(txn)?;
                Box::pin(self.transactions.submit(call, keyspace, txn, extent.home, session)).await
            }
            ran => ran.map(|(header, value)| ApiResponse { header, value }),
        }
    }

    /// Runs `txn` as an atomic read, if it can. Its first key is at the position `home`.
    async fn read_only(
        &self,
        call: &CallContext,
        keyspace: &str,
        txn: &Txn,
        home: u64,
    ) -> Result<Option<ApiResponse<kv::Outcome>>, ApiError> {
        self.validator.single(call, None, txn.clone().into())?;
        // A direct request must not be forwarded, so this node has to lead the range of `home`.
        // `term_of` returns the Raft term in which it leads, and fails if it does not.
        if call.direct {
            let target = self.topology.resolve(Locator::Position { keyspace, position: home })?;
            self.transactions.term_of(&self.topology.require_local_voter(target.range)?)?;
        }
        let read = self.transactions.read_atomically(call, keyspace, txn, home);
        // All followers of a prefix send the same compare after a change. In an etcd keyspace, only
        // a replica can check the caller's permissions, so its reads are not shared.
        let known = self.topology.map.peek().keyspace(keyspace).map(|it| (it.id, it.kind));
        let read = match known {
            Ok((id, KeyspaceKind::Native))
                if txn.compares_digest() && txn.operations().next().is_none() =>
            {
                self.shared.compares.next((id, txn.encode_to_vec()), call.deadline, read).await?
            }
            _ => read.await?,
        };
        Ok(read.map(|(header, outcome)| ApiResponse { header, value: kv::Outcome::Txn(outcome) }))
    }
}
