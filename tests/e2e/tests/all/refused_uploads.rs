//! Clients that send their whole request before they read see why it was refused.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use anyhow::{Context, Result, ensure};
use holdfast_e2e::{Options, PATIENCE, scenario};

/// More than any limit on a body, and than the buffers of a socket hold.
const BODY_BYTES: usize = 40 << 20;

/// Sends a request with a large body, and only then reads the status line.
fn upload(address: &str, what: &str, connection: &str, is_chunked: bool) -> Result<String> {
    let (length, end) = match is_chunked {
        true => (format!("transfer-encoding: chunked\r\n\r\n{BODY_BYTES:x}"), "\r\n0\r\n\r\n"),
        false => (format!("content-length: {BODY_BYTES}\r\n"), ""),
    };
    let head =
        format!("{what} HTTP/1.1\r\nhost: {address}\r\nconnection: {connection}\r\n{length}\r\n");
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.set_write_timeout(Some(PATIENCE))?;
    for part in [head.as_bytes(), &vec![0; BODY_BYTES], end.as_bytes()] {
        stream.write_all(part)?;
    }
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    Ok(line)
}

#[test]
fn a_client_that_sends_first_and_reads_later_sees_the_refusal() {
    scenario(Options::nodes(1), async |cluster| {
        let node = cluster.node(1);
        for (address, what, status) in [
            (&node.http, "PUT /v1/keys/refused-upload", " 413 "),
            (&node.http, "PUT /v1/keys/refused-upload?tll=1", " 400 "),
            (&node.http, "POST /v3/kv/put", " 413 "),
            (&node.client, "POST /v3/kv/put", " 413 "),
        ] {
            for (connection, is_chunked) in [("close", false), ("keep-alive", true)] {
                let case = format!("{what} at {address}, {connection}");
                let line = upload(address, what, connection, is_chunked).context(case.clone())?;
                ensure!(line.contains(status), "{case}: {line}");
            }
        }
        Ok(())
    });
}
