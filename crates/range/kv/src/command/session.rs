//! The log commands that open, keep alive and close a client *session*.
//!
//! A client numbers its writes. A range (one shard) stores their results in the client's session,
//! so that a retry gets the stored result and is not executed twice. The commands here carry the
//! client's ID themselves, and do not run in a session.
//!
//! When range 7 (the *parent*) splits, the new range 12 (the *child*) inherits its sessions, so
//! that it recognizes retries. But older clients number their writes separately for each range.
//! Such a client could send range 12 both a retry with number 90, counted for range 7, and a new
//! write with number 1, which one session cannot tell apart from an old one. So for its first five
//! minutes the child is *young*, and refuses to open a session that it has inherited. The client
//! then chooses a new ID. `parent` and `takes_over` in `SessionOpen` request two exceptions.
//!
//! `WrongSpan` normally means that a request has reached the wrong range, and is used here because
//! clients retry it. *Range time* is the replicated clock that log entries carry.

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
