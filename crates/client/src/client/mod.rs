//! The client handle, its builder, and the state that its clones share.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use holdfast_model::limits::{REQUEST_DEADLINE_DEFAULT, REQUEST_DEADLINE_MAX};
use holdfast_model::{ClusterMap, DEFAULT_KEYSPACE, position};
use holdfast_runtime::tls::{ClientNet, ClientTls, Files};
use holdfast_runtime::{Elapsed, Tasks, sleep, spawn};
use holdfast_wire::v1;

use crate::call::{Ended, Kind, Limit, Plan, Prefer, Target, has_left};
use crate::endpoint::{parse_endpoint, wants_encryption};
use crate::environment::Environment;
use crate::error::Error;
use crate::map::{MapCache, Pool, Range};
use crate::method;
use crate::mutate::SESSIONS_MAX;
use crate::pauses::Pauses;
use crate::session::{RangeSession, Sessions};
use crate::types::{FollowerChoice, ReadLevel};

/// Time limit of connecting, unless the builder sets another.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which idle sessions are renewed; they expire after 15 minutes of range time.
const SESSION_BEAT: Duration = Duration::from_secs(240);
/// The interval in use. Simulations may shorten it, independently of the ranges' session timeout.
fn session_beat() -> Duration {
    holdfast_env::squeezed!("session beat", SESSION_BEAT, Duration::from_secs(1))
}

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

/// Options of a client. Made by [`Client::builder`].
#[derive(Clone, Debug)]
pub struct ClientBuilder {
    endpoints: Vec<String>,
    keyspace: String,
    deadline: Duration,
    read_level: ReadLevel,
    connect_timeout: Duration,
    sessions: bool,
    direct: bool,
    follower_choice: FollowerChoice,
    token: Secret,
    tls: Files,
    environment: Environment,
}

/// Text that is never printed.
#[derive(Clone, Default)]
struct Secret(String);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.0.is_empty() { "None" } else { "Some(…)" })
    }
}

impl ClientBuilder {
    /// Keyspace of the handle; [`Client::keyspace`] returns handles for others. Default: `default`.
    #[must_use]
    pub fn keyspace(mut self, name: impl Into<String>) -> Self {
        self.keyspace = name.into();
        self
    }

    /// Time limit of a call, retries included; at most 60 s. Default: 5 s.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Read level of reads that do not set one. Default: linearizable.
    #[must_use]
    pub fn read_level(mut self, level: ReadLevel) -> Self {
        self.read_level = level;
        self
    }

    /// Time limit of connecting to a node. Default: 1 s.
    #[must_use]
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout;
        self
    }

    /// Whether mutations run in sessions, exactly once. Default: yes.
    ///
    /// Without sessions a mutation runs at most once: after an attempt whose outcome is unknown it
    /// is not sent again, and the call ends with [`Error::Unknown`].
    #[must_use]
    pub fn sessions(mut self, on: bool) -> Self {
        self.sessions = on;
        self
    }

    /// Sends every request to the first endpoint, which must answer or refuse it itself. Nothing is
    /// routed, nothing is retried, and mutations run without sessions. Default: no.
    #[must_use]
    pub fn direct(mut self, on: bool) -> Self {
        self.direct = on;
        self
    }

    /// The replica that answers follower reads. Default: each in turn.
    #[must_use]
    pub fn follower_choice(mut self, choice: FollowerChoice) -> Self {
        self.follower_choice = choice;
        self
    }

    /// The API key or token sent with every call, if the cluster has users and the client shows no
    /// certificate. Services have an API key (`holdfast auth key add`); a password is exchanged for
    /// a token by [`Client::login`]. Keyspaces of kind `etcd` with users of their own issue other
    /// tokens (etcd's `Authenticate`). Default: none.
    #[must_use]
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Secret(token.into());
        self
    }

    /// Encrypts all connections. The nodes have to show certificates that name the host of their
    /// address, signed by one of the authorities in this file (PEM). Default: not encrypted.
    ///
    /// If this file or those of [`ClientBuilder::certificate`] change, new connections use their
    /// new content.
    #[must_use]
    pub fn ca(mut self, authorities: impl Into<PathBuf>) -> Self {
        self.tls.ca = Some(authorities.into());
        self
    }

    /// The certificate shown to the nodes, and its key (PEM files). It says who the user is.
    /// Default: none.
    #[must_use]
    pub fn certificate(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        (self.tls.certificate, self.tls.key) = (Some(certificate.into()), Some(key.into()));
        self
    }

    /// Replaces the clock, network and entropy, for simulation.
    #[must_use]
    pub fn environment(mut self, environment: Environment) -> Self {
        self.environment = environment;
        self
    }

    /// The former name of [`ClientBuilder::environment`].
    #[doc(hidden)]
    #[must_use]
    pub fn doors(self, doors: Environment) -> Self {
        self.environment(doors)
    }

    /// Builds a client without contacting the cluster; the first call does that. Certificates are
    /// read now.
    ///
    /// # Errors
    /// [`Error::Invalid`]: no endpoint, one that is neither `host:port` nor a URL of that, a
    /// deadline of zero or over 60 s, a token with characters that no token has, or a certificate
    /// that cannot be used. The text names the file and the command that makes a good one.
    ///
    /// # Panics
    /// If called outside a tokio runtime.
    pub fn build(mut self) -> Result<Client, Error> {
        if self.endpoints.is_empty() {
            return Err(Error::Invalid("no endpoint is given".to_owned()));
        }
        check_deadline(self.deadline)?;
        let endpoints = self.endpoints.iter().map(|text| parse_endpoint(text));
        let endpoints = endpoints.collect::<Result<Vec<_>, _>>()?;
        self.encrypt()?;
        let pool = Pool::new(&endpoints, self.environment.clone(), self.connect_timeout);
        pool.token.set(&self.token.0)?;
        let config = Config {
            sessions: self.sessions && !self.direct,
            direct: self.direct,
            follower_choice: self.follower_choice,
        };
        let inner = Inner::start(config, self.environment, MapCache::new(pool));
        let keyspace = wire_name(&self.keyspace);
        let deadline = self.deadline;
        let read_level = self.read_level;
        Ok(Client { inner, keyspace, deadline, read_level })
    }

    /// Encrypts the network, if the endpoints and certificates ask for that.
    fn encrypt(&mut self) -> Result<(), Error> {
        let asks = |encrypted| {
            let mut wishes = self.endpoints.iter().filter_map(|text| wants_encryption(text));
            wishes.any(|wish| wish == encrypted)
        };
        let contradiction = match self.tls.ca {
            None if asks(true) => Some("an endpoint begins with https://, but no ca is set"),
            None if self.tls.certificate.is_some() => Some("a certificate is set, but no ca"),
            None => return Ok(()),
            Some(_) => asks(false).then_some("a ca is set, but an endpoint begins with http://"),
        };
        if let Some(problem) = contradiction {
            return Err(Error::Invalid(problem.to_owned()));
        }
        let tls =
            ClientTls::load(&self.tls).map_err(|problem| Error::Invalid(problem.to_string()))?;
        self.environment.net = Arc::new(ClientNet::new(self.environment.net.clone(), tls));
        Ok(())
    }

    /// Builds a client and, unless it is direct, waits until it has the cluster's map.
    ///
    /// # Errors
    /// As [`ClientBuilder::build`]; [`Error::Deadline`] if no endpoint answered in time;
    /// [`Error::FailedPrecondition`] if the cluster has not been founded.
    pub async fn connect(self) -> Result<Client, Error> {
        let is_direct = self.direct;
        let client = self.build()?;
        if !is_direct {
            client.ready().await?;
        }
        Ok(client)
    }
}

impl Client {
    /// Connects to the cluster behind `endpoints` (`host:port`), with default options. One endpoint
    /// that works is enough: the client learns the other nodes from the cluster.
    ///
    /// # Errors
    /// As [`ClientBuilder::connect`].
    pub async fn connect<E: Into<String>>(
        endpoints: impl IntoIterator<Item = E>,
    ) -> Result<Self, Error> {
        Self::builder(endpoints).connect().await
    }

    /// Returns a builder for a client of the cluster behind `endpoints` (`host:port`).
    ///
    /// ```no_run
    /// # async fn f() -> Result<(), holdfast_client::Error> {
    /// use std::time::Duration;
    /// use holdfast_client::{Client, ReadLevel};
    ///
    /// let client = Client::builder(["10.0.0.1:7401", "10.0.0.2:7401"])
    ///     .keyspace("orders")
    ///     .deadline(Duration::from_secs(2))
    ///     .read_level(ReadLevel::Lease)
    ///     .connect()
    ///     .await?;
    /// # drop(client);
    /// # Ok(())
    /// # }
    /// ```
    pub fn builder<E: Into<String>>(endpoints: impl IntoIterator<Item = E>) -> ClientBuilder {
        ClientBuilder {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            keyspace: DEFAULT_KEYSPACE.to_owned(),
            deadline: REQUEST_DEADLINE_DEFAULT,
            read_level: ReadLevel::Linearizable,
            connect_timeout: CONNECT_TIMEOUT,
            sessions: true,
            direct: false,
            follower_choice: FollowerChoice::RoundRobin,
            token: Secret::default(),
            tls: Files::default(),
            environment: Environment::default(),
        }
    }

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
            let weak = Arc::downgrade(&inner);
            let stop = tasks.stop_signal();
            tasks.spawn(async move {
                while stop.or(sleep(session_beat())).await.is_some() {
                    let Some(inner) = weak.upgrade() else { return };
                    inner.keep_sessions_alive().await;
                }
            });
        }
        inner
    }

    /// Returns this client's session in the range of `target`, opening it if needed; `None` if the
    /// client does not route.
    ///
    /// # Errors
    /// As [`Inner::session`].
    pub(crate) async fn session_at(
        &self,
        keyspace: &str,
        target: Target<'_>,
        limit: Limit,
    ) -> Result<Option<Arc<RangeSession>>, Error> {
        let mut tried = 1;
        loop {
            let Some(range) = self.resolve(target, limit).await? else { return Ok(None) };
            match self.session(keyspace, &range, limit).await {
                Err(Error::FailedPrecondition(_)) if tried < SESSIONS_MAX => tried += 1,
                opened => return opened.map(Some),
            }
        }
    }

    /// Returns this client's session in `range`, opening it if needed.
    ///
    /// # Errors
    /// As for any call, but never [`Error::Unknown`]: the operation that needs the
    /// session has not been sent. [`Error::FailedPrecondition`] if the range has forgotten this
    /// client's identity, or has left the map: look up the range and try again.
    pub(crate) async fn session(
        &self,
        keyspace: &str,
        range: &Range,
        limit: Limit,
    ) -> Result<Arc<RangeSession>, Error> {
        self.sessions.renew_after(range.departures);
        let session = self.sessions.of_range(range.id(), &range.state.session);
        let unfenced = range.state.session.unfenced();
        if session.opened.initialized() && unfenced.is_empty() {
            return Ok(session);
        }
        let opening = async {
            for (replaced, watermark) in &unfenced {
                self.fence(keyspace, replaced, *watermark, limit).await?;
            }
            session.opened.get_or_try_init(|| self.open(keyspace, &session, limit)).await?;
            // Only now is it known that a denied fence was not for lack of the permission to write.
            unfenced.iter().for_each(|(replaced, watermark)| replaced.set_fenced(*watermark));
            Ok(())
        };
        // Rarely needed, so it is kept out of the future of every write.
        let opening = Box::pin(opening);
        let late = |last: &str| {
            let last = format!("opening a session: {last}");
            Err(Error::Deadline { deadline: limit.total, last })
        };
        // Another call may be opening it, with a later deadline than this one's.
        let opened = limit.deadline.limit(opening).await;
        match opened {
            Ok(Ok(())) => Ok(session),
            Ok(Err(Error::Unknown(_))) if self.cache.routes().range(range.id()).is_none() => {
                Err(Error::FailedPrecondition(has_left(range.id())))
            }
            // The keyspace may exist again, with other ranges.
            Ok(Err(Error::UnknownKeyspace(text))) => Err(Error::FailedPrecondition(text)),
            Ok(Err(Error::Unknown(last))) => late(&last),
            Ok(Err(error)) => Err(error),
            Err(Elapsed) => late("no answer in time"),
        }
    }

    /// Raises the watermark of a replaced session, unless the range refuses that for good.
    async fn fence(
        &self,
        keyspace: &str,
        session: &RangeSession,
        watermark: u64,
        limit: Limit,
    ) -> Result<(), Error> {
        let request = v1::SessionKeepAliveRequest {
            keyspace: keyspace.to_owned(),
            range_id: session.range.0,
            client_id: session.identity.bytes.clone(),
            watermark,
        };
        match self.call(&method::SESSION_KEEP_ALIVE, &request, plan_of(session, limit)).await {
            // The session has ended, or belongs to another user.
            Err(
                Ended { session_expired: true, .. }
                | Ended { error: Error::FailedPrecondition(_) | Error::PermissionDenied(_), .. },
            )
            | Ok(_) => Ok(()),
            Err(ended) => Err(ended.error),
        }
    }

    async fn open(
        &self,
        keyspace: &str,
        session: &RangeSession,
        limit: Limit,
    ) -> Result<Duration, Error> {
        let request = v1::SessionOpenRequest {
            keyspace: keyspace.to_owned(),
            range_id: session.range.0,
            client_id: session.identity.bytes.clone(),
        };
        let answer = self.call(&method::SESSION_OPEN, &request, plan_of(session, limit)).await;
        match answer {
            Ok(answer) => Ok(Duration::from_millis(answer.idle_max_ms)),
            Err(ended) => {
                if ended.session_expired {
                    self.sessions.expire(session.identity.generation);
                }
                Err(ended.error)
            }
        }
    }

    /// Renews every session that was not used since the last round.
    async fn keep_sessions_alive(&self) {
        for (keyspace, session) in self.open_sessions() {
            if session.take_used() {
                continue;
            }
            let request = v1::SessionKeepAliveRequest {
                keyspace,
                range_id: session.range.0,
                client_id: session.identity.bytes.clone(),
                watermark: session.watermark().unwrap_or_default(),
            };
            let limit = Limit::after(REQUEST_DEADLINE_DEFAULT);
            let plan = plan_of(&session, limit);
            holdfast_env::sometimes!(SESSION_KEPT_ALIVE);
            if let Err(ended) = self.call(&method::SESSION_KEEP_ALIVE, &request, plan).await {
                tracing::debug!(range = %session.range, error = %ended.error, "session keep-alive");
                if ended.session_expired {
                    self.sessions.expire(session.identity.generation);
                }
            }
        }
    }

    async fn close_sessions(&self, limit: Limit) {
        let open = self.open_sessions();
        let closing = open.iter().map(|(keyspace, session)| async move {
            // From here on no operation may begin under this identity.
            self.sessions.expire(session.identity.generation);
            let request = v1::SessionCloseRequest {
                keyspace: keyspace.clone(),
                range_id: session.range.0,
                client_id: session.identity.bytes.clone(),
            };
            let plan = plan_of(session, limit);
            // After an error the session ends by its idle timeout.
            let _ = self.call(&method::SESSION_CLOSE, &request, plan).await;
        });
        futures_util::future::join_all(closing).await;
    }

    /// Returns every open session with the name of its keyspace.
    fn open_sessions(&self) -> Vec<(String, Arc<RangeSession>)> {
        let routes = self.cache.routes();
        let named = |range: &Range| {
            let space = routes.map.keyspace_with_id(range.descriptor.keyspace);
            space.map(|space| space.name.clone())
        };
        routes
            .all_ranges()
            .filter_map(|range| Some((named(range)?, range.state.session.opened()?)))
            .collect()
    }

    /// Runs `task` until it ends or the client is dropped.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let stop = self.tasks.stop_signal();
        spawn(async move {
            stop.or(task).await;
        });
    }
}

fn plan_of(session: &RangeSession, limit: Limit) -> Plan<'static> {
    Plan {
        target: Target::Cached(session.range),
        prefer: Prefer::Leader,
        kind: Kind::Recognised,
        limit,
        waits: false,
    }
}
