//! Commands on single keys: put, get, del, cas, incr.

use std::collections::BTreeMap;
use std::io::Read as _;

use anyhow::{Context, Result};
use bytes::Bytes;
use futures_util::future::join_all;
use holdfast_client::{
    Client, Delete, Entry, Guard, Increment, IncrementAnswer, Put, PutAnswer, ReadLevel, Staleness,
};
use holdfast_model::limits::VALUE_BYTES_MAX;
use holdfast_model::{RangeId, Revision, millis, position};
use serde_json::{Value, json};

use crate::args::{Cli, Command, Output, ReadArgs};
use crate::deletion_note::delete_prefix;
use crate::exit::{Exit, refused};
use crate::output;
use crate::session;

/// Converts the expiry times of entries to wall time, which `holdfast load` expects. Each range
/// (shard) stores them by its own replicated clock. Costs one request per range with an expiring
/// entry. The times stay unchanged if a range does not report its current time, or the user may not
/// scan.
pub async fn to_wall_time<'a>(client: &Client, entries: impl IntoIterator<Item = &'a mut Entry>) {
    let map = client.map();
    let mut expiring: BTreeMap<RangeId, Vec<&mut Entry>> = BTreeMap::new();
    for entry in entries.into_iter().filter(|entry| entry.expires_at_ms.is_some()) {
        if let Ok(range) = map.lookup(client.keyspace_name(), position(&entry.key)) {
            expiring.entry(range.id).or_default().push(entry);
        }
    }
    join_all(expiring.into_iter().map(|(range, entries)| convert(client, range, entries))).await;
}

/// Converts the expiry times of entries of one range.
async fn convert(client: &Client, range: RangeId, entries: Vec<&mut Entry>) {
    // Scan only the common prefix of the keys, because the user may lack permission for more.
    let common = entries.iter().map(|entry| entry.key.clone()).reduce(|common, key| {
        let pairs = common.iter().zip(&key);
        let length = pairs.take_while(|(one, other)| one == other).count();
        common.slice(..length)
    });
    let scan = client.scan(common.unwrap_or_default()).range_id(range).level(ReadLevel::Follower);
    let Ok(mut scan) = scan.keys_only().page_keys(1).limit(1).start() else { return };
    // The first page states the clock of the range.
    if scan.next_page().await.is_err() || !scan.tells_present_time() {
        return;
    }
    for entry in entries {
        entry.expires_at_ms = scan.expires_at_wall_ms(entry);
    }
}

/// Returns an entry as JSON; bytes that are not UTF-8 are in a field `…_base64`.
pub fn entry_json(entry: &Entry) -> Value {
    let mut object = serde_json::Map::new();
    bytes_json(&mut object, "key", &entry.key);
    bytes_json(&mut object, "value", &entry.value);
    object.insert("revision".into(), json!(entry.revision.0));
    object.insert("create_revision".into(), json!(entry.create_revision.0));
    object.insert("version".into(), json!(entry.version));
    if let Some(lease) = entry.lease {
        object.insert("lease".into(), json!(lease.to_string()));
    }
    if let Some(at) = entry.expires_at_ms {
        object.insert("expires_at_ms".into(), json!(at));
    }
    Value::Object(object)
}

/// Adds bytes to a JSON object: as text if they are UTF-8, otherwise in base64.
pub fn bytes_json(object: &mut serde_json::Map<String, Value>, name: &str, bytes: &[u8]) {
    use base64::Engine as _;
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), json!(text)),
        Err(_) => {
            let code = base64::engine::general_purpose::STANDARD.encode(bytes);
            object.insert(format!("{name}_base64"), json!(code))
        }
    };
}

/// Whether `key` may have been copied from a scan's output, with escapes that are now taken
/// literally.
fn may_be_escaped(key: &str, is_escaped: bool) -> bool {
    !is_escaped && output::parse_key(key, true).is_ok_and(|bytes| bytes != key.as_bytes())
}

/// Returns the sentence for a key that does not exist.
pub fn missing(key: &str, is_escaped: bool) -> String {
    let advice = if may_be_escaped(key, is_escaped) {
        "; if you copied the key from the output of `scan`, add --escaped"
    } else {
        ""
    };
    format!("{key}: no such key{advice}")
}

/// Returns the JSON result for a key that does not exist.
pub fn missing_json(key: &[u8]) -> Value {
    let mut object = serde_json::Map::new();
    bytes_json(&mut object, "key", key);
    object.insert("found".into(), json!(false));
    Value::Object(object)
}

/// Describes the current entry after a failed condition, for standard error.
fn describe_current(current: Option<&Entry>) -> String {
    match current {
        None => "condition failed: the key does not exist".into(),
        Some(entry) => format!(
            "condition failed: {} = {} (revision {}, version {})",
            output::readable(&entry.key),
            output::readable(&entry.value),
            entry.revision.0,
            entry.version
        ),
    }
}

/// Runs a command on single keys. With a `guard`, a write is applied only while that lock is held.
///
/// # Errors
/// Those of the SDK.
pub async fn run(cli: &Cli, client: &Client, guard: Option<&Guard>) -> Result<Exit> {
    match &cli.command {
        Command::Put {
            key,
            value,
            ttl,
            initial_ttl,
            keep_expiry,
            if_absent,
            if_revision,
            if_value,
            ..
        } => {
            let mut put = client.put(key.clone(), value_of(value)?);
            if let Some(ttl) = ttl {
                put = put.ttl(*ttl);
            }
            if let Some(ttl) = initial_ttl {
                put = put.initial_ttl(*ttl);
            }
            if *if_absent {
                put = put.if_absent();
            } else if let Some(revision) = if_revision {
                put = put.if_revision(Revision(*revision));
            } else if let Some(value) = if_value {
                put = put.if_value(value.clone());
            }
            write(cli, put, *keep_expiry, guard).await
        }
        Command::Cas { key, expected, new, keep_expiry, .. } => {
            let cas = client.cas(key.clone(), expected.clone(), value_of(new)?);
            write(cli, cas, *keep_expiry, guard).await
        }
        Command::Get { key, escaped, read, revision } => {
            get(cli, client, (key, *escaped), read, *revision).await
        }
        Command::Del { key, prefix, all, atomic, escaped, if_revision, .. } => {
            let prefix =
                prefix.as_ref().map(|text| output::parse_key(text, *escaped)).transpose()?;
            match prefix_of(prefix, *all)? {
                Some(_) if cli.keyspace.is_empty() => Err(refused(
                    "the keyspace name is empty, perhaps because a shell variable is unset; \
                     specify the keyspace, even if it is `default`",
                )),
                Some(prefix) => {
                    deleted(cli, delete_prefix(cli, client, prefix, *atomic, guard).await?)
                }
                None => {
                    let key = key.as_deref().unwrap_or_default();
                    delete(cli, client, (key, *escaped), *if_revision, guard).await
                }
            }
        }
        Command::Incr { key, by, initial_ttl, .. } => {
            let increment = client.increment(key.clone(), *by);
            let increment = initial_ttl.iter().copied().fold(increment, Increment::initial_ttl);
            incremented(cli, &guard.into_iter().fold(increment, Increment::guard).await?)
        }
        _ => Ok(Exit::Usage),
    }
}

fn value_of(argument: &str) -> Result<Bytes> {
    if argument != "-" {
        return Ok(Bytes::copy_from_slice(argument.as_bytes()));
    }
    Ok(input("value", VALUE_BYTES_MAX)?.into())
}

/// Reads all of standard input, up to `bytes_max` bytes. `what` describes it in the error.
///
/// # Errors
/// It is longer, or cannot be read.
pub fn input(what: &str, bytes_max: usize) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::io::stdin()
        .take(bytes_max as u64 + 1)
        .read_to_end(&mut bytes)
        .context("cannot read standard input")?;
    if bytes.len() > bytes_max {
        let mib = bytes_max >> 20;
        Err(refused(format!("{what} on standard input exceeds the limit of {mib} MiB")))
    } else {
        Ok(bytes)
    }
}

async fn write(cli: &Cli, put: Put, keep_expiry: bool, guard: Option<&Guard>) -> Result<Exit> {
    let put = if keep_expiry { put.keep_expiry() } else { put };
    written(cli, &guard.into_iter().fold(put, Put::guard).await?)
}

fn written(cli: &Cli, response: &PutAnswer) -> Result<Exit> {
    if !response.applied {
        let current = response.current.as_ref();
        let document = json!({"applied": false, "current": current.map(entry_json)});
        output::verdict(cli.output, &document, &describe_current(current));
        return Ok(Exit::No);
    }
    match cli.output {
        Output::Json => output::line(
            &json!({
                "applied": true,
                "revision": response.revision.0,
                "create_revision": response.create_revision.0,
                "version": response.version,
            })
            .to_string(),
        )?,
        Output::Raw => {}
        Output::Table => output::line(&format!("revision {}", response.revision.0))?,
    }
    Ok(Exit::Done)
}

fn incremented(cli: &Cli, response: &IncrementAnswer) -> Result<Exit> {
    match cli.output {
        Output::Json => output::line(
            &json!({"value": response.value, "revision": response.revision.0}).to_string(),
        )?,
        Output::Raw => output::emit(response.value.to_string().as_bytes())?,
        Output::Table => output::line(&response.value.to_string())?,
    }
    Ok(Exit::Done)
}

/// Describes the staleness bound of a follower read.
pub fn staleness_note(staleness: &Staleness) -> String {
    let basis = if staleness.clock_based { " (based on clocks)" } else { "" };
    format!("at most {} ms old{basis}", staleness.bound.as_millis())
}

/// Adds the staleness bound of a follower read to a JSON document.
fn with_staleness(mut document: Value, staleness: Option<&Staleness>) -> Value {
    if let Some(staleness) = staleness {
        let bound = millis(staleness.bound);
        document["staleness_ms"] = json!(bound);
        document["staleness_clock_based"] = json!(staleness.clock_based);
    }
    document
}

async fn get(
    cli: &Cli,
    client: &Client,
    (key, escaped): (&str, bool),
    read: &ReadArgs,
    revision: Option<u64>,
) -> Result<Exit> {
    let name = output::parse_key(key, escaped)?;
    let mut get = client.get(name.clone()).level(session::level(read)?);
    if let Some(bound) = read.max_staleness {
        get = get.max_staleness(bound);
    }
    if let Some(revision) = revision {
        get = get.at_revision(Revision(revision));
    }
    let mut response = get.send().await?;
    if cli.output == Output::Json {
        to_wall_time(client, &mut response.entry).await;
    }
    let staleness = response.staleness.as_ref();
    if let (Some(staleness), true) = (staleness, cli.output != Output::Json) {
        output::note(&staleness_note(staleness));
    }
    let Some(entry) = &response.entry else {
        let document = with_staleness(missing_json(&name), staleness);
        output::verdict(cli.output, &document, &missing(key, escaped));
        return Ok(Exit::No);
    };
    match cli.output {
        Output::Table if output::is_terminal() => output::line(&output::escaped(&entry.value))?,
        // A file or another program gets the exact value, without escapes.
        Output::Raw | Output::Table => output::emit(&entry.value)?,
        Output::Json => {
            output::line(&with_staleness(entry_json(entry), staleness).to_string())?;
        }
    }
    Ok(Exit::Done)
}

/// Returns the prefix to delete, or `None` for a single key. An empty prefix without `--all` is
/// refused: most often it comes from an unset variable.
fn prefix_of(prefix: Option<Bytes>, all: bool) -> Result<Option<Bytes>> {
    match prefix {
        Some(prefix) if prefix.is_empty() && !all => {
            Err(refused("the prefix is empty and matches every key; use --all to delete them"))
        }
        Some(prefix) if !prefix.is_empty() && all => {
            Err(refused("cannot combine --all with --prefix"))
        }
        None if all => Ok(Some(Bytes::new())),
        prefix => Ok(prefix),
    }
}

async fn delete(
    cli: &Cli,
    client: &Client,
    (key, escaped): (&str, bool),
    if_revision: Option<u64>,
    guard: Option<&Guard>,
) -> Result<Exit> {
    let mut delete = client.delete(output::parse_key(key, escaped)?);
    if let Some(revision) = if_revision {
        delete = delete.if_revision(Revision(revision));
    }
    let response = guard.into_iter().fold(delete, Delete::guard).await?;
    if !response.applied {
        let current = response.current.as_ref();
        let document = json!({"applied": false, "deleted": 0, "current": current.map(entry_json)});
        output::verdict(cli.output, &document, &describe_current(current));
        return Ok(Exit::No);
    }
    if response.deleted == 0 && cli.output != Output::Json && may_be_escaped(key, escaped) {
        output::note(&missing(key, escaped));
    }
    deleted(cli, response.deleted)
}

fn deleted(cli: &Cli, deleted: u64) -> Result<Exit> {
    match cli.output {
        Output::Json => {
            output::line(&json!({"applied": true, "deleted": deleted}).to_string())?;
        }
        Output::Raw => {}
        Output::Table => output::line(&format!("deleted {deleted}"))?,
    }
    Ok(Exit::Done)
}
