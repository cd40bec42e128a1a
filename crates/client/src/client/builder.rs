//! The options of a client, and its construction from them.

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
use crate::types::{FollowerChoice, ReadLevel};

/// Time limit of connecting, unless the builder sets another.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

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
