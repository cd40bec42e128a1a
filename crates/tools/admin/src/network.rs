//! The process-wide network through which commands connect to a cluster. It is plain TCP until
//! [`encrypt`] enables TLS.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use anyhow::Result;
use holdfast_client::Environment;
use holdfast_runtime::net::{BoxFuture, Listener, Net, RealNet, Stream};
use holdfast_runtime::tls::{ClientNet, ClientTls, Files};
use holdfast_terminal::exit::refused;

/// The TLS network. There is only one, because a command uses one cluster. The benchmark that
/// compares two uses [`Mixed`].
static ENCRYPTED: OnceLock<Arc<dyn Net>> = OnceLock::new();

/// A network that uses TLS for all hosts except one.
#[derive(Debug)]
struct Mixed {
    plain_host: String,
    plain: RealNet,
    encrypted: ClientNet,
}

impl Net for Mixed {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        self.plain.bind(address)
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        match address.rsplit_once(':') {
            Some((host, _)) if host == self.plain_host => self.plain.connect(address),
            _ => self.encrypted.connect(address),
        }
    }
}

fn encrypted(files: &Files) -> Result<ClientNet> {
    let tls = ClientTls::load(files).map_err(|error| refused(error.to_string()))?;
    Ok(ClientNet::new(Arc::new(RealNet), tls))
}

/// Uses TLS for all connections to the cluster from now on. Later calls have no effect.
///
/// # Errors
/// A file cannot be used. The message gives the file and the remedy.
pub fn encrypt(files: &Files) -> Result<()> {
    if is_encrypted() {
        return Ok(());
    }
    let encrypted = encrypted(files)?;
    ENCRYPTED.get_or_init(|| Arc::new(encrypted));
    Ok(())
}

/// Does the same as [`encrypt`], but not for connections to `plain_host`.
///
/// # Errors
/// Those of [`encrypt`].
pub fn encrypt_all_but(plain_host: &str, files: &Files) -> Result<()> {
    let plain_host = plain_host.to_owned();
    let mixed = Mixed { plain_host, plain: RealNet, encrypted: encrypted(files)? };
    ENCRYPTED.get_or_init(|| Arc::new(mixed));
    Ok(())
}

/// Whether connections are encrypted.
pub fn is_encrypted() -> bool {
    ENCRYPTED.get().is_some()
}

/// Returns the network for connections to the cluster.
pub fn net() -> Arc<dyn Net> {
    ENCRYPTED.get().cloned().unwrap_or_else(|| Arc::new(RealNet))
}

/// Returns the environment of SDK clients on this network.
pub fn environment() -> Environment {
    Environment { net: net(), ..Environment::default() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cert;
    use crate::cert::args::CertArgs;

    #[tokio::test]
    async fn one_host_is_reached_without_encryption_and_others_are_not() {
        let dir = tempfile::tempdir().unwrap();
        let made = CertArgs { dir: dir.path().to_owned(), days: None, force: false };
        cert::create_ca(&made, false).unwrap();
        let files = Files { ca: Some(dir.path().join("ca.crt")), ..Files::default() };
        let (plain, encrypted) = (RealNet, encrypted(&files).unwrap());
        let mixed = Mixed { plain_host: "127.0.0.1".to_owned(), plain, encrypted };
        for (host, is_plain) in [("127.0.0.1", true), ("127.0.0.2", false)] {
            let listener = mixed.bind(format!("{host}:0").parse().unwrap()).await.unwrap();
            let address = listener.local_address().to_string();
            // It closes the connection at once, so no handshake succeeds.
            let close = async { drop(listener.accept().await) };
            let (stream, ()) = tokio::join!(mixed.connect(&address), close);
            assert_eq!(stream.is_ok(), is_plain, "{stream:?}");
        }
    }
}
