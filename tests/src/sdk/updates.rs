//! Concurrent updates of one key by the callers of one client.

use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::join_all;
use holdfast_model::limits::REQUEST_DEADLINE_DEFAULT;
use serde_json::json;

use super::Sdk;
use super::driver::Driver;
use crate::cluster::Cluster;

impl Sdk {
    /// Lets `callers` each append a byte to `key` with `update`, `calls` times, with the default
    /// deadline. Returns the number of failed calls, and the longest latency.
    pub(crate) async fn update_together(
        &self,
        cluster: &Cluster,
        keyspace: &str,
        key: &str,
        callers: usize,
        calls: usize,
    ) -> Result<(usize, Duration)> {
        let timeout_ms = REQUEST_DEADLINE_DEFAULT.as_millis().to_string();
        let arguments = [cluster.endpoints().join(","), keyspace.to_owned(), timeout_ms];
        let driver = Driver::start(&self.command, &arguments)?;
        driver.send(json!({"op": "get", "key": key})).response().await?;
        let caller = async |_| {
            let mut results = Vec::new();
            for _ in 0..calls {
                let begun = Instant::now();
                let update = driver.send(json!({"op": "update", "key": key, "append": "x"}));
                results.push((update.response().await.is_err(), begun.elapsed()));
            }
            results
        };
        let results = join_all((0..callers).map(caller)).await.concat();
        let failed = results.iter().filter(|(has_failed, _)| *has_failed).count();
        Ok((failed, results.iter().map(|(_, latency)| *latency).max().unwrap_or_default()))
    }
}
