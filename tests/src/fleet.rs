//! A cluster that hosts tenants, and the connections of their clients.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Result;
use holdfast_runtime::net::{BoxFuture, Ends, Listener, Net, RealNet, Stream};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsConnector;

use crate::{Cli, Cluster, HttpResponse, PATIENCE, Rpc, http};

/// A cluster with TLS and authentication.
#[derive(Clone, Debug)]
pub struct Fleet {
    /// The command line of the administrator.
    pub cli: Cli,
    /// Its working directory. The files of the cluster's CA and of `root` are in `certs`.
    pub directory: PathBuf,
}

/// A TLS client that sends any server name to any address, without DNS.
#[derive(Clone, Debug)]
pub struct Dialer {
    config: Arc<ClientConfig>,
    server_name: Option<String>,
}

impl Fleet {
    /// Starts and bootstraps the empty nodes of `cluster`, each with its additional `settings`.
    ///
    /// # Errors
    /// If a command or a node fails.
    pub async fn bootstrap(
        cluster: &mut Cluster,
        settings: impl Fn(usize) -> Vec<String>,
    ) -> Result<Self> {
        let directory = cluster.folder();
        let certificates = directory.join("certs");
        cluster.cli().ok("cert ca")?;
        cluster.cli().ok("cert client root")?;
        for i in 1..=cluster.size() {
            cluster.cli().ok(&format!("cert node n{i} {}", host_of(&cluster.node(i).client)))?;
            let mut settings = settings(i);
            settings.push(format!("tls.dir={}/n{i}", certificates.display()));
            cluster.node_mut(i).configure(&settings.iter().map(String::as_str).collect::<Vec<_>>());
        }
        cluster.connects_over(Some(Arc::new(Dialer::of_directory(&certificates)?)));
        cluster.bootstrap().await?;
        let cli = cluster.cli().with_certificates(certificates);
        cli.ok("auth enable")?;
        Ok(Self { cli, directory })
    }

    /// Adds a tenant with a new CA and the server name `NAME.test`, and returns its client.
    ///
    /// # Errors
    /// If the command fails.
    pub async fn add(&self, name: &str, flags: &str) -> Result<Dialer> {
        let host = format!("{name}.test");
        let command = format!("tenant add {name} --server-name {host} {flags}");
        self.cli.json_async(command.trim()).await?;
        Ok(Dialer::of_directory(&self.directory.join("tenants").join(name))?.naming(Some(&host)))
    }
}

impl Dialer {
    /// Returns a client that trusts the CAs in `trusted`, and presents a chain with its key, all in
    /// PEM format.
    ///
    /// # Errors
    /// If one of them cannot be used.
    pub fn new(trusted: &str, identity: Option<&[String; 2]>) -> Result<Self> {
        let mut roots = RootCertStore::empty();
        for root in CertificateDer::pem_slice_iter(trusted.as_bytes()) {
            roots.add(root?)?;
        }
        // The same library as that of the nodes.
        #[allow(deprecated)]
        let mut provider = rustls::crypto::ring::default_provider();
        // Like Go and OpenSSL, it prefers X25519, whose handshake is several times faster.
        provider.kx_groups.sort_by_key(|group| group.name() != rustls::NamedGroup::X25519);
        let builder = ClientConfig::builder_with_provider(Arc::new(provider));
        let builder = builder.with_safe_default_protocol_versions()?.with_root_certificates(roots);
        let config = match identity {
            Some([chain, key]) => builder.with_client_auth_cert(
                CertificateDer::pem_slice_iter(chain.as_bytes()).collect::<Result<_, _>>()?,
                PrivateKeyDer::from_pem_slice(key.as_bytes())?,
            )?,
            None => builder.with_no_client_auth(),
        };
        Ok(Self { config: Arc::new(config), server_name: None })
    }

    /// Returns the client with the files `ca.crt`, `client.crt` and `client.key`.
    ///
    /// # Errors
    /// If one of them cannot be used.
    pub fn of_directory(directory: &Path) -> Result<Self> {
        let read = |name| std::fs::read_to_string(directory.join(name));
        Self::new(&read("ca.crt")?, Some(&[read("client.crt")?, read("client.key")?]))
    }

    /// Returns the same client with another server name. Without one, it verifies the address.
    #[must_use]
    pub fn naming(&self, server_name: Option<&str>) -> Self {
        Self { config: self.config.clone(), server_name: server_name.map(ToOwned::to_owned) }
    }

    /// Returns a gRPC connection, which the first request opens.
    ///
    /// # Errors
    /// If `address` is malformed.
    pub fn rpc(&self, address: &str) -> Result<Rpc> {
        Rpc::over(Arc::new(self.clone()), address)
    }

    /// Sends one HTTP request. `what` is its method and path, and each header ends with CRLF.
    ///
    /// # Errors
    /// If the connection is refused, or the response does not end.
    pub async fn https(
        &self,
        address: &str,
        what: &str,
        headers: &str,
        body: &str,
    ) -> Result<HttpResponse> {
        let mut stream = self.connect(address).await?;
        let headers = format!("{headers}content-length: {}", body.len());
        stream.write_all(http::request(address, what, &headers, body).as_bytes()).await?;
        stream.flush().await?;
        let mut bytes = Vec::new();
        let read = tokio::time::timeout(PATIENCE, stream.read_to_end(&mut bytes)).await?;
        http::parse(&bytes).map_err(|error| read.map_or_else(Into::into, |_| error))
    }
}

impl Net for Dialer {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        RealNet.bind(address)
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            let name = self.server_name.as_deref().unwrap_or(host_of(address));
            let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
            let plain = RealNet.connect(address).await?;
            let ends = Ends { is_encrypted: true, ..plain.ends() };
            let stream = TlsConnector::from(self.config.clone()).connect(name, plain).await?;
            Ok(Stream::other(stream, ends))
        })
    }
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}
