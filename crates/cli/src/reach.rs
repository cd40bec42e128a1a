//! Diagnoses why the endpoints cannot be reached, while a command waits and after it has failed.
//!
//! It probes each endpoint to tell a node that is down from a wrong port or a TLS mismatch.

use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_admin::{self as admin, network};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic::Code;

/// Timeout for the response of an endpoint.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Offsets of a local node's other ports from its client port.
const PEER_OFFSET: u16 = 10;
const HTTP_OFFSET: u16 = 20;
/// Number of bytes of the first response that are examined.
const RESPONSE_BYTES_MAX: usize = 1_024;
/// The beginning of an HTTP/2 connection: its preface, and an empty frame with settings.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// A word in the error with which a TLS port rejects a plaintext client.
const ENCRYPTED: &[u8] = b"encrypted";
/// The first bytes of an alert of TLS.
const ALERT: [u8; 2] = [0x15, 0x03];

/// The reason why a command cannot reach a cluster.
#[derive(Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// No endpoint responds, but one may do so later.
    Unreachable(String),
    /// No endpoint is a usable client port, so waiting does not help.
    Unusable(String),
}

/// The kind of port behind an endpoint.
enum Port {
    /// It responds like a client port, even if with an error.
    Clients,
    Peers,
    Http,
    /// It rejects this client, or this client does not trust its certificate.
    Refusing(String),
    Unresponsive(String),
}

/// Checks all endpoints; returns `None` if at least one is a client port.
pub async fn obstacle(endpoints: &[String]) -> Option<Obstacle> {
    let ports = join_all(endpoints.iter().map(|address| probe(address))).await;
    let (mut unresponsive, mut wrong) = (Vec::new(), Vec::new());
    for (address, port) in endpoints.iter().zip(ports) {
        match port {
            Port::Clients => return None,
            Port::Peers => wrong.push(wrong_port(address, "a peer port", PEER_OFFSET)),
            Port::Http => wrong.push(wrong_port(address, "an HTTP port", HTTP_OFFSET)),
            Port::Refusing(why) => wrong.push(why),
            Port::Unresponsive(why) => unresponsive.push(format!("{address} ({why})")),
        }
    }
    if unresponsive.is_empty() {
        return Some(Obstacle::Unusable(wrong.join("; ")));
    }
    let mut text = format!(
        "no node is reachable at {}; start a cluster on this machine with `holdfast local start`, \
         or select another with --endpoints or HOLDFAST_ENDPOINTS",
        unresponsive.join(", ")
    );
    for wrong in wrong {
        text.push_str("; ");
        text.push_str(&wrong);
    }
    Some(Obstacle::Unreachable(text))
}

fn wrong_port(address: &str, what: &str, offset: u16) -> String {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let port = port.parse::<u16>().ok().and_then(|port| port.checked_sub(offset));
    let local = port.map(|port| format!(", which in a local cluster is {host}:{port}"));
    let local = local.unwrap_or_default();
    format!("{address} is {what}; use the client port (listen.client){local}")
}

async fn probe(address: &str) -> Port {
    let first = tokio::time::timeout(PROBE_TIMEOUT, first_response(address));
    let (first, map) = tokio::join!(first, admin::map_of(address, PROBE_TIMEOUT));
    // Client ports serve HTTP/1.1 requests as well.
    let status = match &map {
        Ok(_) => return Port::Clients,
        Err(error) => error.downcast_ref::<tonic::Status>(),
    };
    match status.map(|status| (status.code(), holdfast_wire::error_info(status))) {
        // A typed error comes from a node that has no map.
        Some((_, Some(_))) => return Port::Clients,
        Some((Code::Unimplemented, None)) => return Port::Peers,
        Some((Code::Cancelled | Code::DeadlineExceeded | Code::Unknown, None))
        | Some((Code::Unavailable | Code::Internal, None))
        // HTTP/2 has an error of its own for a connection that should be encrypted.
        | Some((Code::PermissionDenied, None))
        | None => {}
        Some(_) => return Port::Clients,
    }
    match first {
        Ok(Ok(response)) if response.starts_with(b"HTTP/1.1 200") => Port::Http,
        Ok(Ok(response)) if requires_tls(&response) => Port::Refusing(format!(
            "{address} requires TLS: pass the CA certificate (ca.crt) with --ca or HOLDFAST_CA"
        )),
        // The errors of TLS are of this kind.
        Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
            let text = error.to_string();
            let advice = "; check the certificates with `holdfast cert check DIR`";
            let advice = if text.contains("`holdfast") { "" } else { advice };
            Port::Refusing(format!("{address}: {text}{advice}"))
        }
        Ok(Err(error)) => Port::Unresponsive(reason(&error)),
        Ok(Ok(_)) | Err(_) => Port::Unresponsive("no response".to_owned()),
    }
}

/// Returns the beginning of a port's first response.
///
/// Without TLS, it requests a page that only HTTP ports have. A slow client port or a proxy must
/// not be mistaken for an HTTP port, because a request sent there may still be executed. With TLS,
/// it sends the HTTP/2 preface, because in TLS 1.3 a server may reject a client only after that.
async fn first_response(address: &str) -> io::Result<Vec<u8>> {
    let page =
        format!("GET /console/icon.svg HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    let greeting = if network::is_encrypted() { HTTP2_PREFACE } else { page.as_bytes() };
    let mut stream = network::net().connect(address).await?;
    stream.write_all(greeting).await?;
    stream.flush().await?;
    let mut response = vec![0; RESPONSE_BYTES_MAX];
    match stream.read(&mut response).await {
        Ok(length) => response.truncate(length),
        Err(error) if network::is_encrypted() => return Err(error),
        // A port with another protocol may close the connection.
        Err(_) => response.clear(),
    }
    Ok(response)
}

/// Whether `response` is a TLS port's rejection of a plaintext client, as text or as a TLS alert.
fn requires_tls(response: &[u8]) -> bool {
    let mentions_tls = response.windows(ENCRYPTED.len()).any(|words| words == ENCRYPTED);
    mentions_tls && response.starts_with(b"HTTP/1.1 400") || response.starts_with(&ALERT)
}

/// Returns the text of a system error without its number.
fn reason(error: &io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or_default().to_lowercase()
}
