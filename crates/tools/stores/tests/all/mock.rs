//! A small S3 server on loopback that injects errors. It is also a metadata service and a proxy.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};

const DATES: &str = "Last-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\nETag: \"1\"\r\n";
pub const INSTANCE_KEY_ID: &str = "instance-id";

#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// Responds with this status and error code.
    Status(u16, &'static str),
    /// Responds with this status and a page, as a proxy does.
    Page(u16),
    /// Executes the request, and closes the connection without a response.
    Hangup,
    /// Sends only half of the response body.
    Truncate,
}

#[derive(Default)]
pub struct State {
    pub objects: BTreeMap<String, Vec<u8>>,
    /// One for each of the next requests.
    pub faults: VecDeque<Fault>,
    /// The request line and the headers of each request.
    pub requests: Vec<String>,
    /// Whether uploads need a checksum, as with Object Lock.
    pub is_locked: bool,
    /// Requests that contain this text get this fault.
    pub refused: Option<(&'static str, Fault)>,
    is_stopped: bool,
}

pub struct Mock {
    pub url: String,
    state: Arc<Mutex<State>>,
}

impl Mock {
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::new(Mutex::new(State::default()));
        let shared = state.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut state = shared.lock().unwrap();
                if state.is_stopped {
                    return;
                }
                serve(&mut state, stream.unwrap());
            }
        });
        Self { url, state }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}

impl Drop for Mock {
    fn drop(&mut self) {
        if let Ok(mut state) = self.state.lock() {
            state.is_stopped = true;
        }
        let _ = TcpStream::connect(self.url.trim_start_matches("http://"));
    }
}

type Response = (u16, String, Vec<u8>);

fn serve(state: &mut State, mut stream: TcpStream) {
    let mut reader = BufReader::new(&stream);
    let mut head = String::new();
    while reader.read_line(&mut head).unwrap() > 2 {}
    let mut body = vec![0; header(&head, "content-length").map_or(0, |n| n.parse().unwrap())];
    reader.read_exact(&mut body).unwrap();
    let refused = state.refused.filter(|(text, _)| head.contains(text));
    let fault = state.faults.pop_front().or(refused.map(|(_, fault)| fault));
    let (status, headers, body) = match fault {
        Some(Fault::Status(status, code)) => error(status, code),
        Some(Fault::Page(status)) => (status, String::new(), "<h1>Blocked</h1>".into()),
        _ => execute(state, &head, body),
    };
    let length = body.len();
    let sent = match fault {
        Some(Fault::Hangup) => return,
        Some(Fault::Truncate) => length / 2,
        _ if head.starts_with("HEAD") => 0,
        _ => length,
    };
    state.requests.push(head);
    let start = format!("HTTP/1.1 {status} -\r\nConnection: close\r\nContent-Length: {length}\r\n");
    let _ =
        stream.write_all(&[start.as_bytes(), headers.as_bytes(), b"\r\n", &body[..sent]].concat());
}

fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

fn error(status: u16, code: &str) -> Response {
    (status, String::new(), format!("<Error>\n<Code>{code}</Code></Error>").into())
}

fn execute(state: &mut State, head: &str, body: Vec<u8>) -> Response {
    let mut words = head.split(' ');
    let method = words.next().unwrap();
    let target = words.next().unwrap().replace("%2F", "/");
    // A proxy gets the whole URL.
    let target =
        target.strip_prefix("http://").map_or(&*target, |url| &url[url.find('/').unwrap()..]);
    let ok = |text: String| (200, DATES.into(), text.into_bytes());
    if target.starts_with("/latest/") {
        return ok(match target.ends_with("/role") {
            true => format!(
                r#"{{"AccessKeyId": "{INSTANCE_KEY_ID}", "SecretAccessKey": "s", "Token": "t",
                "Expiration": "2999-01-01T00:00:00Z"}}"#
            ),
            false => "role".into(),
        });
    }
    if let Some(query) = target.strip_prefix("/bucket?") {
        let prefix = query.split('&').find_map(|pair| pair.strip_prefix("prefix="));
        return ok(list(state, prefix.unwrap_or("")));
    }
    let Some(name) = target.strip_prefix("/bucket/") else { return error(404, "NoSuchBucket") };
    match (method, state.objects.get(name)) {
        ("PUT", _) if state.is_locked && header(head, "x-amz-checksum-sha256").is_none() => {
            return error(400, "A checksum is required for requests with Object Lock parameters");
        }
        ("PUT", _) => drop(state.objects.insert(name.into(), body)),
        ("DELETE", _) => drop(state.objects.remove(name)),
        (_, None) => return error(404, "NoSuchKey"),
        (_, Some(content)) => return read(content, header(head, "range")),
    }
    ok(String::new())
}

fn read(content: &[u8], range: Option<&str>) -> Response {
    let Some(range) = range else { return (200, DATES.into(), content.into()) };
    let (first, last) = range.trim_start_matches("bytes=").split_once('-').unwrap();
    let first: usize = first.parse().unwrap();
    if first >= content.len() {
        return error(416, "InvalidRange");
    }
    let last = last.parse::<usize>().unwrap().min(content.len() - 1);
    let headers = format!("{DATES}Content-Range: bytes {first}-{last}/{}\r\n", content.len());
    (206, headers, content[first..=last].into())
}

fn list(state: &State, prefix: &str) -> String {
    let mut directories = BTreeSet::new();
    let mut objects = String::new();
    for (name, content) in &state.objects {
        match name.strip_prefix(prefix).map(|rest| rest.split_once('/')) {
            Some(Some((directory, _))) => drop(directories.insert(directory)),
            Some(None) => objects.push_str(&format!(
                "<Contents><Key>{name}</Key><Size>{}</Size>\
                 <LastModified>2026-01-01T00:00:00Z</LastModified></Contents>",
                content.len()
            )),
            None => {}
        }
    }
    let directory =
        |name| format!("<CommonPrefixes><Prefix>{prefix}{name}/</Prefix></CommonPrefixes>");
    let directories: String = directories.into_iter().map(directory).collect();
    format!("<ListBucketResult>{objects}{directories}</ListBucketResult>")
}
