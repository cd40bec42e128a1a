//! Diagnosis of unreachable endpoints, made while a command waits and after it has failed.

use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_admin::{self as admin, network};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic::Code;

/// Time limit of one answer of an endpoint.
const ASK_TIMEOUT: Duration = Duration::from_millis(500);
/// Offsets of a local node's other ports from its client port.
const PEER_OFFSET: u16 = 10;
const HTTP_OFFSET: u16 = 20;
/// Bytes of a first answer that are looked at.
const ANSWER_BYTES_MAX: usize = 1_024;
/// The beginning of an HTTP/2 connection: its preface, and an empty frame with settings.
const GREETING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// Words of an encrypted port to a client that does not encrypt.
const ENCRYPTED: &[u8] = b"encrypted";
/// The first bytes of an alert of TLS.
const ALERT: [u8; 2] = [0x15, 0x03];

/// The reason why a command cannot reach a cluster.
#[derive(Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// No endpoint answers; one may do so later.
    Silence(String),
    /// No endpoint is a client port that can be used, however long a command waits.
    Refusal(String),
}

/// The kind of port behind an endpoint.
enum Port {
    /// It answers like a node, with whatever result.
    Clients,
    Peers,
    Http,
    /// It does not take this client, or this client does not trust it.
    Refusing(String),
    Silent(String),
}

/// Checks all endpoints; returns `None` if at least one is a client port.
pub async fn obstacle(endpoints: &[String]) -> Option<Obstacle> {
    let ports = join_all(endpoints.iter().map(|address| look(address))).await;
    let (mut silent, mut wrong) = (Vec::new(), Vec::new());
    for (address, port) in endpoints.iter().zip(ports) {
        match port {
            Port::Clients => return None,
            Port::Peers => wrong.push(wrong_port(address, "a peer port", PEER_OFFSET)),
            Port::Http => wrong.push(wrong_port(address, "an HTTP port", HTTP_OFFSET)),
            Port::Refusing(why) => wrong.push(why),
            Port::Silent(why) => silent.push(format!("{address} ({why})")),
        }
    }
    if silent.is_empty() {
        return Some(Obstacle::Refusal(wrong.join("; ")));
    }
    let mut text = format!(
        "no node is reachable at {}; start a cluster on this machine with `holdfast local start`, \
         or select another with --endpoints or HOLDFAST_ENDPOINTS",
        silent.join(", ")
    );
    for wrong in wrong {
        text.push_str("; ");
        text.push_str(&wrong);
    }
    Some(Obstacle::Silence(text))
}

fn wrong_port(address: &str, what: &str, offset: u16) -> String {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
    let port = port.parse::<u16>().ok().and_then(|port| port.checked_sub(offset));
    let local = port.map(|port| format!(", which in a local cluster is {host}:{port}"));
    let local = local.unwrap_or_default();
    format!("{address} is {what}; use the client port (listen.client){local}")
}

async fn look(address: &str) -> Port {
    let first = tokio::time::timeout(ASK_TIMEOUT, first_answer(address));
    let (first, map) = tokio::join!(first, admin::map_of(address, ASK_TIMEOUT));
    // Client ports answer HTTP/1.1 requests as well.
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
        Ok(Ok(answer)) if answer.starts_with(b"HTTP/1.1 200") => Port::Http,
        Ok(Ok(answer)) if is_refusal(&answer) => Port::Refusing(format!(
            "{address} requires TLS: pass the CA certificate (ca.crt) with --ca or HOLDFAST_CA"
        )),
        // The errors of TLS are of this kind.
        Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
            let text = error.to_string();
            let advice = "; check the certificates with `holdfast cert check DIR`";
            let advice = if text.contains("`holdfast") { "" } else { advice };
            Port::Refusing(format!("{address}: {text}{advice}"))
        }
        Ok(Err(error)) => Port::Silent(reason(&error)),
        Ok(Ok(_)) | Err(_) => Port::Silent("no response".to_owned()),
    }
}

/// Returns the beginning of a port's first answer.
///
/// Without encryption it is asked for a page that only HTTP ports have. A slow client port or a
/// proxy must not be mistaken for one, because a request sent there may still be executed. An
/// encrypted port is greeted as client ports are: in TLS 1.3 it may refuse a client only then.
async fn first_answer(address: &str) -> io::Result<Vec<u8>> {
    let page =
        format!("GET /console/icon.svg HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    let greeting = if network::is_encrypted() { GREETING } else { page.as_bytes() };
    let mut stream = network::net().connect(address).await?;
    stream.write_all(greeting).await?;
    stream.flush().await?;
    let mut answer = vec![0; ANSWER_BYTES_MAX];
    match stream.read(&mut answer).await {
        Ok(length) => answer.truncate(length),
        Err(error) if network::is_encrypted() => return Err(error),
        // A port with another protocol may close the connection.
        Err(_) => answer.clear(),
    }
    Ok(answer)
}

/// Whether `answer` is an encrypted port's refusal of a client without encryption, as text or as an
/// alert.
fn is_refusal(answer: &[u8]) -> bool {
    let is_told = answer.windows(ENCRYPTED.len()).any(|words| words == ENCRYPTED);
    is_told && answer.starts_with(b"HTTP/1.1 400") || answer.starts_with(&ALERT)
}

/// Returns the text of a system error without its number.
fn reason(error: &io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or_default().to_lowercase()
}
