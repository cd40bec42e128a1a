//! `holdfastd --probe`: a health check for images that have no HTTP client.
//!
//! Invariants:
//! * The exit code is 0 or 1, because Docker reserves 2, and the output is one line.
//! * Neither the data directory nor a certificate or key is opened.

mod tls;

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use crate::line::one_line;
use crate::settings::load;
use crate::{Arguments, print, print_error};

/// Time limit for connecting, the handshake and the response together.
const TIME_LIMIT: Duration = Duration::from_secs(3);
/// Bytes of the response that are read.
const RESPONSE_BYTES_MAX: u64 = 64 << 10;
/// Settings that only a server needs. A health check does not get the arguments of its container,
/// so it must not fail because they are missing. Nothing connects to these addresses.
const UNUSED: [&str; 4] = [
    "listen.insecure=true",
    "advertise.client=probe.invalid:1",
    "advertise.peer=probe.invalid:2",
    "advertise.http=probe.invalid:3",
];

/// Asks the node that `arguments` configure whether it is ready, and prints the result.
pub(crate) fn run(arguments: Arguments) -> ExitCode {
    match probe(arguments) {
        Ok(text) => print(&format!("{}\n", one_line(&text))),
        Err(error) => fail(&format!("{error:#}")),
    }
}

/// Reports a failure of the probe.
pub(crate) fn fail(problem: &str) -> ExitCode {
    print_error(&one_line(problem));
    ExitCode::from(1)
}

/// Returns the text of `/readyz` if the node is ready.
fn probe(mut arguments: Arguments) -> Result<String> {
    arguments.sets.extend(UNUSED.map(str::to_owned));
    let (config, _) = load(&arguments)?;
    let addresses = addresses(&config.listen.http)?;
    let (address, stream) = DeadlineStream::connect(&addresses, Instant::now() + TIME_LIMIT)?;
    let response = match config.tls.files() {
        Some(_) => tls::wrap(stream, address.ip()).and_then(|stream| get(stream, address)),
        None => get(stream, address),
    };
    let response = response.with_context(|| format!("cannot get /readyz from {address}"))?;
    body_if_ok(&response, address)
}

/// Returns the addresses at which this machine reaches a port that listens on `listen`.
fn addresses(listen: &str) -> Result<Vec<SocketAddr>> {
    ensure!(!listen.is_empty(), "--probe needs the HTTP port, which is disabled; set listen.http");
    let address: SocketAddr = listen.parse().context("listen.http is not a valid address")?;
    let port = address.port();
    ensure!(port != 0, "--probe needs a fixed port in listen.http, got {address}");
    let (v4, v6) = ((Ipv4Addr::LOCALHOST, port).into(), (Ipv6Addr::LOCALHOST, port).into());
    Ok(match (address.ip().is_unspecified(), address.is_ipv4()) {
        (false, _) => vec![address],
        (true, true) => vec![v4],
        // Many containers have no IPv6 loopback address, but the port accepts IPv4 as well.
        (true, false) => vec![v6, v4],
    })
}

/// Sends the request, and returns the response with its head.
fn get(mut stream: impl Read + Write, address: SocketAddr) -> io::Result<String> {
    let request = format!("GET /readyz HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes())?;
    stream.flush()?;
    let mut response = Vec::new();
    match stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response) {
        // A TLS connection may be closed without a closing message.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof && !response.is_empty() => {}
        read => drop(read?),
    }
    Ok(String::from_utf8_lossy(&response).into_owned())
}

/// Returns the body of `response` if its status is 200.
fn body_if_ok(response: &str, address: SocketAddr) -> Result<String> {
    let parts = response.strip_prefix("HTTP/1.").and_then(|rest| rest.split_once("\r\n\r\n"));
    match parts.and_then(|(head, body)| Some((head.split_whitespace().nth(1)?, body))) {
        Some(("200", body)) => Ok(body.to_owned()),
        Some(("503", body)) => bail!("not ready: {body}"),
        Some((status, body)) => bail!(
            "{address} returned status {status}; check that the probe has the node's listen.http \
             and [tls] settings: {body}"
        ),
        None => bail!("{address} sent no HTTP response; check listen.http"),
    }
}

/// A connection on which all reads and writes share one deadline.
struct DeadlineStream {
    stream: TcpStream,
    deadline: Instant,
}

impl DeadlineStream {
    /// Connects to the first of `addresses` that accepts.
    fn connect(addresses: &[SocketAddr], deadline: Instant) -> Result<(SocketAddr, Self)> {
        let mut problems = Vec::new();
        for address in addresses {
            match left(deadline).and_then(|left| TcpStream::connect_timeout(address, left)) {
                Ok(stream) => {
                    // The request would otherwise wait for the acknowledgment of the handshake.
                    stream.set_nodelay(true)?;
                    return Ok((*address, Self { stream, deadline }));
                }
                Err(error) => problems.push(format!("{address} (listen.http): {error}")),
            }
        }
        bail!("cannot connect to {}", problems.join(", or to "))
    }
}

impl Read for DeadlineStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.set_read_timeout(Some(left(self.deadline)?))?;
        self.stream.read(buffer).map_err(map_timeout)
    }
}

impl Write for DeadlineStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.set_write_timeout(Some(left(self.deadline)?))?;
        self.stream.write(bytes).map_err(map_timeout)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

/// Returns the time until `deadline`, or an error if there is none left.
fn left(deadline: Instant) -> io::Result<Duration> {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() { Err(timed_out()) } else { Ok(left) }
}

/// Replaces the error by which a socket reports its timeout.
fn map_timeout(error: io::Error) -> io::Error {
    if error.kind() == io::ErrorKind::WouldBlock { timed_out() } else { error }
}

fn timed_out() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("no response within {TIME_LIMIT:?}"))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn wildcard_address_is_reached_over_loopback() {
        let reached = |listen| format!("{:?}", addresses(listen).unwrap());
        assert_eq!(reached("0.0.0.0:7"), "[127.0.0.1:7]");
        assert_eq!(reached("[::]:7"), "[[::1]:7, 127.0.0.1:7]");
        assert_eq!(reached("192.0.2.1:7"), "[192.0.2.1:7]");
        assert!(addresses("").is_err() && addresses("127.0.0.1:0").is_err());
    }

    #[test]
    fn only_status_200_is_ready() {
        let judge = |response| body_if_ok(response, (Ipv4Addr::LOCALHOST, 7).into());
        assert_eq!(judge("HTTP/1.1 200 OK\r\na: b\r\n\r\nok\n").unwrap(), "ok\n");
        let unready = judge("HTTP/1.1 503 Unavailable\r\n\r\nwhy").unwrap_err();
        assert_eq!(unready.to_string(), "not ready: why");
        for other in ["", "HTTP/1.1 200 OK\r\n", "HTTP/1.1 404 200\r\n\r\n", "x 200\r\n\r\n"] {
            assert!(judge(other).is_err(), "{other:?}");
        }
    }

    #[test]
    fn port_that_never_responds_fails_at_the_deadline() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let stream = TcpStream::connect(address).unwrap();
        let timed = DeadlineStream { stream, deadline: Instant::now() + Duration::from_millis(20) };
        assert_eq!(get(timed, address).unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
