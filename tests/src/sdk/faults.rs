//! Faults that target a driver, its connections, or a node that it is seen to use.
//!
//! The nemeses choose nodes at random, and cut only the links between nodes. An SDK that talks to
//! one node at a time may therefore never notice them.

use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use holdfast_testkit::history::{Output, Request};
use holdfast_testkit::workload::Actor;
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use super::holders::Claim;
use super::pair::{CONTEST_NUMBERS, NUMBERS, Pair};
use crate::link::{Break, Count};
use crate::load::{Load, fault};
use crate::nemesis::Field;
use crate::wait::eventually;

/// Time for which a driver's traffic is observed.
const SAMPLE: Duration = Duration::from_millis(300);
/// Bytes in that time that show that a driver uses a node; pings are fewer.
const USED_BYTES_MIN: u64 = 500;
/// Longest wait for a driver or the cluster to make progress.
const PROGRESS_LIMIT: Duration = Duration::from_secs(30);
/// Time for which responses are held back before the connections are reset.
const HOLD: Duration = Duration::from_millis(300);
/// Time between the reset and the end of the cut, so that no held response slips through.
const RESET: Duration = Duration::from_millis(50);
/// TTL of the lock and the lease that a driver has when it is paused.
const TTL_MS: u64 = 2_000;
/// Maximum number of attempts to keep them for longer than that; a busy machine may delay renewals.
const ATTEMPTS_MAX: usize = 10;
/// The processes in the history that own them, and that take them over.
const PROCESSES: [u32; 2] = [1_000, 1_001];

/// A fault that is aimed at one driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A node that the driver uses is killed. The driver must continue on another one.
    KillUsedNode,
    /// A node that the driver uses is paused.
    PauseUsedNode,
    /// A node that the driver uses is cut off from the other nodes.
    IsolateUsedNode,
    /// Nothing passes between the driver and any node.
    IsolateDriver,
    /// Requests arrive, but their responses are lost and all connections are reset, repeatedly.
    LoseResponses,
    /// The driver is paused until its lock has another owner and its lease has expired.
    PauseDriver,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::KillUsedNode => "kill-used-node",
            Self::PauseUsedNode => "pause-used-node",
            Self::IsolateUsedNode => "isolate-used-node",
            Self::IsolateDriver => "isolate-driver",
            Self::LoseResponses => "lose-responses",
            Self::PauseDriver => "pause-driver",
        })
    }
}

impl Fault {
    /// All faults.
    pub const ALL: [Self; 6] = [
        Self::KillUsedNode,
        Self::PauseUsedNode,
        Self::IsolateUsedNode,
        Self::IsolateDriver,
        Self::LoseResponses,
        Self::PauseDriver,
    ];

    /// Injects the fault for at least `stand`, ends it, and waits until both drivers work again.
    /// Returns the proof that it took effect.
    pub(crate) async fn inject(
        self,
        field: &mut Field<'_>,
        pair: &Pair,
        load: &Load,
        stand: Duration,
    ) -> Result<String> {
        let target = Target { pair, index: field.random.below(2) as usize };
        let from = load.recorder().now();
        let proof = match self {
            Self::KillUsedNode => target.kill_node(field, stand).await,
            Self::PauseUsedNode => target.pause_node(field, stand).await,
            Self::IsolateUsedNode => target.isolate_node(field, stand).await,
            Self::IsolateDriver => target.isolate(field.cluster.size(), stand).await,
            Self::LoseResponses => target.lose_responses(field.cluster.size(), stand).await,
            Self::PauseDriver => target.pause(load).await,
        }?;
        fault(load.recorder(), self.to_string(), from, true);
        field.cluster.healthy().await?;
        for index in 0..pair.kvs.len() {
            Target { pair, index }.progresses().await.context("after the fault")?;
        }
        Ok(format!("{self}: {proof}"))
    }
}

/// One driver of a pair.
struct Target<'a> {
    pair: &'a Pair,
    index: usize,
}

impl Target<'_> {
    async fn kill_node(&self, field: &mut Field<'_>, stand: Duration) -> Result<String> {
        let node = self.used_node(field).await?;
        field.cluster.node_mut(node).kill()?;
        sleep(stand).await;
        self.progresses().await.context("a majority of nodes is available")?;
        field.cluster.node_mut(node).start()?;
        field.cluster.answers(node).await?;
        Ok(format!("the driver continued without node {node}"))
    }

    async fn pause_node(&self, field: &mut Field<'_>, stand: Duration) -> Result<String> {
        let node = self.used_node(field).await?;
        field.cluster.node(node).pause()?;
        let increments = self.increments_in(stand).await;
        let was_paused = field.cluster.node(node).is_paused()?;
        field.cluster.node(node).resume()?;
        ensure!(was_paused, "no evidence: node {node} was not paused");
        Ok(format!("node {node} was in state T; {increments} increments meanwhile"))
    }

    async fn isolate_node(&self, field: &mut Field<'_>, stand: Duration) -> Result<String> {
        let node = self.used_node(field).await?;
        let cluster = &*field.cluster;
        let held = || -> u64 {
            (1..=cluster.size()).map(|other| cluster.links().counted(node, other).held).sum()
        };
        let before = held();
        cluster.cut_off(node, true);
        let increments = self.increments_in(stand).await;
        let held = held() - before;
        cluster.cut_off(node, false);
        ensure!(held > 0, "no evidence: no bytes of node {node} were held back");
        Ok(format!("{held} bytes of node {node} held back; {increments} increments meanwhile"))
    }

    async fn isolate(&self, nodes: usize, stand: Duration) -> Result<String> {
        let before = self.total(nodes, |count| count.held);
        self.cut(nodes, true, true);
        sleep(stand).await;
        let held = self.total(nodes, |count| count.held) - before;
        self.cut(nodes, false, false);
        ensure!(held > 0, "no evidence: no bytes of the driver were held back");
        Ok(format!("{held} bytes held back"))
    }

    async fn lose_responses(&self, nodes: usize, stand: Duration) -> Result<String> {
        let counts = || (self.total(nodes, |c| c.held), self.total(nodes, |c| c.resets));
        let (before, end) = (counts(), Instant::now() + stand.max(HOLD));
        while Instant::now() < end {
            self.cut(nodes, false, true);
            sleep(HOLD).await;
            // On a busy machine, no response may have been sent yet.
            crate::ensure_eventually!(counts().0 > before.0, "no response is held back");
            for (number, node) in self.struck(nodes) {
                self.pair.links.sever(number, node, Break::Reset);
            }
            sleep(RESET).await;
            self.cut(nodes, false, false);
            self.progresses().await.context("after a reset")?;
        }
        let (held, resets) = (counts().0 - before.0, counts().1 - before.1);
        let proof = format!("{held} bytes of responses lost, {resets} connections reset");
        ensure!(held > 0 && resets > 0, "no evidence: {proof}");
        Ok(proof)
    }

    /// Pauses the driver while it has a lock and a lease. The holders of the pair ask for its
    /// verdicts as soon as the other driver sees that both are lost.
    async fn pause(&self, load: &Load) -> Result<String> {
        let actor = |index: usize, process| {
            let kv = self.pair.kvs[index].clone();
            Actor::new(kv, load.recorder().clone(), process, load.seed(), Duration::ZERO)
        };
        let mut owner = actor(self.index, PROCESSES[0]);
        let mut rival = actor(1 - self.index, PROCESSES[1]);
        let Claims { name, token, key, lease } = self.renewed_claims(&mut owner, load).await?;
        let driver = &self.pair.kvs[self.index].driver;
        driver.signal(Signal::STOP)?;
        let taken = eventually(PROGRESS_LIMIT, async || {
            let read = rival.answer(Request::get(key.clone())).await.context("no response")?;
            ensure!(read.output == Output::Read(None), "the lease has not expired");
            lock(&mut rival, &name).await.context("the lock was not granted again")
        });
        let (taken, was_paused) = (taken.await, driver.is_paused());
        driver.signal(Signal::CONT)?;
        ensure!(was_paused?, "no evidence: the driver was not paused");
        let taken = taken?;
        // A release that overtook the questions would answer them.
        sleep(SAMPLE).await;
        owner.ask(Request::Unlock { name: name.clone(), token }).await;
        owner.ask(Request::Revoke { lease }).await;
        rival.ask(Request::Unlock { name, token: taken }).await;
        Ok(format!("the lease expired, and the lock passed from token {token} to {taken}"))
    }

    /// Returns a lock and a lease that the SDK still reports as held after more than their TTL.
    async fn renewed_claims(&self, owner: &mut Actor, load: &Load) -> Result<Claims> {
        let holders = &self.pair.holders;
        for _ in 0..ATTEMPTS_MAX {
            let number = load.recorder().unique();
            let (name, key) = (format!("paused/lock{number}"), format!("paused/key{number}"));
            let Some(token) = lock(owner, &name).await else { continue };
            let Some(lease) = leased(owner, &key).await else { continue };
            sleep(Duration::from_millis(TTL_MS) + SAMPLE).await;
            if holders.is_held(&Claim::Lock(name.clone(), token)).await
                && holders.is_held(&Claim::Lease(lease)).await
            {
                return Ok(Claims { name, token, key, lease });
            }
        }
        bail!("the SDK does not keep a lock and a lease for longer than their TTL")
    }

    /// Returns a random one of the nodes with which the driver exchanges requests or events now.
    async fn used_node(&self, field: &mut Field<'_>) -> Result<usize> {
        let nodes = 1..=field.cluster.size();
        let carried = |node| self.counted(node, |count| count.carried);
        let used = eventually(PROGRESS_LIMIT, async || {
            let before: Vec<(usize, u64)> = nodes.clone().map(|n| (n, carried(n))).collect();
            sleep(SAMPLE).await;
            let used = before.iter().filter(|(n, bytes)| carried(*n) >= bytes + USED_BYTES_MIN);
            let used: Vec<usize> = used.map(|(node, _)| *node).collect();
            ensure!(!used.is_empty(), "no evidence: the driver uses no node");
            Ok(used)
        });
        let used = used.await?;
        Ok(used[field.random.below(used.len() as u64) as usize])
    }

    /// Waits until the driver has acknowledged more increments than it can have had in flight.
    async fn progresses(&self) -> Result<()> {
        const INCREMENTS: usize = 5;
        let kv = &self.pair.kvs[self.index];
        let goal = kv.increments() + INCREMENTS;
        eventually(PROGRESS_LIMIT, async || {
            ensure!(kv.increments() >= goal, "driver {} makes no progress", self.index);
            Ok(())
        })
        .await
    }

    async fn increments_in(&self, span: Duration) -> usize {
        let before = self.pair.kvs[self.index].increments();
        sleep(span).await;
        self.pair.kvs[self.index].increments() - before
    }

    fn cut(&self, nodes: usize, requests: bool, responses: bool) {
        for (number, node) in self.struck(nodes) {
            self.pair.links.change(number, node, |rule| rule.cut = requests);
            self.pair.links.change(node, number, |rule| rule.cut = responses);
        }
    }

    /// Returns the links that a network fault affects, each as a driver and a node.
    fn struck(&self, nodes: usize) -> impl Iterator<Item = (usize, usize)> {
        let numbers = [self.number(), CONTEST_NUMBERS[self.index]];
        (1..=nodes).flat_map(move |node| numbers.map(|number| (number, node)))
    }

    /// Returns a count for both directions between the driver and `node`.
    fn counted(&self, node: usize, what: fn(Count) -> u64) -> u64 {
        let links = &self.pair.links;
        what(links.counted(self.number(), node)) + what(links.counted(node, self.number()))
    }

    fn total(&self, nodes: usize, what: fn(Count) -> u64) -> u64 {
        (1..=nodes).map(|node| self.counted(node, what)).sum()
    }

    fn number(&self) -> usize {
        NUMBERS[self.index]
    }
}

/// A lock, and a key with its lease.
struct Claims {
    name: String,
    token: u64,
    key: String,
    lease: u64,
}

/// Acquires a lock, and returns its token.
async fn lock(actor: &mut Actor, name: &str) -> Option<u64> {
    let answer = actor.answer(Request::Lock { name: name.to_owned(), ttl_ms: TTL_MS }).await?;
    let Output::Locked(token) = answer.output else { return None };
    Some(token)
}

/// Writes `key` with a lease of its own, and returns the lease.
async fn leased(actor: &mut Actor, key: &str) -> Option<u64> {
    let answer = actor.answer(Request::Grant { key: key.to_owned(), ttl_ms: TTL_MS }).await?;
    let Output::Granted { lease, .. } = answer.output else { return None };
    let (key, value) = (key.to_owned(), actor.value());
    actor.answer(Request::Put { key, value, when: None, ttl_ms: None, lease: Some(lease) }).await?;
    Some(lease)
}
