//! The driver of the Rust SDK, through which the tests run it. See `clients/DRIVER.md`.
#![allow(clippy::print_stdout, clippy::disallowed_methods)] // a program with real pipes and files

mod connect;
mod handles;
mod keys;
mod messages;
mod transact;

use std::collections::HashMap;
use std::error::Error;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::future::{AbortHandle, Aborted, abortable};
use holdfast_client::Client;
use holdfast_runtime::{Handle, spawn};
use parking_lot::Mutex;
use serde_json::{Value, json};

use handles::{Handles, Lines};
use messages::{Outcome, number, outcome_of};

fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_ansi(false).with_writer(std::io::stderr).init();
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let _entered = runtime.enter();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let client = connect::builder(&arguments)?.build()?;
    let driver = Arc::new(Driver { client, handles: <_>::default(), requests: <_>::default() });
    for line in std::io::stdin().lines() {
        driver.begin(serde_json::from_str(&line?)?);
    }
    driver.requests.lock().values().for_each(AbortHandle::abort);
    driver.handles.clear();
    runtime.block_on(driver.client.clone().close());
    Ok(())
}

struct Driver {
    client: Client,
    handles: Handles,
    /// The requests in flight, by their ids.
    requests: Mutex<HashMap<u64, AbortHandle>>,
}

impl Driver {
    /// Runs a request in a task of its own.
    fn begin(self: &Arc<Self>, request: Value) {
        let id = number(&request["id"]);
        let driver = self.clone();
        let (work, abort) = abortable(async move { driver.run(id, &request).await });
        self.requests.lock().insert(id, abort);
        let driver = self.clone();
        spawn(async move {
            let result = work.await;
            driver.requests.lock().remove(&id);
            let (mut response, lines) = match result {
                Ok(Ok((value, lines))) => (outcome_of(Ok(value)), lines),
                Ok(Err(error)) => (outcome_of(Err(error)), None),
                Err(Aborted) => {
                    let error =
                        json!({"code": "CANCELED", "message": "aborted", "outcome_unknown": true});
                    (json!({"error": error}), None)
                }
            };
            response["id"] = id.into();
            println!("{response}");
            let Some(mut lines) = lines else { return };
            while let Some(mut line) = lines.next().await {
                line["watch"] = id.into();
                println!("{line}");
            }
        });
    }

    /// Returns the result of a request, and the lines that follow its response.
    async fn run(&self, id: u64, request: &Value) -> Outcome<(Value, Option<Lines>)> {
        let client = &connect::for_request(&self.client, request)?;
        let handle = number(&request["handle"]);
        let value = match request["op"].as_str().unwrap_or_default() {
            "watch" | "observe" | "follow" => {
                return Ok((json!({}), Some(self.handles.follow(id, client, request).await?)));
            }
            "lease" | "lock" | "campaign" | "acquire" => {
                self.handles.take(id, client, request).await?
            }
            "inspect" | "leader" | "holders" => handles::inspect(client, request).await?,
            "update" => transact::update(client, request).await?,
            "transact" => transact::transact(client, request).await?,
            "held" => json!({"held": self.handles.is_held(handle)}),
            "release" => json!({"held": self.handles.release(handle).await?}),
            "cancel" => self.handles.release(handle).await.map(|_| json!({}))?,
            "abort" => {
                self.requests.lock().get(&number(&request["request"])).inspect(|it| it.abort());
                json!({})
            }
            "tasks" => json!({"tasks": Handle::current().metrics().num_alive_tasks()}),
            _ => keys::run(client, request).await?,
        };
        Ok((value, None))
    }
}
