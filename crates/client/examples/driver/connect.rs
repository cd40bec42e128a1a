//! The options of the client.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::{Client, ClientBuilder, Environment};
use holdfast_runtime::net::{BoxFuture, Listener, Net, RealNet, Stream};
use serde_json::Value;

use crate::messages::Outcome;

/// Returns the builder that the arguments of the driver describe.
pub fn builder(arguments: &[String]) -> Result<ClientBuilder, Box<dyn Error>> {
    let [endpoints, keyspace, timeout_ms, options @ ..] = arguments else {
        return Err("usage: driver ENDPOINTS KEYSPACE TIMEOUT_MS [OPTIONS]".into());
    };
    let options: Value = serde_json::from_str(options.first().map_or("{}", String::as_str))?;
    let endpoints: Vec<String> = endpoints.split(',').map(str::to_owned).collect();
    let deadline = Duration::from_millis(timeout_ms.parse()?);
    let mut builder = Client::builder(&endpoints).keyspace(keyspace).deadline(deadline);
    if let Some(ca) = options["ca"].as_str() {
        builder = builder.ca(ca);
    }
    if let Some((certificate, key)) = options["cert"].as_str().zip(options["key"].as_str()) {
        builder = builder.certificate(certificate, key);
    }
    if let Some(path) = options["token_file"].as_str().map(str::to_owned) {
        builder = builder.token_with(move || std::fs::read_to_string(&path));
    }
    if options["discover"] != true {
        let net = Arc::new(OnlyEndpoints(endpoints));
        builder = builder.environment(Environment { net, ..Environment::default() });
    }
    Ok(builder)
}

/// Returns `client` with the deadline of `request`.
pub fn for_request(client: &Client, request: &Value) -> Outcome<Client> {
    match request["timeout_ms"].as_u64() {
        Some(timeout_ms) => client.with_deadline(Duration::from_millis(timeout_ms)),
        None => Ok(client.clone()),
    }
}

/// A network in which only these addresses are reachable, as outside a cluster's own network.
#[derive(Debug)]
struct OnlyEndpoints(Vec<String>);

impl Net for OnlyEndpoints {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        RealNet.bind(address)
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        match self.0.iter().any(|endpoint| endpoint.ends_with(address)) {
            true => RealNet.connect(address),
            false => Box::pin(async { Err(io::ErrorKind::HostUnreachable.into()) }),
        }
    }
}
