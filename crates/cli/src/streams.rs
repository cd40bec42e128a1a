//! `holdfast scan` and `holdfast watch`, which print a stream of results.
//!
//! A scan can write a *watch token* to a file, with which a watch starts exactly after that scan.
//!
//! Each range (shard) counts its own revisions, so one revision is not enough to start a watch,
//! unless its prefix has a `{tag}`: a part in braces that keeps the keys in one range.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::AsFd;
use std::path::Path;

use anyhow::{Context, Result};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use holdfast_client::{Client, Entry, EventKind};
use holdfast_model::Revision;
use holdfast_terminal::files;
use serde_json::json;
use tokio::io::Interest;
use tokio::net::unix::pipe::Sender;

use crate::args::{Cli, Output, ScanArgs};
use crate::data::{bytes_json, entry_json};
use crate::exit::{Exit, refused};
use crate::output;
use crate::session;

/// Maximum size of a file with a watch token, far above that for the most ranges.
const TOKEN_BYTES_MAX: u64 = 1 << 20;

fn print(cli: &Cli, entry: &Entry, arguments: &ScanArgs) -> Result<()> {
    let show = output::form(arguments.escaped);
    match cli.output {
        Output::Json => output::line(&entry_json(entry).to_string())?,
        Output::Raw if arguments.keys_only => output::emit(&entry.key)?,
        Output::Raw => output::emit(&entry.value)?,
        Output::Table if arguments.keys_only => output::line(&show(&entry.key))?,
        Output::Table => output::line(&format!("{}\t{}", show(&entry.key), show(&entry.value)))?,
    }
    Ok(())
}

/// `scan`.
///
/// # Errors
/// Those of the SDK.
pub async fn scan(cli: &Cli, client: &Client, arguments: &ScanArgs) -> Result<Exit> {
    let mut scan = client
        .scan(output::parse_key(&arguments.prefix, arguments.escaped)?)
        .level(session::level(&arguments.read)?)
        .limit(arguments.limit);
    if let Some(bound) = arguments.read.max_staleness {
        scan = scan.max_staleness(bound);
    }
    if arguments.keys_only {
        scan = scan.keys_only();
    }
    if arguments.reverse {
        scan = scan.reverse();
    }
    if arguments.snapshot {
        session::require_linearizable(&arguments.read, "--snapshot")?;
        scan = scan.snapshot();
    }
    let mut scan = scan.start()?;
    while let Some(page) = scan.next_page().await? {
        for mut entry in page.entries {
            // An expiry is in the clock of its range, which can lag behind wall time. Convert it,
            // unless a node is too old to report that clock's current time.
            if scan.tells_present_time() {
                entry.expires_at_ms = scan.expires_at_wall_ms(&entry);
            }
            print(cli, &entry, arguments)?;
        }
    }
    if let Some(path) = &arguments.watch_token {
        let line = BASE64_URL_SAFE_NO_PAD.encode(scan.watch_token()?) + "\n";
        files::write(path, &line).with_context(|| path.display().to_string())?;
    }
    Ok(Exit::Done)
}

/// Reads the token that `scan` has written; `-` is standard input.
fn read_token(path: &Path) -> Result<Vec<u8>> {
    let name = path.display();
    let mut text = Vec::new();
    let read = if path == Path::new("-") {
        io::stdin().take(TOKEN_BYTES_MAX).read_to_end(&mut text)
    } else {
        File::open(path).and_then(|file| file.take(TOKEN_BYTES_MAX).read_to_end(&mut text))
    };
    read.map_err(|error| refused(format!("cannot read {name}: {error}")))?;
    let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&text);
    // With an empty token, the watch would start now and skip changes.
    let token = BASE64_URL_SAFE_NO_PAD.decode(text.trim_ascii()).ok().filter(|t| !t.is_empty());
    token.ok_or_else(|| refused(format!("{name} has no token; write it with `scan --watch-token`")))
}

/// `watch`: ends after `limit` events (0 = no limit), or when its output has no reader.
///
/// # Errors
/// Those of the SDK; if the start revision is compacted, the error names the oldest one.
pub async fn watch(
    cli: &Cli,
    client: &Client,
    prefix: &str,
    from: Option<u64>,
    after: Option<&Path>,
    limit: u64,
) -> Result<Exit> {
    let mut builder = client.watch_prefix(prefix.to_owned());
    if let Some(revision) = from {
        builder = builder.from_revision(Revision(revision));
    }
    if let Some(path) = after {
        builder = builder.resume(read_token(path)?);
    }
    // The start fetches the map, which shows whether the keyspace can have several ranges.
    let started = builder.clone().start().await;
    if builder.may_skip_changes() && cli.output != Output::Json {
        output::note(
            "warning: --from is deprecated for a prefix without a {tag}, because it can skip \
             changes; use `scan --watch-token FILE` and `watch --after FILE`",
        );
    }
    let mut watch = started?;
    let mut seen = 0;
    let mut unread = std::pin::pin!(output_closed());
    loop {
        let batch = tokio::select! {
            batch = watch.next() => batch?,
            () = &mut unread => return Ok(Exit::Done),
        };
        for event in &batch.events {
            let entry = &event.entry;
            let put = event.kind == EventKind::Put;
            match cli.output {
                Output::Json => {
                    let mut object = serde_json::Map::new();
                    object.insert("event".into(), json!(if put { "put" } else { "delete" }));
                    bytes_json(&mut object, "key", &entry.key);
                    if put {
                        bytes_json(&mut object, "value", &entry.value);
                    }
                    object.insert("revision".into(), json!(entry.revision.0));
                    object.insert("range".into(), json!(batch.range.0));
                    output::line(&serde_json::Value::Object(object).to_string())?;
                }
                Output::Raw => output::emit(&entry.value)?,
                Output::Table if put => output::line(&format!(
                    "put\t{}\t{}",
                    output::readable(&entry.key),
                    output::readable(&entry.value)
                ))?,
                Output::Table => {
                    output::line(&format!("delete\t{}", output::readable(&entry.key)))?;
                }
            }
            seen += 1;
            if limit > 0 && seen >= limit {
                return Ok(Exit::Done);
            }
        }
    }
}

/// Returns once standard output is a pipe or a socket whose reader has closed it. A write would
/// show that too, but the next change may never come.
async fn output_closed() {
    // Unlike the checked conversion, this one leaves the output blocking. It fails for a file,
    // which has no reader to lose.
    let output = io::stdout().as_fd().try_clone_to_owned();
    if let Ok(output) = output.and_then(Sender::from_owned_fd_unchecked) {
        while let Ok(ready) = output.ready(Interest::WRITABLE).await {
            if ready.is_write_closed() {
                return;
            }
            // This clears the readiness, so that the loop waits for the next event.
            let _ = output.try_io(|| Err::<(), _>(io::ErrorKind::WouldBlock.into()));
        }
    }
    std::future::pending().await
}
