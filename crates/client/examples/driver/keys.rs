//! The operations that read and write keys.

use holdfast_client::{
    BatchAnswer, Client, Compare, Condition, Entry, LeaseId, Operation, Relation, Revision,
    TxnResult,
};
use serde_json::{Value, json};

use crate::messages::{
    Outcome, bytes, condition, delta, duration, entry, guard, list, outcome_of, unknown_operation,
};

/// Adds the guard of a request, if it has one, to a builder.
macro_rules! guarded {
    ($builder:expr, $request:expr) => {
        match guard($request)? {
            Some(guard) => $builder.guard(guard),
            None => $builder,
        }
    };
}

pub async fn run(client: &Client, request: &Value) -> Outcome {
    let key = bytes(&request["key"]);
    match request["op"].as_str().unwrap_or_default() {
        "get" => Ok(found(client.get(key).await?.as_ref())),
        "put" => put(client, request).await,
        "delete" => delete(client, request).await,
        "increment" => increment(client, request).await,
        "txn" => txn(client, request).await,
        "batch_get" => {
            let keys: Vec<_> = list(&request["keys"]).map(bytes).collect();
            let items = client.batch_get(keys).await?.into_iter();
            let items = items.map(|item| outcome_of(item.map(|got| found(got.entry.as_ref()))));
            Ok(json!({"items": items.collect::<Value>()}))
        }
        "batch_write" => batch_write(client, request).await,
        "scan" => {
            let scan = client.scan(bytes(&request["prefix"]));
            let scan = if request["snapshot"] == true { scan.snapshot() } else { scan };
            Ok(json!({"entries": scan.collect().await?.iter().map(entry).collect::<Value>()}))
        }
        _ => Err(unknown_operation(request)),
    }
}

async fn put(client: &Client, request: &Value) -> Outcome {
    let mut put = client.put(bytes(&request["key"]), bytes(&request["value"]));
    if let Some(condition) = condition(request) {
        put = put.condition(condition);
    }
    if let Some(ttl) = duration(&request["ttl_ms"]) {
        put = put.ttl(ttl);
    }
    if let Some(ttl) = duration(&request["initial_ttl_ms"]) {
        put = put.initial_ttl(ttl);
    }
    if let Some(lease) = request["lease"].as_u64() {
        put = put.lease(LeaseId(lease));
    }
    if request["keep_expiry"] == true {
        put = put.keep_expiry();
    }
    let done = guarded!(put, request).await?;
    Ok(if done.applied { json!({"revision": done.revision.0}) } else { failed(done.current) })
}

async fn increment(client: &Client, request: &Value) -> Outcome {
    let mut increment = client.increment(bytes(&request["key"]), delta(request));
    if let Some(ttl) = duration(&request["ttl_ms"]) {
        increment = increment.ttl(ttl);
    }
    if let Some(ttl) = duration(&request["initial_ttl_ms"]) {
        increment = increment.initial_ttl(ttl);
    }
    let done = guarded!(increment, request).await?;
    Ok(json!({"value": done.value, "revision": done.revision.0}))
}

async fn delete(client: &Client, request: &Value) -> Outcome {
    let mut delete = client.delete(bytes(&request["key"]));
    if let Some(condition) = condition(request) {
        delete = delete.condition(condition);
    }
    let done = guarded!(delete, request).await?;
    Ok(if done.applied { json!({"deleted": done.deleted}) } else { failed(done.current) })
}

async fn txn(client: &Client, request: &Value) -> Outcome {
    let mut txn = guarded!(client.txn(), request);
    for compare in list(&request["compares"]) {
        let key = bytes(&compare["key"]);
        txn = txn.when(match condition(compare) {
            Some(Condition::IfRevision(at)) => Compare::revision(key, Relation::Equal, at),
            Some(Condition::IfValue(value)) => Compare::value(key, Relation::Equal, value),
            Some(Condition::IfAbsent) | None => Compare::missing(key),
        });
    }
    for step in list(&request["then"]) {
        txn = txn.then(operation(step)?);
    }
    for step in list(&request["else"]) {
        txn = txn.or_else(operation(step)?);
    }
    let details = txn.send_detailed().await?;
    let done = details.answer;
    let steps = list(&request[if done.succeeded { "then" } else { "else" }]);
    let results: Value = steps.zip(done.results.iter().zip(details.revisions)).map(ran).collect();
    Ok(json!({"succeeded": done.succeeded, "results": results, "revision": done.revision.0}))
}

fn ran((step, (result, revision)): (&Value, (&TxnResult, Revision))) -> Value {
    let mut ran = match step["op"].as_str() {
        Some("get") => found(result.entries.first()),
        Some("delete") => json!({"deleted": result.count}),
        Some("increment") => json!({"value": result.value}),
        _ => json!({}),
    };
    if revision != Revision(0) {
        ran["revision"] = revision.0.into();
    }
    ran
}

async fn batch_write(client: &Client, request: &Value) -> Outcome {
    let mut batch = client.batch();
    for item in list(&request["items"]) {
        batch = match condition(item) {
            Some(condition) => batch.push_if(condition, operation(item)?),
            None => batch.push(operation(item)?),
        };
    }
    let written = |item: &Value, done: BatchAnswer| match item["op"].as_str() {
        _ if !done.applied => failed(done.current),
        Some("delete") => json!({"deleted": done.count}),
        _ => json!({"revision": done.revision.0}),
    };
    let results = batch.await?;
    let items = list(&request["items"]).zip(results);
    let items = items.map(|(item, result)| outcome_of(result.map(|done| written(item, done))));
    Ok(json!({"items": items.collect::<Value>()}))
}

fn operation(step: &Value) -> Outcome<Operation> {
    let (key, value) = (bytes(&step["key"]), bytes(&step["value"]));
    let mut operation = match (step["op"].as_str().unwrap_or_default(), duration(&step["ttl_ms"])) {
        ("get", _) => Operation::get(key),
        ("put", None) => Operation::put(key, value),
        ("put", Some(ttl)) => Operation::put(key, value).ttl(ttl),
        ("delete", _) => Operation::delete(key),
        ("delete_prefix", _) => Operation::delete_prefix(bytes(&step["prefix"])),
        ("increment", None) => Operation::increment(key, delta(step)),
        ("increment", Some(ttl)) => Operation::increment_with_ttl(key, delta(step), ttl),
        _ => return Err(unknown_operation(step)),
    };
    if let Some(ttl) = duration(&step["initial_ttl_ms"]) {
        operation = operation.initial_ttl(ttl);
    }
    if let Some(lease) = step["lease"].as_u64() {
        operation = operation.lease(LeaseId(lease));
    }
    Ok(if step["keep_expiry"] == true { operation.keep_expiry() } else { operation })
}

fn found(current: Option<&Entry>) -> Value {
    json!({"entry": current.map(entry)})
}

fn failed(current: Option<Entry>) -> Value {
    json!({"condition_failed": true, "entry": current.as_ref().map(entry)})
}
