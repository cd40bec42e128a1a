//! Stores web sessions that expire automatically when they are idle.
//!
//! Start a cluster with `make cluster`, and then run
//! `cargo run --release -p holdfast-examples --example session_store`.
#![allow(clippy::print_stdout, clippy::disallowed_methods)]

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use holdfast_client::Client;

const LIFE: Duration = Duration::from_secs(2);
/// Margin for expiry: a linearizable read can see a key for 100 ms plus one commit after its TTL.
const LATEST: Duration = Duration::from_millis(500);

/// A store of sessions, indexed by id.
struct Sessions {
    client: Client,
    place: String,
}

impl Sessions {
    fn key(&self, id: &str) -> String {
        format!("{}/{id}", self.place)
    }

    /// Creates a session. Fails if the id is already in use.
    async fn log_in(&self, id: &str, user: &str) -> Result<()> {
        let put = self.client.put(self.key(id), user.to_owned()).ttl(LIFE).if_absent();
        if !put.await?.applied {
            bail!("session {id} already exists");
        }
        Ok(())
    }

    /// Returns the user of a session and resets its TTL, or `None` if the session is gone.
    async fn touch(&self, id: &str) -> Result<Option<String>> {
        let Some(entry) = self.client.get(self.key(id)).await? else { return Ok(None) };
        let put = self.client.put(self.key(id), entry.value.clone()).ttl(LIFE);
        let touched = put.if_revision(entry.revision).await?;
        // A concurrent request may have renewed the session first, in which case it still exists.
        let living = if touched.applied { Some(entry) } else { touched.current };
        let user = living.map(|entry| String::from_utf8(entry.value.to_vec()));
        user.transpose().context("the user name is not UTF-8")
    }

    async fn log_out(&self, id: &str) -> Result<bool> {
        Ok(self.client.delete(self.key(id)).await?.deleted == 1)
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let client = holdfast_examples::connect().await?;
    let sessions = Sessions { client, place: holdfast_examples::unique("session") };
    sessions.log_in("s1", "user-1").await?;
    sessions.log_in("s2", "user-2").await?;
    ensure!(sessions.log_in("s1", "user-3").await.is_err(), "a duplicate id must be rejected");

    // Session s1 stays active for longer than the TTL, while s2 is idle.
    for _ in 0..2 {
        tokio::time::sleep(LIFE * 6 / 10).await;
        ensure!(sessions.touch("s1").await?.as_deref() == Some("user-1"));
    }
    tokio::time::sleep(LATEST).await;
    ensure!(sessions.touch("s2").await?.is_none(), "the idle session must have expired");
    println!("the active session still exists, and the idle one has expired");

    // A page sends many requests at once, each of which touches the session.
    let (one, other) = tokio::join!(sessions.touch("s1"), sessions.touch("s1"));
    ensure!(one?.is_some() && other?.is_some(), "concurrent requests must keep the session");

    ensure!(sessions.log_out("s1").await?);
    ensure!(sessions.touch("s1").await?.is_none());
    println!("session_store: done");
    Ok(())
}
