//! The log commands that open, keep alive and close a client *session*, the state with which a
//! range (one shard) recognizes retried writes.
//!
//! These commands carry the client's ID themselves, and do not run in a session.
//!
//! When a range splits, the new range (the *child*) inherits the sessions of its *parent*. For its
//! first five minutes the child is *young*, and normally refuses to open an inherited session
//! again. The reason is that older clients number their writes separately for each range, so the
//! child would get two sequences of numbers in one session. `parent` and `takes_over` in
//! `SessionOpen` request the exceptions.
//!
//! `WrongSpan` is the refusal for a request that has reached the wrong range. *Range time* is the
//! replicated clock that log entries carry.

use std::time::Duration;

use bytes::Bytes;
use prost::Message;

/// Opens a session, bound to the command's user; opening an open one only keeps it alive.
#[derive(Clone, PartialEq, Message)]
pub struct SessionOpen {
    /// The client's id, exactly 16 bytes.
    #[prost(bytes = "bytes", tag = "1")]
    pub client: Bytes,
    /// If not 0, the range in which the session is known to be open. Its young child then opens
    /// the session too. Any other range refuses.
    #[prost(uint64, tag = "2")]
    pub parent: u64,
    /// Whether a young child may reuse a session that it has inherited, provided that the client
    /// sends one request at a time. Until the session has been unused for [`Self::QUIET`], the
    /// child responds with `WrongSpan`, which the client retries.
    #[prost(bool, tag = "3")]
    pub takes_over: bool,
}

impl SessionOpen {
    /// Range time for which an inherited session must be unused before it is taken over: the
    /// longest pause of an SDK between two attempts.
    pub const QUIET: Duration = Duration::from_millis(200);

    /// Opens the session of `client`.
    pub fn new(client: Bytes) -> Self {
        Self { client, parent: 0, takes_over: false }
    }
}

/// Keeps an idle session from ending.
#[derive(Clone, PartialEq, Message)]
pub struct SessionKeepAlive {
    /// The client's id, exactly 16 bytes.
    #[prost(bytes = "bytes", tag = "1")]
    pub client: Bytes,
    /// The lowest sequence number that the client may still retry in this range; 0 if unknown.
    #[prost(uint64, tag = "2")]
    pub watermark: u64,
}

/// Ends a session. Its id must not be used again; the range refuses it for a while.
#[derive(Clone, PartialEq, Message)]
pub struct SessionClose {
    /// The client's id, exactly 16 bytes.
    #[prost(bytes = "bytes", tag = "1")]
    pub client: Bytes,
}
