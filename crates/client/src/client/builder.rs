//! The options of a client, and its construction from them.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use holdfast_model::DEFAULT_KEYSPACE;
use holdfast_model::limits::REQUEST_DEADLINE_DEFAULT;
use holdfast_runtime::tls::{ClientNet, ClientTls, Files};

use super::{Client, Config, Inner, check_deadline, wire_name};
use crate::endpoint::{parse_endpoint, wants_encryption};
use crate::environment::Environment;
use crate::error::Error;
use crate::map::{MapCache, Pool};
use crate::token::TokenFunction;
use crate::types::{FollowerChoice, ReadLevel};

/// Default timeout for connecting to a node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A builder that configures a [`Client`]. Created by [`Client::builder`].
#[derive(Clone, Debug)]
pub struct ClientBuilder {
    endpoints: Vec<String>,
    keyspace: String,
    deadline: Duration,
    read_level: ReadLevel,
    connect_timeout: Duration,
    /// Whether writes use sessions, with which the cluster deduplicates retries.
    sessions: bool,
    /// Whether all requests go to the first endpoint, without routing or retries.
    direct: bool,
    follower_choice: FollowerChoice,
    token: Secret,
    tls: Files,
    /// The clock, randomness and network, which simulations replace.
    environment: Environment,
}

/// A token, which is never printed.
#[derive(Clone)]
enum Secret {
    Text(String),
    Function(TokenFunction),
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let is_none = matches!(self, Self::Text(text) if text.is_empty());
        f.write_str(if is_none { "None" } else { "Some(…)" })
    }
}

impl Client {
    /// Connects to a cluster with the default options.
    ///
    /// Each endpoint is the `host:port` of a node's client port. One reachable endpoint is enough,
    /// because the client discovers the other nodes from the cluster. While it cannot reach them,
    /// as behind NAT or a load balancer, it sends its requests through the endpoints.
    ///
    /// # Errors
    /// See [`ClientBuilder::connect`].
    pub async fn connect<E: Into<String>>(
        endpoints: impl IntoIterator<Item = E>,
    ) -> Result<Self, Error> {
        Self::builder(endpoints).connect().await
    }

    /// Returns a builder for a client of the cluster at `endpoints` (`host:port`).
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
            token: Secret::Text(String::new()),
            tls: Files::default(),
            environment: Environment::default(),
        }
    }
}

impl ClientBuilder {
    /// Sets the keyspace that requests use. The default is the keyspace `default`.
    ///
    /// To use several keyspaces with one client, see [`Client::keyspace`].
    #[must_use]
    pub fn keyspace(mut self, name: impl Into<String>) -> Self {
        self.keyspace = name.into();
        self
    }

    /// Sets the time limit of each request, including retries. The default is 5 s, and the maximum
    /// is 60 s.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Sets the level of reads that do not specify one. The default is [`ReadLevel::Linearizable`].
    #[must_use]
    pub fn read_level(mut self, level: ReadLevel) -> Self {
        self.read_level = level;
        self
    }

    /// Sets the time limit for connecting to a node. The default is 1 s.
    #[must_use]
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout;
        self
    }

    /// Enables or disables sessions. They are enabled by default.
    ///
    /// A session lets the cluster recognize a retry, so that each write is applied exactly once.
    /// Without sessions, a write is applied at most once: if the outcome of an attempt is unknown,
    /// the client does not retry and returns [`Error::Unknown`].
    #[must_use]
    pub fn sessions(mut self, on: bool) -> Self {
        self.sessions = on;
        self
    }

    /// Enables or disables direct mode. It is disabled by default.
    ///
    /// In direct mode, every request goes to the first endpoint, which must serve or reject it
    /// itself. Requests are neither routed nor retried, and writes do not use sessions.
    #[must_use]
    pub fn direct(mut self, on: bool) -> Self {
        self.direct = on;
        self
    }

    /// Sets which replica serves follower reads. The default is [`FollowerChoice::RoundRobin`].
    #[must_use]
    pub fn follower_choice(mut self, choice: FollowerChoice) -> Self {
        self.follower_choice = choice;
        self
    }

    /// Sets the API key or token that is sent with every request. By default, none is sent.
    /// White space and quotes around it are ignored, such as the newline at the end of a file.
    ///
    /// A client needs one if the cluster has users and the client presents no certificate. Services
    /// use an API key (`holdfast auth key add`). To exchange a password for a token, use
    /// [`Client::login`]. An etcd keyspace that has its own users issues its own tokens, through
    /// etcd's `Authenticate`.
    #[must_use]
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Secret::Text(token.into());
        self
    }

    /// Sets a function that returns the current API key or token, instead of a fixed one.
    ///
    /// The function is called for every attempt of a request, so it must return quickly. All its
    /// tokens must belong to the same user. If it fails or returns an empty token, nothing is sent,
    /// and the request is retried until its deadline.
    ///
    /// ```no_run
    /// let builder = holdfast_client::Client::builder(["10.0.0.1:7401"])
    ///     .token_with(|| std::fs::read_to_string("/run/secrets/holdfast-token"));
    /// ```
    #[must_use]
    pub fn token_with(
        mut self,
        function: impl Fn() -> io::Result<String> + Send + Sync + 'static,
    ) -> Self {
        self.token = Secret::Function(Arc::new(function));
        self
    }

    /// Enables TLS, and sets the PEM file with the trusted CA certificates. TLS is disabled by
    /// default.
    ///
    /// Each node must present a certificate that is signed by one of these CAs and is valid for the
    /// host in its address. If this file or the files of [`ClientBuilder::certificate`] change, new
    /// connections use the new contents.
    #[must_use]
    pub fn ca(mut self, authorities: impl Into<PathBuf>) -> Self {
        self.tls.ca = Some(authorities.into());
        self
    }

    /// Sets the PEM files with the client certificate and its private key. The certificate
    /// identifies the user to the nodes. By default, the client presents no certificate.
    #[must_use]
    pub fn certificate(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        (self.tls.certificate, self.tls.key) = (Some(certificate.into()), Some(key.into()));
        self
    }

    /// Replaces the clock, the network and the source of randomness, for use in simulations.
    #[must_use]
    pub fn environment(mut self, environment: Environment) -> Self {
        self.environment = environment;
        self
    }

    /// The previous name of [`ClientBuilder::environment`].
    #[doc(hidden)]
    #[must_use]
    pub fn doors(self, doors: Environment) -> Self {
        self.environment(doors)
    }

    /// Builds a client and reads its certificates. The client does not contact the cluster until it
    /// is needed.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] in these cases:
    /// * There is no endpoint, or an endpoint is neither `host:port` nor a URL of that form.
    /// * The deadline is zero or exceeds 60 s.
    /// * The token contains invalid characters.
    /// * A certificate cannot be used. The message names the file and the command that creates a
    ///   valid one.
    ///
    /// # Panics
    /// Panics if called outside a Tokio runtime.
    pub fn build(mut self) -> Result<Client, Error> {
        if self.endpoints.is_empty() {
            return Err(Error::Invalid("at least one endpoint is required".to_owned()));
        }
        check_deadline(self.deadline)?;
        let endpoints = self.endpoints.iter().map(|text| parse_endpoint(text));
        let endpoints = endpoints.collect::<Result<Vec<_>, _>>()?;
        self.encrypt()?;
        let pool = Pool::new(&endpoints, self.environment.clone(), self.connect_timeout);
        match self.token {
            Secret::Text(token) => pool.token.set(&token)?,
            Secret::Function(function) => pool.token.set_function(function),
        }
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

    /// Enables TLS if a CA is set, and rejects endpoints or certificates that contradict that.
    fn encrypt(&mut self) -> Result<(), Error> {
        let has_endpoint = |encrypted| {
            let mut schemes = self.endpoints.iter().filter_map(|text| wants_encryption(text));
            schemes.any(|is_tls| is_tls == encrypted)
        };
        let contradiction = match self.tls.ca {
            None if has_endpoint(true) => {
                Some("an endpoint begins with https://, but no CA is set")
            }
            None if self.tls.certificate.is_some() => {
                Some("a client certificate is set, but no CA is set")
            }
            None => return Ok(()),
            Some(_) => {
                has_endpoint(false).then_some("a CA is set, but an endpoint begins with http://")
            }
        };
        if let Some(problem) = contradiction {
            return Err(Error::Invalid(problem.to_owned()));
        }
        let tls =
            ClientTls::load(&self.tls).map_err(|problem| Error::Invalid(problem.to_string()))?;
        self.environment.net = Arc::new(ClientNet::new(self.environment.net.clone(), tls));
        Ok(())
    }

    /// Builds a client and waits until it has received the cluster map. In direct mode, it does not
    /// wait.
    ///
    /// # Errors
    /// * Any error of [`ClientBuilder::build`].
    /// * [`Error::Deadline`] if no endpoint responded in time.
    /// * [`Error::FailedPrecondition`] if the cluster has not been bootstrapped.
    pub async fn connect(self) -> Result<Client, Error> {
        let is_direct = self.direct;
        let client = self.build()?;
        if !is_direct {
            client.ready().await?;
        }
        Ok(client)
    }
}
