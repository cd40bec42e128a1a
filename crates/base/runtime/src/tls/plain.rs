//! Rejects a plaintext connection to a TLS port with an error that an HTTP/1.1 or HTTP/2 client can
//! display.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::ahead::ReadAhead;
use crate::byte_stream::ByteStream;
use crate::timeout;

/// The response to a client that connects without encryption.
const REFUSAL: &str = "this port is encrypted: connect with TLS (https, --ca)";
/// The first bytes of HTTP/2.
const PREFACE: [u8; 3] = *b"PRI";
/// `INADEQUATE_SECURITY` (RFC 9113, 7).
const INADEQUATE_SECURITY: u8 = 12;
/// Time that the other end gets to read the error message before the connection is closed.
const LINGER_MAX: Duration = Duration::from_secs(1);
/// Bytes read and dropped during that time.
const LINGER_BYTES_MAX: u64 = 1 << 20;

/// Informs a client, in its own protocol, that it needs encryption. Call [`close_gracefully`]
/// afterwards.
pub(super) async fn refuse(from: &mut ReadAhead) -> io::Result<()> {
    let mut start = [0; PREFACE.len()];
    from.read_exact(&mut start).await?;
    let response = if start == PREFACE { http_2() } else { http_1() };
    from.write_all(&response).await
}

/// Closes a connection so that the other end can read what was written. If it were closed with
/// unread bytes, the system would reset it, and the error message would be lost.
pub(super) async fn close_gracefully(mut byte_stream: ByteStream) {
    let linger = async {
        byte_stream.shutdown().await?;
        let mut rest = byte_stream.take(LINGER_BYTES_MAX);
        tokio::io::copy(&mut rest, &mut tokio::io::sink()).await
    };
    // The connection is closed in any case.
    let _ = timeout(LINGER_MAX, linger).await;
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
