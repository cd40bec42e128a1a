//! The client handle, and the state that its clones share.

mod builder;
mod upkeep;

use std::sync::Arc;
use std::time::Duration;

use holdfast_model::limits::REQUEST_DEADLINE_MAX;
use holdfast_model::{ClusterMap, DEFAULT_KEYSPACE, position};
use holdfast_runtime::{Tasks, spawn};
use holdfast_wire::v1;

use crate::call::{Kind, Limit, Plan, Prefer, Target};
use crate::environment::Environment;
use crate::error::Error;
use crate::map::MapCache;
use crate::method;
use crate::pauses::Pauses;
use crate::session::Sessions;
use crate::types::{FollowerChoice, ReadLevel};

pub use builder::ClientBuilder;

/// Time limit of each of the two steps of [`Client::close`].
const CLOSE_PATIENCE: Duration = Duration::from_secs(1);

/// A client of one cluster. Clones share everything: connections, map, sessions.
///
/// Made by [`Client::connect`] or [`Client::builder`]. Every call is complete in itself: it finds
/// the range of its key, follows the leader, retries what may be retried and ends by its
/// deadline. Mutations run exactly once (see [`ClientBuilder::sessions`]).
///
/// A process that forks must create its clients after the fork: copies of one client would give the
/// same number to different operations, and the ranges would take one for a retry of the other.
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
    tasks: Tasks,
    /// Tasks that release locks and leave queues after their guards have been dropped.
    pub(crate) farewells: Tasks,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.tasks.ask_to_stop();
    }
}

impl Client {
    /// Returns a handle for another keyspace, over the same connections.
    #[must_use]
    pub fn keyspace(&self, name: &str) -> Self {
        Self { keyspace: wire_name(name), ..self.clone() }
    }

    /// Returns a handle with another deadline.
    ///
    /// # Errors
    /// [`Error::Invalid`]: it is zero or over 60 s.
    pub fn with_deadline(&self, deadline: Duration) -> Result<Self, Error> {
        check_deadline(deadline)?;
        Ok(Self { deadline, ..self.clone() })
    }

    /// Returns a handle whose reads use `read_level` unless they set another.
    #[must_use]
    pub fn with_read_level(&self, read_level: ReadLevel) -> Self {
        Self { read_level, ..self.clone() }
    }

    /// Returns another client with the same options and the current token, but with its own
    /// connections and sessions. A range accepts 1,024 unanswered writes per session, so a fork
    /// helps with bulk writes into few ranges. Unlike a clone, it is closed separately, and it does
    /// not notice later logins.
    #[must_use]
    pub fn fork(&self) -> Self {
        let Inner { config, environment, cache, .. } = &*self.inner;
        let inner = Inner::start(config.clone(), environment.clone(), cache.fork());
        Self { inner, ..self.clone() }
    }

    /// Opens this client's session in the range of `key`, so that the first write there does not
    /// wait for that. Does nothing if it is open, or if the client has no sessions.
    ///
    /// # Errors
    /// As for any call, but never [`Error::Unknown`].
    pub async fn open_session(&self, key: &[u8]) -> Result<(), Error> {
        if self.inner.config.sessions {
            let target = Target::Position(&self.keyspace, position(key));
            self.inner.session_at(&self.keyspace, target, self.limit()).await?;
        }
        Ok(())
    }

    /// Logs in as a user of the cluster: from the next call on, all clones of this client show the
    /// token that the cluster has issued. Returns the time for which it is valid; it ends earlier
    /// if the password changes. [`Client::connect`] needs the rights of a user, so build the client
    /// with [`ClientBuilder::build`].
    ///
    /// # Errors
    /// [`Error::Unauthenticated`]: the name or the password is wrong.
    /// [`Error::FailedPrecondition`]: the cluster has no users.
    pub async fn login(&self, name: &str, password: &str) -> Result<Duration, Error> {
        let request = v1::LoginRequest { name: name.to_owned(), password: password.to_owned() };
        let plan = Plan {
            target: Target::Anyone,
            // A node of an earlier release names its cluster only to those who are logged in.
            prefer: Prefer::Endpoint,
            kind: Kind::Read,
            limit: self.limit(),
            waits: false,
        };
        let answer = self.inner.call(&method::AUTH_LOGIN, &request, plan).await;
        let v1::LoginResponse { token, expires_in_ms } = answer.map_err(|ended| ended.error)?;
        self.set_token(&token)?;
        Ok(Duration::from_millis(expires_in_ms))
    }

    /// Replaces the API key or token from the next call on, in all clones of this client; an empty
    /// one removes it. A token of a keyspace expires some minutes after its last use, and when its
    /// user's password changes.
    ///
    /// # Errors
    /// [`Error::Invalid`]: it contains characters that no token has.
    pub fn set_token(&self, token: &str) -> Result<(), Error> {
        self.inner.cache.pool.token.set(token)?;
        // A session belongs to the user who has opened it, and this may be another one.
        self.inner.sessions.renew();
        Ok(())
    }

    /// Name of this handle's keyspace.
    pub fn keyspace_name(&self) -> &str {
        if self.keyspace.is_empty() { DEFAULT_KEYSPACE } else { &self.keyspace }
    }

    /// Waits until the client has the cluster's map.
    ///
    /// # Errors
    /// [`Error::Deadline`]; [`Error::FailedPrecondition`] if the cluster has not been founded.
    pub async fn ready(&self) -> Result<(), Error> {
        let limit = self.limit();
        let mut pauses = Pauses::new(Duration::from_millis(10), Duration::from_millis(500));
        while self.inner.cache.routes().is_empty() {
            match self.inner.cache.refresh(0, limit.deadline).await {
                Ok(()) => break,
                Err(error) if !error.is_retryable() => return Err(error),
                // The stream of the map may have brought one meanwhile.
                Err(_) if !self.inner.cache.routes().is_empty() => break,
                Err(_) if pauses.wait_within(limit.deadline, &self.inner.environment).await => {}
                Err(error) => {
                    return Err(Error::Deadline { deadline: limit.total, last: error.to_string() });
                }
            }
        }
        Ok(())
    }

    /// Returns the cached map; empty before the first call.
    pub fn map(&self) -> ClusterMap {
        self.inner.cache.routes().map.clone()
    }

    /// Waits until dropped locks, permits and leaderships have been released, then closes this
    /// client's sessions, so that the ranges need not remember them. Each step takes at most a
    /// second. This is worth its round trips for short-lived clients: otherwise dropped locks,
    /// permits and leaderships end by their TTL, and sessions after 15 idle minutes. Other clones
    /// remain usable; their next mutation opens new sessions.
    pub async fn close(self) {
        // Locks, permits and leaderships that have not been released by then end by their TTL.
        let _ = self.inner.farewells.stop(CLOSE_PATIENCE.min(self.deadline)).await;
        let limit = Limit::after(CLOSE_PATIENCE.min(self.deadline));
        self.inner.close_sessions(limit).await;
    }

    pub(crate) fn limit(&self) -> Limit {
        Limit::after(self.deadline)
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
        let text = format!("deadline: above 0, at most {REQUEST_DEADLINE_MAX:?}: {deadline:?}");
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
            environment,
            cache: Arc::new(cache),
            tasks: Tasks::new(),
            farewells: Tasks::new(),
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

    /// Runs `task` until it ends or the client is dropped.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.tasks.stop_signal();
        spawn(async move {
            stop.or(task).await;
        });
    }
}
