//! Keyspaces at their limits: one has used its quota up, another one gets more calls than its rate.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_client::{Client, Error};
use tokio::task::JoinSet;

use super::probe::Probe;
use super::{Figure, incompressible};
use crate::cluster::{Cluster, Options};

/// The quota at full scale, bytes.
const QUOTA_BYTES: u64 = 100 << 20;
/// Length of the values, and number of the clients that put them.
const VALUE_BYTES: usize = 100_000;
const WRITERS: u64 = 4;
/// Longest time for which puts go on after the quota is used up. Nodes look four times a second.
const WINDOW: Duration = Duration::from_millis(500);
/// Calls per second that the other keyspace may get, and number of the clients that want more.
const RATE: u32 = 100;
const CALLERS: usize = 16;
/// Number of rounds, in each of which a neighbour is measured with and without these clients.
const ROUNDS: usize = 5;
/// Duration of each of these measurements at full scale.
const ROUND: Duration = Duration::from_secs(10);
/// Maximum slowdown of the neighbour, as a factor.
const SLOWER_MAX: f64 = 1.1;
/// Maximum number of calls, as a multiple of those allowed: some run at the same time as the last
/// allowed one.
const CALLS_MAX: f64 = 1.2;

/// Puts values until the quota is used up. Returns the times of the answers and the refusal.
async fn fill(client: Client, writer: u64) -> Result<(Vec<Instant>, String)> {
    let mut answered = Vec::new();
    loop {
        let number = answered.len();
        let value = incompressible((writer << 32) + number as u64, VALUE_BYTES);
        match client.put(format!("{writer}/{number}"), value).await {
            Ok(_) => answered.push(Instant::now()),
            Err(Error::QuotaUsedUp(why)) => return Ok((answered, why)),
            Err(error) => return Err(error.into()),
        }
    }
}

/// Fills a keyspace and makes room again. It has one range, whose leader knows of each deletion at
/// once.
async fn quota(cluster: &Cluster, client: &Client, bytes: u64) -> Result<Vec<Figure>> {
    let create = format!("keyspace create full --ranges 1 --quota {bytes}");
    cluster.cli().run(&create)?.expect_code(0)?;
    let client = client.keyspace("full");
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        writers.spawn(fill(client.clone(), writer));
    }
    let mut answered = Vec::new();
    while let Some(filled) = writers.join_next().await {
        let (times, why) = filled??;
        ensure!(why.contains("keyspace \"full\" has reached its quota"), "{why}");
        answered.extend(times);
    }
    answered.sort_unstable();
    let fitting = usize::try_from(bytes)? / VALUE_BYTES;
    ensure!(answered.len() + 1 >= fitting, "{} of {fitting} values fit", answered.len());
    let last = answered.last().context("nothing was put")?;
    let late = answered.get(fitting).map_or(Duration::ZERO, |full| *last - *full);
    // As many keys as were put too many, and some more, the same number of each writer.
    let surplus = answered.len().saturating_sub(fitting) as u64;
    for number in 0..surplus / WRITERS + 2 {
        for writer in 0..WRITERS {
            client.delete(format!("{writer}/{number}")).await?;
        }
    }
    let again = client.put("0/0", incompressible(0, VALUE_BYTES)).await;
    again.context("a deletion makes no room")?;
    let what = format!("puts go on after {} MB of quota are used up", bytes / 1_000_000);
    Ok(vec![Figure::seconds(what, late, WINDOW)])
}

/// Calls a keyspace as often as it allows, until `is_over`; returns the number of answered calls.
async fn call(client: Client, caller: usize, is_over: Arc<AtomicBool>) -> Result<u32> {
    let mut answered = 0;
    while !is_over.load(Ordering::Relaxed) {
        match client.put(format!("{caller}"), "x").await {
            Ok(_) => answered += 1,
            // The client has waited as it was told, until its deadline.
            Err(Error::Overloaded { .. } | Error::Deadline { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(answered)
}

/// Measures puts in one keyspace while another one is at its rate, compared with those before.
async fn neighbour(cluster: &Cluster, client: &Client, round: Duration) -> Result<Vec<Figure>> {
    let create = format!("keyspace create limited --ranges 4 --rate {RATE}");
    cluster.cli().run(&create)?.expect_code(0)?;
    let limited = client.keyspace("limited");
    let (mut slower, mut answered) = (Vec::new(), 0);
    for _ in 0..ROUNDS {
        let quiet = Probe::of(client, round).await?.permille(990);
        let (is_over, mut callers) = (Arc::<AtomicBool>::default(), JoinSet::new());
        for caller in 0..CALLERS {
            callers.spawn(call(limited.clone(), caller, is_over.clone()));
        }
        let beside = Probe::of(client, round).await?.permille(990);
        is_over.store(true, Ordering::Relaxed);
        while let Some(calls) = callers.join_next().await {
            answered += calls??;
        }
        slower.push(beside.as_secs_f64() / quiet.as_secs_f64());
    }
    slower.sort_by(f64::total_cmp);
    let median = slower.get(ROUNDS / 2).context("no round")?;
    // In each round, the rate of a second is used ahead.
    let allowed = f64::from(RATE) * (round.as_secs_f64() + 1.0) * ROUNDS as f64;
    let share = f64::from(answered) / allowed;
    ensure!(share > 0.5, "the callers had {answered} of {allowed:.0} calls");
    let what = "p99 of puts beside a keyspace at its rate, of that without";
    Ok(vec![
        Figure::at_most(what, *median, SLOWER_MAX, "×"),
        Figure::at_most("calls of a keyspace at its rate, of those allowed", share, CALLS_MAX, "×"),
    ])
}

pub(super) async fn trial(scale: u64) -> Result<Vec<Figure>> {
    let (bytes, round) = (QUOTA_BYTES * scale / 100, ROUND * u32::try_from(scale)? / 100);
    let cluster = Cluster::start(&Options::nodes(3)).await?;
    let client = cluster.client().await?.with_deadline(Duration::from_secs(20))?;
    let mut figures = quota(&cluster, &client, bytes).await?;
    figures.extend(neighbour(&cluster, &client, round).await?);
    Ok(figures)
}
