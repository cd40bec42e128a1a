//! The keys of the scenes, and requests that are sent exactly once, without an SDK's retries.

use std::time::Duration;

use bytes::Bytes;
use holdfast_client::{Client, Entry};
use holdfast_model::position;
use holdfast_wire::error_info;
use holdfast_wire::v1::compare::{Operator, Target};
use holdfast_wire::v1::kv_client::KvClient;
use holdfast_wire::v1::session_client::SessionClient;
use holdfast_wire::v1::txn_operation::Operation;
use holdfast_wire::v1::{self, ErrorCode, TxnRequest, TxnResponse};

use super::scene::{BANK, PATIENCE, Pending, Scene};

/// A key in the eighth of the ring with this number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Key(u64);

/// The keys of the first three ranges. A split gives each of them to the child.
pub const A: Key = Key(1);
pub const B: Key = Key(3);
pub const C: Key = Key(5);
pub const ALL: [Key; 3] = [A, B, C];
/// A key of the fourth range. It does not exist at first.
pub const D: Key = Key(7);

/// The client of the only session.
const CLIENT: Bytes = Bytes::from_static(&[7; 16]);

/// A response, or the code and message of an error.
pub type Outcome<T = TxnResponse> = Result<T, (ErrorCode, String)>;

impl Key {
    /// Returns the name, which is a `{tag}`.
    pub fn name(self) -> String {
        let mut tags = (0..1_000).map(|number| format!("{{{number}}}"));
        tags.find(|tag| position(tag.as_bytes()) >> 61 == self.0).unwrap()
    }

    /// Returns a key in the other half of the same range. It does not exist at first.
    pub fn sibling(self) -> Self {
        Self(self.0 ^ 1)
    }

    pub fn position(self) -> u64 {
        position(self.name().as_bytes())
    }
}

impl From<Key> for Bytes {
    fn from(key: Key) -> Self {
        key.name().into()
    }
}

/// Returns a transaction that increments `keys`. The first one is at the home.
pub fn increment(keys: &[Key]) -> TxnRequest {
    let step = |key: &Key| v1::TxnOperation {
        operation: Some(Operation::Increment(v1::TxnIncrement { key: (*key).into(), delta: 1 })),
    };
    TxnRequest { keyspace: BANK.into(), success: keys.iter().map(step).collect(), ..<_>::default() }
}

/// Returns a transaction that increments `keys` if each of `compared` is 1. The first compared key
/// is at the home.
pub fn increment_if(compared: &[Key], keys: &[Key]) -> TxnRequest {
    let compare = |key: &Key| v1::Compare {
        key: (*key).into(),
        operator: Operator::Equal.into(),
        target: Some(Target::Value("1".into())),
    };
    TxnRequest { compares: compared.iter().map(compare).collect(), ..increment(keys) }
}

/// Makes `request` the first write of the session.
pub fn in_session(request: TxnRequest) -> TxnRequest {
    in_session_at(1, request)
}

/// Makes `request` the write `seq` of the session.
pub fn in_session_at(seq: u64, request: TxnRequest) -> TxnRequest {
    let tag = v1::SessionTag { client_id: CLIENT, seq, watermark: seq };
    TxnRequest { session: Some(tag), ..request }
}

/// Returns the results of the increments of a transaction, which must not have failed.
#[track_caller]
pub fn sums(outcome: Outcome) -> Vec<i64> {
    outcome.expect("the transaction runs").results.iter().map(|result| result.value).collect()
}

/// Returns the error code, if the request has failed.
pub fn code<T>(outcome: &Outcome<T>) -> Option<ErrorCode> {
    outcome.as_ref().err().map(|(code, _)| *code)
}

/// Returns the value of a counter; 0 if it is missing.
pub fn number(entry: Option<Entry>) -> i64 {
    entry.map_or(0, |entry| String::from_utf8_lossy(&entry.value).parse().unwrap())
}

/// Reads a counter at the client's read level.
pub async fn read(client: &Client, key: Key) -> i64 {
    number(client.get(key).send().await.expect("the key is readable").entry)
}

impl Scene<'_> {
    /// Sends a transaction to the node of `machine`.
    pub fn send(&mut self, machine: usize, request: TxnRequest) -> Pending<Outcome> {
        self.send_within(PATIENCE, machine, request)
    }

    /// Like [`Scene::send`], with a deadline.
    pub fn send_within(
        &mut self,
        deadline: Duration,
        machine: usize,
        request: TxnRequest,
    ) -> Pending<Outcome> {
        let mut request = tonic::Request::new(request);
        request.set_timeout(deadline);
        self.connect(machine, async |channel| outcome(KvClient::new(channel).txn(request).await))
    }

    /// Sends a transaction to the node of `machine`, and waits for its outcome.
    pub fn execute(&mut self, machine: usize, request: TxnRequest) -> Outcome {
        let sent = self.send(machine, request);
        self.finish(sent)
    }

    /// Opens the session in the range of `key`.
    pub fn open_session(&mut self, key: Key) -> Outcome<()> {
        let (keyspace, key) = (BANK.into(), key.into());
        let open = v1::SessionOpenRequest { keyspace, key, client_id: CLIENT, ..<_>::default() };
        let sent = self.connect(1, async |channel| SessionClient::new(channel).open(open).await);
        outcome(self.finish(sent)).map(drop)
    }

    /// Closes the session in the range of `key`.
    pub fn close_session(&mut self, key: Key) {
        let range_id = self.range(key).0;
        let close = v1::SessionCloseRequest { keyspace: BANK.into(), range_id, client_id: CLIENT };
        let sent = self.connect(1, async |channel| SessionClient::new(channel).close(close).await);
        self.finish(sent).unwrap();
    }
}

/// An error without details comes from the transport, and leaves the outcome unknown.
fn outcome<T>(response: tonic::Result<tonic::Response<T>>) -> Outcome<T> {
    response.map(tonic::Response::into_inner).map_err(|status| {
        let code = error_info(&status).map_or(ErrorCode::OutcomeUnknown, |info| info.code());
        (code, status.message().to_owned())
    })
}
