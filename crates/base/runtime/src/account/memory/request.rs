//! The memory of one request, from its arrival until its response has been written.
//!
//! The transport creates a [`RequestMemory`], and makes it the *current* one while it polls the
//! request. Before a response is encoded, its size is *held* in the shares of its keyspace and its
//! connection. There are three ways, by what happens while those are used up:
//!
//! * A read is executed first. If its result cannot be held ([`RequestMemory::try_hold`]), it is
//!   dropped, and the request waits ([`RequestMemory::reserve`]) and reads again.
//! * A write cannot be repeated, so it first waits for the size of its connection's recent
//!   responses ([`RequestMemory::reserve_estimate`]). A larger result exceeds the shares, or is
//!   dropped if the pool is nearly full ([`RequestMemory::try_exceed`]).
//! * A stream of events is not polled for its next message ([`StreamGate`]).
//!
//! The first page of a scan is held like the result of a read, and later ones like that of a write.
//!
//! The transport then passes each frame through [`RequestMemory::charge_frame`]. The charge becomes
//! part of the frame's bytes, and lasts until the HTTP library drops them.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use holdfast_env::lock::Mutex;

use super::connection::FIRST_ESTIMATE_BYTES;
use super::{Account, Accounts, Charge, ConnectionMemory, MemoryPool, OverShare};
use crate::BoxFuture;

/// The unwritten bytes that the charge of an open stream covers. Such a response never waits.
pub const SMALL_RESPONSE_BYTES_MAX: usize = 4 * 1024;
/// The pages that a stream can have in memory: one is read, one waits, and one is written.
const PAGES_HELD: usize = 3;

thread_local! {
    static CURRENT: RefCell<Option<RequestMemory>> = const { RefCell::new(None) };
}

/// The way in which a response is produced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ResponseFlow {
    /// One message, or messages that are always small.
    #[default]
    Single,
    /// Pages, as fast as the client reads. It waits only for its first page, and keeps its memory
    /// until the last. So a client that reads its streams one after another makes progress. The
    /// bytes that it holds or reserves are given for one page.
    Pages,
    /// Events, with pauses in which it holds nothing.
    Events,
}

/// The memory of one request. Clones share it.
#[derive(Clone, Debug)]
pub struct RequestMemory(Arc<Request>);

#[derive(Debug)]
struct Request {
    connection: ConnectionMemory,
    /// The pool in which its stream is counted.
    stream_pool: MemoryPool,
    has_arrived: AtomicBool,
    unwritten_bytes: AtomicUsize,
    /// A lock, since other threads may serve a part of the request.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Its keyspace, once it has been admitted to one.
    account: Option<Account>,
    flow: ResponseFlow,
    /// The memory of the response that is being produced.
    held: Option<Charge>,
    /// The memory of the request's own message. In a stream of requests, that of the longest.
    message: Option<Charge>,
    has_responded: bool,
    /// Whether its response updates the estimate of its connection.
    is_estimated: bool,
}

/// A future that has a current [`RequestMemory`].
#[derive(Debug)]
pub struct WithMemory<F> {
    memory: Option<RequestMemory>,
    future: F,
}

/// Keeps a stream from producing events while its keyspace or connection is over its share.
pub struct StreamGate {
    memory: RequestMemory,
    waiting: Option<BoxFuture<'static, ()>>,
}

/// A part of a response that has not been written.
struct Frame {
    bytes: Bytes,
    request: RequestMemory,
    is_small: bool,
    _charge: Option<Charge>,
}

/// Restores the previous current request when it is dropped, even after a panic.
struct Scope<'a>(&'a mut Option<RequestMemory>);

/// Assigns the current request to `keyspace`.
pub(in crate::account) fn assign_request(accounts: &Accounts, keyspace: &str) {
    CURRENT.with_borrow(|current| {
        let Some(RequestMemory(request)) = current else { return };
        let mut state = request.state.lock();
        if state.account.as_ref().is_some_and(|account| account.keyspace() == keyspace) {
            return;
        }
        let account = accounts.of(keyspace);
        let State { held, message, .. } = &mut *state;
        held.iter_mut().chain(message).for_each(|charge| charge.move_to(&account));
        if request.stream_pool == MemoryPool::Watches {
            request.connection.assign_watches(&account);
        }
        state.account = Some(account);
    });
}

impl ConnectionMemory {
    /// Begins a request. The stream of a watch is charged to [`MemoryPool::Watches`], and any other
    /// to [`MemoryPool::Requests`], so that a connection full of watches can still read.
    ///
    /// # Errors
    /// [`OverShare`]: the request must be refused.
    pub fn begin_request(&self, is_watch: bool) -> Result<RequestMemory, OverShare> {
        let stream_pool = if is_watch { MemoryPool::Watches } else { MemoryPool::Requests };
        self.open_stream(stream_pool)?;
        Ok(RequestMemory(Arc::new(Request {
            connection: self.clone(),
            stream_pool,
            has_arrived: AtomicBool::new(false),
            unwritten_bytes: AtomicUsize::new(0),
            state: Mutex::default(),
        })))
    }
}

impl RequestMemory {
    /// Returns that of the calling request; `None` outside the request of a client.
    pub fn current() -> Option<Self> {
        CURRENT.with_borrow(Clone::clone)
    }

    /// Makes the current request that of `future` too, which may run as another task.
    pub fn inherit<F>(future: F) -> WithMemory<F> {
        WithMemory { memory: Self::current(), future }
    }

    /// Makes `memory` the current request while `future` is polled.
    pub fn scope<F>(memory: Option<Self>, future: F) -> WithMemory<F> {
        WithMemory { memory, future }
    }

    /// Makes this the current request while `work` runs.
    pub fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let mut memory = Some(self.clone());
        let _scope = Scope::enter(&mut memory);
        work()
    }

    /// Keeps `charge`, that of a complete message, until the response begins. A later message
    /// belongs to a stream of requests, whose buffer keeps the size of the longest one. That size
    /// is charged to [`MemoryPool::Watches`] until the stream ends.
    ///
    /// # Errors
    /// [`OverShare`]: the stream must end.
    pub fn keep_message(&self, charge: Charge) -> Result<(), OverShare> {
        let mut state = self.0.state.lock();
        if !state.has_responded {
            state.message = Some(charge);
            return Ok(());
        }
        let empty = || self.0.connection.charge(charge.account().clone(), MemoryPool::Watches);
        let longest = state.message.get_or_insert_with(empty);
        longest.try_grow(charge.bytes().saturating_sub(longest.bytes()))
    }

    /// Records that the body of the calling request has been read to its end.
    pub fn record_arrival() {
        CURRENT.with_borrow(|it| it.iter().for_each(|it| it.0.has_arrived.store(true, Relaxed)));
    }

    /// Whether the body of the calling request has been read to its end.
    pub fn has_arrived() -> bool {
        CURRENT.with_borrow(|it| it.as_ref().is_some_and(|it| it.0.has_arrived.load(Relaxed)))
    }

    /// Records that the response has begun.
    pub fn begin_response(&self) {
        let mut state = self.0.state.lock();
        (state.has_responded, state.message) = (true, None);
    }

    /// Holds `bytes` or more for the response. Returns false if a share is used up.
    pub fn try_hold(&self, bytes: usize) -> bool {
        self.grow_if(bytes, |held, _| held.is_within_shares())
    }

    /// Holds `bytes` or more for a result that cannot wait, even above the shares. Returns false if
    /// the pool is nearly full; the caller must then drop the result.
    pub fn try_exceed(&self, bytes: usize) -> bool {
        self.grow_if(bytes, Charge::may_exceed_shares)
    }

    fn grow_if(&self, bytes: usize, may_grow: impl FnOnce(&Charge, usize) -> bool) -> bool {
        let mut state = self.0.state.lock();
        let bytes = state.bytes_for(bytes);
        let Some(held) = self.held(&mut state) else { return true };
        let is_admitted = bytes <= held.bytes() || may_grow(held, bytes);
        if is_admitted {
            held.resize(bytes.max(held.bytes()));
        }
        is_admitted
    }

    /// Holds exactly `bytes` for the response, even above the shares.
    pub fn hold(&self, bytes: usize) {
        let mut state = self.0.state.lock();
        let bytes = state.bytes_for(bytes);
        self.held(&mut state).into_iter().for_each(|held| held.resize(bytes));
    }

    /// Waits to hold `bytes` for the response, and holds nothing meanwhile. Cancel safe.
    pub async fn reserve(&self, bytes: usize) {
        let (charge, bytes) = {
            let mut state = self.0.state.lock();
            state.held = None;
            (self.charge_in(&state, state.pool()), state.bytes_for(bytes))
        };
        if let Some(charge) = charge {
            let charge = charge.reserve(bytes).await;
            self.0.state.lock().held = Some(charge);
        }
    }

    /// Returns the wait for a response whose size is not known; `None` if it is probably small.
    pub fn reserve_estimate(self) -> Option<BoxFuture<'static, ()>> {
        let mut state = self.0.state.lock();
        state.is_estimated = true;
        let bytes = self.0.connection.estimate(state.pool());
        drop(state);
        (bytes > SMALL_RESPONSE_BYTES_MAX).then(|| self.into_reserve(bytes))
    }

    fn into_reserve(self, bytes: usize) -> BoxFuture<'static, ()> {
        Box::pin(async move { self.reserve(bytes).await })
    }

    /// Removes what is held for the response, for a caller that keeps it with the data or has none.
    pub fn take_held(&self) -> Option<Charge> {
        self.0.state.lock().held.take()
    }

    /// Charges a part of the response until the result is dropped. It replaces what was held.
    pub fn charge_frame(&self, bytes: Bytes) -> Bytes {
        let is_small = self.add_unwritten(bytes.len());
        let mut state = self.0.state.lock();
        if state.is_estimated {
            self.0.connection.record_response(state.pool(), bytes.len());
        }
        let is_page = state.flow == ResponseFlow::Pages;
        if !is_small && let Some(held) = self.held(&mut state) {
            let pages_bytes = held.bytes().max(PAGES_HELD * bytes.len());
            held.resize(if is_page { pages_bytes } else { bytes.len() });
        }
        let charge = state.held.take_if(|_| !is_page).filter(|_| !is_small);
        self.frame(&state, bytes, is_small, charge)
    }

    /// Like [`Self::charge_frame`], for a part that its producer has charged.
    pub fn track_frame(&self, bytes: Bytes) -> Bytes {
        let is_small = self.add_unwritten(bytes.len());
        self.frame(&self.0.state.lock(), bytes, is_small, None)
    }

    /// Counts unwritten bytes; returns whether all of them together are small.
    fn add_unwritten(&self, bytes: usize) -> bool {
        self.0.unwritten_bytes.fetch_add(bytes, Relaxed) + bytes <= SMALL_RESPONSE_BYTES_MAX
    }

    fn frame(&self, state: &State, bytes: Bytes, is_small: bool, _charge: Option<Charge>) -> Bytes {
        if !is_small {
            self.0.connection.begin_frame(state.account());
        }
        Bytes::from_owner(Frame { bytes, request: self.clone(), is_small, _charge })
    }

    /// Returns an empty charge of this request; `None` if it has no account.
    pub(super) fn charge(&self, pool: MemoryPool) -> Option<Charge> {
        self.charge_in(&self.0.state.lock(), pool)
    }

    fn charge_in(&self, state: &State, pool: MemoryPool) -> Option<Charge> {
        Some(self.0.connection.charge(state.account()?, pool))
    }

    fn held<'a>(&self, state: &'a mut State) -> Option<&'a mut Charge> {
        if state.held.is_none() {
            state.held = self.charge_in(state, state.pool());
        }
        state.held.as_mut()
    }
}

impl State {
    /// Returns its keyspace, or else the account of its task.
    fn account(&self) -> Option<Account> {
        self.account.clone().or_else(Account::current)
    }

    fn pool(&self) -> MemoryPool {
        match self.flow {
            ResponseFlow::Single => MemoryPool::Responses,
            ResponseFlow::Pages => MemoryPool::Pages,
            ResponseFlow::Events => MemoryPool::Events,
        }
    }

    /// Returns the memory that the response needs for messages of `bytes`.
    fn bytes_for(&self, bytes: usize) -> usize {
        if self.flow == ResponseFlow::Pages { PAGES_HELD * bytes } else { bytes }
    }
}

impl StreamGate {
    /// Makes the response of `memory` a stream; only [`ResponseFlow::Events`] has a gate.
    pub fn new(memory: &RequestMemory, flow: ResponseFlow) -> Option<Self> {
        if flow == ResponseFlow::Single {
            return None;
        }
        let mut state = memory.0.state.lock();
        (state.flow, state.is_estimated) = (flow, true);
        drop(state);
        (flow == ResponseFlow::Events).then(|| Self { memory: memory.clone(), waiting: None })
    }

    /// Polls for the next message with `produce`, once there is memory for it. The caller must then
    /// [charge](RequestMemory::charge_frame) the message.
    pub fn poll<T>(
        &mut self,
        context: &mut Context<'_>,
        produce: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        if self.waiting.is_none() && !self.is_within_shares() {
            // Many streams are admitted at once, so a low estimate would let them overshoot.
            let estimate = self.memory.0.connection.estimate(MemoryPool::Events);
            let bytes = estimate.max(FIRST_ESTIMATE_BYTES);
            self.waiting = Some(self.memory.clone().into_reserve(bytes));
        }
        if let Some(waiting) = &mut self.waiting {
            ready!(waiting.as_mut().poll(context));
            self.waiting = None;
        }
        let produced = produce(context);
        if produced.is_pending() {
            self.memory.take_held();
        }
        produced
    }

    /// Awaits `message`, and polls it through `gate` if there is one.
    pub async fn pass<T>(mut gate: Option<&mut Self>, message: impl Future<Output = T>) -> T {
        let mut message = pin!(message);
        poll_fn(|context| match &mut gate {
            Some(gate) => gate.poll(context, |context| message.as_mut().poll(context)),
            None => message.as_mut().poll(context),
        })
        .await
    }

    fn is_within_shares(&self) -> bool {
        let mut state = self.memory.0.state.lock();
        self.memory.held(&mut state).is_none_or(|held| held.is_within_shares())
    }
}

impl std::fmt::Debug for StreamGate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StreamGate").finish_non_exhaustive()
    }
}

impl<F: Future + Unpin> Future for WithMemory<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let Self { memory, future } = self.get_mut();
        let _scope = Scope::enter(memory);
        Pin::new(future).poll(context)
    }
}

impl AsRef<[u8]> for Frame {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Frame {
    fn drop(&mut self) {
        self.request.0.unwritten_bytes.fetch_sub(self.bytes.len(), Relaxed);
        if !self.is_small {
            self.request.0.connection.end_frame();
        }
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        self.connection.close_stream(self.stream_pool);
    }
}

impl<'a> Scope<'a> {
    /// Swaps `memory` with the current request.
    fn enter(memory: &'a mut Option<RequestMemory>) -> Self {
        *memory = CURRENT.replace(memory.take());
        Self(memory)
    }
}

impl Drop for Scope<'_> {
    fn drop(&mut self) {
        *self.0 = CURRENT.replace(self.0.take());
    }
}
