//! A connection test: a trial request to a port of Holdfast, with the URL and certificates that
//! etcd's clients will use once Holdfast has replaced etcd. It reveals TLS and permission problems
//! while etcd still runs.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use holdfast_runtime::net::{Listener, Net, Stream};
use holdfast_runtime::timeout;
use holdfast_wire::v1::WhoamiRequest;
use holdfast_wire::v1::auth_client::AuthClient;

use super::ConnectionTest;
use super::link::{Address, CONNECT_MAX, Networks, REQUEST_MAX, describe, within};
use crate::Result;

/// A network in which every address leads to one port.
#[derive(Debug)]
struct Redirected {
    net: Arc<dyn Net>,
    port: String,
}

impl Net for Redirected {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        self.net.bind(address)
    }

    fn connect<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        self.net.connect(&self.port)
    }
}

/// Returns an address that uses the scheme and the server name of `url`, but leads to `port`.
pub fn redirected(networks: &Networks, url: &str, port: &str) -> Result<Address> {
    let plain = Arc::new(Redirected { net: networks.plain.clone(), port: port.to_owned() });
    Networks { plain, ..networks.clone() }.address(url)
}

/// Connects to `port` as a client that dials `url` would, and returns whether it is accepted.
pub async fn test_connection(
    networks: &Networks,
    url: &str,
    port: &str,
    keyspace: &str,
) -> Result<ConnectionTest> {
    if url.starts_with("https://") && networks.encrypted.is_none() {
        return Ok(ConnectionTest::Rejected(
            "the port requires TLS, which etcd does not use".into(),
        ));
    }
    let address = redirected(networks, url, port)?;
    if !matches!(timeout(CONNECT_MAX, networks.plain.connect(port)).await, Ok(Ok(_))) {
        return Ok(ConnectionTest::Unreachable);
    }
    let mut client = AuthClient::new(address.channel());
    let request = client.whoami(WhoamiRequest { keyspace: keyspace.to_owned() });
    Ok(match within(REQUEST_MAX, request).await {
        Ok(response) => ConnectionTest::Accepted(response.into_inner()),
        Err(status) if address.url.starts_with("http://") => {
            ConnectionTest::Rejected(format!("{}; the port may require TLS", describe(&status)))
        }
        Err(status) => ConnectionTest::Rejected(describe(&status)),
    })
}

#[cfg(test)]
mod tests {
    use holdfast_runtime::net::RealNet;

    use super::*;

    #[tokio::test]
    async fn clients_of_an_etcd_without_tls_are_rejected_by_a_server_name() {
        let networks = Networks { plain: Arc::new(RealNet), encrypted: None };
        let test_result =
            test_connection(&networks, "https://green.test:1", "127.0.0.1:1", "green").await;
        assert!(
            matches!(test_result, Ok(ConnectionTest::Rejected(why)) if why.contains("requires TLS"))
        );
    }
}
