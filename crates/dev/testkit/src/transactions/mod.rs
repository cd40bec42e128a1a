//! Clients that run transactions across ranges, in a simulated cluster or a real one.
//!
//! They share a keyspace with the [other workloads](crate::workload), and so meet the same splits,
//! moves and backups. The writers and readers work on one [table](Table), a small set of keys, at a
//! time. They move on to the next before its history has too many unknown outcomes for the checker.
//! Other clients transfer money in a bank, or attach keys to leases of other ranges. The cluster is
//! *calm* while it has no faults.
//!
//! Owns: the logical clients (processes), their history, and the checks that a client can make by
//! itself.
//! Must never know: which faults are injected; it only knows when there are none.
//! Invariants:
//! * Every write is recorded, since no process is cancelled.
//! * A request that begins while the cluster is calm must succeed.

mod bank;
mod leases;
mod retries;
mod sdk;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_checkers::transactions::mix::{INTERVALS_VERSION, Method, Table};
use holdfast_checkers::transactions::{
    Operation, Outcome, Row, StepResult, Transaction, serializable,
};
use holdfast_client::{Client, Error, ReadLevel};
use holdfast_env::sim::Random;
use holdfast_runtime::sleep;
use parking_lot::Mutex;

use crate::history::Recorder;
use crate::restores::patiently;
use leases::Leases;

/// The prefix of every key. No other client may use it.
pub(crate) const PREFIX: &str = "x/";
/// The numbers of operations, and of unknown outcomes, after which the next table is used.
const OPERATIONS_MAX: usize = 60;
const UNKNOWN_MAX: usize = 2;
/// The deadline of requests in a calm cluster.
const CALM_DEADLINE: Duration = Duration::from_secs(10);
/// The percentage of other requests with a short deadline, and its limit in milliseconds.
const HURRIED_PERCENT: u8 = 8;
const HURRIED_MAX_MS: u64 = 300;
/// The percentage of transactions after which a follower is read.
const FOLLOWED_PERCENT: u8 = 25;
/// The pause after a request that has failed.
const FAILURE_PAUSE: Duration = Duration::from_millis(50);

/// The parameters of the workload.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The seed of every random choice.
    pub seed: u64,
    /// The longest pause of a process between two requests.
    pub pause_max: Duration,
    /// Whether reads may rely on clocks.
    pub trusts_clocks: bool,
    /// Whether a clock may stop or jump, so that a lease may expire at any time.
    pub has_erratic_clocks: bool,
    /// The cluster version, which decides whether prefixes are compared and leases cross ranges.
    pub cluster_version: u32,
}

/// The workload. Clones share its state.
#[derive(Clone)]
pub struct Transactions {
    plan: Plan,
    /// The history of the other workloads, which has the clock.
    recorder: Recorder,
    /// Locked because real clients run on several threads.
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    tables: Vec<(Table, Vec<Operation>)>,
    /// The number of views of the bank that were checked.
    totals: usize,
    leases: Leases,
    /// The first violation that a client noticed by itself.
    violation: Option<String>,
    is_calm: bool,
    is_over: bool,
}

#[derive(Clone, Copy)]
enum Role {
    Writer,
    Reader,
    Teller,
    Watcher,
    LeaseHolder,
}

impl Transactions {
    /// Returns a workload for the keyspace whose history `recorder` has. It must allow splits, or
    /// an interval would cover only one range.
    pub fn new(plan: Plan, recorder: &Recorder) -> Self {
        recorder.note_other_writers();
        Self { plan, recorder: recorder.clone(), state: Arc::default() }
    }

    /// Writes the initial keys. Must be called before any process runs, and before any backup.
    pub async fn open(&self, client: &Client) {
        let anchored = if self.has_leases() { self.put_anchors(client).await } else { Ok(()) };
        if let Err(why) = anchored.and(self.open_bank(client).await) {
            self.report(why);
        }
    }

    /// Runs all processes until [`Self::stop`], spread over `clients`.
    pub async fn run(&self, clients: &[Client]) {
        use Role::{LeaseHolder, Reader, Teller, Watcher, Writer};
        let mut roles = vec![Writer, Writer, Writer, Reader, Reader, Teller, Watcher];
        if self.has_leases() {
            roles.extend([LeaseHolder; 2]);
        }
        let mut seeds = Random::new(self.plan.seed ^ self.state.lock().tables.len() as u64);
        let processes = roles.into_iter().zip(clients.iter().cycle());
        join_all(processes.map(|(role, client)| self.work(role, client, seeds.u64()))).await;
    }

    /// Prepares another run. If the cluster `is_calm`, every request of it must succeed.
    pub fn resume(&self, is_calm: bool) {
        let mut state = self.state.lock();
        (state.is_over, state.is_calm) = (false, is_calm);
    }

    /// Lets every process finish after its current request.
    pub fn stop(&self) {
        self.state.lock().is_over = true;
    }

    /// Reads all keys of a healthy cluster, so that the checkers notice lost writes, and keys that
    /// have outlived their leases.
    pub async fn conclude(&self, client: &Client) {
        if self.has_leases()
            && let Err(why) = self.conclude_leases(client).await
        {
            self.report(why);
        }
        let call = self.recorder.now();
        let scan = async || client.scan(PREFIX).snapshot().collect().await;
        match patiently("the last snapshot", scan).await {
            Ok(entries) => self.note_snapshot((call, self.recorder.now()), &sdk::rows(&entries)),
            Err(why) => self.report(why),
        }
    }

    /// Judges the history while no process runs. Returns the numbers of facts by checker.
    ///
    /// # Errors
    /// The first violation, or the lack of evidence.
    pub fn judge(&self) -> Result<Vec<(&'static str, usize)>, String> {
        let state = self.state.lock();
        if let Some(violation) = &state.violation {
            return Err(format!("transactions: {violation}"));
        }
        let verdicts = state.tables.iter().map(|(_, history)| serializable::judge(history));
        let mut facts = match verdicts.sum::<Result<usize, _>>() {
            Err(finding) => return Err(format!("serializable: {finding}")),
            Ok(0) => return Err("no evidence: no transaction has a response".into()),
            Ok(facts) => vec![("serializable", facts), ("totals", state.totals)],
        };
        if self.has_leases() {
            let verdict = state.leases.judge(self.plan.has_erratic_clocks);
            facts.push(("leases", verdict.map_err(|finding| format!("leases: {finding}"))?));
        }
        Ok(facts)
    }

    /// Returns the first history that each checker rejects, one operation per line.
    pub fn rejected(&self) -> Vec<String> {
        let state = self.state.lock();
        let mut histories = state.tables.iter().map(|(_, history)| history);
        let rejected = histories.find(|history| serializable::judge(history).is_err());
        let of_table = rejected.into_iter().flatten().map(|operation| format!("{operation:?}"));
        let of_leases = state.leases.rejected(self.plan.has_erratic_clocks).iter();
        of_table.chain(of_leases.map(|operation| format!("{operation:?}"))).collect()
    }

    fn has_leases(&self) -> bool {
        self.plan.cluster_version >= INTERVALS_VERSION
    }

    /// Adds a snapshot scan of all keys to the history.
    fn note_snapshot(&self, (call, back): (u64, u64), rows: &[Row]) {
        self.check_total(rows);
        for (table, history) in &mut self.state.lock().tables {
            let (start, end) = table.bounds();
            let rows = rows.iter().filter(|row| (&start..&end).contains(&&row.key));
            let outcome =
                Outcome::Done(true, vec![StepResult::Rows(rows.cloned().collect(), false)]);
            history.push(Operation { call, back, transaction: table.snapshot(), outcome });
        }
    }

    /// Notes a violation.
    pub(crate) fn report(&self, violation: String) {
        self.state.lock().violation.get_or_insert(violation);
    }

    async fn work(&self, role: Role, client: &Client, seed: u64) {
        let random = &mut Random::new(seed);
        while self.pause(random).await {
            let client = &self.with_deadline(client, random);
            let result = match role {
                Role::Writer => self.write(client, random).await,
                Role::Reader => self.read(client, random).await,
                Role::Teller => self.use_bank(client, random).await,
                Role::Watcher => self.watch_bank(client).await,
                Role::LeaseHolder => self.use_leases(client, random).await,
            };
            let Err(error) = result else { continue };
            let is_wrong = match error {
                Error::NotANumber(_) | Error::LeaseNotFound(_) => continue,
                Error::Invalid(_) | Error::Malformed(_) | Error::Unimplemented(_) => true,
                _ => self.state.lock().is_calm,
            };
            if is_wrong {
                self.report(format!("a request fails without a fault to explain it: {error}"));
            }
            sleep(FAILURE_PAUSE).await;
        }
    }

    /// Pauses between two requests. Returns false once the processes are to stop.
    async fn pause(&self, random: &mut Random) -> bool {
        sleep(self.plan.pause_max * random.below(100) as u32 / 100).await;
        !self.state.lock().is_over
    }

    fn with_deadline(&self, client: &Client, random: &mut Random) -> Client {
        let deadline = if self.state.lock().is_calm {
            CALM_DEADLINE
        } else if random.chance(HURRIED_PERCENT) {
            Duration::from_millis(1 + random.below(HURRIED_MAX_MS))
        } else {
            return client.clone();
        };
        client.with_deadline(deadline).expect("this deadline is valid")
    }

    async fn write(&self, client: &Client, random: &mut Random) -> Result<(), Error> {
        let (number, table) = self.draw(Table::clone);
        let (method, transaction) = match table.scan(random) {
            None => table.write(random),
            Some((prefix, method, scan)) => {
                let scanned = self.send(client, number, method, &scan).await?;
                (Method::Txn, table.depending_on(prefix, rows_of(scanned), random))
            }
        };
        let outcome = self.send(client, number, method, &transaction).await?;
        if let Outcome::Done(holds, results) = outcome
            && let Some(StepResult::Written(revision) | StepResult::Sum(_, revision)) =
                results.last()
            && let Some(key) = transaction.branch(holds).last().and_then(|step| step.key())
            && self.plan.trusts_clocks
            && random.chance(FOLLOWED_PERCENT)
        {
            self.read_follower(client, key, *revision).await;
        }
        Ok(())
    }

    /// Reads twice in a row, so that both reads may fall between two steps of one transaction.
    async fn read(&self, client: &Client, random: &mut Random) -> Result<(), Error> {
        for _ in 0..2 {
            let (table, (method, transaction)) = self.draw(|table| table.read(random));
            let is_excluded = method == Method::LeaseRead && !self.plan.trusts_clocks;
            let method = if is_excluded { Method::Single } else { method };
            self.send(client, table, method, &transaction).await?;
        }
        Ok(())
    }

    /// Checks that a follower has a write that was just acknowledged, or admits to be that stale.
    async fn read_follower(&self, client: &Client, key: &str, revision: u64) {
        sleep(self.plan.pause_max).await;
        let Ok(read) = client.get(key.to_owned()).level(ReadLevel::Follower).send().await else {
            return;
        };
        // A bound in whole milliseconds may have been rounded down by almost one.
        let fresh = self.plan.pause_max.saturating_sub(Duration::from_millis(1));
        let is_fresh = read.staleness.is_some_and(|it| !it.clock_based && it.bound < fresh);
        if is_fresh && read.origin.point.revision.0 < revision {
            self.report(format!("a follower read lacks revision {revision} of {key}: {read:?}"));
        }
    }

    /// Draws a request on the current table, and returns it with the number of that table.
    fn draw<T>(&self, request: impl FnOnce(&Table) -> T) -> (usize, T) {
        let tables = &mut self.state.lock().tables;
        let is_full = |(_, history): &(Table, Vec<Operation>)| {
            let unknown = history.iter().filter(|one| matches!(one.outcome, Outcome::Unknown(_)));
            history.len() >= OPERATIONS_MAX || unknown.count() >= UNKNOWN_MAX
        };
        if tables.last().is_none_or(is_full) {
            let random = &mut Random::new(self.plan.seed.rotate_left(32) ^ tables.len() as u64);
            let prefix = format!("{PREFIX}{}/", tables.len());
            tables.push((Table::draw(prefix, self.plan.cluster_version, random), Vec::new()));
        }
        let number = tables.len() - 1;
        (number, request(&tables[number].0))
    }

    /// Sends a request, and records it.
    async fn send(
        &self,
        client: &Client,
        table: usize,
        method: Method,
        transaction: &Transaction,
    ) -> Result<Outcome, Error> {
        let call = self.recorder.now();
        let result = sdk::send(client, method, transaction).await;
        let outcome = result.clone().unwrap_or_else(|error| match error {
            Error::NotANumber(_) => Outcome::NotANumber,
            Error::Unknown(why) => Outcome::Unknown(why),
            error => Outcome::Failed(error.to_string()),
        });
        self.record(table, call, transaction.clone(), outcome);
        result
    }

    fn record(&self, table: usize, call: u64, transaction: Transaction, outcome: Outcome) {
        let operation = Operation { call, back: self.recorder.now(), transaction, outcome };
        self.state.lock().tables[table].1.push(operation);
    }
}

/// Returns the keys that the last step of a transaction has read.
fn rows_of(outcome: Outcome) -> Vec<Row> {
    let Outcome::Done(_, mut results) = outcome else { return Vec::new() };
    if let Some(StepResult::Rows(rows, _)) = results.pop() { rows } else { Vec::new() }
}
