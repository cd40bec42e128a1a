//! The requests, responses and service traits for keys and values: reads, writes, scans and
//! watches.
//!
//! A *keyspace* is a named set of keys; an *etcd keyspace* behaves like an etcd cluster. A *range*
//! is one shard of a keyspace, and counts its own *revisions*. A *point* is a revision with a time
//! of the range's replicated clock, by which keys expire. A *session* is a range's record of the
//! results of a client's numbered writes, by which it recognizes a retry.

use bytes::Bytes;
use holdfast_kv as kv;
use holdfast_model::{ClientId, KeyspaceKind, RangeId, Revision};

use super::{
    ApiError, ApiFuture, ApiResponse, ApiStream, CallContext, Header, HistoryPoint, RangeRequest,
    ReadOptions, Staleness,
};

/// The operation number and session of a mutation that happens exactly once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionTag {
    pub client: ClientId,
    /// Number of the operation, unique for the client. Unused for a batch: items have their own.
    pub seq: u64,
    /// The lowest sequence number of the client's operations in the range that has no response yet.
    /// The range may forget the results below it.
    pub watermark: u64,
}

/// Reads one key.
#[derive(Clone, Debug, Default)]
pub struct Get {
    /// Keyspace; empty = `default`.
    pub keyspace: String,
    pub key: Bytes,
    /// The required freshness.
    pub read: ReadOptions,
    /// The older revision to read at; 0 = the newest.
    pub revision: Revision,
}

/// The result of reading one key.
#[derive(Clone, Debug, PartialEq)]
pub struct GetResult {
    /// The entry; `None` if the key does not exist.
    pub entry: Option<kv::Entry>,
    /// The current time of the range's clock; 0 from a node of an earlier release.
    /// [`crate::api::Gateway::range_time_ms`] fills that in.
    pub now_ms: u64,
    /// The bound on the age of the result; set only for follower reads.
    pub staleness: Option<Staleness>,
}

/// The result for one key of a batch of reads.
pub type ItemFound = Result<GetResult, ApiError>;

/// The result of one write of a batch.
pub type ItemWritten = Result<ApiResponse<kv::Outcome>, ApiError>;

/// One put, delete, increment or transaction.
#[derive(Clone, Debug)]
pub struct Write {
    /// Keyspace; empty = `default`.
    pub keyspace: String,
    /// `Put`, `Delete`, `Increment`, `Txn`; in a keyspace of one range also `Compact`, and in an
    /// etcd keyspace `Etcd`, `EtcdAuth` and `EtcdAlarm`. Others are rejected.
    pub operation: kv::Operation,
    /// With a session the write happens exactly once, without one at most once.
    pub session: Option<SessionTag>,
}

/// A read with etcd's semantics: a transaction that reads key intervals, in an etcd keyspace.
#[derive(Clone, Debug, Default)]
pub struct EtcdRead {
    /// Keyspace; empty = `default`.
    pub keyspace: String,
    /// The reads; a step that writes is refused.
    pub txn: kv::command::EtcdTxn,
    /// The required freshness.
    pub read: ReadOptions,
}

/// Deletes every key that starts with a prefix: each range deletes a limited number of keys, in one
/// revision.
#[derive(Clone, Debug)]
pub struct DeletePrefix {
    /// Keyspace; empty = `default`.
    pub keyspace: String,
    /// The prefix; empty = every key.
    pub prefix: Bytes,
    /// The same sequence number is used in every range.
    pub session: Option<SessionTag>,
}

/// The result of deleting keys by prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deleted {
    /// The number of deleted keys.
    pub count: u64,
    /// Whether a range had more keys than one request may delete. If so, repeat the request.
    pub more: bool,
    /// The point of the deletion in each range that lost keys.
    pub points: Vec<(RangeId, HistoryPoint)>,
}

/// Reads keys of any ranges.
#[derive(Clone, Debug, Default)]
pub struct BatchGet {
    /// Keyspace; empty = `default`.
    pub keyspace: String,
    pub keys: Vec<Bytes>,
    /// The required freshness.
    pub read: ReadOptions,
}

/// Reads the versions of one key, removals included, as far as history reaches.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// Keyspace; empty = `default`.
    pub keyspace: String,
    pub key: Bytes,
    /// Maximum number of versions, the newest first; fewer are returned if they are long.
    pub limit: usize,
    /// The required freshness.
    pub read: ReadOptions,
}

/// One independent write of a batch: `Put`, `Delete` or `Increment`.
#[derive(Clone, Debug)]
pub struct BatchWriteItem {
    pub operation: kv::Operation,
    /// Its number under the batch's session.
    pub seq: u64,
}

/// Independent writes to keys of any ranges.
#[derive(Clone, Debug)]
pub struct BatchWrite {
    /// Keyspace; empty = `default`.
    pub keyspace: String,
    /// The writes.
    pub items: Vec<BatchWriteItem>,
    /// Session and watermark of all items; no range may have an operation without a response below
    /// the watermark.
    pub session: Option<SessionTag>,
}

/// Reads keys in order, page by page.
#[derive(Clone, Debug, Default)]
pub struct Scan {
    /// Keyspace; empty = `default`.
    pub keyspace: String,
    /// First key; empty = from the first one.
    pub start: Bytes,
    /// First key after the interval; empty = to the last one.
    pub end: Bytes,
    /// All keys that start with these bytes; not together with `start` and `end`.
    pub prefix: Bytes,
    /// The required freshness.
    pub read: ReadOptions,
    /// Stop after this many keys; 0 = all.
    pub limit: u64,
    /// Leave values out.
    pub keys_only: bool,
    /// From the last key to the first.
    pub reverse: bool,
    /// Token of an earlier scan of the same interval. The scan continues where that one stopped, at
    /// the same read points.
    pub resume_token: Bytes,
    /// Only this range; 0 = all that can hold the keys.
    pub range: RangeId,
    /// Maximum number of keys of a page; 0 = as many as allowed.
    pub page_keys: usize,
    /// Keys that have these bytes after `prefix` are folded into one [`ScanPage::prefixes`] each,
    /// which counts as one key. Empty = none are. Not together with `start` and `end`.
    pub delimiter: Bytes,
    /// Show all ranges as they were at one moment. Requires a linearizable read.
    pub snapshot: bool,
}

/// Part of a scan.
#[derive(Clone, Debug, PartialEq)]
pub struct ScanPage {
    /// Header of the range if there is one; otherwise only the cluster and the node are set.
    pub header: Header,
    pub entries: Vec<kv::Entry>,
    /// Folded keys, each up to and including the first delimiter; in the order of the scan.
    pub prefixes: Vec<Bytes>,
    /// Continues after the last entry; empty on the last page.
    pub resume_token: Bytes,
    /// The read point of every range of the scan; first page only.
    pub points: Vec<(RangeId, HistoryPoint)>,
    /// The current time of every range in `points`, milliseconds; 0 if it is not known.
    pub now_ms: Vec<u64>,
    /// Follower reads only: the largest bound of all ranges.
    pub staleness: Option<Staleness>,
    /// Starts a watch of the scan's prefix, which delivers exactly the later changes. Only on the
    /// first page of a scan without `start`, `end` and `resume_token`.
    pub watch_token: Bytes,
    /// Confirms [`Scan::snapshot`], on every page of a scan without `resume_token`.
    pub snapshot: bool,
}

/// Follows the changes of a key, of an interval, or of all keys with a prefix.
#[derive(Clone, Debug, Default)]
pub struct Watch {
    /// Keyspace; empty = `default`.
    pub keyspace: String,
    /// The key, the first key of the interval, or the prefix (which may be empty).
    pub key: Bytes,
    /// Whether `key` is a prefix.
    pub prefix: bool,
    /// First key after the interval, empty = to the last one; `None` = no interval. Not together
    /// with `prefix`.
    pub end: Option<Bytes>,
    /// First revision wanted, in every range; 0 = from now on. Each range has its own revisions, so
    /// a watch of several ranges starts from [`ScanPage::watch_token`] instead.
    pub from: Revision,
    /// Token of an earlier watch, which continues after what that one delivered; takes precedence
    /// over `from`.
    pub resume_token: Bytes,
    /// Send the entry before the change with every event.
    pub previous: bool,
    /// Leave puts out.
    pub no_puts: bool,
    /// Leave deletes out.
    pub no_deletes: bool,
    /// Leave the resume tokens of all items empty, for a caller that continues by revision.
    pub no_tokens: bool,
    /// Issue compact tokens also for ranges that never split. They then no longer tell the caller
    /// whether the ranges may split.
    pub compact_tokens: bool,
    /// Only this range; 0 = all that can hold the keys.
    pub range: RangeId,
    /// Every change of this number asks for a [`WatchItem::Progress`] of every range that this node
    /// hosts; other ranges report progress on their own from time to time.
    pub progress: Option<tokio::sync::watch::Receiver<u64>>,
    /// End the watch with [`ApiError::NoQuorum`] if this node's replica has known no leader for
    /// some seconds: it would receive no events, and another node may be able to serve the watch.
    pub needs_leader: bool,
}

/// An item of a watch stream.
#[derive(Clone, Debug, PartialEq)]
pub enum WatchItem {
    /// The watch is open; everything after the token will be delivered. Always the first item.
    Created {
        /// Header of the range, if there is one.
        header: Header,
        /// The position at which the watch begins.
        resume_token: Bytes,
    },
    /// Whole revisions of one range, in order.
    Events {
        /// Header of the range; its revision is that of the last event, its clock that of the
        /// newest state, which is at least as late.
        header: Header,
        /// The changes.
        revisions: Vec<kv::RevisionEvents>,
        /// Everything up to here has been delivered.
        resume_token: Bytes,
    },
    /// Nothing more happened in the range up to the header's revision.
    Progress {
        /// Header of the range.
        header: Header,
        /// Everything up to here has been delivered.
        resume_token: Bytes,
    },
    /// The watch is over. Always the last item.
    Canceled {
        /// The reason.
        error: ApiError,
        /// The position at which to continue; empty if the watch cannot be continued.
        resume_token: Bytes,
    },
}

/// Keys and values, routed to the ranges that hold them.
pub trait Kv: Send + Sync + 'static {
    /// Reads one key.
    fn get<'a>(
        &'a self,
        call: &'a CallContext,
        request: Get,
    ) -> ApiFuture<'a, ApiResponse<GetResult>>;

    /// Returns the versions of one key; the clock in the header is the present one. All nodes that
    /// may serve the request must support it.
    fn history<'a>(
        &'a self,
        call: &'a CallContext,
        request: History,
    ) -> ApiFuture<'a, ApiResponse<kv::Versions>>;

    /// Executes one mutation or transaction. A condition that does not hold is not an error.
    fn write<'a>(
        &'a self,
        call: &'a CallContext,
        request: Write,
    ) -> ApiFuture<'a, ApiResponse<kv::Outcome>>;

    /// Reads with etcd's semantics. The whole response is from one revision, that of the header.
    fn etcd_read<'a>(
        &'a self,
        call: &'a CallContext,
        request: EtcdRead,
    ) -> ApiFuture<'a, ApiResponse<kv::EtcdOutcome>>;

    /// Deletes by prefix.
    fn delete_prefix<'a>(
        &'a self,
        call: &'a CallContext,
        request: DeletePrefix,
    ) -> ApiFuture<'a, ApiResponse<Deleted>>;

    /// Reads many keys; one result each, in their order.
    fn batch_get<'a>(
        &'a self,
        call: &'a CallContext,
        request: BatchGet,
    ) -> ApiFuture<'a, ApiResponse<Vec<ItemFound>>>;

    /// Executes many writes, and returns their results in order. A slow range delays the response
    /// until the deadline at most.
    fn batch_write<'a>(
        &'a self,
        call: &'a CallContext,
        request: BatchWrite,
    ) -> ApiFuture<'a, ApiResponse<Vec<ItemWritten>>>;

    /// Executes an operation of the cluster itself on a range, at its leader. Only
    /// [`Identity::system`](crate::auth::Identity::system) may call it, and must have checked the
    /// cluster version. It is not retried after an unknown outcome.
    fn command_range<'a>(
        &'a self,
        call: &'a CallContext,
        request: RangeRequest,
    ) -> ApiFuture<'a, ApiResponse<kv::Outcome>>;

    /// Returns the [floor](holdfast_model::revision_floor) for an `Advance` at this time.
    ///
    /// # Errors
    /// [`ApiError::NotReady`] unless most nodes agree on the wall time. Others if the floor would
    /// not be below 2^53.
    fn floor(&self, kind: KeyspaceKind, above: u64) -> Result<u64, ApiError>;

    /// Reads keys in order. The request's timeout applies to each page; the stream has no deadline.
    fn scan(&self, call: &CallContext, request: Scan) -> ApiStream<ScanPage>;

    /// Follows changes, until the stream is dropped.
    fn watch(&self, call: &CallContext, request: Watch) -> ApiStream<WatchItem>;
}
