//! A simulated operator who splits ranges at random times, while clients work and faults happen.
//!
//! Besides the keyspace of the workloads, the operator splits those of other simulated clients: the
//! leader elections (`offices`), the first range whose log is replayed (`ledgers`), and keyspaces
//! that are about to be dropped (`churn`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join;
use holdfast_client::{Client, Error, KeyspaceChanges, SplitChanges};
use holdfast_env::sim::Random;
use holdfast_model::Splits;
use holdfast_model::limits::RANGE_BYTES_MIN;
use holdfast_runtime::sleep;

use super::Splitting;
use crate::history::{Recorder, Request};
use crate::kv::{ClientKv, Kv};
use crate::sim::cluster::{Cluster, Violation};
use crate::sim::load::KEYSPACE;
use crate::sim::options::Options;
use crate::sim::run::HEALING_MAX;
use crate::sim::trace::Trace;
use crate::sim::{churn, ledgers, offices};

/// The machine of the operator.
const NAME: &str = "sp";
/// Deadline of a request.
const DEADLINE: Duration = Duration::from_secs(4);
/// Longest pause between two requests, in milliseconds.
const PAUSE_MAX_MS: u64 = 2_000;
/// Pause between two attempts after the storm.
const RETRY: Duration = Duration::from_millis(200);
/// Maximum number of ranges that the operator adds to the keyspace of the workloads.
const ADDED_MAX: u32 = 6;
/// The number and the size in bytes of the values that make a range exceed the smallest range size.
const FILLING: (u32, usize) = (96, 16 << 10);
/// The process that writes them, in the history.
const FILLER: u32 = u32::MAX - 2;

/// The running operator.
pub(in crate::sim) struct Splitter {
    state: Arc<State>,
}

#[derive(Default)]
struct State {
    is_over: AtomicBool,
    /// Whether all nodes are expected to stay, so that every requested split can finish.
    is_whole: AtomicBool,
    is_done: AtomicBool,
}

struct Operator {
    client: Client,
    splitting: Splitting,
    /// The number of ranges at the start.
    ranges: u32,
    /// The other keyspaces to split.
    others: Vec<String>,
    state: Arc<State>,
    trace: Trace,
}

impl Splitter {
    /// Starts the operator, if ranges split at random in a run with these options.
    pub(in crate::sim) fn begin(
        cluster: &mut Cluster,
        seed: u64,
        options: &Options,
        recorder: &Recorder,
    ) -> Option<Self> {
        let splitting = options.splits.filter(|splitting| splitting.is_random())?;
        let others = [
            options.is_audited.then(|| ledgers::keyspace(0)),
            options.has_offices.then(|| offices::KEYSPACE.to_owned()),
            (options.has_churn && options.is_audited).then(|| churn::REUSED.to_owned()),
        ];
        let others = others.into_iter().flatten().collect();
        let (ranges, recorder, trace) = (options.ranges, recorder.clone(), cluster.trace().clone());
        let splitter = Self { state: Arc::default() };
        let state = splitter.state.clone();
        cluster.run_client(NAME, DEADLINE, move |client| async move {
            let operator = Operator { client, splitting, ranges, others, state, trace };
            let mut random = Random::new(seed ^ 0x5b_0be2);
            let filling = Random::new(random.u64());
            join(operator.split(&mut random), operator.fill(filling, &recorder)).await;
            operator.conclude().await;
            operator.state.is_done.store(true, Ordering::Relaxed);
        });
        Some(splitter)
    }

    /// Stops the operator, after which no range splits without a request. If the cluster
    /// `is_whole`, at least one split is requested; otherwise those that wait are withdrawn.
    pub(in crate::sim) fn finish(
        &self,
        cluster: &mut Cluster,
        is_whole: bool,
    ) -> Result<(), Violation> {
        self.state.is_whole.store(is_whole, Ordering::Relaxed);
        self.state.is_over.store(true, Ordering::Relaxed);
        cluster.run_until("the operator stops splitting", 2 * HEALING_MAX, |_| {
            self.state.is_done.load(Ordering::Relaxed)
        })
    }
}

impl Operator {
    fn is_over(&self) -> bool {
        self.state.is_over.load(Ordering::Relaxed)
    }

    /// Returns the number of ranges that a keyspace has, or is to get.
    fn ranges_of(&self, keyspace: &str) -> u32 {
        let map = self.client.map();
        map.keyspace(keyspace).map_or(0, |known| known.ranges.max(known.ranges_requested))
    }

    async fn alter(&self, keyspace: &str, changes: SplitChanges) -> Result<(), Error> {
        let admin = self.client.cluster().patience(DEADLINE);
        let altered =
            admin.alter_keyspace_with_splits(keyspace, KeyspaceChanges::default(), changes);
        let altered = altered.await.map(drop);
        self.trace.say(NAME, format_args!("alter {keyspace}, {changes:?}: {altered:?}"));
        altered
    }

    async fn split(&self, random: &mut Random) {
        let is_by_size = self.splitting == Splitting::BySize;
        let splits = Some(if is_by_size { Splits::Auto } else { Splits::Manual });
        let range_bytes = is_by_size.then_some(RANGE_BYTES_MIN);
        let setting = SplitChanges { splits, range_bytes, ranges: None };
        let mut is_set = false;
        while !self.is_over() {
            is_set = is_set || self.alter(KEYSPACE, setting).await.is_ok();
            sleep(Duration::from_millis(random.below(PAUSE_MAX_MS))).await;
            // An older map only makes a request fail, or do nothing.
            let _ = self.client.cluster().map().await;
            if !self.others.is_empty() && random.chance(35) {
                self.split_other(&self.others[random.below(self.others.len() as u64) as usize])
                    .await;
            } else if is_set && self.ranges_of(KEYSPACE) < self.ranges + ADDED_MAX {
                self.split_own(random).await;
            }
        }
    }

    async fn split_own(&self, random: &mut Random) {
        match self.splitting {
            Splitting::ByHand => {
                let map = self.client.map();
                let Ok(range) = map.lookup(KEYSPACE, random.u64()) else { return };
                let admin = self.client.cluster().patience(DEADLINE);
                let requested = admin.split_range(range.id, Some(range.epoch)).await;
                self.trace.say(NAME, format_args!("split {}: {requested:?}", range.id));
            }
            Splitting::ToRanges => {
                let ranges = Some(self.ranges_of(KEYSPACE) + 1 + random.below(3) as u32);
                // It may fail under faults, which the trace shows.
                let _ = self.alter(KEYSPACE, SplitChanges { ranges, ..<_>::default() }).await;
            }
            _ => {}
        }
    }

    /// Splits a range of another keyspace. A ledger can follow only one split.
    async fn split_other(&self, keyspace: &str) {
        let ranges = self.ranges_of(keyspace);
        if ranges == 1 || (ranges > 1 && keyspace == churn::REUSED) {
            let (splits, ranges) = (Some(Splits::Manual), Some(ranges + 1));
            // The keyspace may be gone.
            let _ = self.alter(keyspace, SplitChanges { splits, ranges, range_bytes: None }).await;
        }
    }

    /// Makes the first range large, with writes that are part of the history.
    async fn fill(&self, mut random: Random, recorder: &Recorder) {
        if self.splitting != Splitting::BySize {
            return;
        }
        let kv = ClientKv::new(self.client.keyspace(KEYSPACE));
        let keys = (0..u32::MAX).map(|number| format!("fill/{number}"));
        let last = u64::MAX / u64::from(self.ranges);
        let keys = keys.filter(|key| holdfast_model::position(key.as_bytes()) <= last);
        for key in keys.take(FILLING.0 as usize).take_while(|_| !self.is_over()) {
            // Random text hardly compresses.
            let value: String =
                (0..FILLING.1).map(|_| char::from(35 + random.below(56) as u8)).collect();
            let (request, call) = (Request::put(key, value), recorder.now());
            let outcome = kv.execute(&request).await;
            recorder.ended(FILLER, call, request, outcome);
        }
    }

    async fn conclude(&self) {
        let is_whole = self.state.is_whole.load(Ordering::Relaxed);
        let splits = Some(if is_whole { Splits::Manual } else { Splits::Never });
        loop {
            let is_current = self.client.cluster().map().await.is_ok();
            let is_due = is_whole && self.ranges_of(KEYSPACE) == self.ranges;
            let ranges = is_due.then_some(self.ranges + 1);
            let changes = SplitChanges { splits, ranges, range_bytes: None };
            if is_current && self.alter(KEYSPACE, changes).await.is_ok() {
                return;
            }
            sleep(RETRY).await;
        }
    }
}
