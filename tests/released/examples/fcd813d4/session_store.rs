//! Web sessions that expire by themselves.
//!
//! `make cluster`, then `cargo run --release -p holdfast-examples --example session_store`.
#![allow(clippy::print_stdout, clippy::disallowed_methods)]

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use holdfast_client::Client;

const LIFE: Duration = Duration::from_secs(2);
/// Allowance for expiry: a linearizable read shows a key at most 100 ms and a commit too long.
const LATEST: Duration = Duration::from_millis(500);

/// Sessions by id.
struct Sessions {
    client: Client,
    place: String,
}

impl Sessions {
    fn key(&self, id: &str) -> String {
        format!("{}/{id}", self.place)
    }

    /// Begins a session; an id that is in use is refused.
    async fn log_in(&self, id: &str, user: &str) -> Result<()> {
        let put = self.client.put(self.key(id), user.to_owned()).ttl(LIFE).if_absent();
        if !put.await?.applied {
            bail!("session {id} exists");
        }
        Ok(())
    }

    /// Returns the user of a session and restarts its life, unless the session has ended.
    async fn touch(&self, id: &str) -> Result<Option<String>> {
        let Some(entry) = self.client.get(self.key(id)).await? else { return Ok(None) };
        let put = self.client.put(self.key(id), entry.value.clone()).ttl(LIFE);
        let touched = put.if_revision(entry.revision).await?;
        // Another request of the same browser may have been faster: the session is still alive.
        let living = if touched.applied { Some(entry) } else { touched.current };
        let user = living.map(|entry| String::from_utf8(entry.value.to_vec()));
        user.transpose().context("a user is text")
    }

    async fn log_out(&self, id: &str) -> Result<bool> {
        Ok(self.client.delete(self.key(id)).await?.deleted == 1)
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let client = holdfast_examples::connect().await?;
    let sessions = Sessions { client, place: holdfast_examples::unique("session") };
    sessions.log_in("s1", "ann").await?;
    sessions.log_in("s2", "bob").await?;
    ensure!(sessions.log_in("s1", "eve").await.is_err(), "an id is used once");

    // Ann stays active beyond the life of an idle session; Bob does not.
    for _ in 0..2 {
        tokio::time::sleep(LIFE * 6 / 10).await;
        ensure!(sessions.touch("s1").await?.as_deref() == Some("ann"));
    }
    tokio::time::sleep(LATEST).await;
    ensure!(sessions.touch("s2").await?.is_none(), "bob was away too long");
    println!("ann is still logged in, bob is not");

    // A page sends many requests at once, each of which touches the session.
    let (one, other) = tokio::join!(sessions.touch("s1"), sessions.touch("s1"));
    ensure!(one?.is_some() && other?.is_some(), "a request beside another one logged ann out");

    ensure!(sessions.log_out("s1").await?);
    ensure!(sessions.touch("s1").await?.is_none());
    println!("session_store: done");
    Ok(())
}
