//! Supports SDKs that open the session of a transaction in the wrong range (shard).
//!
//! A *session* is a range's record of a client's recent writes, by which it recognizes a retry. A
//! client opens one in each range that it writes to. A transaction needs the one at its *home*, the
//! range of its first key. But up to version 0.2.0, the Python SDK opens it at the first *written*
//! key, and the Go SDK at the last.
//!
//! For example, a transaction compares `a` in range 1 and writes `b` in range 2. Its home is range
//! 1, but these SDKs have a session only in range 2. The node that runs the transaction finds that
//! session, and opens the same one in range 1. Making range 2 the home instead would be unsafe: a
//! retry could find another home, and run again.
//!
//! A *position* is the hash of a key, which determines its range. A keep-alive with `watermark: 0`
//! only tests and renews a session, and discards no stored result. `not_committed` converts an
//! error so that the client knows that the transaction has not run.

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_kv::command::{SessionClose, SessionKeepAlive, SessionOpen, Txn};
use holdfast_model::position;

use super::coordinator::TxnRequest;
use super::shares::visit;
use super::{TxnService, not_committed};
use crate::auth::{Keys, Verb};
use crate::types::ApiError;

impl TxnService {
    /// Opens the request's session at the home, if it is open in a range that the home was split
    /// from, or in the range of a written key.
    ///
    /// # Errors
    /// [`ApiError::SessionExpired`] if it is open in none of those, or has ended at the home.
    pub(super) async fn provide_session(&self, request: &TxnRequest) -> Result<(), ApiError> {
        let call = &request.call;
        let session = request.session.ok_or(ApiError::SessionExpired)?;
        let client = Bytes::from_owner(session.client.to_bytes());
        // First case: the session is open in a range that the home was split from.
        if self.router.provide_session(call, request.replica.options().range, &client).await {
            return Ok(());
        }
        // Second case: looks for it at the written keys. `at` returns the *locator* of a position,
        // the address by which `execute` finds its range.
        let mut open_at = Vec::new();
        for locator in written(&request.txn).map(|position| request.at(position)) {
            let keep = SessionKeepAlive { client: client.clone(), watermark: 0 };
            match self.execute(call, locator, keep.into()).await {
                Ok(_) => open_at.push(locator),
                Err(ApiError::SessionExpired) => {}
                Err(error) => return Err(not_committed(error)),
            }
        }
        // `defect!` is true only if a test enables that seeded bug. Each one here skips a step.
        if open_at.is_empty() || defect!(SESSION_NOT_PROVIDED) || defect!(HOME_FOLLOWS_SESSION) {
            return Err(ApiError::SessionExpired);
        }
        let home = request.at(request.home);
        let mut opened = self.execute(call, home, SessionOpen::new(client.clone()).into()).await;
        if opened == Err(ApiError::SessionExpired) {
            // The home refuses to open a session that has ended there. Just after a split has
            // created the home, it also refuses one that it got from the range that split. That one
            // is still open, so a keep-alive succeeds.
            let keep = SessionKeepAlive { client: client.clone(), watermark: 0 };
            opened = self.execute(call, home, keep.into()).await;
        }
        if opened == Err(ApiError::SessionExpired) && !defect!(END_NOT_PASSED_ON) {
            // The session has ended at the home, so it is closed in the other ranges too. The
            // client picks a new ID only if it cannot open the session at its key.
            for locator in open_at {
                let close = SessionClose { client: client.clone() };
                self.execute(call, locator, close.into()).await.map_err(not_committed)?;
            }
        }
        opened.map(drop).map_err(not_committed)
    }
}

/// Returns the positions of the first and the last key that a transaction may write.
pub(super) fn written(txn: &Txn) -> impl Iterator<Item = u64> + use<> {
    let (mut first, mut last) = (None, None);
    visit(txn, &mut |verb, keys| {
        if let (Verb::Write, Keys::One(key)) = (verb, keys) {
            last = Some(position(key));
            first = first.or(last);
        }
    });
    first.into_iter().chain(last.filter(|_| last != first))
}
