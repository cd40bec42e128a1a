//! One behaviour of one SDK while it is checked: its drivers, its keys, and its place in the scene.

use std::cell::RefCell;
use std::fmt;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use holdfast_client::{Client, Entry};
use tokio::sync::{OnceCell, Semaphore, watch};
use tokio::time::sleep;

use super::list::Check;
use super::program::Program;
use super::scene::{Phase, Stage};
use crate::cluster::Cluster;
use crate::sdk::grant::Grant;
use crate::sdk::kv::Ranges;
use crate::sdk::{Language, Sdk};
use crate::wait::PATIENCE;

/// Maximum number of drivers that start at once, which takes the CPU from those that run.
const STARTS_MAX: usize = 2;
/// Bounds of the pause between two attempts of [`soon`].
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// Latency of a write from which an SDK may miss a renewal, or give up cleaning up.
const STALL: Duration = Duration::from_secs(1);

/// The error of a claim about timers. A stall of the machine causes it once, but a defect in every
/// round, so the case runs again.
#[derive(Debug)]
pub(super) struct Late(pub &'static str);

impl fmt::Display for Late {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

impl std::error::Error for Late {}

/// Calls `look` until it succeeds, for at most [`PATIENCE`], which is far below every long TTL.
pub(super) async fn soon<T>(mut look: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let began = Instant::now();
    loop {
        match look().await {
            Err(_) if began.elapsed() < PATIENCE => {}
            result => return result.with_context(|| format!("still after {PATIENCE:?}")),
        }
        sleep((began.elapsed() / 10).clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }
}

/// One pass through the phases of a scene.
pub(super) struct Round<'a> {
    stage: &'a Stage,
    sdks: &'a [Sdk],
    number: usize,
    /// The driver that the cases share, for each SDK.
    shared: Vec<OnceCell<Rc<Program>>>,
    starts: Semaphore,
    phase: watch::Sender<Option<Phase>>,
}

/// The phase that a case waits for. The channel closes when the case has finished.
pub(super) type Arrival = watch::Receiver<Option<Phase>>;

impl<'a> Round<'a> {
    pub fn new(stage: &'a Stage, sdks: &'a [Sdk], number: usize) -> Self {
        let shared = sdks.iter().map(|_| OnceCell::new()).collect();
        let (starts, phase) = (Semaphore::new(STARTS_MAX), watch::Sender::new(None));
        Self { stage, sdks, number, shared, starts, phase }
    }

    /// Enters each phase once every case waits for it or a later one, or has finished.
    pub async fn direct(&self, cluster: &mut Cluster, mut arrivals: Vec<Arrival>) -> Result<()> {
        let mut result = Ok(());
        for phase in [Phase::Before, Phase::During, Phase::After] {
            for arrival in &mut arrivals {
                let _ = arrival.wait_for(|awaited| *awaited >= Some(phase)).await;
            }
            // After an error the cases must still finish.
            let entered = self.stage.enter(phase, cluster).await;
            result = result.and(entered.with_context(|| format!("phase {phase:?}")));
            self.phase.send_replace(Some(phase));
        }
        result
    }

    async fn start(&self, sdk: usize, keyspace: &str) -> Result<Rc<Program>> {
        let _turn = self.starts.acquire().await?;
        Ok(Rc::new(Program::start(&self.sdks[sdk], self.stage, keyspace).await?))
    }
}

/// One behaviour of one SDK.
pub(super) struct Case<'a> {
    round: &'a Round<'a>,
    sdk: usize,
    /// A word that no other case has.
    pub id: String,
    awaited: watch::Sender<Option<Phase>>,
    /// The drivers that it has used.
    programs: RefCell<Vec<Rc<Program>>>,
}

impl<'a> Case<'a> {
    pub fn new(round: &'a Round<'a>, sdk: usize, index: usize) -> (Self, Arrival) {
        let id = format!("{}-{}-{index}", round.sdks[sdk].language, round.number);
        let (awaited, arrival) = watch::channel(None);
        (Self { round, sdk, id, awaited, programs: RefCell::default() }, arrival)
    }

    /// Runs `check`. An error ends with the logs of the drivers.
    pub async fn run(self, check: Check) -> Result<()> {
        let result = check(&self).await;
        let programs = self.programs.take();
        let problems: Vec<String> = programs.iter().flat_map(|it| it.problems()).collect();
        let logs: String = programs.iter().map(|program| program.driver.log_tail()).collect();
        match result {
            Ok(()) if problems.is_empty() => Ok(()),
            Err(error) if problems.is_empty() && error.is::<Late>() => Err(error),
            Ok(()) => Err(anyhow!("problems of the drivers: {problems:?}{logs}")),
            Err(error) => Err(anyhow!("{error:#}; problems of the drivers: {problems:?}{logs}")),
        }
    }

    pub fn stage(&self) -> &Stage {
        self.round.stage
    }

    pub fn language(&self) -> Language {
        self.round.sdks[self.sdk].language
    }

    /// Returns a client that goes through no driver.
    pub fn client(&self) -> &Client {
        &self.stage().client
    }

    /// Waits until all other cases are ready for `phase` too, and the cluster has entered it.
    pub async fn reach(&self, phase: Phase) {
        self.awaited.send_replace(Some(phase));
        let _ = self.round.phase.subscribe().wait_for(|entered| *entered >= Some(phase)).await;
    }

    /// Runs `work`. Its failure is [`Late`] only if the cluster has stalled meanwhile, because
    /// more rounds would hide an intermittent defect.
    pub async fn unless_stalled(&self, work: impl Future<Output = Result<()>>) -> Result<()> {
        let mut latency_max = Duration::ZERO;
        let probe = async {
            loop {
                let began = Instant::now();
                // A failure takes long too.
                let _ = self.client().put(self.key("probe"), "").await;
                sleep(PAUSE_MAX).await;
                latency_max = latency_max.max(began.elapsed() - PAUSE_MAX);
            }
        };
        let result = tokio::select! { result = work => result, () = probe => Ok(()) };
        if latency_max < STALL { result } else { result.context(Late("the cluster has stalled")) }
    }

    /// Returns the driver that the cases of this SDK share.
    pub async fn shared(&self) -> Result<Rc<Program>> {
        self.shared_of(self.sdk).await
    }

    /// Returns the shared drivers of all SDKs, beginning with this one.
    pub async fn all(&self) -> Result<Vec<Rc<Program>>> {
        let count = self.round.sdks.len();
        let mut all = Vec::new();
        for offset in 0..count {
            all.push(self.shared_of((self.sdk + offset) % count).await?);
        }
        Ok(all)
    }

    async fn shared_of(&self, sdk: usize) -> Result<Rc<Program>> {
        let shared = self.round.shared[sdk].get_or_try_init(|| self.round.start(sdk, "default"));
        let program = shared.await?.clone();
        self.programs.borrow_mut().push(program.clone());
        Ok(program)
    }

    /// Starts a driver for this case alone.
    pub async fn own(&self) -> Result<Rc<Program>> {
        self.own_in("default").await
    }

    pub async fn own_in(&self, keyspace: &str) -> Result<Rc<Program>> {
        let program = self.round.start(self.sdk, keyspace).await?;
        self.programs.borrow_mut().push(program.clone());
        Ok(program)
    }

    /// Returns a key or name that only this case uses. All of them are in one range.
    pub fn key(&self, suffix: impl fmt::Display) -> String {
        format!("{{{}}}/{suffix}", self.id)
    }

    /// Returns the name for a kind of grant.
    pub fn name(&self, grant: Grant) -> String {
        self.key(format!("{grant:?}"))
    }

    /// Like [`Case::key`], for a key in another range. It begins with [`Case::id`] and a slash.
    pub fn far_key(&self, suffix: impl fmt::Display) -> String {
        let ranges = Ranges(self.client().clone());
        let mut keys = (0..).map(|number| format!("{}/{suffix}/{number}", self.id));
        keys.find(|key| !ranges.are_together(key, &self.key(""))).expect("there are several ranges")
    }

    /// Reads `key` without a driver.
    pub async fn entry(&self, key: &str) -> Result<Option<Entry>> {
        Ok(self.client().get(key.to_owned()).await?)
    }

    /// Like [`Case::entry`], for the value alone. It is empty if the key does not exist.
    pub async fn value(&self, key: &str) -> Result<String> {
        Ok(String::from_utf8(self.entry(key).await?.unwrap_or_default().value.to_vec())?)
    }

    /// Waits until `count` clients hold or wait for the [`Case::name`] of `grant`.
    pub async fn parties_become(&self, grant: Grant, count: usize) -> Result<()> {
        soon(async || {
            let found = grant.parties(self.client(), &self.name(grant)).await?;
            anyhow::ensure!(found == count, "{grant:?}: {found} hold or wait, not {count}");
            Ok(())
        })
        .await
    }
}
