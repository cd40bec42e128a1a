//! Commands on several keys: mget, mset, txn.
//!
//! `mget` and `mset` send *batches* of independent operations. `output::verdict` reports a missing
//! key or a failure on standard error, as text or JSON.

use std::collections::{HashMap, HashSet};

use anyhow::Result;
use holdfast_client::{BatchAnswer, Client, Digest, Error, Guard, Txn, TxnDetails, TxnResult};
use serde_json::{Map, Value, json};

use crate::args::{Cli, Output, ReadArgs};
use crate::data::{bytes_json, entry_json, input, missing, missing_json, to_wall_time};
use crate::exit::{Exit, call_json, refused};
use crate::output;
use crate::script::{self, Step};
use crate::session;

/// Maximum size of a script.
const SCRIPT_BYTES_MAX: usize = 16 << 20;

/// Maximum number of keys in a batch.
const BATCH_KEYS_MAX: usize = holdfast_model::limits::BATCH_OPERATIONS_MAX;

/// Refuses more keys than fit into one batch, because the SDK would split them into several.
fn check_count(keys: usize) -> Result<()> {
    if keys > BATCH_KEYS_MAX {
        Err(refused(format!("batch of {keys} keys exceeds the limit of {BATCH_KEYS_MAX}")))
    } else {
        Ok(())
    }
}

/// Reports the error of one key; returns the exit code for it.
fn fail(cli: &Cli, key: &str, bytes: &[u8], error: &Error) -> Exit {
    let mut document = Map::new();
    bytes_json(&mut document, "key", bytes);
    document.insert("error".into(), call_json(error));
    output::verdict(cli.output, &Value::Object(document), &format!("{key}: {error}"));
    error.into()
}

/// `mget`: exit code 1 if a key is missing; if a key could not be read, the code of its error.
///
/// # Errors
/// Errors of the SDK that concern the whole batch.
pub async fn get(
    cli: &Cli,
    client: &Client,
    keys: &[String],
    atomic: bool,
    escaped: bool,
    read: &ReadArgs,
) -> Result<Exit> {
    check_count(keys.len())?;
    let show = output::form(escaped);
    let names =
        keys.iter().map(|key| output::parse_key(key, escaped)).collect::<Result<Vec<_>>>()?;
    let mut results: Vec<_> = if atomic {
        session::require_linearizable(read, "--atomic")?;
        client.get_together(names.clone()).await?.into_iter().map(Ok).collect()
    } else {
        let mut batch = client.batch_get(names.clone()).level(session::level(read)?);
        if let Some(bound) = read.max_staleness {
            batch = batch.max_staleness(bound);
        }
        batch.send().await?.into_iter().map(|answer| answer.map(|found| found.entry)).collect()
    };
    if cli.output == Output::Json {
        // Converts expiry times from the replicated clock of each shard to wall time.
        to_wall_time(client, results.iter_mut().flatten().flatten()).await;
    }
    let mut exit = Exit::Done;
    for ((key, name), answer) in keys.iter().zip(&names).zip(results) {
        let entry = match answer {
            Ok(entry) => entry,
            Err(error) => {
                exit = fail(cli, key, name, &error);
                continue;
            }
        };
        let Some(entry) = entry else {
            output::verdict(cli.output, &missing_json(name), &missing(key, escaped));
            exit = if exit == Exit::Done { Exit::No } else { exit };
            continue;
        };
        match cli.output {
            Output::Json => output::line(&entry_json(&entry).to_string())?,
            Output::Raw => output::emit(&entry.value)?,
            Output::Table => {
                output::line(&format!("{}\t{}", show(&entry.key), show(&entry.value)))?;
            }
        }
    }
    Ok(exit)
}

/// A pair of `mset`: its index on the command line, the key and the value.
type Pair<'a> = (usize, &'a str, &'a str);

/// Groups pairs into batches without repeated keys. The writes of one batch are unordered, but the
/// last pair of a key must win.
fn rounds(pairs: Vec<Pair<'_>>) -> Vec<Vec<Pair<'_>>> {
    let mut counts: HashMap<&str, usize> = HashMap::new();
    let mut rounds: Vec<Vec<Pair<'_>>> = Vec::new();
    for pair in pairs {
        let count = counts.entry(pair.1).or_default();
        match rounds.get_mut(*count) {
            Some(round) => round.push(pair),
            None => rounds.push(vec![pair]),
        }
        *count += 1;
    }
    rounds
}

/// A pair with its result; `None` if it was not sent.
type Written<'a> = (Pair<'a>, Option<Result<BatchAnswer, Error>>);

/// Writes the batches in order. After a write to a key has failed, its later values are not sent,
/// because the failed write may still arrive and overwrite them.
///
/// # Errors
/// An error of the SDK that concerns the whole first round.
async fn write<'a>(client: &Client, rounds: Vec<Vec<Pair<'a>>>) -> Result<Vec<Written<'a>>> {
    let mut written: Vec<Written<'a>> = Vec::new();
    let mut failed: HashSet<&str> = HashSet::new();
    for round in rounds {
        let (held, sent): (Vec<_>, Vec<_>) =
            round.into_iter().partition(|pair| failed.contains(pair.1));
        written.extend(held.into_iter().map(|pair| (pair, None)));
        if sent.is_empty() {
            continue;
        }
        let mut batch = client.batch();
        for (_, key, value) in &sent {
            batch = batch.put((*key).to_owned(), (*value).to_owned());
        }
        let results = match batch.send().await {
            Ok(results) => results,
            Err(error) if written.is_empty() => return Err(error.into()),
            Err(error) => vec![Err(error); sent.len()],
        };
        for (pair, result) in sent.into_iter().zip(results) {
            if result.is_err() {
                failed.insert(pair.1);
            }
            written.push((pair, Some(result)));
        }
    }
    Ok(written)
}

/// `mset`: independent writes with one status each. If a key is repeated, its last value wins.
///
/// # Errors
/// A pair without `=`, and errors of the SDK that concern the whole batch.
pub async fn set(cli: &Cli, client: &Client, pairs: &[String]) -> Result<Exit> {
    check_count(pairs.len())?;
    let mut given = Vec::new();
    for (index, pair) in pairs.iter().enumerate() {
        let (key, value) =
            pair.split_once('=').ok_or_else(|| refused(format!("{pair:?} is not KEY=VALUE")))?;
        given.push((index, key, value));
    }
    let mut written = write(client, rounds(given)).await?;
    written.sort_by_key(|((index, ..), _)| *index);
    let mut exit = Exit::Done;
    for ((_, key, _), result) in written {
        match result {
            Some(Ok(answer)) => match cli.output {
                Output::Json => {
                    output::line(&json!({"key": key, "revision": answer.revision.0}).to_string())?;
                }
                Output::Raw => {}
                Output::Table => output::line(&format!("{key}: revision {}", answer.revision.0))?,
            },
            Some(Err(error)) => {
                let failed = fail(cli, key, key.as_bytes(), &error);
                // The code for another error says that nothing was changed.
                exit = if exit == Exit::Unknown { exit } else { failed };
            }
            None => {
                // The pair that has failed decides on the exit code.
                let why = "not sent, because an earlier write to this key failed".to_owned();
                fail(cli, key, key.as_bytes(), &Error::FailedPrecondition(why));
            }
        }
    }
    Ok(exit)
}

/// `txn`: exit code 1 if the compares did not hold.
///
/// # Errors
/// A script that cannot be parsed, and errors of the SDK.
pub async fn transact(cli: &Cli, client: &Client, guard: Option<&Guard>) -> Result<Exit> {
    let text = String::from_utf8(input("script", SCRIPT_BYTES_MAX)?);
    let text = text.map_err(|error| refused(format!("the script is not UTF-8: {error}")))?;
    let script = script::parse(&text).map_err(refused)?;
    let mut txn = guard.into_iter().fold(client.txn(), Txn::guard);
    for compare in script.compares {
        txn = txn.when(compare);
    }
    for step in &script.success {
        txn = txn.then(step.operation.clone());
    }
    for step in &script.failure {
        txn = txn.or_else(step.operation.clone());
    }
    let details = txn.send_detailed().await?;
    print(cli, &details, if details.answer.succeeded { &script.success } else { &script.failure })?;
    Ok(if details.answer.succeeded { Exit::Done } else { Exit::No })
}

/// Returns the prefix that `step` has read and its digest, if `result` has all of its keys.
fn digest_of<'a>(step: &'a Step, result: &TxnResult) -> Option<(&'a str, Digest)> {
    let prefix = step.read_prefix.as_deref().filter(|_| !result.more)?;
    Some((prefix, Digest::of(&result.entries)))
}

/// Prints the results of `steps`, which is the branch that has run.
fn print(cli: &Cli, details: &TxnDetails, steps: &[Step]) -> Result<()> {
    let answer = &details.answer;
    if cli.output == Output::Json {
        let results = answer.results.iter().zip(&details.revisions).zip(steps);
        let results = results.map(|((result, revision), step)| {
            let mut document = json!({
                "count": result.count,
                "value": result.value,
                "entries": result.entries.iter().map(entry_json).collect::<Vec<_>>(),
                "more": result.more,
                "revision": revision.0,
            });
            if let Some((_, digest)) = digest_of(step, result) {
                document["digest"] = json!(digest.to_string());
            }
            document
        });
        let results: Vec<_> = results.collect();
        let succeeded = answer.succeeded;
        let revision = answer.revision.0;
        let text = json!({"succeeded": succeeded, "revision": revision, "results": results});
        return Ok(output::line(&text.to_string())?);
    }
    for (result, step) in answer.results.iter().zip(steps) {
        for entry in &result.entries {
            output::line(&format!(
                "{}\t{}",
                output::readable(&entry.key),
                output::readable(&entry.value)
            ))?;
        }
        if result.more {
            output::note(&format!("the interval has more than these {} keys", result.count));
        }
        if let Some((prefix, digest)) = digest_of(step, result) {
            output::note(&format!("digest of {prefix:?}: {digest}"));
        }
    }
    let word = if answer.succeeded { "succeeded" } else { "condition failed" };
    match answer.revision.0 {
        // The transaction changed nothing.
        0 => output::note(word),
        revision if details.revisions.iter().any(|other| other.0 > revision) => {
            output::note(&format!("{word}, revision {revision} or higher; `-o json` shows each"));
        }
        revision => output::note(&format!("{word}, revision {revision}")),
    }
    Ok(())
}
