//! The formats that the server and the tool `holdfast etcd` share for a migration from etcd.
//!
//! The tool copies etcd's data into a keyspace, and stores its progress there as a *cursor*. The
//! *cut-over* is the final step, which moves the clients from etcd to that keyspace, the *copy*.

use xxhash_rust::xxh3::xxh3_64;

use crate::{ClusterId, KeyspaceId};

/// The beginning of the cursor of a migration. `crates/tools/migrate/src/cursor.rs` has the layout.
pub const CURSOR_MAGIC: &[u8] = b"etcd\x01";
/// The offsets of two fields of the cursor, after the magic: the stage of the migration, and a
/// number whose meaning depends on that stage.
const STAGE_OFFSET: usize = 17;
const POSITION_OFFSET: usize = 35;

/// The last phase of a cut-over: the copy is complete, and is about to start serving clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Switch {
    /// The time until which the copy accepts lease renewals, although it serves no reads or writes
    /// yet, in milliseconds of the keyspace's replicated clock. It is 0 while the cut-over can
    /// still roll back to etcd, which would not know of these renewals.
    pub renews_until_ms: u64,
}

impl Switch {
    /// Returns `None` unless `cursor` is that of a cut-over which has reached its switch. In stage
    /// 2 (`Switching`), etcd rejects writes. In stage 3 (`Switched`), no member of etcd responds
    /// any more.
    pub fn of(cursor: &[u8]) -> Option<Self> {
        let fields = cursor.strip_prefix(CURSOR_MAGIC)?;
        let position = u64::from_be_bytes(*fields.get(POSITION_OFFSET..)?.first_chunk()?);
        match fields.get(STAGE_OFFSET)? {
            2 => Some(Self { renews_until_ms: 0 }),
            3 => Some(Self { renews_until_ms: position }),
            _ => None,
        }
    }
}

/// Returns the cluster ID that the etcd API reports for a keyspace. It is never 0.
pub fn etcd_cluster_id(cluster: ClusterId, keyspace: KeyspaceId) -> u64 {
    let mut bytes = [0; 24];
    let (head, tail) = bytes.split_at_mut(16);
    head.copy_from_slice(&cluster.to_bytes());
    tail.copy_from_slice(&keyspace.0.to_be_bytes());
    xxh3_64(&bytes).max(1)
}
