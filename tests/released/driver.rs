//! A driver for the Rust SDK (see `clients/DRIVER.md`), with only the transactions of transfers.
//!
//! The script `driver` builds it with the SDK of a release. The tests include it with the current
//! SDK, and call [`respond`].

use std::time::Duration;

use anyhow::{Result, bail};
use holdfast_client::{Client, Compare, Operation, Relation, Txn};
use serde_json::{Value, json};

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [endpoints, keyspace, timeout_ms] = arguments.as_slice() else {
        bail!("usage: driver ENDPOINTS KEYSPACE TIMEOUT_MS");
    };
    let runtime = tokio::runtime::Runtime::new()?;
    let deadline = Duration::from_millis(timeout_ms.parse()?);
    let builder = Client::builder(endpoints.split(',')).deadline(deadline);
    let client = runtime.block_on(builder.connect())?.keyspace(keyspace);
    for line in std::io::stdin().lines() {
        let request = serde_json::from_str(&line?)?;
        let client = client.clone();
        runtime.spawn(async move {
            let response = respond(&client, &request).await;
            println!("{response}");
        });
    }
    Ok(())
}

/// Runs a request, and returns its response.
pub(crate) async fn respond(client: &Client, request: &Value) -> Value {
    let id = &request["id"];
    let Some(txn) = parse(client, request) else {
        return json!({"id": id, "error": {"code": "UNSUPPORTED", "message": request.to_string()}});
    };
    match txn.await {
        Ok(done) => {
            let results: Value = done.results.iter().map(|r| json!({"value": r.value})).collect();
            json!({"id": id, "ok": {
                "succeeded": done.succeeded, "revision": done.revision.0, "results": results,
            }})
        }
        Err(error) => json!({"id": id, "error": {
            "code": "FAILED", "message": error.to_string(), "outcome_unknown": error.is_unknown(),
        }}),
    }
}

/// Returns the transaction of a request that compares values and then increments keys.
fn parse(client: &Client, request: &Value) -> Option<Txn> {
    let text = |value: &Value| value.as_str().map(str::to_owned);
    let mut txn = request["else"].as_array()?.is_empty().then(|| client.txn())?;
    for compare in request["compares"].as_array()? {
        let value = text(&compare["if"]["value"])?;
        txn = txn.when(Compare::value(text(&compare["key"])?, Relation::Equal, value));
    }
    for step in request["then"].as_array()? {
        txn = txn.then(Operation::increment(text(&step["key"])?, step["delta"].as_i64()?));
    }
    Some(txn)
}
