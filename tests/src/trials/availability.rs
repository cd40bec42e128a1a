//! Write availability: how long a range accepts no linearizable write after an event at its leader.
//!
//! Four clients write to one range without a pause. The result is the longest time between two
//! acknowledgements, of any client, from the event until writes flow again.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_client::Client;
use holdfast_model::RangeId;

use super::Figure;
use crate::cluster::{Cluster, Options};
use crate::load::Load;
use crate::report::Report;
use crate::writers::{Writes, flows, stall};

/// Minimum duration of an event.
const EVENT_MIN: Duration = Duration::from_millis(1_500);
/// Longest wait for a node to exit after SIGTERM.
const EXIT_MAX: Duration = Duration::from_secs(20);
/// Limit of the median time without a write after a kill, in milliseconds.
const KILL_P50_MAX_MS: f64 = 1_000.0;

/// An event at a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The process is killed (SIGKILL).
    Kill,
    /// The process is paused (SIGSTOP).
    Pause,
    /// The node is cut off from all others.
    Isolate,
    /// The leader transfers its leadership on request.
    Transfer,
    /// The node shuts down (SIGTERM).
    Stop,
}

impl Event {
    /// All events.
    pub const ALL: [Self; 5] = [Self::Kill, Self::Pause, Self::Isolate, Self::Transfer, Self::Stop];

    /// Returns the limit of the 99th percentile of the time without a write, in milliseconds.
    fn p99_max_ms(self) -> f64 {
        match self {
            // An unreachable leader must cost no more than a dead one.
            Self::Kill | Self::Pause | Self::Isolate => 2_500.0,
            Self::Transfer | Self::Stop => 500.0,
        }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", format!("{self:?}").to_lowercase())
    }
}

/// Causes each of `events` `count` times, and prints the figures. With `program`, the nodes run
/// that version of `holdfastd`.
pub(crate) async fn run(
    events: Vec<Event>,
    count: usize,
    program: Option<PathBuf>,
) -> Result<Report> {
    let mut options = Options::nodes(3).linked();
    if let Some(program) = program {
        options = options.program(program);
    }
    let mut report = Report::new("availability");
    for event in events {
        report.record(trial(&options, event, count).await?);
    }
    Ok(report)
}

/// Causes `event` `count` times on nodes with the default configuration.
///
/// # Errors
/// If the cluster does not start or recover, or an event did not take effect.
async fn trial(options: &Options, event: Event, count: usize) -> Result<Vec<Figure>> {
    let mut cluster = Cluster::start(options).await?;
    let client = cluster.client().await?.with_deadline(Duration::from_secs(60))?;
    let client = Load::keyspace(&client, "availability", 1).await?;
    let (writes, writers) = Writes::start(&client, "w")?;
    let mut gaps = Vec::new();
    for _ in 0..count {
        cluster.healthy().await?;
        flows(&writes).await?;
        gaps.push(happens(&mut cluster, &client, &writes, event).await?);
    }
    writes.stop(writers).await?;
    let p50_max_ms = (event == Event::Kill).then_some(KILL_P50_MAX_MS);
    let name = format!("write outage after {event}, {count} events");
    Ok(Figure::percentiles(&name, gaps, p50_max_ms, Some(event.p99_max_ms())).into())
}

/// Causes one event; returns the longest gap between acknowledgements.
async fn happens(
    cluster: &mut Cluster,
    client: &Client,
    writes: &Writes,
    event: Event,
) -> Result<Duration> {
    let (leader, range) = cluster.leader_of(client, "{w}0").await?;
    let size = cluster.size();
    let begin = writes.now();
    match event {
        Event::Kill => cluster.node_mut(leader).kill()?,
        Event::Pause => cluster.node(leader).pause()?,
        Event::Isolate => cluster.cut_off(leader, true),
        Event::Transfer => {
            let other = cluster.status(leader % size + 1).await?.node_id;
            let to = holdfast_model::NodeId(other);
            // The cluster may soon move the leadership again to balance it.
            let leads = client.cluster().transfer_leader(RangeId(range), Some(to)).await?;
            ensure!(leads == to, "{leads} leads, not {to}");
        }
        Event::Stop => cluster.node(leader).terminate()?,
    }
    let gap = stall(writes, begin, EVENT_MIN).await.with_context(|| format!("after {event:?}"))?;
    match event {
        Event::Kill => cluster.node_mut(leader).start()?,
        Event::Pause => {
            ensure!(cluster.node(leader).is_paused()?, "node {leader} was not paused");
            cluster.node(leader).resume()?;
        }
        Event::Isolate => {
            let held = cluster.links().counted(leader, leader % size + 1).held;
            cluster.cut_off(leader, false);
            ensure!(held > 0, "nothing was held back: node {leader} was not isolated");
        }
        Event::Transfer => {}
        Event::Stop => {
            let status = cluster.node_mut(leader).ended(EXIT_MAX).await?;
            ensure!(status.success(), "node {leader} ended with {status}");
            cluster.node_mut(leader).start()?;
        }
    }
    cluster.answers(leader).await?;
    Ok(gap)
}
