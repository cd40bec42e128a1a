//! Chooses how a transaction runs, on the node that received it.
//!
//! If one range (shard) holds all its keys, it is a single Raft command. Otherwise a read-only
//! transaction first tries a lock-free read, and everything else uses two-phase commit.
//!
//! Keys hash to *positions* on a ring, of which each range owns an arc. A *session* deduplicates
//! retried writes. The *cluster version* is the feature level that all nodes support.

use holdfast_kv as kv;
use holdfast_kv::command::Txn;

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
        // The `extent` is the arc of the ring that holds all keys. The transaction is first sent as
        // if one range owned all of it.
        let extent = RingExtent::of(txn, || covers_all || self.topology.may_split(keyspace))?;
        // Routing to that arc fails with a split error if it lies in several ranges.
        let locator = extent.together(keyspace);
        let is_apart = || self.topology.resolve(locator).is_err_and(|error| error.is_split());
        match self.router.execute_operation(call, locator, session, txn.clone()).await {
            Err(error) if error.is_split() && is_apart() => {
                Box::pin(self.transact_across(call, keyspace, txn, extent.home, session)).await
            }
            ran => ran.map(|(header, value)| ApiResponse { header, value }),
        }
    }

    /// Runs a valid transaction of several ranges, whose first key is at the position `home`.
    async fn transact_across(
        &self,
        call: &CallContext,
        keyspace: &str,
        txn: &Txn,
        home: u64,
        session: Option<SessionTag>,
    ) -> Result<ApiResponse<kv::Outcome>, ApiError> {
        // Refuses nested transactions and compares of intervals, which cannot be divided among
        // ranges. No public API has them.
        check_flat(txn)?;
        // A retry in a session must return the same results, and only two-phase commit stores them.
        if session.is_none() {
            // A direct request must not be forwarded, so this node has to lead the range of `home`.
            // `term_of` returns the Raft term in which it leads, and fails if it does not.
            if call.direct {
                let target =
                    self.topology.resolve(Locator::Position { keyspace, position: home })?;
                self.transactions.term_of(&self.topology.require_local_voter(target.range)?)?;
            }
            if let Some(response) = Box::pin(self.read_atomically(call, keyspace, txn)).await? {
                return Ok(response);
            }
        }
        self.transactions.submit(call, keyspace, txn, home, session).await
    }
}
