//! [`Gateway`], the part of a node that authorizes client requests and routes them to replicas. It
//! builds all services and offers them as one API.
//!
//! Its users are the *adapters*, which each translate one client protocol. A method here describes
//! its request for the audit log and passes it to a service. Outside of tests, no other module uses
//! a [`Gateway`].

mod admin;
mod backup;
mod coordination;
mod cuts;
mod etcd;
mod keys;
mod monitoring;
#[cfg(test)]
mod tests;

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use holdfast_env::Entropy;
use holdfast_model::{ClusterMap, KeyspaceKind, NodeDescriptor, NodeId, RangeId};
use holdfast_replica::Replica;
use holdfast_runtime::Deadline;
use holdfast_runtime::account::{
    Accounts, Charge, MemoryPool, SharedAccount, TaskClass, charge_transfer,
};
use holdfast_runtime::net::ConnectionInfo;
use holdfast_runtime::request::{Panicked, contain};
use holdfast_wire::peer::v1::forward_request::Work;
use holdfast_wire::peer::v1::{
    ForwardRequest, ForwardResponse, ForwardWatchRequest, ForwardWatchResponse, KeyspacePort,
};
use prost::Message as _;
use tokio::sync::Semaphore;
use tonic::codegen::http::HeaderMap;

use crate::admin::{AdminService, CountPermits, KeyCounter};
use crate::admission::Admission;
use crate::arrivals::ReceiveBudget;
use crate::audit::Steps;
use crate::auditing::Auditor;
use crate::auth::{Access, Identity, strip_bearer_scheme};
use crate::backup::{BackupService, PAGES_MAX};
use crate::coordination::CoordinationService;
use crate::disk::DiskReader;
use crate::etcd::EtcdService;
use crate::forward::ForwardHandler;
use crate::keys::{KvService, SharedKeyReads};
use crate::limits::Limits;
use crate::local::{Executor, HotKeyCounter};
use crate::memory::{self, HeldReservation};
use crate::meter::Meter;
use crate::origin::name_of;
use crate::parts::GatewayParts;
use crate::permissions::Authorizer;
use crate::roles::Roles;
use crate::router::Router;
use crate::timing::{
    Outcome, RequestName, RequestStart, RequestTimer, forwarded_trace_id, trace_id_in,
};
use crate::topology::Topology;
use crate::transactions::{BlockedTransactions, CoordinatorMemory, RunningAttempts, TxnService};
use crate::types::{ApiError, CallContext, Header, Observer, Operation, ReadLevel};
use crate::validation::Validator;
use crate::watch::{SharedWatches, WatchService, serve_forwarded};

/// The API of a node: implements the request traits of [`crate::api`]. Clones share their state.
#[derive(Clone)]
pub struct Gateway {
    // Each is behind one pointer, since some requests clone the gateway.
    pub(crate) shared: Arc<Shared>,
    pub(crate) services: Arc<Services>,
}

/// The components that exist once per node.
pub(crate) struct Shared {
    /// The dependencies that the node has injected.
    pub parts: GatewayParts,
    /// This node's view of the cluster: its nodes, keyspaces and ranges (shards).
    pub topology: Arc<Topology>,
    pub authorizer: Arc<Authorizer>,
    pub auditor: Arc<Auditor>,
    validator: Arc<Validator>,
    disk: Arc<DiskReader>,
    /// The memory budget for large responses.
    timer: Arc<RequestTimer>,
    /// The request metrics of each keyspace.
    meter: Arc<Meter>,
    /// Counts requests by key, to find the busiest keys.
    pub hot_keys: Arc<HotKeyCounter>,
    /// The memory budget for requests that are still being received.
    arrivals: ReceiveBudget,
    /// The runs of two-phase commit that this node coordinates.
    attempts: Arc<RunningAttempts>,
    /// The reads that concurrent requests share.
    reads: Arc<SharedKeyReads>,
    coordinators: Arc<CoordinatorMemory>,
    /// Prepared transactions whose outcome this node cannot learn.
    blocked: BlockedTransactions,
    /// The event streams that watches with the same keyspace, keys and options share.
    sharing: Arc<SharedWatches>,
    /// One permit for each count of keys in progress.
    counts: Arc<CountPermits>,
    /// One permit for each backup page that is being read.
    pages: Arc<Semaphore>,
}

/// The router and all that uses it. [`Gateway::for_one_thread`] builds another set.
pub(crate) struct Services {
    /// Takes an operation to a replica that can serve it, and retries it until its deadline.
    pub router: Arc<Router>,
    /// Checks that a keyspace exists, and that the caller may use it.
    admission: Arc<Admission>,
    pub kv: Arc<KvService>,
    watches: Arc<WatchService>,
    /// Serves leases, locks, and the sessions that deduplicate retried writes.
    pub coordination: CoordinationService,
    etcd: EtcdService,
    backup: BackupService,
    admin: Arc<AdminService>,
    /// Counts the keys of a keyspace on demand.
    counter: Arc<KeyCounter>,
}

impl Gateway {
    /// Builds a gateway from the dependencies that the node provides.
    pub fn new(parts: GatewayParts) -> Self {
        let shared = Shared::new(parts);
        let services = Services::new(&shared, shared.router());
        Self { shared: Arc::new(shared), services: Arc::new(services) }
    }

    /// Returns the same gateway for a server whose connections have a thread of their own. Reads
    /// that arrive there together share one confirmation that their replica is up to date, which
    /// saves most switches of threads.
    ///
    /// Each thread needs its own, because reads wait for the thread on which the first one arrived.
    #[must_use]
    pub fn for_one_thread(&self) -> Self {
        let services = Services::new(&self.shared, self.services.router.for_one_thread());
        Self { shared: self.shared.clone(), services: Arc::new(services) }
    }

    /// Starts to complete the unfinished two-phase commits that `replica` stores, if it leads. One
    /// task of the node calls this for every replica several times per second. It never wakes an
    /// idle range.
    pub fn start_transaction_resolver(&self, replica: &Replica) {
        self.services.kv.transactions.start_resolver_if_needed(replica);
    }

    /// Returns the prepared transactions whose outcome the leaders on this node cannot learn.
    pub fn blocked_transactions(&self) -> BlockedTransactions {
        self.shared.blocked.clone()
    }

    /// The limits of requests.
    pub fn limits(&self) -> &Limits {
        &self.shared.parts.limits
    }

    /// The resources that each keyspace uses on this node.
    pub fn accounts(&self) -> &Accounts {
        &self.shared.parts.accounts
    }

    /// The users and roles of the cluster.
    pub fn roles(&self) -> &Arc<Roles> {
        &self.shared.parts.roles
    }

    /// The ports on which `node` serves other protocols, with their keyspaces, the main port first;
    /// `None` if they are not known.
    pub fn ports(&self, node: NodeId) -> Option<Vec<KeyspacePort>> {
        self.shared.parts.local.ports(node)
    }

    /// The budget of requests that are still arriving.
    pub fn arrivals(&self) -> &ReceiveBudget {
        &self.shared.arrivals
    }

    /// This node; id 0 before it belongs to a cluster.
    pub fn node(&self) -> NodeId {
        self.shared.parts.local.node()
    }

    /// The version of the cluster, as far as this node knows it; all nodes support it.
    pub fn version(&self) -> u32 {
        self.shared.parts.local.version()
    }

    /// Whether this node is in contact with fewer than half the nodes, so that its clients would
    /// do better at another.
    pub fn is_cut_off(&self) -> bool {
        self.services.router.is_cut_off()
    }

    /// Whether a node of the cluster is configured to be reached under the host name `name`.
    pub fn has_name(&self, name: &str) -> bool {
        let is_name = |address: &str| name_of(address).eq_ignore_ascii_case(name);
        let map = self.shared.parts.map.peek();
        let addresses = |node: &NodeDescriptor| {
            [&node.client_address, &node.http_address, &node.peer_address]
                .into_iter()
                .any(|address| is_name(address))
        };
        map.nodes.values().any(addresses)
            || self.shared.parts.http_names.iter().any(|own| is_name(own))
            || self.roles().tenants().has_server_name(name)
    }

    /// Randomness, for identities that an adapter draws for its clients.
    pub fn entropy(&self) -> &dyn Entropy {
        &*self.shared.parts.entropy
    }

    /// The observer of finished requests.
    pub fn observer(&self) -> &Arc<dyn Observer> {
        &self.shared.parts.observer
    }

    /// This node's copy of the map, for adapters that build their responses from it.
    pub fn known_map(&self) -> Arc<ClusterMap> {
        self.shared.parts.map.load()
    }

    /// The header of a response that does not come from a single range.
    pub fn plain_header(&self) -> Header {
        self.shared.topology.plain_header()
    }

    /// Time since an arbitrary start, for [`Gateway::finished`].
    pub fn now(&self) -> Duration {
        self.shared.timer.now()
    }

    /// Begins to time a request with these `headers`, for the log of slow requests.
    pub fn arrival(&self, name: RequestName, headers: &HeaderMap) -> RequestStart {
        self.shared.timer.arrival(name, trace_id_in(headers))
    }

    /// Reports a finished request to metrics.
    pub fn finished(
        &self,
        operation: Operation,
        level: Option<ReadLevel>,
        error: Option<&ApiError>,
        started: Duration,
    ) {
        self.shared.timer.finished(operation, level, error, started);
    }

    /// Identifies a caller by the token or API key in `shown`, the value of a header, or else by
    /// the certificate of its connection. Adapters call this once for each request.
    pub fn caller(&self, ends: Option<&ConnectionInfo>, shown: Option<&[u8]>) -> Identity {
        let caller = ends.map_or(Identity::ANONYMOUS, Identity::of_connection);
        match shown {
            Some(value) => {
                self.shared.authorizer.identify(caller.presenting_token(strip_bearer_scheme(value)))
            }
            None => caller,
        }
    }

    /// Rejects a caller who is a user neither of the cluster nor of `keyspace`, as its request
    /// would. Adapters check this before they read the body of a request. `describe` returns what
    /// is known of the request by then, for the audit log.
    ///
    /// # Errors
    /// The rejection, or [`ApiError::NotReady`] if this node cannot decide.
    pub async fn authenticate_early(
        &self,
        call: &CallContext,
        keyspace: Option<&str>,
        describe: impl FnOnce() -> Steps,
    ) -> Result<(), ApiError> {
        let Shared { authorizer, auditor, .. } = &*self.shared;
        let Err(mut error) = authorizer.authorize(&call.identity, Access::Observe) else {
            return Ok(());
        };
        let reject_not_before = authorizer.reject_not_before(&call.identity);
        if let Some(keyspace) = keyspace {
            match Box::pin(self.services.admission.check_access(call, keyspace)).await {
                Ok(()) => return Ok(()),
                Err(refusal) => error = refusal,
            }
        }
        auditor.record(
            call,
            auditor.audited(call, keyspace, describe),
            &Err::<(), _>(error.clone()),
        );
        Err(authorizer.delay_rejection(error, reject_not_before).await)
    }

    /// Records in the audit log that a connection may not call `path`, and returns the error.
    pub fn deny(&self, ends: &ConnectionInfo, path: &str) -> ApiError {
        let deadline = Deadline::after(Duration::ZERO);
        let call =
            &CallContext { identity: self.caller(Some(ends), None), deadline, direct: false };
        let audited = self.shared.auditor.audited(call, None, || Steps::unread(path));
        self.shared.auditor.record(call, audited, &Err::<(), _>(ApiError::PermissionDenied));
        ApiError::PermissionDenied
    }

    /// The kind of a keyspace; `None` if the caller may not know of it, or this node does not.
    pub fn kind_for(&self, call: &CallContext, keyspace: &str) -> Option<KeyspaceKind> {
        self.shared.authorizer.kind_for(call, keyspace)
    }

    /// Whether a caller may know of a keyspace, by the rules of the cluster or as one of the users
    /// that the keyspace has itself. Only a node with a replica knows the latter.
    pub fn may_know_of(&self, call: &CallContext, keyspace: &str) -> bool {
        self.kind_for(call, keyspace).is_some()
            || self.shared.authorizer.has_user(&call.identity, keyspace)
    }

    /// Moves the calling request to the account of `keyspace`, if its caller may use that. Every
    /// operation does so by itself; this is for a request that takes a permit before its operation.
    pub fn enter_account(&self, call: &CallContext, keyspace: &str) {
        if self.may_know_of(call, keyspace) {
            self.services.admission.enter_account(keyspace);
        }
    }

    /// Waits to reserve `bytes` for a response of the calling request that takes several reads, or
    /// as many as the node allows. Keep the result until the response has been sent.
    ///
    /// # Errors
    /// [`ApiError::Deadline`] if other responses have not been sent by then.
    pub async fn reserve_response(
        &self,
        bytes: usize,
        deadline: Deadline,
    ) -> Result<Charge, ApiError> {
        let (accounts, pool) = (self.accounts(), MemoryPool::Assembly);
        let bytes = bytes.min(accounts.memory_bytes_max(pool));
        memory::within(deadline, accounts.charge_of_request(pool).reserve(bytes)).await
    }

    /// As [`Gateway::reserve_response`], but without waiting, and only if half of the pool stays
    /// free.
    pub fn try_reserve_spare(&self, bytes: usize) -> Option<HeldReservation> {
        let (accounts, pool) = (self.accounts(), MemoryPool::Assembly);
        let is_spare = accounts.memory_bytes(pool) + bytes <= accounts.memory_bytes_max(pool) / 2;
        is_spare.then(|| self.charge_response(bytes))
    }

    /// Charges `bytes` of such a response that are in memory already, even above the shares. Its
    /// connection is not charged, or one long response would delay all others there.
    pub fn charge_response(&self, bytes: usize) -> HeldReservation {
        let pool = MemoryPool::Assembly;
        let mut charge = self.accounts().charge_of_request(pool).account().clone().charge(pool);
        charge.resize(bytes);
        charge.into()
    }
}

impl Debug for Gateway {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gateway").field("local", &self.shared.parts.local).finish_non_exhaustive()
    }
}

impl ForwardHandler for Gateway {
    fn status(&self) -> holdfast_wire::v1::StatusResponse {
        self.known_status()
    }

    fn rate_demands(&self) -> Vec<holdfast_wire::peer::v1::RateDemand> {
        self.services.router.rates().demands()
    }

    fn forward(&self, request: ForwardRequest) -> BoxFuture<'static, ForwardResponse> {
        let name = RequestName::Internal(match request.work {
            _ if request.coordinate => "forwarded transaction",
            Some(Work::Read(_) | Work::Scans(_)) => "forwarded read",
            _ => "forwarded write",
        });
        let account = self.account_of(RangeId(request.range_id));
        let arrived = self.shared.timer.arrival(name, forwarded_trace_id(&request));
        let serving = contain(if request.coordinate {
            self.services.kv.transactions.clone().serve_forwarded(request).boxed()
        } else {
            let router = self.services.router.clone();
            async move { router.serve_forwarded(request).await }.boxed()
        });
        let defect = |Panicked(id)| Err(ApiError::Defect(id));
        let serving = serving.map(move |served| {
            let response = served.unwrap_or_else(defect);
            charge_transfer(|| response.as_ref().map_or(0, |response| response.encoded_len()));
            response
        });
        let mut serving = arrived.serve(account.schedule(TaskClass::Client, serving), Outcome::of);
        async move {
            let response = (&mut serving).await.unwrap_or_else(|error| ForwardResponse {
                error: Some(error.info()),
                ..ForwardResponse::default()
            });
            ForwardResponse { stages: serving.report(), ..response }
        }
        .boxed()
    }

    fn watch(&self, request: ForwardWatchRequest) -> BoxStream<'static, ForwardWatchResponse> {
        let account = self.account_of(RangeId(request.range_id));
        let responses = serve_forwarded(&self.services.watches, request);
        let responses = responses.inspect(|it| charge_transfer(|| it.encoded_len())).boxed();
        // The origin opens another watch when this one has ended.
        stream::unfold((responses, account), |(mut responses, account)| async move {
            let response = account.schedule(TaskClass::Client, contain(responses.next())).await;
            Some((response.ok()??, (responses, account)))
        })
        .boxed()
    }
}

impl Gateway {
    /// Returns the account for forwarded work on `range`, which is that of the local replica.
    fn account_of(&self, range: RangeId) -> SharedAccount {
        let replica = self.shared.parts.local.replica(range);
        replica.map(|replica| replica.account().clone()).unwrap_or_default()
    }
}

impl Shared {
    fn new(parts: GatewayParts) -> Self {
        let topology = Arc::new(Topology { local: parts.local.clone(), map: parts.map.clone() });
        let disk = parts.disk.clone();
        let authorizer = Arc::new(Authorizer::new(&parts, topology.clone(), disk.clone()));
        Self {
            auditor: Arc::new(Auditor::new(&parts, topology.clone(), authorizer.clone())),
            validator: Arc::new(Validator::new(parts.limits.clone())),
            timer: Arc::new(RequestTimer::new(&parts)),
            meter: Arc::new(Meter::new(&parts, authorizer.clone())),
            hot_keys: Arc::new(HotKeyCounter::new(parts.clock.clone())),
            arrivals: ReceiveBudget::new(parts.accounts.clone()),
            attempts: Arc::default(),
            reads: Arc::default(),
            coordinators: Arc::default(),
            blocked: BlockedTransactions::default(),
            sharing: Arc::default(),
            counts: Arc::default(),
            pages: Arc::new(Semaphore::new(PAGES_MAX)),
            topology,
            disk,
            authorizer,
            parts,
        }
    }

    fn backup_service(&self, admission: &Arc<Admission>, router: &Arc<Router>) -> BackupService {
        BackupService {
            admission: admission.clone(),
            router: router.clone(),
            topology: self.topology.clone(),
            authorizer: self.authorizer.clone(),
            cluster: self.parts.admin.clone(),
            clock: self.parts.clock.clone(),
            pages: self.pages.clone(),
        }
    }

    fn key_counter(&self, admission: &Arc<Admission>, router: &Arc<Router>) -> KeyCounter {
        KeyCounter {
            admission: admission.clone(),
            router: router.clone(),
            topology: self.topology.clone(),
            authorizer: self.authorizer.clone(),
            permits: self.counts.clone(),
        }
    }

    fn txn_service(&self, router: &Arc<Router>) -> TxnService {
        TxnService {
            router: router.clone(),
            topology: self.topology.clone(),
            validator: self.validator.clone(),
            running: self.attempts.clone(),
            memory: self.coordinators.clone(),
            blocked: self.blocked.clone(),
            disk: self.disk.clone(),
            tasks: self.parts.tasks.clone(),
            observer: self.parts.observer.clone(),
            clock: self.parts.clock.clone(),
            entropy: self.parts.entropy.clone(),
        }
    }

    /// Builds the router of the node. It holds state, such as the rates, which its clones share.
    fn router(&self) -> Router {
        let Self { parts, topology, authorizer, validator, disk, hot_keys, .. } = self;
        let executor = Executor::new(
            parts,
            topology.clone(),
            authorizer.clone(),
            disk.clone(),
            hot_keys.clone(),
        );
        Router::new(parts, topology.clone(), validator.clone(), authorizer.clone(), executor)
    }
}

impl Services {
    fn new(shared: &Shared, router: Router) -> Self {
        let (parts, router) = (&shared.parts, Arc::new(router));
        let admission = Arc::new(Admission::new(
            shared.topology.clone(),
            shared.authorizer.clone(),
            router.clone(),
            parts,
        ));
        let kv = Arc::new(KvService {
            shared: shared.reads.clone(),
            admission: admission.clone(),
            router: router.clone(),
            topology: shared.topology.clone(),
            authorizer: shared.authorizer.clone(),
            validator: shared.validator.clone(),
            timer: shared.timer.clone(),
            meter: shared.meter.clone(),
            transactions: Arc::new(shared.txn_service(&router)),
            cluster: shared.parts.admin.clone(),
            observer: shared.parts.observer.clone(),
        });
        let watches = Arc::new(WatchService {
            admission: admission.clone(),
            router: router.clone(),
            topology: shared.topology.clone(),
            authorizer: shared.authorizer.clone(),
            validator: shared.validator.clone(),
            forward: parts.forward.clone(),
            budget: parts.watch_budget.clone(),
            sharing: shared.sharing.clone(),
        });
        let coordination = CoordinationService {
            transactions: kv.transactions.clone(),
            admission: admission.clone(),
            router: router.clone(),
            topology: shared.topology.clone(),
            authorizer: shared.authorizer.clone(),
            validator: shared.validator.clone(),
            entropy: parts.entropy.clone(),
        };
        let etcd = EtcdService {
            admission: admission.clone(),
            router: router.clone(),
            topology: shared.topology.clone(),
            authorizer: shared.authorizer.clone(),
            validator: shared.validator.clone(),
            disk: shared.disk.clone(),
        };
        let admin = Arc::new(AdminService {
            admission: admission.clone(),
            topology: shared.topology.clone(),
            authorizer: shared.authorizer.clone(),
            auditor: shared.auditor.clone(),
            disk: shared.disk.clone(),
            hot_keys: shared.hot_keys.clone(),
            meter: shared.meter.clone(),
            cluster: parts.admin.clone(),
            observer: parts.observer.clone(),
            entropy: parts.entropy.clone(),
            clock: parts.clock.clone(),
        });
        let counter = Arc::new(shared.key_counter(&admission, &router));
        let backup = shared.backup_service(&admission, &router);
        Self { router, admission, kv, watches, coordination, etcd, backup, admin, counter }
    }
}
