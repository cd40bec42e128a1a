//! The memory for the buffers of a forwarded watch.
//!
//! Each end of its stream has a buffer that grows to the longest message, and is freed only with
//! the stream. So 10,000 watches of one value of 1 MiB would keep 10 GiB on both nodes. The buffers
//! are therefore charged, and the stream is closed if they do not fit. The watch then continues on
//! a new stream, as after a failure.
//!
//! Invariants:
//! * Beyond half of its keyspace's share, a buffer is held for one revision only. So the watches of
//!   a keyspace take turns, however small other keyspaces have made that share.
//! * The serving node holds its charge until the other node closes the stream, because the last
//!   message may be unsent until then.

use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use holdfast_runtime::account::{Account, Charge, MemoryPool};
use holdfast_runtime::timeout;
use holdfast_wire::peer::v1::ForwardWatchResponse;
use prost::Message;

use crate::types::ApiError;

/// Messages up to this size are not charged. A batch of shorter ones takes as much.
const UNCHARGED_BYTES_MAX: usize = 16 * 1024;
/// Longest wait for memory. Another node may have some, so the watch is then reopened anyway.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The charge for the buffer at one end of a stream.
pub(super) struct StreamBuffer(Charge);

/// The serving end of a stream.
struct Sender {
    /// `None` once the other node has been asked to close the stream.
    responses: Option<BoxStream<'static, ForwardWatchResponse>>,
    buffer: StreamBuffer,
    is_within_revision: bool,
}

impl StreamBuffer {
    pub fn new(account: Account) -> Self {
        Self(account.charge(MemoryPool::ForwardedEvents))
    }

    /// Charges for a `response` that has been received, even above the keyspace's share.
    pub fn record(&mut self, response: &ForwardWatchResponse) {
        self.size_for(response).into_iter().for_each(|bytes| self.0.resize(bytes));
    }

    /// Whether the stream should be closed to free the buffer.
    pub fn is_needed_by_others(&self) -> bool {
        self.0.bytes() > 0 && self.0.is_share_scarce()
    }

    /// Ends the charge, after the stream was closed.
    pub fn release(&mut self) {
        self.0.resize(0);
    }

    /// Returns `responses` while they fit into the keyspace's share, and then an error on which the
    /// other node reopens the watch.
    pub fn limit(
        self,
        responses: BoxStream<'static, ForwardWatchResponse>,
    ) -> impl Stream<Item = ForwardWatchResponse> + Send + use<> {
        let sender = Sender { responses: Some(responses), buffer: self, is_within_revision: false };
        stream::unfold(sender, |mut sender| async { Some((sender.next().await?, sender)) })
    }

    /// Charges for a `response` that is about to be sent. Returns false if the share is used up.
    fn try_fit(&mut self, response: &ForwardWatchResponse) -> bool {
        let Some(bytes) = self.size_for(response) else { return true };
        let fits = self.0.is_within_shares();
        if fits {
            self.0.resize(bytes);
        }
        fits
    }

    /// Returns the size to which `response` makes the buffer grow, if it does.
    fn size_for(&self, response: &ForwardWatchResponse) -> Option<usize> {
        Some(response.encoded_len())
            .filter(|bytes| *bytes > self.0.bytes().max(UNCHARGED_BYTES_MAX))
    }
}

impl Sender {
    async fn next(&mut self) -> Option<ForwardWatchResponse> {
        let Some(responses) = &mut self.responses else { return std::future::pending().await };
        if self.is_within_revision || !self.buffer.is_needed_by_others() {
            let response = responses.next().await?;
            if self.buffer.try_fit(&response) {
                self.is_within_revision = response.more;
                return Some(response);
            }
        }
        // The events are dropped first, since a watch that is behind has its own copy of them.
        self.responses = None;
        if self.buffer.0.bytes() == 0 {
            let empty = StreamBuffer::new(self.buffer.0.account().clone()).0;
            drop(Box::pin(timeout(WAIT_MAX, empty.reserve(0))).await);
        }
        let error = ApiError::NotReady("other forwarded watches need the memory".into());
        Some(ForwardWatchResponse { error: Some(error.info()), ..ForwardWatchResponse::default() })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use holdfast_runtime::account::{Accounts, MemoryLimits};
    use holdfast_wire::v1;

    use super::*;

    const MIB: usize = 1 << 20;

    type Watch = BoxStream<'static, ForwardWatchResponse>;

    /// Returns a stream of `keyspace` that repeats a revision with a value of `bytes`.
    fn watch(accounts: &Accounts, keyspace: &str, bytes: usize) -> Watch {
        let entry = Some(v1::Entry { value: vec![0; bytes].into(), ..<_>::default() });
        let events = vec![v1::WatchEvent { entry, ..<_>::default() }];
        let responses = stream::repeat(ForwardWatchResponse { events, ..<_>::default() });
        StreamBuffer::new(accounts.of(keyspace)).limit(responses.boxed()).boxed()
    }

    /// Whether the next response has events. Otherwise it must be an error that allows a retry.
    async fn delivers(watch: &mut Watch) -> bool {
        let error = watch.next().await.unwrap().error.map(ApiError::from_info);
        error.inspect(|error| assert!(error.may_retry_elsewhere(), "{error}")).is_none()
    }

    /// Returns as many streams of `keyspace` as get a value of 1 MiB, and are then left unread.
    async fn unread(accounts: &Accounts, keyspace: &str) -> Vec<Watch> {
        let mut unread = Vec::new();
        loop {
            let mut next = watch(accounts, keyspace, MIB);
            if !delivers(&mut next).await {
                return unread;
            }
            unread.push(next);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unread_streams_use_only_the_share_of_their_keyspace_until_they_are_closed() {
        let accounts = Accounts::new(MemoryLimits::uniform(72 * MIB));
        let mut stalled = unread(&accounts, "a").await;
        assert_eq!(stalled.len(), 56);
        assert!(!accounts.of("a").usage().memory_wait.is_zero());
        assert!(delivers(&mut watch(&accounts, "a", 1_000)).await, "short messages always fit");
        let mut other = watch(&accounts, "b", MIB);
        for _ in 0..10 {
            assert!(delivers(&mut other).await, "another keyspace keeps its stream");
        }
        for watch in &mut stalled {
            assert!(!delivers(watch).await, "others need the memory");
            assert!(watch.next().now_or_never().is_none());
        }
        assert!(accounts.of("a").usage().memory_bytes > 56 * MIB as u64);
        stalled.clear();
        assert_eq!(accounts.of("a").usage().memory_bytes, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn watches_take_turns_beside_any_number_of_stalled_keyspaces() {
        let (accounts, mut stalled) = (Accounts::new(MemoryLimits::uniform(64 * MIB)), Vec::new());
        for number in 0..10 {
            stalled.push(unread(&accounts, &format!("stalled{number}")).await);
            let mut idle = Vec::new();
            for _ in 0..30 {
                let mut next = watch(&accounts, "reading", MIB);
                assert!(delivers(&mut next).await, "beside {} keyspaces", stalled.len());
                if delivers(&mut next).await {
                    idle.push(next);
                }
            }
        }
    }
}
