//! Elects one leader at a time. When the leader resigns or fails, the next candidate takes over.
//!
//! Start a cluster with `make cluster`, and then run
//! `cargo run --release -p holdfast-examples --example leader_election`.
#![allow(clippy::print_stdout, clippy::disallowed_methods)]

use std::time::Duration;

use anyhow::{Result, ensure};
use holdfast_client::{Client, Election};
use tokio::task::JoinSet;

const CANDIDATES: [&str; 3] = ["a", "b", "c"];

/// The term of one leader.
struct Term {
    name: &'static str,
    token: u64,
}

#[tokio::main]
async fn main() -> Result<()> {
    let place = holdfast_examples::unique("scheduler");
    let client = holdfast_examples::connect().await?.with_deadline(Duration::from_secs(30))?;
    let election = election(&client, &place);
    ensure!(election.leader().await?.is_none(), "there must be no leader yet");

    let mut candidates = JoinSet::new();
    for name in CANDIDATES {
        // Each candidate represents a separate process, so it creates its own client.
        candidates.spawn(lead_once(name, place.clone()));
    }
    let leader = election.changed(0).await?;
    println!("an observer sees that {:?} is the leader", String::from_utf8_lossy(&leader.value));

    let mut terms = Vec::new();
    while let Some(term) = candidates.join_next().await {
        terms.push(term??);
    }
    ensure!(terms.len() == CANDIDATES.len());
    ensure!(terms.is_sorted_by(|a, b| a.token < b.token), "tokens must increase with every leader");
    ensure!(election.leader().await?.is_none(), "all candidates must have resigned");
    let order: Vec<&str> = terms.iter().map(|term| term.name).collect();
    println!("leader_election: done, {order:?} led in turn");
    Ok(())
}

fn election(client: &Client, place: &str) -> Election {
    client.election(place.to_owned()).ttl(Duration::from_secs(3))
}

/// Waits to be elected, does some work, and resigns.
async fn lead_once(name: &'static str, place: String) -> Result<Term> {
    let client = holdfast_examples::connect().await?.with_deadline(Duration::from_secs(30))?;
    let leadership = election(&client, &place).campaign(name).await?;
    let token = leadership.fencing_token();
    println!("{name} is the leader with token {token}");
    // A leader stops working when it loses the leadership, and sends its token with every write.
    tokio::select! {
        () = leadership.lost() => anyhow::bail!("{name} lost the leadership"),
        () = tokio::time::sleep(Duration::from_millis(300)) => {}
    }
    leadership.release().await?;
    Ok(Term { name, token })
}
