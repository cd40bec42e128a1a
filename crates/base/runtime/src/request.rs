//! Request IDs, and the *containment* of panics: a panic in a request fails only that request.
//!
//! A panic is a bug. In the state machine or the log it must exit the process, because nothing may
//! build on an unforeseen state. A bug in the decoding or handling of a request concerns only that
//! request. So all work for a request is polled or called through this module, which catches its
//! panic. The process's panic hook calls [`survivable`], and exits if the panic is not contained.
//!
//! Invariants:
//! * A panic of a thread that holds a lock is never survivable: the guarded data may be half
//!   changed, and these locks are not poisoned ([`holdfast_env::lock`]).
//! * Tasks that belong to no request are not contained: the raft core, apply, the journal, timers.

use std::cell::Cell;
use std::fmt;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use holdfast_env::lock;

thread_local! {
    static CURRENT: Cell<Option<RequestId>> = const { Cell::new(None) };
}

static LAST: AtomicU64 = AtomicU64::new(0);
static PANICS: AtomicU64 = AtomicU64::new(0);

/// The ID by which a request is found in the log. Unique in the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(u64);

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl RequestId {
    /// Returns the request that the calling thread works for, or the next free number
    /// if there is none.
    pub fn current_or_new() -> Self {
        CURRENT.get().unwrap_or_else(|| Self(LAST.fetch_add(1, Ordering::Relaxed) + 1))
    }
}

/// Returns the request to which a panic of the calling thread is confined; `None` if the process
/// must exit.
pub fn survivable() -> Option<RequestId> {
    if lock::is_held() { None } else { CURRENT.get() }
}

/// Returns the number of requests of this process that have panicked.
pub fn panics() -> u64 {
    PANICS.load(Ordering::Relaxed)
}

/// A request that has panicked. The panic hook has logged why.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("request {0} hit a bug in this node; its log has the details")]
pub struct Panicked(pub RequestId);

/// Marks the calling thread as working for a request.
struct Scope(Option<RequestId>);

impl Scope {
    fn enter(request: RequestId) -> Self {
        Self(CURRENT.replace(Some(request)))
    }
}

impl Drop for Scope {
    fn drop(&mut self) {
        CURRENT.set(self.0);
    }
}

/// Calls `work` for `request`.
///
/// # Errors
/// [`Panicked`]: `work` panicked, and everything it owned was dropped.
pub fn contained<T>(request: RequestId, work: impl FnOnce() -> T) -> Result<T, Panicked> {
    let _scope = Scope::enter(request);
    // Data that `work` owns is gone after a panic, and shared data is guarded by locks, under which
    // a panic exits the process.
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| {
        PANICS.fetch_add(1, Ordering::Relaxed);
        // Dropping its payload may panic too.
        std::mem::forget(panic);
        Panicked(request)
    })
}

/// A future that works for a request; see [`contain`].
#[derive(Debug)]
pub struct Contained<F> {
    request: RequestId,
    /// `None` once it has ended.
    future: Option<F>,
}

/// Makes `future` work for the current request, or for a request of its own: a panic
/// ends it with [`Panicked`].
pub fn contain<F: Future + Unpin>(future: F) -> Contained<F> {
    Contained::new(RequestId::current_or_new(), future)
}

impl<F> Contained<F> {
    /// Makes `future` work for `request`.
    pub fn new(request: RequestId, future: F) -> Self {
        Self { request, future: Some(future) }
    }

    /// Drops the future, which may panic too.
    fn end(&mut self) {
        if let Some(future) = self.future.take() {
            // No caller waits for this, so there is none to report a panic to.
            let _ = contained(self.request, move || drop(future));
        }
    }
}

impl<F: Future + Unpin> Future for Contained<F> {
    type Output = Result<F::Output, Panicked>;

    /// # Panics
    /// If it is polled after its end.
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let request = self.request;
        let future = self.future.as_mut().expect("a future that has ended is not polled");
        let polled = match contained(request, || Pin::new(future).poll(context)) {
            Ok(Poll::Pending) => return Poll::Pending,
            Ok(Poll::Ready(output)) => Ok(output),
            Err(panicked) => Err(panicked),
        };
        self.end();
        Poll::Ready(polled)
    }
}

impl<F> Drop for Contained<F> {
    fn drop(&mut self) {
        self.end();
    }
}

#[cfg(test)]
mod tests {
    use holdfast_env::lock::Mutex;

    use super::*;

    /// Panics when it is dropped.
    struct Fragile;

    impl Drop for Fragile {
        fn drop(&mut self) {
            panic!("dropped");
        }
    }

    #[tokio::test]
    async fn a_panic_ends_the_request_and_nothing_else() {
        let request = RequestId::current_or_new();
        let before = panics();
        let fails = Box::pin(async {
            crate::yield_now().await;
            assert_eq!(survivable(), Some(request));
            panic!("in a request");
        });
        assert_eq!(Contained::new(request, fails).await, Err::<(), _>(Panicked(request)));
        assert!(survivable().is_none(), "the thread works for nobody now");
        assert!(panics() > before);
        assert_eq!(contain(Box::pin(async { 7 })).await, Ok(7));
    }

    #[test]
    fn a_thread_that_holds_a_lock_does_not_survive_a_panic() {
        let lock = Mutex::new(0);
        let request = RequestId::current_or_new();
        let seen = contained(request, || {
            let free = survivable();
            let _guard = lock.lock();
            (free, survivable())
        });
        assert_eq!(seen, Ok((Some(request), None)));
    }

    #[test]
    fn work_within_work_belongs_to_the_same_request() {
        let outer = RequestId::current_or_new();
        let inner = contained(outer, || {
            let inner = RequestId::current_or_new();
            contained(inner, || ()).map(|()| (inner, survivable()))
        });
        assert_eq!(inner, Ok(Ok((outer, Some(outer)))));
        assert_ne!(RequestId::current_or_new(), outer);
    }

    #[test]
    fn what_a_request_leaves_behind_may_panic_too() {
        let fragile = Fragile;
        let waits = Box::pin(async move {
            let _fragile = fragile;
            std::future::pending::<()>().await;
        });
        drop(Contained::new(RequestId::current_or_new(), waits));
    }
}
