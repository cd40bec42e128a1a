//! The client handle, and the state that its clones share.
//!
//! A *range* is a shard of a keyspace, and the *cluster map* lists the ranges and their nodes. A
//! *session* is the state with which a range recognizes this client's retried writes.

mod builder;
mod upkeep;

use std::sync::Arc;
use std::time::Duration;

use holdfast_model::limits::REQUEST_DEADLINE_MAX;
use holdfast_model::{ClusterMap, DEFAULT_KEYSPACE, position};
use holdfast_runtime::{Backoff, Handle, Tasks, spawn};
use holdfast_wire::v1;

use crate::call::{Kind, Limit, Plan, Prefer, Target};
use crate::contention::Queues;
use crate::environment::Environment;
use crate::error::Error;
use crate::map::{MapCache, Range};
use crate::method;
use crate::session::Sessions;
use crate::types::{FollowerChoice, ReadLevel};

pub use builder::ClientBuilder;
pub(crate) use upkeep::{OPENS_AT_ONCE, too_many_in_flight};

/// Time limit of each of the two steps of [`Client::close`].
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// A client of one cluster. Created by [`Client::connect`] or [`Client::builder`].
///
/// For each request, the client finds the range that stores the key, sends the request to its
/// leader, and retries where that is safe until the deadline passes. Writes are applied exactly
/// once (see [`ClientBuilder::sessions`]).
///
/// Cloning is cheap. Clones share their connections, cluster map and sessions.
///
/// A process that calls `fork(2)` must create its clients afterwards. Otherwise, the copies of a
/// client would assign the same sequence number to different writes, and the cluster would mistake
/// one for a retry of the other.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) inner: Arc<Inner>,
    /// As sent in requests: empty for `default`.
    pub(crate) keyspace: Arc<str>,
    pub(crate) deadline: Duration,
    pub(crate) read_level: ReadLevel,
}

/// The settings that a client was built with.
#[derive(Clone, Debug)]
pub(crate) struct Config {
    pub(crate) sessions: bool,
    /// Whether all requests go to the first endpoint, without routing or retries.
    pub(crate) direct: bool,
    pub(crate) follower_choice: FollowerChoice,
}

/// The state that all clones of a client share.
#[derive(Debug)]
pub(crate) struct Inner {
    pub(crate) config: Config,
    pub(crate) environment: Environment,
    pub(crate) cache: Arc<MapCache>,
    pub(crate) sessions: Sessions,
    /// The calls that take turns for contended keys.
    pub(crate) queues: Queues,
    /// Background tasks, which stop when the last clone is dropped.
    tasks: Tasks,
    /// Tasks that release locks and leave queues after their guards have been dropped.
    cleanups: Tasks,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.tasks.ask_to_stop();
    }
}

impl Client {
    /// Returns a clone of this client that uses the keyspace `name`.
    #[must_use]
    pub fn keyspace(&self, name: &str) -> Self {
        Self { keyspace: wire_name(name), ..self.clone() }
    }

    /// Returns a clone of this client with a different time limit for its requests.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the deadline is zero or exceeds 60 s.
    pub fn with_deadline(&self, deadline: Duration) -> Result<Self, Error> {
        check_deadline(deadline)?;
        Ok(Self { deadline, ..self.clone() })
    }

    /// Returns a clone of this client with a different default read level.
    #[must_use]
    pub fn with_read_level(&self, read_level: ReadLevel) -> Self {
        Self { read_level, ..self.clone() }
    }

    /// Returns an independent client with the same options and the current token.
    ///
    /// The new client has its own connections and sessions. A range accepts 1,024 writes in flight
    /// per session, so this helps with bulk writes to a few ranges. Unlike a clone, the new client
    /// is closed separately and is not affected by later logins.
    #[must_use]
    pub fn fork(&self) -> Self {
        let Inner { config, environment, cache, .. } = &*self.inner;
        let inner = Inner::start(config.clone(), environment.clone(), cache.fork());
        Self { inner, ..self.clone() }
    }

    /// Opens this client's session in the range of `key`, so that the first write there does not
    /// have to wait for it. Does nothing if the session is already open or sessions are disabled.
    ///
    /// # Errors
    /// Returns the same errors as any request, but never [`Error::Unknown`].
    pub async fn open_session(&self, key: &[u8]) -> Result<(), Error> {
        if self.inner.config.sessions {
            let target = Target::Position(&self.keyspace, position(key));
            self.inner.session_at(&self.keyspace, target, self.limit()).await?;
        }
        Ok(())
    }

    /// Logs in as a user of the cluster, and returns how long the issued token is valid.
    ///
    /// All clones of this client present the token from their next request on. The token becomes
    /// invalid early if the password changes. Create the client with [`ClientBuilder::build`],
    /// because [`Client::connect`] already requires authentication. The password may be followed by
    /// a line end, as when it was read from a file.
    ///
    /// # Errors
    /// * [`Error::Unauthenticated`] if the name or the password is wrong.
    /// * [`Error::FailedPrecondition`] if the cluster has no users.
    pub async fn login(&self, name: &str, password: &str) -> Result<Duration, Error> {
        let line = password.trim_end_matches(['\r', '\n']);
        match self.login_exactly(name, line).await {
            // A program may have set the password with its line end.
            Err(Error::Unauthenticated(_)) if line != password => {
                self.login_exactly(name, password).await
            }
            result => result,
        }
    }

    async fn login_exactly(&self, name: &str, password: &str) -> Result<Duration, Error> {
        let request = v1::LoginRequest { name: name.to_owned(), password: password.to_owned() };
        let plan = Plan {
            target: Target::Anyone,
            // A node of an earlier release reports its cluster id only to authenticated clients.
            prefer: Prefer::Endpoint,
            kind: Kind::Read,
            limit: self.limit(),
            waits: false,
        };
        let response = self.inner.call(&method::AUTH_LOGIN, &request, plan).await;
        let v1::LoginResponse { token, expires_in_ms } = response.map_err(|ended| ended.error)?;
        self.set_token(&token)?;
        Ok(Duration::from_millis(expires_in_ms))
    }

    /// Replaces the API key or token in all clones of this client, from their next request on. An
    /// empty string removes it. A function of [`ClientBuilder::token_with`] is no longer called.
    ///
    /// A token that a keyspace has issued expires a few minutes after its last use, or when its
    /// user's password changes.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the token contains invalid characters.
    pub fn set_token(&self, token: &str) -> Result<(), Error> {
        self.inner.cache.pool.token.set(token)?;
        // A session belongs to the user who has opened it, and this may be another one.
        self.inner.sessions.renew();
        Ok(())
    }

    /// Returns the name of the keyspace that this client uses.
    pub fn keyspace_name(&self) -> &str {
        if self.keyspace.is_empty() { DEFAULT_KEYSPACE } else { &self.keyspace }
    }

    /// Waits until the client has received the cluster map.
    ///
    /// # Errors
    /// * [`Error::Deadline`] if no node responded in time.
    /// * [`Error::FailedPrecondition`] if the cluster has not been bootstrapped.
    pub async fn ready(&self) -> Result<(), Error> {
        let limit = self.limit();
        let entropy = &*self.inner.environment.entropy;
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
        while self.inner.cache.routes().is_empty() {
            match self.inner.cache.refresh(0, limit.deadline).await {
                Ok(()) => break,
                Err(error) if !error.is_retryable() => return Err(error),
                // The stream of the map may have brought one meanwhile.
                Err(_) if !self.inner.cache.routes().is_empty() => break,
                Err(_) if backoff.sleep_within(limit.deadline, entropy).await => {}
                Err(error) => {
                    return Err(Error::Deadline { deadline: limit.total, last: error.to_string() });
                }
            }
        }
        Ok(())
    }

    /// Returns the cached cluster map, which is empty until the client has received one.
    pub fn map(&self) -> ClusterMap {
        self.inner.cache.routes().map.clone()
    }

    /// Waits until dropped locks, permits and leaderships have been released, and then closes this
    /// client's sessions. Each of the two steps takes at most one second.
    ///
    /// Calling this is optional, but worthwhile in short-lived programs. Without it, dropped locks,
    /// permits and leaderships may remain until their TTL expires, and the cluster keeps the
    /// sessions until they have been idle for 15 minutes. Other clones remain usable, and open new
    /// sessions with their next write.
    pub async fn close(self) {
        // Locks, permits and leaderships that have not been released by then end by their TTL.
        let _ = self.inner.cleanups.stop(CLOSE_TIMEOUT.min(self.deadline)).await;
        let limit = Limit::after(CLOSE_TIMEOUT.min(self.deadline));
        self.inner.close_sessions(limit).await;
    }

    pub(crate) fn limit(&self) -> Limit {
        Limit::after(self.deadline)
    }

    /// Returns the ranges of this client's keyspace in the cached map, in ring order.
    pub(crate) fn ranges(&self) -> Vec<Arc<Range>> {
        self.inner.cache.routes().ranges(&self.keyspace).unwrap_or_default().to_vec()
    }

    pub(crate) fn wire_keyspace(&self) -> String {
        self.keyspace.as_ref().to_owned()
    }
}

fn wire_name(name: &str) -> Arc<str> {
    if name == DEFAULT_KEYSPACE { Arc::from("") } else { Arc::from(name) }
}

pub(crate) fn check_deadline(deadline: Duration) -> Result<(), Error> {
    if deadline > REQUEST_DEADLINE_MAX || deadline.is_zero() {
        let text = format!(
            "deadline must be above 0 and at most {REQUEST_DEADLINE_MAX:?}, got {deadline:?}"
        );
        return Err(Error::Invalid(text));
    }
    Ok(())
}

impl Inner {
    /// Creates the state of a new client, and starts its tasks.
    fn start(config: Config, environment: Environment, cache: MapCache) -> Arc<Self> {
        let inner = Arc::new(Self {
            config,
            sessions: Sessions::new(environment.entropy.clone()),
            queues: Queues::default(),
            environment,
            cache: Arc::new(cache),
            tasks: Tasks::new(),
            cleanups: Tasks::new(),
        });
        let tasks = &inner.tasks;
        if !inner.config.direct {
            tasks.spawn(inner.cache.clone().follow(tasks.stop_signal()));
        }
        if inner.config.sessions {
            // The task must not keep the client alive, so it holds a weak reference.
            tasks.spawn(upkeep::renew_sessions(Arc::downgrade(&inner), tasks.stop_signal()));
        }
        inner
    }

    /// Runs `task`, which releases what a dropped value held. [`Client::close`] waits for it.
    /// Outside a runtime nothing can be sent, so the lock or lease expires after its TTL instead.
    pub(crate) fn clean_up(&self, task: impl Future<Output = ()> + Send + 'static) {
        if Handle::try_current().is_ok() {
            self.cleanups.spawn(task);
        }
    }

    /// Runs `task` until it ends or the client is dropped.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.tasks.stop_signal();
        spawn(async move {
            stop.or(task).await;
        });
    }
}
