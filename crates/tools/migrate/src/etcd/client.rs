//! The client of a real etcd cluster: failover between members, and authentication.
//!
//! A *migration* uses it to copy etcd's data into Holdfast. In its last step, the *cut-over*, etcd
//! is stopped and Holdfast takes its place.
//!
//! `Networks` opens plaintext or TLS connections. A `MemberConnection` also has the token and the
//! expected cluster ID. `F` is the type of the temporary file for a snapshot.

use std::cell::{Cell, OnceCell, RefCell};
use std::io::{self, Write};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use holdfast_etcdfile::{Snapshot, Source};
use holdfast_wire::etcd::etcdserverpb::alarm_request::AlarmAction;
use holdfast_wire::etcd::etcdserverpb::auth_client::AuthClient;
use holdfast_wire::etcd::etcdserverpb::cluster_client::ClusterClient;
use holdfast_wire::etcd::etcdserverpb::lease_client::LeaseClient;
use holdfast_wire::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_wire::etcd::etcdserverpb::{self as pb, AlarmType};
use holdfast_wire::v1::KeyVersion;
use tokio::sync::Mutex;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::link::{
    self, Address, MemberConnection, Networks, REQUEST_MAX, RESPONSE_BYTES_MAX, TRANSFER_MAX,
    describe, within,
};
use super::shutdown::{ShutdownMonitor, listening};
use super::{
    ALL_KEYS, AuthState, ConnectionTest, Etcd, Identity, ProbeOutcome, WatchStream,
    connection_test, limit_discovery, probe, version_of,
};
use crate::{Error, Result, SourceSettings};

/// The time limit of a whole snapshot. Each of its parts has a shorter one.
const SNAPSHOT_MAX: Duration = Duration::from_secs(6 * 3_600);

/// A user of etcd. A migration needs the role `root`.
pub struct Credentials {
    pub user: String,
    pub password: String,
}

/// A client of etcd. It stays with one member until a request to that member fails.
pub struct EtcdClient<F> {
    networks: Networks,
    /// The URLs that the operator gave.
    given: Vec<String>,
    members: RefCell<Vec<(Address, Channel)>>,
    current: Cell<usize>,
    /// The ID that responses must have, or 0 for any.
    cluster_id: Cell<u64>,
    credentials: Option<Credentials>,
    token: RefCell<Option<MetadataValue<Ascii>>>,
    /// Held during a login, so that concurrent requests share one: etcd hashes slowly.
    login: Mutex<()>,
    /// The peer URLs in the last member list.
    peers: RefCell<Vec<String>>,
    /// Watches the members during a cut-over, to detect when they have exited.
    monitor: OnceCell<ShutdownMonitor>,
    /// A TLS server name under which Holdfast serves the keyspace that replaces etcd.
    server_name: OnceCell<String>,
    temporary_file: fn() -> io::Result<F>,
}

impl<F: Source + Write + 'static> EtcdClient<F> {
    /// Creates a client without connecting. `temporary_file` creates the file for a snapshot.
    ///
    /// # Errors
    /// [`Error::Invalid`] if there is no URL, or one is malformed or does not match `networks`.
    pub fn new(
        urls: &[String],
        networks: Networks,
        credentials: Option<Credentials>,
        temporary_file: fn() -> io::Result<F>,
    ) -> Result<Self> {
        let addresses = urls.iter().map(|url| networks.address(url.trim()));
        let addresses = addresses.collect::<Result<Vec<_>>>()?;
        if addresses.is_empty() {
            return Err(Error::Invalid("the list of etcd URLs must not be empty".into()));
        }
        let plain = addresses.iter().find(|address| address.url.starts_with("http://"));
        if let Some(plain) = plain.filter(|_| networks.encrypted.is_some()) {
            let text = format!("{} does not use TLS; use https://, or omit --etcd-ca", plain.url);
            return Err(Error::Invalid(text));
        }
        Ok(Self {
            networks,
            given: addresses.iter().map(|address| address.url.clone()).collect(),
            members: RefCell::new(addresses.iter().map(|a| (a.clone(), a.channel())).collect()),
            current: Cell::new(0),
            cluster_id: Cell::new(0),
            credentials,
            token: RefCell::new(None),
            login: Mutex::new(()),
            peers: RefCell::default(),
            monitor: OnceCell::new(),
            server_name: OnceCell::new(),
            temporary_file,
        })
    }

    /// Sends a request to one member after the other, until one serves or rejects it.
    async fn call<T>(
        &self,
        limit: Duration,
        request: impl AsyncFn(&MemberConnection) -> Result<T, Status>,
    ) -> Result<T> {
        let mut failures = Vec::new();
        let members = self.members.borrow().len();
        for _ in 0..members {
            match Box::pin(self.attempt(limit, &request)).await {
                Err(Error::Unavailable(failure)) => failures.push(failure),
                result => return result,
            }
        }
        Err(Error::Unavailable(failures.join("; ")))
    }

    /// Sends a request to the current member, and again if it needs a new token.
    async fn attempt<T>(
        &self,
        limit: Duration,
        request: &impl AsyncFn(&MemberConnection) -> Result<T, Status>,
    ) -> Result<T> {
        let index = self.current.get();
        let (address, channel) = self.members.borrow()[index].clone();
        let token = self.token.borrow().clone();
        let mut link = MemberConnection { channel, token, cluster_id: self.cluster_id.get() };
        let mut result = within(limit, Box::pin(request(&link))).await;
        if let Some(credentials) = &self.credentials
            && result.as_ref().is_err_and(is_about_identity)
        {
            result = match within(REQUEST_MAX, Box::pin(self.log_in(&mut link, credentials))).await
            {
                Ok(()) => within(limit, Box::pin(request(&link))).await,
                Err(status) => Err(status),
            };
        }
        let error = match result {
            Ok(response) => return Ok(response),
            Err(status) => self.error_of(&address.url, &status),
        };
        if error.is_transient() && self.current.get() == index {
            self.rotate();
        }
        Err(error)
    }

    async fn log_in(
        &self,
        link: &mut MemberConnection,
        credentials: &Credentials,
    ) -> Result<(), Status> {
        let _guard = self.login.lock().await;
        let rejected = link.token.take();
        if *self.token.borrow() == rejected {
            let (name, password) = (credentials.user.clone(), credentials.password.clone());
            let request = link.request(pb::AuthenticateRequest { name, password });
            let token = match AuthClient::new(link.channel.clone()).authenticate(request).await {
                Ok(response) => {
                    link.check(response.get_ref().header.as_ref())?;
                    let token = response.into_inner().token.parse();
                    Some(token.map_err(|_| Status::internal("the token is malformed"))?)
                }
                Err(status) if status.message().contains("authentication is not enabled") => None,
                Err(status) => return Err(status),
            };
            self.token.replace(token);
        }
        link.token.clone_from(&self.token.borrow());
        Ok(())
    }

    fn error_of(&self, url: &str, status: &Status) -> Error {
        let text = format!("{url}: {}", describe(status));
        // A new token can be invalid at once, if users are being changed.
        let is_stale = self.credentials.is_some() && is_about_token(status);
        if status.message().contains("has been compacted") {
            Error::Compacted
        } else if !is_stale
            && (is_about_identity(status) || status.message().contains("authentication failed"))
        {
            Error::Invalid(format!("{text}; pass a user with the role root as --etcd-user"))
        } else {
            Error::Unavailable(text)
        }
    }
}

impl<F: Source + Write + 'static> Etcd for EtcdClient<F> {
    async fn identify(&self) -> Result<Identity> {
        let (cluster_id, members) = self
            .call(REQUEST_MAX, async |link| {
                let header = link.barrier().await?;
                let request = link.request(pb::MemberListRequest::default());
                let listed = ClusterClient::new(link.channel.clone()).member_list(request).await?;
                Ok((header.cluster_id, listed.into_inner().members))
            })
            .await?;
        // The loopback address of a remote member would lead to something else here.
        let is_local = self.given.iter().any(|url| is_loopback(url));
        let peers = members.iter().flat_map(|member| &member.peer_ur_ls);
        let peers = peers.filter(|url| url.starts_with("http") && (is_local || !is_loopback(url)));
        let peers: Vec<String> = peers.cloned().collect();
        self.peers.replace(peers.clone());
        let mut urls = self.given.clone();
        for url in members.into_iter().flat_map(|member| member.client_ur_ls) {
            let is_network = url.starts_with("http://") || url.starts_with("https://");
            let url = url.trim_end_matches('/').replace(char::is_control, " ");
            if is_network && !urls.contains(&url) {
                urls.push(url);
            }
        }
        Ok(Identity { cluster_id, urls, peers })
    }

    fn expect_server_name(&self, host: &str) {
        self.server_name.get_or_init(|| host.to_owned());
    }

    fn pin(&self, identity: &Identity) {
        self.cluster_id.set(identity.cluster_id);
        self.peers.replace(identity.peers.clone());
        let mut members = self.members.borrow_mut();
        for address in identity.urls.iter().filter_map(|url| self.networks.address(url).ok()) {
            // A failover must not send the password or the data without TLS.
            let is_safe = self.networks.encrypted.is_none() || address.url.starts_with("https://");
            if is_safe && members.iter().all(|(known, _)| known.url != address.url) {
                let channel = address.channel();
                members.push((address, channel));
            }
        }
    }

    fn rotate(&self) {
        let mut members = self.members.borrow_mut();
        // The connection may be dead without an error.
        let (address, channel) = &mut members[self.current.get()];
        *channel = address.channel();
        self.current.set((self.current.get() + 1) % members.len());
    }

    async fn revision(&self) -> Result<u64> {
        let header = self.call(REQUEST_MAX, async |link| link.barrier().await).await?;
        Ok(header.revision.cast_unsigned())
    }

    async fn snapshot(&self) -> Result<Snapshot> {
        let download = async |link: &MemberConnection| match (self.temporary_file)() {
            Ok(mut file) => Ok(link.download(&mut file).await?.map(|()| file)),
            Err(error) => Ok(Err(error)),
        };
        let snapshot = Snapshot::open(self.call(SNAPSHOT_MAX, download).await??)?;
        if !snapshot.has_hash() {
            return Err(Error::Unavailable("the snapshot ended before its hash".into()));
        }
        Ok(snapshot)
    }

    async fn watch(&self, revision: u64, fragment: bool) -> Result<WatchStream> {
        let create = pb::WatchCreateRequest {
            key: ALL_KEYS,
            range_end: ALL_KEYS,
            start_revision: revision.cast_signed(),
            fragment,
            ..pb::WatchCreateRequest::default()
        };
        let open = async |link: &MemberConnection| {
            // It renews an expired token, which a watch would report only as text.
            link.barrier().await?;
            let creates = stream::iter([create.clone()]);
            let responses = link::watch(link.channel.clone(), creates, link.request(()));
            Ok((responses.await?, link.clone()))
        };
        let (responses, link) = self.call(REQUEST_MAX, open).await?;
        let checked = responses.map(move |response| {
            let response = response?;
            link.check(response.header.as_ref()).map(|_| response)
        });
        let broken = |status| Error::Unavailable(format!("the watch broke: {}", describe(&status)));
        Ok(checked.map(move |response| response.map_err(broken)).boxed_local())
    }

    async fn range(
        &self,
        start: &Bytes,
        end: &Bytes,
        revision: u64,
        limit: usize,
    ) -> Result<Vec<KeyVersion>> {
        let request = pb::RangeRequest {
            key: start.clone(),
            range_end: end.clone(),
            revision: revision.cast_signed(),
            limit: i64::try_from(limit).unwrap_or(i64::MAX),
            ..pb::RangeRequest::default()
        };
        let time = if end.is_empty() { REQUEST_MAX } else { TRANSFER_MAX };
        let response = self.call(time, async |link| link.range(request.clone()).await).await?;
        Ok(response.kvs.into_iter().map(version_of).collect())
    }

    async fn leases(&self) -> Result<Vec<u64>> {
        self.call(REQUEST_MAX, async |link| {
            link.barrier().await?;
            let mut client = LeaseClient::new(link.channel.clone())
                .max_decoding_message_size(RESPONSE_BYTES_MAX);
            let listed = client.lease_leases(link.request(pb::LeaseLeasesRequest {})).await?;
            link.check(listed.get_ref().header.as_ref())?;
            Ok(listed.get_ref().leases.iter().map(|lease| lease.id.cast_unsigned()).collect())
        })
        .await
    }

    async fn lease_ttl_ms(&self, id: u64) -> Result<Option<u64>> {
        self.call(REQUEST_MAX, async |link| {
            let request = pb::LeaseTimeToLiveRequest { id: id.cast_signed(), keys: false };
            let mut client = LeaseClient::new(link.channel.clone());
            let lease = match client.lease_time_to_live(link.request(request)).await {
                Err(status) if status.message().contains("lease not found") => return Ok(None),
                response => response?.into_inner(),
            };
            link.check(lease.header.as_ref())?;
            // Under the alarm, a lease that still exists can have a negative remaining TTL.
            let seconds = u64::try_from(lease.granted_ttl).ok().filter(|seconds| *seconds > 0);
            Ok(seconds.map(|seconds| seconds.saturating_mul(1_000)))
        })
        .await
    }

    async fn auth_state(&self) -> Result<AuthState> {
        self.call(REQUEST_MAX, async |link| {
            let mut client = AuthClient::new(link.channel.clone());
            let users = client.user_list(link.request(pb::AuthUserListRequest {})).await?;
            link.check(users.get_ref().header.as_ref())?;
            let roles = client.role_list(link.request(pb::AuthRoleListRequest {})).await?;
            if users.get_ref().users.is_empty() && roles.get_ref().roles.is_empty() {
                return Ok(AuthState::Empty);
            }
            match client.auth_status(link.request(pb::AuthStatusRequest {})).await {
                Ok(status) => {
                    let pb::AuthStatusResponse { enabled, auth_revision, .. } = status.into_inner();
                    Ok(AuthState::Versioned { is_enabled: enabled, revision: auth_revision })
                }
                Err(status) if status.code() == Code::Unimplemented => Ok(AuthState::Unversioned),
                Err(status) => Err(status),
            }
        })
        .await
    }

    async fn alarms(&self) -> Result<Vec<u64>> {
        let list = async |link: &MemberConnection| alarm(link, AlarmAction::Get, 0).await;
        let alarms = self.call(REQUEST_MAX, list).await?.into_iter();
        let corrupt = alarms.filter(|alarm| alarm.alarm() == AlarmType::Corrupt);
        Ok(corrupt.map(|alarm| alarm.member_id).collect())
    }

    async fn set_alarm(&self, member_id: u64, is_raised: bool) -> Result<()> {
        let action = if is_raised { AlarmAction::Activate } else { AlarmAction::Deactivate };
        let set = async |link: &MemberConnection| alarm(link, action, member_id).await;
        self.attempt(REQUEST_MAX, &set).await.map(drop)
    }

    async fn probe(&self, url: &str) -> ProbeOutcome {
        match self.networks.address(url) {
            Ok(address) => {
                let alias = self.server_name.get().and_then(|host| {
                    let url = format!("https://{host}:443");
                    connection_test::redirected(&self.networks, &url, &address.authority).ok()
                });
                let monitor = self.monitor.get();
                Box::pin(probe::probe(&address, alias, self.cluster_id.get(), monitor)).await
            }
            Err(error) => ProbeOutcome::Unclear(error.to_string()),
        }
    }

    async fn settings(&self) -> Result<SourceSettings> {
        self.call(TRANSFER_MAX, limit_discovery::settings).await
    }

    async fn version(&self) -> Result<String> {
        self.call(REQUEST_MAX, async |link| {
            let mut client = MaintenanceClient::new(link.channel.clone());
            let status = client.status(link.request(pb::StatusRequest {})).await?.into_inner();
            link.check(status.header.as_ref()).map(|_| status.version)
        })
        .await
    }

    async fn reaches_peers(&self) -> bool {
        let peers = self.peers.borrow().clone();
        !peers.is_empty() && listening(&*self.networks.plain, &peers).await == peers
    }

    async fn monitor(&self, urls: &[String]) {
        if self.monitor.get().is_none() {
            let peers = self.peers.borrow().clone();
            let monitor = ShutdownMonitor::new(&*self.networks.plain, &peers).await;
            self.monitor.get_or_init(|| monitor);
            join_all(urls.iter().map(|url| self.probe(url))).await;
        }
    }

    async fn running(&self, idle_max: Duration) -> Vec<String> {
        match self.monitor.get() {
            Some(monitor) => monitor.running(&*self.networks.plain, idle_max).await,
            None => Vec::new(),
        }
    }

    async fn test_connection(
        &self,
        url: &str,
        port: &str,
        keyspace: &str,
    ) -> Result<ConnectionTest> {
        Box::pin(connection_test::test_connection(&self.networks, url, port, keyspace)).await
    }
}

fn is_loopback(url: &str) -> bool {
    ["//localhost:", "//127.", "//[::1]:", "//0.0.0.0:"].iter().any(|host| url.contains(host))
}

async fn alarm(
    link: &MemberConnection,
    action: AlarmAction,
    member_id: u64,
) -> Result<Vec<pb::AlarmMember>, Status> {
    // It checks the cluster ID, which the response of etcd 3.4 lacks.
    link.barrier().await?;
    let (action, alarm) = (action.into(), AlarmType::Corrupt.into());
    let request = link.request(pb::AlarmRequest { action, member_id, alarm });
    Ok(MaintenanceClient::new(link.channel.clone()).alarm(request).await?.into_inner().alarms)
}

fn is_about_token(status: &Status) -> bool {
    ["invalid auth token", "revision of auth store is old", "revision in header is old"]
        .iter()
        .any(|text| status.message().contains(text))
}

/// Matches the message text, because etcd 3.4 sends some of these errors without a code.
fn is_about_identity(status: &Status) -> bool {
    let has = |text| status.message().contains(text);
    is_about_token(status) || has("user name is empty") || has("permission denied")
}
