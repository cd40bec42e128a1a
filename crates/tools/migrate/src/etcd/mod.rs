//! The etcd cluster that is migrated, behind a trait that tests implement in memory. A migration
//! copies its data to Holdfast (this project). Before the switch, it blocks etcd's writes by
//! raising etcd's `CORRUPT` alarm. A *probe* contacts an address to find out whether etcd, Holdfast
//! or nothing responds there.

mod client;
mod connection_test;
mod limit_discovery;
mod link;
mod probe;
mod shutdown;

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::LocalBoxStream;
use holdfast_etcdfile::Snapshot;
use holdfast_wire::etcd::etcdserverpb::WatchResponse;
use holdfast_wire::etcd::mvccpb::KeyValue;
use holdfast_wire::v1::{KeyVersion, WhoamiResponse};

use crate::{Result, SourceSettings};

pub use client::{Credentials, EtcdClient};
pub use link::{Encrypt, Networks};

/// The lowest key. As the end of an interval, it means that there is no end.
pub const ALL_KEYS: Bytes = Bytes::from_static(&[0]);
/// The number of small requests that are sent to etcd concurrently.
pub const REQUESTS_AT_ONCE: usize = 64;

/// The responses of a watch.
pub type WatchStream = LocalBoxStream<'static, Result<WatchResponse>>;

/// The ID and the addresses of an etcd cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub cluster_id: u64,
    /// The URLs that the operator gave, followed by the other client URLs of all members.
    pub urls: Vec<String>,
    /// The peer URLs of the members.
    pub peers: Vec<String>,
}

/// The facts about users that etcd's API reveals. It never reveals password hashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuthState {
    /// There are no users and no roles.
    Empty,
    /// The status of etcd 3.5 and later.
    Versioned {
        /// Whether clients must authenticate.
        is_enabled: bool,
        /// The number that every change of a user or role raises.
        revision: u64,
    },
    /// There are users or roles, and only a snapshot shows whether they have changed.
    Unversioned,
}

impl AuthState {
    /// Whether clients may have to authenticate. etcd 3.4 does not reveal that.
    pub(crate) fn may_be_enabled(self) -> bool {
        matches!(self, Self::Unversioned | Self::Versioned { is_enabled: true, .. })
    }
}

/// The result of contacting one address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeOutcome {
    /// A member of the cluster responds, and has this revision, or 0 if it is not known.
    Member(u64),
    /// Another cluster responds, such as Holdfast. It has this ID, or 0 if that is not known.
    OtherCluster(u64),
    /// The connection is refused or closed.
    Closed,
    /// The given failure proves nothing: a member may still serve other clients.
    Unclear(String),
}

/// The result of a trial connection to a port of Holdfast, made as a client of etcd would.
#[derive(Clone, Debug, PartialEq)]
pub enum ConnectionTest {
    /// This machine cannot open a TCP connection, although clients may be able to.
    Unreachable,
    /// The handshake or the request fails for the given reason.
    Rejected(String),
    /// The port identifies the client as this caller.
    Accepted(WhoamiResponse),
}

/// The requests that a migration sends to etcd. All are safe to repeat.
///
/// # Errors
/// [`crate::Error::Unavailable`] if no member that has a leader responds, and
/// [`crate::Error::Invalid`] if etcd rejects the caller.
pub trait Etcd {
    /// Returns the cluster's ID and the addresses of its members.
    async fn identify(&self) -> Result<Identity>;
    /// Accepts responses only from this cluster from now on, and adds its addresses.
    fn pin(&self, identity: &Identity);
    /// Gives probes a TLS server name of Holdfast. They try it if an address has no certificate
    /// from etcd's CA, to find out whether Holdfast responds there.
    fn expect_server_name(&self, host: &str);
    /// Sends the next request to another member.
    fn rotate(&self);
    /// Returns the current revision, read linearizably.
    async fn revision(&self) -> Result<u64>;
    /// Downloads a snapshot that has every acknowledged change.
    async fn snapshot(&self) -> Result<Snapshot>;
    /// Watches all keys from `revision` on. `fragment` lets etcd split large responses.
    async fn watch(&self, revision: u64, fragment: bool) -> Result<WatchStream>;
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
    async fn probe(&self, url: &str) -> ProbeOutcome;
    /// Returns the limits and the size of one member. It executes only reads.
    async fn settings(&self) -> Result<SourceSettings>;
    /// Returns the version of one member, such as `3.5.16`.
    async fn version(&self) -> Result<String>;
    /// Returns whether the peer ports of all members accept connections from this machine.
    async fn reaches_peers(&self) -> bool;
    /// Starts to observe the members at `urls` by keeping streams to them open, unless it has
    /// already. A member that is shutting down refuses new connections, but still serves those. It
    /// needs no leader.
    async fn monitor(&self, urls: &[String]);
    /// Returns the URLs at which an observed member has not exited, even if it refuses connections.
    /// One of the streams of `monitor` counts only if it has responded within `idle_max`.
    async fn running(&self, idle_max: Duration) -> Vec<String>;
    /// Makes a trial connection to `port` of Holdfast, with the server name of `url` and the
    /// certificates for etcd. Returns [`crate::Error::Invalid`] if the URL is malformed.
    async fn test_connection(
        &self,
        url: &str,
        port: &str,
        keyspace: &str,
    ) -> Result<ConnectionTest>;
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
