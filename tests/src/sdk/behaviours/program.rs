//! A driver behind a balancer of its own, as a case uses it.

use std::cell::Cell;
use std::process::ExitStatus;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::scene::Stage;
use crate::link::Balancer;
use crate::sdk::driver::{Driver, Pending};
use crate::sdk::protocol::{Failure, Fields, Line};
use crate::sdk::{Language, Sdk};
use crate::wait::PATIENCE;

/// Longest excerpt of a request in an error, in characters.
const EXCERPT_MAX: usize = 300;

/// A program that uses an SDK. Its only endpoint is the balancer.
pub(super) struct Program {
    pub language: Language,
    pub driver: Driver,
    pub balancer: Balancer,
    is_closed: Cell<bool>,
}

impl Program {
    /// Starts the driver, and waits until it has reached the cluster.
    pub async fn start(sdk: &Sdk, stage: &Stage, keyspace: &str) -> Result<Self> {
        let balancer = Balancer::start(stage.endpoints.clone()).await?;
        let mut arguments =
            vec![balancer.address.clone(), keyspace.to_owned(), PATIENCE.as_millis().to_string()];
        arguments.extend(stage.settings.as_ref().map(Value::to_string));
        let driver = Driver::start(&sdk.command, &arguments)?;
        let program = Self { language: sdk.language, driver, balancer, is_closed: false.into() };
        let first = program.ok(get("first")).await;
        first
            .with_context(|| format!("the driver does not start{}\n", program.driver.log_tail()))?;
        Ok(program)
    }

    pub fn send(&self, request: Value) -> Pending {
        self.driver.send(request)
    }

    /// Sends a request that must succeed.
    pub async fn ok(&self, request: Value) -> Result<Fields> {
        Ok(self.open(request).await?.1)
    }

    /// Like [`Program::ok`], but also returns the handle.
    pub async fn open(&self, request: Value) -> Result<(u64, Fields)> {
        let text = self.describe(&request);
        let pending = self.send(request);
        Ok((pending.id, pending.response().await.context(text)?))
    }

    /// Sends a request that the SDK must fail.
    pub async fn fails(&self, request: Value) -> Result<Failure> {
        let text = self.describe(&request);
        failure(self.send(request)).await.context(text)
    }

    /// Sends `held`, `release` or `cancel`, and returns `held`.
    pub async fn on(&self, handle: u64, op: &str) -> Result<bool> {
        Ok(self.ok(json!({"op": op, "handle": handle})).await?.held)
    }

    /// Releases something that must still be held.
    pub async fn release(&self, handle: u64) -> Result<()> {
        ensure!(self.on(handle, "release").await?, "{}: lost before its release", self.language);
        Ok(())
    }

    pub async fn abort(&self, pending: &Pending) -> Result<()> {
        self.ok(json!({"op": "abort", "request": pending.id})).await.map(drop)
    }

    /// Sends a `watch` or `observe` request that must succeed.
    pub async fn watch(&self, request: Value) -> Result<Lines> {
        let text = self.describe(&request);
        let (pending, lines) = self.driver.watch(request);
        let handle = pending.id;
        pending.response().await.context(text)?;
        Ok(Lines { handle, lines })
    }

    pub async fn tasks(&self) -> Result<usize> {
        Ok(self.ok(json!({"op": "tasks"})).await?.tasks)
    }

    /// Makes the driver close its client, and waits until it exits.
    pub async fn close(&self) -> Result<ExitStatus> {
        self.is_closed.set(true);
        self.driver.close().await
    }

    pub fn problems(&self) -> Vec<String> {
        if self.is_closed.get() { Vec::new() } else { self.driver.problems() }
    }

    fn describe(&self, request: &Value) -> String {
        format!("{} {:.EXCERPT_MAX$}", self.language, request.to_string())
    }
}

/// The lines of a watch or an observer.
pub(super) struct Lines {
    pub handle: u64,
    pub lines: mpsc::Receiver<Line>,
}

impl Lines {
    async fn line(&mut self) -> Result<Line> {
        let line = timeout(PATIENCE, self.lines.recv()).await.ok().flatten();
        line.with_context(|| format!("the watch reports nothing for {PATIENCE:?}"))
    }

    /// Returns the next line, which must not be an error.
    pub async fn next(&mut self) -> Result<Line> {
        match self.line().await? {
            Line { error: Some(failure), .. } => bail!("the watch has ended: {failure}"),
            line => Ok(line),
        }
    }

    /// Requires that the next events have these values.
    pub async fn expect(&mut self, values: impl IntoIterator<Item = usize>) -> Result<()> {
        for value in values {
            let event = self.next().await?.event.context("a line without an event")?;
            ensure!(event.value == value.to_string(), "expected the value {value}: {event:?}");
        }
        Ok(())
    }

    /// Requires that the next line is an error.
    pub async fn ends(&mut self) -> Result<()> {
        let line = self.line().await?;
        ensure!(line.error.is_some(), "the watch continues: {line:?}");
        Ok(())
    }
}

/// Waits for a response that must be an error of the SDK.
pub(super) async fn failure(pending: Pending) -> Result<Failure> {
    match pending.response().await {
        Err(failure) if failure.is_of_sdk() => Ok(failure),
        other => bail!("expected an error, got {other:?}"),
    }
}

pub(super) fn get(key: &str) -> Value {
    json!({"op": "get", "key": key})
}

pub(super) fn put(key: &str, value: &str) -> Value {
    json!({"op": "put", "key": key, "value": value})
}

pub(super) fn increment(key: &str) -> Value {
    json!({"op": "increment", "key": key, "delta": 1})
}

pub(super) fn update(key: &str, append: &str) -> Value {
    json!({"op": "update", "key": key, "append": append})
}

pub(super) fn watch_prefix(prefix: &str) -> Value {
    json!({"op": "watch", "key": prefix, "prefix": true})
}

/// Returns `request` with one more field.
pub(super) fn with(mut request: Value, field: &str, value: impl Into<Value>) -> Value {
    request[field] = value.into();
    request
}
