//! The REST API behind a real nginx, configured as in the manual and with nginx's defaults.
//!
//! The scenarios with a browser are in `tests/console/proxies.mjs`.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use holdfast_client::Client;
use holdfast_e2e::{Cluster, Nginx, Options, PATIENCE, Running, scenario, until};
use serde_json::Value;

const PAGE: &str = include_str!("../../../../docs/how-to/proxies.md");
/// The public name on that page.
const NAME: &str = "kv.example.org";

/// Returns the code block of the page that is in `language`.
fn block(language: &str) -> Result<&'static str> {
    let mut blocks = PAGE.split("```").skip(1).step_by(2);
    blocks.find_map(|block| block.strip_prefix(language)).context("the page has no such block")
}

fn pem(label: &str, der: &[u8]) -> String {
    let lines: Vec<_> = der.chunks(48).map(|line| BASE64_STANDARD.encode(line)).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}

/// The URL of a proxy, and the arguments with which curl reaches it.
struct Proxy {
    url: String,
    arguments: Vec<String>,
}

#[derive(Debug)]
struct Response {
    status: u16,
    /// The header `ETag`.
    tag: String,
    body: Vec<u8>,
}

impl Response {
    fn json(&self) -> Result<Value> {
        Ok(serde_json::from_slice(&self.body)?)
    }
}

impl Proxy {
    fn plain(url: String) -> Self {
        Self { url, arguments: Vec::new() }
    }

    /// Starts nginx with the page's configuration, of which only the addresses are replaced.
    async fn documented(nginx: &mut Nginx, cluster: &Cluster) -> Result<Self> {
        let issued = rcgen::generate_simple_self_signed([NAME.to_owned()])?;
        let certificate = nginx.directory().join(format!("{NAME}.crt"));
        fs::write(&certificate, pem("CERTIFICATE", issued.cert.der()))?;
        let key = nginx.directory().join(format!("{NAME}.key"));
        fs::write(key, pem("PRIVATE KEY", &issued.signing_key.serialize_der()))?;
        let address = nginx.address(0);
        let mut config = block("nginx")?.replace("listen 443", &format!("listen {address}"));
        for i in 1..=3 {
            config = config.replace(&format!("127.0.0.1:742{i}"), &cluster.node(1).http);
        }
        nginx.start(&config).await?;
        let (host, port) = address.split_once(':').context("no port")?;
        let resolved = format!("{NAME}:{port}:{host}");
        let arguments = ["--resolve", &resolved, "--cacert", &certificate.to_string_lossy()];
        let arguments = arguments.map(str::to_owned).into();
        Ok(Self { url: format!("https://{NAME}:{port}/holdfast"), arguments })
    }

    /// Sends `METHOD PATH` with `headers`, and checks the status of the response.
    fn expect(&self, status: u16, what: &str, headers: &[&str], body: &[u8]) -> Result<Response> {
        let (method, path) = what.split_once(' ').context("no path")?;
        let mut curl = Command::new("curl");
        curl.args(["-sSgL", "--noproxy", "*", "--path-as-is", "--compressed", "-X", method]);
        curl.args(["-w", "%{stderr}%{http_code} %header{etag}"]).args(&self.arguments);
        curl.args(headers.iter().flat_map(|&header| ["-H", header]));
        if !body.is_empty() {
            curl.args(["--data-binary", "@-"]);
        }
        curl.arg(format!("{}{path}", self.url));
        let finished = Running::start(curl, body)?.finish()?.expect_code(0)?;
        let (code, tag) = finished.stderr.split_once(' ').context("no status")?;
        let response =
            Response { status: code.parse()?, tag: tag.to_owned(), body: finished.stdout };
        let text = String::from_utf8_lossy(&response.body);
        ensure!(response.status == status, "{what:.80} {headers:?}: {code} {text:.400}");
        Ok(response)
    }
}

#[test]
fn the_documented_configuration_serves_the_whole_api() {
    let names = block("toml").unwrap().lines().find(|line| line.contains('=')).unwrap();
    let setting = format!("listen.{}", names.trim().replace(" = ", "="));
    scenario(Options::single().set(setting), async |cluster| {
        let Some(mut nginx) = Nginx::prepare() else { return Ok(()) };
        let proxy = Proxy::documented(&mut nginx, cluster).await?;
        until(async || proxy.expect(200, "GET /v1/keys", &[], b"")).await?;
        keys_stay_unchanged(&proxy, &cluster.client().await?).await?;
        compare_and_swap_works(&proxy, "swapped")?;
        large_values_pass(&proxy)?;
        long_poll_returns_a_change(&proxy)?;
        ensure!(proxy.expect(200, "GET ", &[], b"")?.body.starts_with(b"<!doctype html>"));
        proxy.expect(200, "GET /console/app.js", &[], b"")?;
        let description = proxy.expect(200, "GET /v1/openapi.json", &[], b"")?.json()?;
        let server = description["servers"][0]["url"].as_str().context("no server")?;
        ensure!(server == "..", "{server} is not relative to the prefix");
        proxy.expect(403, "GET /v1/keys", &["Host: rebound.example"], b"")?;
        Ok(())
    });
}

async fn keys_stay_unchanged(proxy: &Proxy, client: &Client) -> Result<()> {
    let longest = ("%20".repeat(4_096), " ".repeat(4_096));
    for (path, key) in [
        ("a%2Fb", "a/b"),
        ("a//b", "a//b"),
        ("/registry/", "/registry/"),
        ("a/x/../b", "a/x/../b"),
        ("a%2F..%2F.%2Fb", "a/.././b"),
        ("a%252F+%3F%23%C3%A4", "a%2F+?#ä"),
        ("-?key=../../../%00", "../../../\0"),
        (longest.0.as_str(), longest.1.as_str()),
    ] {
        proxy.expect(200, &format!("PUT /v1/keys/{path}"), &[], path.as_bytes())?;
        let entry = client.get(key.to_owned()).await?.with_context(|| format!("no key {key:?}"))?;
        ensure!(entry.value == path.as_bytes(), "{key:?} has another value");
    }
    Ok(())
}

fn compare_and_swap_works(proxy: &Proxy, key: &str) -> Result<()> {
    let put = format!("PUT /v1/keys/{key}");
    proxy.expect(200, &put, &[], &[b'a'; 1_000])?;
    let read = proxy.expect(200, &format!("GET /v1/keys/{key}"), &[], b"")?;
    ensure!(read.tag.starts_with("W/"), "the response was not compressed: {}", read.tag);
    let condition = format!("If-Match: {}", read.tag);
    proxy.expect(200, &put, &[&condition], b"first")?;
    proxy.expect(412, &put, &[&condition], b"second").map(drop)
}

fn large_values_pass(proxy: &Proxy) -> Result<()> {
    let mut value: Vec<u8> = (0..=u8::MAX).cycle().take(10 << 20).collect();
    proxy.expect(200, "PUT /v1/keys/large", &[], &value)?;
    ensure!(proxy.expect(200, "GET /v1/keys/large", &[], b"")?.body == value, "the value differs");
    value.push(0);
    let refused = proxy.expect(413, "PUT /v1/keys/large", &[], &value)?.json()?;
    ensure!(refused["code"] == "TooLarge", "{refused}");
    Ok(())
}

fn long_poll_returns_a_change(proxy: &Proxy) -> Result<()> {
    let now = proxy.expect(200, "GET /v1/watch?key=polled&wait=0", &[], b"")?.json()?;
    let id = now["id"].as_str().context("no id")?;
    let poll = format!("GET /v1/watch?key=polled&wait=60s&after={id}");
    let polled = std::thread::scope(|threads| {
        let polling = threads.spawn(|| proxy.expect(200, &poll, &[], b""));
        proxy.expect(200, "PUT /v1/keys/polled", &[], b"changed")?;
        polling.join().expect("it does not panic")?.json()
    })?;
    ensure!(polled["events"][0]["value"] == "changed", "{polled}");
    Ok(())
}

#[test]
fn the_defaults_of_nginx_serve_own_pages_and_watches() {
    scenario(Options::nodes(1), async |cluster| {
        let Some(mut nginx) = Nginx::prepare() else { return Ok(()) };
        let (address, node) = (nginx.address(0), &cluster.node(1).http);
        let config = format!(
            "upstream holdfast_nodes {{ server {node}; }}
             server {{
                 listen {address}; gzip on; gzip_types *;
                 location / {{ proxy_pass http://{node}; }}
                 location /named/ {{ proxy_pass http://holdfast_nodes/; }}
                 location /bare {{ proxy_pass http://{node}/; }}
             }}"
        );
        nginx.start(&config).await?;
        for prefix in ["", "/named", "/bare"] {
            let proxy = Proxy::plain(format!("http://{address}{prefix}"));
            only_own_pages_are_served(&proxy)?;
            compare_and_swap_works(&proxy, "reverse-proxy/swapped")?;
        }
        let proxy = Proxy::plain(format!("http://{address}"));
        let unknown = proxy.expect(404, "GET /kept-prefix/v1/keys", &[], b"")?;
        ensure!(String::from_utf8(unknown.body)?.contains("path prefix"));
        watch_is_not_buffered(&proxy, &address)
    });
}

fn only_own_pages_are_served(proxy: &Proxy) -> Result<()> {
    let put = "PUT /v1/keys/reverse-proxy/page";
    let marked = "Holdfast-Same-Origin: 1";
    let secure = "Origin: https://kv.example.com";
    proxy.expect(200, put, &[secure, "Sec-Fetch-Site: same-origin"], b"v")?;
    proxy.expect(200, put, &["Origin: http://kv.internal", marked], b"v")?;
    for (headers, remedy) in [
        (&[secure, "Sec-Fetch-Site: cross-site"][..], "cross-origin"),
        (&["Origin: http://kv.internal"], "proxy_set_header Host"),
        (&["Origin: http://rebound.example", marked], "listen.http_names"),
    ] {
        let refused = proxy.expect(403, put, headers, b"v")?.json()?;
        ensure!(refused["detail"].to_string().contains(remedy), "{refused}");
    }
    Ok(())
}

fn watch_is_not_buffered(proxy: &Proxy, address: &str) -> Result<()> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.write_all(b"GET /v1/watch?key=reverse-proxy/watched HTTP/1.1\r\nhost: kv\r\n\r\n")?;
    let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
    ensure!(lines.any(|line| line == "event: progress"), "the watch did not start");
    proxy.expect(200, "PUT /v1/keys/reverse-proxy/watched", &[], b"v")?;
    // An idle stream has a few lines every 15 seconds.
    ensure!(lines.take(30).any(|line| line == "event: put"), "the change did not arrive");
    Ok(())
}
