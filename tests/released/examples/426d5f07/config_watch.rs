//! Follows configuration changes without polling and without missing any.
//!
//! The service reads the current entries, and then watches exactly the changes after that scan.
//! To see only whole states of keys without a common `{tag}`, use `Client::follow` instead.
//!
//! Start a cluster with `make cluster`, and then run
//! `cargo run --release -p holdfast-examples --example config_watch`.
#![allow(clippy::print_stdout, clippy::disallowed_methods)]

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use holdfast_client::{Client, Event, EventKind};
use tokio::sync::oneshot;

/// A service's copy of the configuration: the value of each setting.
type Settings = BTreeMap<String, String>;

#[tokio::main]
async fn main() -> Result<()> {
    let client = holdfast_examples::connect().await?;
    // The shared {tag} puts all settings in one range, so their changes are totally ordered.
    let place = format!("{{{}}}/", holdfast_examples::unique("config"));
    client.put(format!("{place}rate"), "100").await?;

    let (ready, is_ready) = oneshot::channel();
    let service = tokio::spawn(follow(client.clone(), place.clone(), ready));
    is_ready.await.context("the service exited early")?;

    // An operator could make these changes from any machine.
    client.put(format!("{place}rate"), "250").await?;
    client.put(format!("{place}region"), "north").await?;
    client.delete(format!("{place}region")).await?;
    client.put(format!("{place}stop"), "now").await?;

    let settings = service.await??;
    ensure!(settings.get("rate").is_some_and(|value| value == "250"));
    ensure!(!settings.contains_key("region"));
    client.delete_prefix(place).await?;
    println!("config_watch: done, {settings:?}");
    Ok(())
}

/// Runs a service that follows the configuration until the setting `stop` appears.
async fn follow(client: Client, place: String, ready: oneshot::Sender<()>) -> Result<Settings> {
    let (entries, changes) = client.scan(place.clone()).collect_and_watch().await?;
    let mut watch = changes.start().await?;
    let mut settings = Settings::new();
    for entry in entries {
        let value = String::from_utf8_lossy(&entry.value).into_owned();
        settings.insert(name_of(&place, &entry.key), value);
    }
    println!("started with {settings:?}");
    // Sending fails only if `main` has already returned.
    let _ = ready.send(());
    while !settings.contains_key("stop") {
        for event in watch.next().await?.events {
            apply(&mut settings, &place, event);
        }
    }
    Ok(settings)
}

fn apply(settings: &mut Settings, place: &str, event: Event) {
    let name = name_of(place, &event.entry.key);
    println!("{:?} {name} at revision {}", event.kind, event.entry.revision);
    match event.kind {
        EventKind::Put => {
            let value = String::from_utf8_lossy(&event.entry.value).into_owned();
            settings.insert(name, value);
        }
        EventKind::Delete => {
            settings.remove(&name);
        }
    }
}

fn name_of(place: &str, key: &[u8]) -> String {
    String::from_utf8_lossy(key.strip_prefix(place.as_bytes()).unwrap_or(key)).into_owned()
}
