//! Connections without encryption on a port that has it.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::ahead::Ahead;
use crate::carrier::Carrier;
use crate::timeout;

/// The answer to a client that connects without encryption.
const REFUSAL: &str = "this port is encrypted: connect with TLS (https, --ca)";
/// The first bytes of HTTP/2.
const PREFACE: [u8; 3] = *b"PRI";
/// `INADEQUATE_SECURITY` (RFC 9113, 7).
const INADEQUATE_SECURITY: u8 = 12;
/// Time that the other end gets to read the last words before the connection is closed.
const FAREWELL_MAX: Duration = Duration::from_secs(1);
/// Bytes read and dropped during that time.
const FAREWELL_BYTES_MAX: u64 = 1 << 20;

/// Tells a client, in its own protocol, that it needs encryption. Call [`part`] afterwards.
pub(super) async fn refuse(from: &mut Ahead) -> io::Result<()> {
    let mut start = [0; PREFACE.len()];
    from.read_exact(&mut start).await?;
    let answer = if start == PREFACE { http_2() } else { http_1() };
    from.write_all(&answer).await
}

/// Ends a connection so that the other end can read what was written. If it were closed while
/// bytes arrive that are not read, the system would reset it, and the last words would be lost.
pub(super) async fn part(mut carrier: Carrier) {
    let farewell = async {
        carrier.shutdown().await?;
        let mut rest = carrier.take(FAREWELL_BYTES_MAX);
        tokio::io::copy(&mut rest, &mut tokio::io::sink()).await
    };
    // The connection ends in any case.
    let _ = timeout(FAREWELL_MAX, farewell).await;
}

fn http_1() -> Vec<u8> {
    let length = REFUSAL.len() + 1;
    let head = "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n";
    format!("{head}content-length: {length}\r\n\r\n{REFUSAL}\n").into_bytes()
}

/// Returns an empty SETTINGS frame, which must be the first, and a GOAWAY frame.
fn http_2() -> Vec<u8> {
    let settings = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    let length = (8 + REFUSAL.len()) as u8;
    let goaway = [0, 0, length, 7, 0, 0, 0, 0, 0];
    let last_stream_and_reason = [0, 0, 0, 0, 0, 0, 0, INADEQUATE_SECURITY];
    [&settings[..], &goaway, &last_stream_and_reason, REFUSAL.as_bytes()].concat()
}
