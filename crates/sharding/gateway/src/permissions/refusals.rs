//! Delays authorization errors, so that their timing does not reveal what exists.
//!
//! A rejection takes different steps for a user or keyspace that exists than for one that does not.
//! They differ by microseconds, which a caller could measure with ten thousand requests. So the
//! error is returned after a random delay, which hides the difference.
//!
//! One difference is larger. Only its replicas know an etcd keyspace's own users, and querying them
//! takes longer than finding no such keyspace. So a caller that may be one of these users gets no
//! rejection, for any request, before replicas would usually have responded. On a busy machine, the
//! work of the replicas can still delay what follows, so the random delay is longer too.
//!
//! The delay comes after the request, which has released its permits, locks and memory by then.
//!
//! An *etcd keyspace* appears to its clients as a separate etcd cluster, and can have its own users
//! besides those of the cluster. The `Authorizer` checks the permissions of all requests.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use holdfast_runtime::{BoxFuture, Deadline, box_in_place, sleep};

use super::Authorizer;
use crate::auth::Identity;
use crate::types::{ApiError, ApiFuture};

/// Shortest wait.
const WAIT_MIN: Duration = Duration::from_millis(1);
/// Length of the interval from which waits are drawn evenly, microseconds.
const WAIT_SPREAD_US: u64 = 2_000;
/// The same, if replicas may have been queried.
const WAIT_SPREAD_REPLICAS_US: u64 = 12_000;
/// Time in which the replicas of a keyspace usually report whether it has a user.
const REPLICA_LATENCY: Duration = Duration::from_millis(5);

impl Authorizer {
    /// Returns the earliest time at which `who` may learn that a request that starts now is
    /// rejected; `None` if there is no such limit.
    #[inline]
    pub(crate) fn reject_not_before(&self, who: &Identity) -> Option<Deadline> {
        // Not if everyone may do everything, or if the credentials cannot be those of a keyspace's
        // own user.
        let may_query_replicas = !self.allows_everyone() && who.may_be_keyspace_user();
        may_query_replicas.then(|| Deadline::after(REPLICA_LATENCY))
    }

    /// Returns the error of a finished request. If it is an authentication or authorization error,
    /// this first waits until `from`, and then for a random time.
    pub(crate) fn delay_rejection(
        &self,
        error: ApiError,
        from: Option<Deadline>,
    ) -> BoxFuture<'_, ApiError> {
        Box::pin(async move {
            if error.is_auth_failure() {
                let mut spread_us = WAIT_SPREAD_US;
                if let Some(from) = from {
                    from.wait().await;
                    spread_us = WAIT_SPREAD_REPLICAS_US;
                }
                let more = self.entropy.u64() % spread_us;
                sleep(WAIT_MIN + Duration::from_micros(more)).await;
            }
            error
        })
    }

    /// Runs the future of `call`, and passes its error through [`Self::delay_rejection`].
    #[inline]
    pub(crate) fn with_rejection_delay<
        'a,
        T,
        F: Future<Output = Result<T, ApiError>> + Send + 'a,
    >(
        &'a self,
        call: impl FnOnce() -> F,
        from: Option<Deadline>,
    ) -> ApiFuture<'a, T> {
        box_in_place(|| Delayed::Running { call: call(), authorizer: self, from })
    }
}

pin_project_lite::pin_project! {
    /// Wraps every method of the gateway. An async block would store the future twice, and
    /// `or_else` generates several times as much code.
    #[project = Step]
    enum Delayed<'a, F> {
        Running { #[pin] call: F, authorizer: &'a Authorizer, from: Option<Deadline> },
        Failed { wait: BoxFuture<'a, ApiError> },
    }
}

impl<T, F: Future<Output = Result<T, ApiError>>> Future for Delayed<'_, F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        loop {
            let wait = match self.as_mut().project() {
                Step::Running { call, authorizer, from } => match ready!(call.poll(context)) {
                    Err(error) => authorizer.delay_rejection(error, *from),
                    result => return Poll::Ready(result),
                },
                Step::Failed { wait } => return wait.as_mut().poll(context).map(Err),
            };
            self.set(Self::Failed { wait });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::StreamExt;
    use futures_util::stream::BoxStream;
    use holdfast_model::NodeId;
    use holdfast_runtime::timeout;
    use holdfast_wire::peer::v1 as peer;
    use holdfast_wire::v1;
    use holdfast_wire::v1::change_users_request::Change;

    use super::*;
    use crate::api::{CallContext, Get, Scan};
    use crate::forward::{ForwardError, ForwardSender};
    use crate::testing::{Forwarded, call, gateway_hiding};
    use crate::users::Password;

    const HOUR: Duration = Duration::from_secs(3_600);

    /// Precision of timers.
    const TICK: Duration = Duration::from_millis(1);

    /// Another node, whose replicas refuse every caller after some time. Counts the questions.
    #[derive(Debug, Default)]
    struct Slow(AtomicUsize);

    impl ForwardSender for Slow {
        fn forward(
            &self,
            to: NodeId,
            _: peer::ForwardRequest,
            time: Duration,
        ) -> Forwarded<peer::ForwardResponse> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Box::pin(async move {
                if timeout(time, sleep(REPLICA_LATENCY - TICK)).await.is_err() {
                    return Err(ForwardError::Unknown(to, "it is slow".into()));
                }
                let error = Some(ApiError::PermissionDenied.info());
                Ok(peer::ForwardResponse { error, ..<_>::default() })
            })
        }

        fn watch(
            &self,
            to: NodeId,
            _: peer::ForwardWatchRequest,
        ) -> Forwarded<BoxStream<'static, peer::ForwardWatchResponse>> {
            Box::pin(async move { Err(ForwardError::NotSent(to, "not part of any test".into())) })
        }
    }

    /// Returns the error of a call, if there is one, and the time that the call took.
    async fn timed<T>(
        call: impl Future<Output = Result<T, ApiError>>,
    ) -> (Option<ApiError>, Duration) {
        let clock = Deadline::after(HOUR);
        let error = call.await.err();
        (error, HOUR - clock.remaining())
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_takes_as_long_whether_or_not_the_keyspace_exists() {
        let other = Arc::new(Slow::default());
        let gateway = gateway_hiding(other.clone());
        let presenting_token = |token: &[u8]| Identity::ANONYMOUS.presenting_token(token);
        let callers = [
            (Identity::ANONYMOUS, 0),
            (presenting_token(b"hft_nonsense"), 0),
            (presenting_token(b"nonsense"), 32),
            (Identity::named("ben"), 32),
        ];
        for (identity, questions) in callers {
            let (shortest, spread_us) = match questions {
                0 => (WAIT_MIN, WAIT_SPREAD_US),
                _ => (REPLICA_LATENCY + WAIT_MIN, WAIT_SPREAD_REPLICAS_US),
            };
            for keyspace in ["hidden", "missing"] {
                let mut times = Vec::new();
                for _ in 0..32 {
                    let call = CallContext { identity: identity.clone(), ..call() };
                    let get = Get { keyspace: keyspace.into(), key: "k".into(), ..Get::default() };
                    let (error, took) = timed(gateway.get(&call, get)).await;
                    assert!(error.is_some_and(|error| error.is_auth_failure()));
                    times.push(took);
                }
                times.sort_unstable();
                let longest = shortest + Duration::from_micros(spread_us) + TICK;
                let (first, last) = (times[0], times[31]);
                let is_random = shortest <= first && first < last && last <= longest;
                assert!(is_random, "{identity:?} in {keyspace}: {times:?}");
            }
            assert_eq!(other.0.swap(0, Ordering::Relaxed), questions, "{identity:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn neither_a_short_nor_a_direct_call_finds_out_whether_a_keyspace_exists() {
        let gateway = gateway_hiding(Arc::new(Slow::default()));
        for (time, direct) in [(TICK, false), (HOUR, true)] {
            for keyspace in ["hidden", "missing"] {
                let (identity, deadline) = (Identity::named("ben"), Deadline::after(time));
                let call = CallContext { identity, deadline, direct };
                let get = Get { keyspace: keyspace.into(), key: "k".into(), ..Get::default() };
                let told = gateway.get(&call, get).await.err().map(|error| error.to_string());
                let expected = Some(ApiError::PermissionDenied.to_string());
                assert_eq!(told, expected, "{keyspace} in {time:?}, direct: {direct}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_login_that_another_node_does_not_answer_in_time_says_so() {
        let gateway = gateway_hiding(Arc::new(Slow::default()));
        let (identity, deadline) = (Identity::ANONYMOUS, Deadline::after(TICK));
        let call = CallContext { identity, deadline, direct: false };
        let login = gateway.authenticate(&call, "hidden", "ben".into(), Password::new("guess"));
        let error = login.await.err();
        assert!(matches!(error, Some(ApiError::Deadline(_))), "{error:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn every_kind_of_refusal_is_late_and_no_other_answer() {
        let gateway = gateway_hiding(Arc::new(Slow::default()));
        let change = || {
            let change = Some(Change::AddRole("new".to_owned()));
            v1::ChangeUsersRequest { change }
        };
        let anonymous = CallContext { identity: Identity::ANONYMOUS, ..call() };
        let scan = async { gateway.scan(&anonymous, Scan::default()).next().await.unwrap() };
        let refused = [
            timed(scan).await,
            timed(gateway.login(&anonymous, "anna", Password::new("guess"))).await,
            timed(gateway.login(&anonymous, "adam", Password::new("guess"))).await,
            timed(gateway.range_of_key(&anonymous, "hidden", b"k")).await,
            timed(gateway.change_users(&anonymous, change())).await,
        ];
        for (error, took) in refused {
            assert!(error.as_ref().is_some_and(ApiError::is_auth_failure), "{error:?}");
            assert!(took >= WAIT_MIN, "{error:?} after {took:?}");
        }
        let anna = call();
        assert_eq!(timed(gateway.change_users(&anna, change())).await, (None, Duration::ZERO));
        let get = Get { keyspace: "missing".into(), key: "k".into(), ..Get::default() };
        let unknown = ApiError::UnknownKeyspace("missing".to_owned());
        assert_eq!(timed(gateway.get(&anna, get)).await, (Some(unknown), Duration::ZERO));
    }
}
