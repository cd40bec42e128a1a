//! Sets the `suspended` flag of a keyspace that rejects all clients for a while, as during a
//! migration from etcd.
//!
//! Backups leave such a keyspace out, and the cluster map shows it as suspended.
//!
//! The flag is in the keyspace's record in the system range, the shard with the cluster's metadata.
//! The *cluster map* is each node's cached copy of that. `metadata_watcher.catch_up` refreshes this
//! node's copy, and `await_peer_maps` waits briefly for those of the other nodes.

use holdfast_gateway::api::ApiError;
use holdfast_model::KeyspaceId;
use holdfast_runtime::Deadline;
use prost::Message;

use super::dropping::id_of;
use super::replacement::check_not_in_replacement;
use super::{Keyspaces, read_keyspace};
use crate::system_range::layout::{self, Versioned};
use crate::system_range::store::{at_revision, put_step};
use crate::system_range::{ATTEMPTS_MAX, TOO_MANY_CONFLICTS};

impl Keyspaces {
    /// Sets or clears the flag of keyspace `id`, and waits until the nodes show that. The flag
    /// stays unchanged while the keyspace takes part in a replacement (a swap of names, as in a
    /// restore), which manages the flag itself.
    pub(crate) async fn mark_suspended(
        &self,
        id: KeyspaceId,
        is_suspended: bool,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let store = self.context.system_range.store()?;
        for _ in 0..ATTEMPTS_MAX {
            self.context.metadata_watcher.catch_up(deadline).await?;
            let name = self.context.map.peek().keyspace_with_id(id).map(|known| known.name.clone());
            // It was dropped, which a request to its range reports.
            let Some(name) = name else { return Ok(()) };
            let Versioned { value: mut record, revision } =
                read_keyspace(&store, &name, deadline).await?;
            if id_of(&record) != id.0 {
                // Another keyspace has taken the name meanwhile.
                continue;
            }
            let mark = &mut record.keyspace.get_or_insert_default().suspended;
            let is_unchanged = std::mem::replace(mark, is_suspended) == is_suspended;
            if is_unchanged || check_not_in_replacement(&record).is_err() {
                return Ok(());
            }
            let key = layout::keyspace_key(&name);
            let compares = vec![at_revision(key.clone(), revision)];
            let steps = vec![put_step(key, record.encode_to_vec())];
            if store.transact(compares, steps, deadline).await? {
                self.context.metadata_watcher.catch_up(deadline).await?;
                self.context.metadata_watcher.await_peer_maps(deadline).await;
                return Ok(());
            }
        }
        Err(ApiError::FailedPrecondition(TOO_MANY_CONFLICTS.into()))
    }
}
