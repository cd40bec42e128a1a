//! The operations that run a function again after a conflict.

use holdfast_client::{Client, Error, LeaseId, Transaction};
use serde_json::{Value, json};

use crate::messages::{Outcome, bytes, delta, duration, guard, list, text, unknown_operation};

pub async fn update(client: &Client, request: &Value) -> Outcome {
    let (append, mut runs) = (bytes(&request["append"]), 0);
    let mut update = client.update(bytes(&request["key"]), |old| {
        runs += 1;
        Ok::<_, Error>([old.unwrap_or_default(), append.clone()].concat())
    });
    if let Some(ttl) = duration(&request["initial_ttl_ms"]) {
        update = update.initial_ttl(ttl);
    }
    if let Some(guard) = guard(request)? {
        update = update.guard(guard);
    }
    let value = update.await?;
    Ok(json!({"value": text(&value), "runs": runs}))
}

pub async fn transact(client: &Client, request: &Value) -> Outcome {
    let steps: &[Value] = &list(&request["steps"]).cloned().collect::<Vec<_>>();
    let mut runs = 0;
    let results = client.transact(|mut tx| {
        runs += 1;
        async move {
            if let Some(guard) = guard(request)? {
                tx.guard(guard);
            }
            let mut results = Vec::new();
            for step in steps {
                results.push(run(&mut tx, step).await?);
            }
            Ok::<_, Error>(results)
        }
    });
    let results = results.await?;
    Ok(json!({"results": results, "runs": runs}))
}

async fn run(tx: &mut Transaction, step: &Value) -> Outcome {
    let key = bytes(&step["key"]);
    match step["op"].as_str().unwrap_or_default() {
        "get" => {
            let value = tx.get(key).await?;
            return Ok(value.map_or_else(|| json!({}), |value| json!({"text": text(&value)})));
        }
        "scan" => {
            let pairs = tx.scan(bytes(&step["prefix"])).await?;
            let pairs = pairs.iter().map(|(key, value)| json!([text(key), text(value)]));
            return Ok(json!({"pairs": pairs.collect::<Value>()}));
        }
        "increment" => return Ok(json!({"value": increment(tx, step).await?})),
        "put" => put(tx, step)?,
        "delete" => tx.delete(key),
        "delete_prefix" => tx.delete_prefix(bytes(&step["prefix"])),
        _ => return Err(unknown_operation(step)),
    }
    Ok(json!({}))
}

fn put(tx: &mut Transaction, step: &Value) -> Outcome<()> {
    let (key, value) = (bytes(&step["key"]), bytes(&step["value"]));
    let (ttl, initial_ttl) = (duration(&step["ttl_ms"]), duration(&step["initial_ttl_ms"]));
    match (ttl, initial_ttl, step["lease"].as_u64(), step["keep_expiry"] == true) {
        (None, None, None, false) => tx.put(key, value),
        (Some(ttl), None, None, false) => tx.put_with_ttl(key, value, ttl),
        (None, Some(ttl), None, false) => tx.put_with_initial_ttl(key, value, ttl),
        (None, None, Some(lease), false) => tx.put_with_lease(key, value, LeaseId(lease)),
        (None, None, None, true) => tx.put_keeping_expiry(key, value),
        _ => return Err(several_expiries()),
    }
    Ok(())
}

async fn increment(tx: &mut Transaction, step: &Value) -> Outcome<i64> {
    let (key, delta) = (bytes(&step["key"]), delta(step));
    match (duration(&step["ttl_ms"]), duration(&step["initial_ttl_ms"])) {
        (None, None) => tx.increment(key, delta).await,
        (Some(ttl), None) => tx.increment_with_ttl(key, delta, ttl).await,
        (None, Some(ttl)) => tx.increment_with_initial_ttl(key, delta, ttl).await,
        (Some(_), Some(_)) => Err(several_expiries()),
    }
}

/// Returns the error for a combination that the methods of the SDK cannot express.
fn several_expiries() -> Error {
    Error::Invalid("a step can have only one option for its expiry".to_owned())
}
