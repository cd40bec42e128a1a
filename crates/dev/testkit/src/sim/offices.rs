//! Simulated clients that compete in a leader election, and hold leases, under faults. The *office*
//! is the leadership that they compete for.
//!
//! A violation is reported if:
//! * two clients believe at the same time that they hold the office;
//! * fencing tokens do not increase;
//! * a client loses an office or lease that it renewed in time, while the cluster was available;
//! * the office cannot be won after all faults have ended.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{Either, join, select};
use holdfast_client::{Client, Error, KeyspaceOptions, Leadership};
use holdfast_env::sim::Random;
use holdfast_runtime::sleep;
use parking_lot::Mutex;

use super::cluster::{Cluster, Violation};
use super::faults::FaultKind;
use super::options::Options;
use super::trace::Trace;

/// The machines of the candidates.
const NAMES: [&str; 2] = ["o1", "o2"];
/// The keyspace of the office. It is separate because the checkers judge a keyspace in which only
/// the workload may write.
pub(super) const KEYSPACE: &str = "offices";
/// The name of the office.
const OFFICE: &str = "president";
/// Deadline of a request.
const DEADLINE: Duration = Duration::from_secs(4);
/// TTL of offices and leases.
const TTL: Duration = Duration::from_secs(3);
/// TTL in runs whose faults last for minutes while a majority serves. A client that renews in time,
/// through any node, loses nothing.
const ENDURING_TTL: Duration = Duration::from_secs(30);
/// Longest term of office, in TTLs.
const TERMS: u64 = 3;
/// Pause between two campaigns, whether won or lost, and between attempts to create the keyspace.
const PAUSE: Duration = Duration::from_millis(500);
/// Maximum number of attempts to create the keyspace.
const CREATIONS_MAX: u32 = 1_000;
/// Longest time until the office is free after all faults have ended.
const LAST_CAMPAIGN: Duration = Duration::from_secs(50);

/// Clients that hold offices and leases.
pub(super) struct Offices {
    is_over: Arc<AtomicBool>,
    ends: Arc<Mutex<Vec<Result<u32, String>>>>,
}

impl Offices {
    /// Starts the clients.
    pub(super) fn begin(
        cluster: &mut Cluster,
        seed: u64,
        options: &Options,
        trace: &Trace,
    ) -> Self {
        let offices = Self { is_over: Arc::default(), ends: Arc::default() };
        let rules = Rules {
            ttl: if options.is_enduring { ENDURING_TTL } else { TTL },
            is_served: options.is_enduring || options.faults.is_empty(),
            clocks_agree: !options
                .faults
                .iter()
                .any(|kind| matches!(kind, FaultKind::ClockRate | FaultKind::ClockFreeze)),
        };
        let incumbent = Arc::<Mutex<Incumbent>>::default();
        for (number, name) in NAMES.into_iter().enumerate() {
            let ends = offices.ends.clone();
            let random = Random::new(seed ^ 0x0ff1ce ^ (number as u64) << 32);
            let is_over = offices.is_over.clone();
            let incumbent = incumbent.clone();
            let trace = trace.clone();
            cluster.run_client(name, DEADLINE, move |client| async move {
                let client = client.keyspace(KEYSPACE);
                let mut candidate =
                    Candidate { client, name, rules, incumbent, random, is_over, trace };
                let outcome = candidate.work().await;
                ends.lock().push(outcome);
            });
        }
        offices
    }

    /// Stops the clients; each of them must first win the office once more.
    pub(super) fn finish(&self, cluster: &mut Cluster, limit: Duration) -> Result<(), Violation> {
        self.is_over.store(true, Ordering::Relaxed);
        let are_back = |_: &Cluster| self.ends.lock().len() == NAMES.len();
        cluster.run_until("offices are given back", limit, are_back)?;
        let ends: Result<Vec<u32>, String> = self.ends.lock().drain(..).collect();
        let terms: u32 = ends.map_err(Violation)?.iter().sum();
        cluster.say(format_args!("{terms} terms of office"));
        Ok(())
    }
}

/// The conditions of a run that decide what counts as a violation.
#[derive(Clone, Copy)]
struct Rules {
    ttl: Duration,
    /// Whether a majority serves throughout the run.
    is_served: bool,
    /// Whether clients and nodes measure a TTL alike.
    clocks_agree: bool,
}

/// The client that believes it holds the office, and the latest fencing token.
#[derive(Default)]
struct Incumbent {
    holder: Option<(&'static str, Arc<Leadership>)>,
    token: u64,
}

struct Candidate {
    client: Client,
    name: &'static str,
    rules: Rules,
    incumbent: Arc<Mutex<Incumbent>>,
    random: Random,
    is_over: Arc<AtomicBool>,
    trace: Trace,
}

impl Candidate {
    async fn work(&mut self) -> Result<u32, String> {
        let mut terms = 0;
        self.create_keyspace().await?;
        while !self.is_over.load(Ordering::Relaxed) {
            terms += u32::from(self.campaign(self.rules.ttl).await?);
            sleep(PAUSE).await;
        }
        match self.campaign(LAST_CAMPAIGN).await? {
            true => Ok(terms + 1),
            false => Err(format!("{} cannot take the office although all is healed", self.name)),
        }
    }

    async fn create_keyspace(&self) -> Result<(), String> {
        let options = KeyspaceOptions { ranges: 1, ..KeyspaceOptions::default() };
        for _ in 0..CREATIONS_MAX {
            match self.client.cluster().create_keyspace_with(KEYSPACE, options).await {
                Ok(_) | Err(Error::AlreadyExists(_)) => return Ok(()),
                Err(error) => self.trace.say(self.name, format_args!("no offices yet: {error}")),
            }
            sleep(PAUSE).await;
        }
        Err(format!("{} could not create the keyspace of offices", self.name))
    }

    /// Tries to win the office, then holds it for a while, together with a lease.
    async fn campaign(&mut self, patience: Duration) -> Result<bool, String> {
        let election = self.client.election(OFFICE).ttl(self.rules.ttl).patience(patience);
        let leadership = match election.campaign(self.name).await {
            Ok(leadership) => Arc::new(leadership),
            Err(error) => {
                self.trace.say(self.name, format_args!("not elected: {error}"));
                return Ok(false);
            }
        };
        self.trace.say(self.name, format_args!("elected in {}", leadership.fencing_token()));
        self.record_win(&leadership)?;
        let term_ms = self.random.below(TERMS * self.rules.ttl.as_millis() as u64);
        let term = match self.is_over.load(Ordering::Relaxed) {
            true => Duration::ZERO,
            false => Duration::from_millis(term_ms),
        };
        let (kept, left) = join(self.keep(&leadership, term), self.keep_lease(term)).await;
        self.incumbent.lock().holder.take_if(|(_, holder)| Arc::ptr_eq(holder, &leadership));
        // This is the last reference: the seat has dropped its own.
        if let Some(leadership) = Arc::into_inner(leadership) {
            let released = leadership.release().await;
            self.trace.say(self.name, format_args!("resigned: {:?}", released.err()));
        }
        kept.and(left).map(|()| true)
    }

    fn record_win(&self, leadership: &Arc<Leadership>) -> Result<(), String> {
        let mut incumbent = self.incumbent.lock();
        let token = leadership.fencing_token();
        if token <= incumbent.token {
            return Err(format!("{} was elected in {token}, after {}", self.name, incumbent.token));
        }
        if let Some((name, holder)) = &incumbent.holder
            && self.rules.clocks_agree
            && !holder.is_lost()
        {
            return Err(format!("{} was elected while {name} held the office", self.name));
        }
        *incumbent = Incumbent { holder: Some((self.name, leadership.clone())), token };
        Ok(())
    }

    /// Waits until `term` has passed or the run is over.
    async fn end_of(&self, term: Duration) {
        let mut left = term;
        while !left.is_zero() && !self.is_over.load(Ordering::Relaxed) {
            let part = left.min(PAUSE);
            sleep(part).await;
            left -= part;
        }
    }

    async fn keep(&self, leadership: &Leadership, term: Duration) -> Result<(), String> {
        if comes_before(self.end_of(term), leadership.lost()).await {
            self.trace.say(self.name, format_args!("the office is lost"));
            if self.rules.is_served {
                return Err(format!("{} lost the office while it was served", self.name));
            }
        }
        Ok(())
    }

    /// Holds a lease for `term`.
    async fn keep_lease(&self, term: Duration) -> Result<(), String> {
        let Ok(lease) = self.client.grant_lease(self.name, self.rules.ttl).await else {
            return Ok(());
        };
        let alive = lease.keep_alive();
        if comes_before(self.end_of(term), alive.lost()).await {
            self.trace.say(self.name, format_args!("a lease is lost"));
            if self.rules.is_served {
                return Err(format!("{} lost a lease while it was served", self.name));
            }
        }
        drop(alive);
        // A lease that cannot be revoked expires.
        let _ = lease.revoke().await;
        Ok(())
    }
}

/// Whether `end` completes before `over`.
async fn comes_before(over: impl Future<Output = ()>, end: impl Future<Output = ()>) -> bool {
    let over = std::pin::pin!(over);
    let end = std::pin::pin!(end);
    matches!(select(over, end).await, Either::Right(_))
}
