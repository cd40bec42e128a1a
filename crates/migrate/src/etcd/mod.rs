//! The etcd cluster that is migrated, behind a trait that tests implement in memory.

mod client;
mod link;
mod probe;

use bytes::Bytes;
use futures_util::stream::LocalBoxStream;
use holdfast_etcdfile::Snapshot;
use holdfast_wire::etcd::etcdserverpb::WatchResponse;
use holdfast_wire::etcd::mvccpb::KeyValue;
use holdfast_wire::v1::KeyVersion;

use crate::Result;

pub use client::{Credentials, EtcdClient};
pub use link::Networks;

/// The lowest key. As the end of an interval, it means that there is no end.
pub const ALL_KEYS: Bytes = Bytes::from_static(&[0]);
/// The number of small requests that are sent to etcd concurrently.
pub const REQUESTS_AT_ONCE: usize = 64;

/// The responses of a watch.
pub type WatchStream = LocalBoxStream<'static, Result<WatchResponse>>;

/// The ID and the addresses of an etcd cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster ID.
    pub cluster_id: u64,
    /// The URLs that the operator gave, followed by the other client URLs of all members.
    pub urls: Vec<String>,
}

/// The facts about users that etcd's API reveals. It never reveals password hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthState {
    /// There are no users and no roles.
    Empty,
    /// The status of etcd 3.5 and later.
    Counted {
        /// Whether clients must authenticate.
        is_enabled: bool,
        /// The number that every change of a user or role raises.
        revision: u64,
    },
    /// There are users or roles, and only a snapshot shows whether they have changed.
    Opaque,
}

/// The result of contacting one address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Presence {
    /// A member of the cluster responds, and has this revision, or 0 if it is not known.
    Member(u64),
    /// Another cluster responds, such as Holdfast.
    Other,
    /// The connection is refused or closed.
    Closed,
    /// The given failure proves nothing: a member may still serve other clients.
    Unclear(String),
}

/// The requests that a migration sends to etcd. All are safe to repeat.
///
/// # Errors
/// [`crate::Error::Unavailable`] if no member that has a leader responds, and
/// [`crate::Error::Invalid`] if etcd rejects the caller.
pub trait Etcd {
    /// Asks the cluster for its ID and its members.
    async fn identify(&self) -> Result<Identity>;
    /// Accepts responses only from this cluster from now on, and adds its addresses.
    fn pin(&self, identity: &Identity);
    /// Sends the next request to another member.
    fn rotate(&self);
    /// Returns the current revision, read linearizably.
    async fn revision(&self) -> Result<u64>;
    /// Downloads a snapshot that has every acknowledged change.
    async fn snapshot(&self) -> Result<Snapshot>;
    /// Watches all keys from `revision` on, with fragments allowed.
    async fn watch(&self, revision: u64) -> Result<WatchStream>;
    /// Reads up to `limit` keys at `revision`. An empty `end` selects only `start`. Returns
    /// [`crate::Error::Compacted`] if the revision is compacted.
    async fn range(
        &self,
        start: &Bytes,
        end: &Bytes,
        revision: u64,
        limit: usize,
    ) -> Result<Vec<KeyVersion>>;
    /// Returns the IDs of all leases, read linearizably.
    async fn leases(&self) -> Result<Vec<u64>>;
    /// Returns the granted TTL of a lease in milliseconds, or `None` if it has been revoked.
    async fn lease_ttl_ms(&self, id: u64) -> Result<Option<u64>>;
    /// Returns the state of the users.
    async fn auth_state(&self) -> Result<AuthState>;
    /// Returns the member IDs of the `CORRUPT` alarms.
    async fn alarms(&self) -> Result<Vec<u64>>;
    /// Raises or disarms a `CORRUPT` alarm, in one attempt. After an error, the outcome is unknown.
    async fn set_alarm(&self, member_id: u64, is_raised: bool) -> Result<()>;
    /// Finds out what responds at `url`. It needs neither a leader nor a token.
    async fn probe(&self, url: &str) -> Presence;
}

/// Converts a key of etcd. Lease IDs keep their bits, and a deletion has version 0.
pub fn version_of(entry: KeyValue) -> KeyVersion {
    KeyVersion {
        key: entry.key,
        value: entry.value,
        revision: entry.mod_revision.cast_unsigned(),
        create_revision: entry.create_revision.cast_unsigned(),
        version: entry.version.cast_unsigned(),
        lease_id: entry.lease.cast_unsigned(),
        ..KeyVersion::default()
    }
}
