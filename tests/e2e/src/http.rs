//! Just enough HTTP to read `/metrics` and the health endpoints.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result};

/// Longest wait for an answer.
const TIMEOUT: Duration = Duration::from_secs(5);

/// An answer.
#[derive(Clone, Debug)]
pub struct HttpResponse {
    /// Status code.
    pub status: u16,
    /// Everything after the head.
    pub body: String,
}

/// Sends `GET path` to `address`.
///
/// # Errors
/// There is no connection or no answer, or the answer is not HTTP.
pub fn http_get(address: &str, path: &str) -> Result<HttpResponse> {
    http_get_as(address, path, "*/*")
}

/// Sends `GET path` to `address`, with `accept` as the accepted content type.
///
/// # Errors
/// There is no connection or no answer, or the answer is not HTTP.
pub fn http_get_as(address: &str, path: &str, accept: &str) -> Result<HttpResponse> {
    ask(address, &format!("GET {path}"), &format!("accept: {accept}"), "")
}

/// Sends `GET path` to `address` with a token or API key.
///
/// # Errors
/// There is no connection or no answer, or the answer is not HTTP.
pub fn http_get_showing(address: &str, path: &str, key: &str) -> Result<HttpResponse> {
    ask(address, &format!("GET {path}"), &format!("authorization: Bearer {key}"), "")
}

/// Returns the status of the answer to `method path` with `body`.
///
/// # Errors
/// There is no connection or no answer, or the answer is not HTTP.
pub fn http_status(address: &str, method: &str, path: &str, body: &str) -> Result<u16> {
    let length = format!("content-length: {}", body.len());
    Ok(ask(address, &format!("{method} {path}"), &length, body)?.status)
}

/// Sends `POST path` to `address`, with `body` as JSON.
///
/// # Errors
/// There is no connection or no answer, or the answer is not HTTP.
pub fn http_post(address: &str, path: &str, body: &str) -> Result<HttpResponse> {
    let headers = format!("content-type: application/json\r\ncontent-length: {}", body.len());
    ask(address, &format!("POST {path}"), &headers, body)
}

/// Sends `what`, a method and a path, with the lines of `headers` and with `body`.
///
/// # Errors
/// There is no connection or no answer, or the answer is not HTTP.
pub fn http_send(address: &str, what: &str, headers: &[&str], body: &str) -> Result<HttpResponse> {
    let length = format!("content-length: {}", body.len());
    ask(address, what, &[headers, &[&length]].concat().join("\r\n"), body)
}

fn ask(address: &str, what: &str, header: &str, body: &str) -> Result<HttpResponse> {
    let mut stream = TcpStream::connect(address).with_context(|| address.to_owned())?;
    stream.set_read_timeout(Some(crate::wait::extended(TIMEOUT)))?;
    stream.write_all(request(address, what, header, body).as_bytes())?;
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes)?;
    parse(&bytes)
}

/// Returns the only request of a connection. `what` is its method and path.
pub fn request(address: &str, what: &str, header: &str, body: &str) -> String {
    format!("{what} HTTP/1.1\r\nhost: {address}\r\n{header}\r\nconnection: close\r\n\r\n{body}")
}

pub fn parse(bytes: &[u8]) -> Result<HttpResponse> {
    let text = String::from_utf8_lossy(bytes);
    let (head, body) = text.split_once("\r\n\r\n").context("an answer without an end of head")?;
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok());
    Ok(HttpResponse { status: status.context("no status code")?, body: body.to_owned() })
}
