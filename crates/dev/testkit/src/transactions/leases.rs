//! Clients that attach keys without a `{tag}` to leases, so that most are in other ranges.
//!
//! They work on one *group* of keys and leases at a time. They overwrite its keys, move them
//! between its leases, and revoke these or let them expire. [`leases`] judges each group.
//!
//! The *anchors* are keys of a lease that never ends. Every backup must restore them, and the
//! restored lease must still delete them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use holdfast_checkers::check::Verdict;
use holdfast_checkers::leases::{self, Action, Conditions, Content, LATE_MAX, Operation, Outcome};
use holdfast_client::{Client, Entry, Error, LeaseId};
use holdfast_env::sim::Random;
use holdfast_model::limits::{TTL_MAX, TTL_MIN};
use holdfast_runtime::sleep;

use super::Transactions;
use crate::restores::patiently;

/// The prefixes of the groups and of the anchors, below that of the workload.
const GROUPS: &str = "x/leased/";
const ANCHORS: &str = "x/anchors/";
/// The number of anchors, and of the keys of a group that are written often.
const KEYS: u64 = 4;
/// The number of keys that are attached at once, so that their lease drops its stale attachments.
const CROWD: u64 = 64;
/// The numbers of operations, and of unknown outcomes, after which the next group is used.
const OPERATIONS_MAX: usize = 40;
const UNKNOWN_MAX: usize = 3;
/// The number of most recent leases of a group that requests refer to.
const RECENT: usize = 2;
/// The longest TTL of a lease that is left to expire.
const SHORT_TTL_MAX: Duration = TTL_MIN.saturating_mul(2);
/// The number of concurrent revocations at the end, and the pause between the reads after them.
const REVOCATIONS_IN_FLIGHT: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(400);

/// The state of these clients.
#[derive(Default)]
pub(super) struct Leases {
    /// The history of each group.
    groups: Vec<Vec<Operation>>,
    /// The number of values so far.
    values: u64,
    /// The time at which the conclusion began.
    healthy_from: Option<u64>,
}

/// A lease, with its TTL if it is left to expire.
type Granted = (u64, Option<Duration>);

impl Leases {
    pub(super) fn judge(&self, has_erratic_clocks: bool) -> Verdict {
        self.verdicts(has_erratic_clocks).map(|(verdict, _)| verdict).sum()
    }

    /// Returns the history of the first group that the checker rejects.
    pub(super) fn rejected(&self, has_erratic_clocks: bool) -> &[Operation] {
        let mut verdicts = self.verdicts(has_erratic_clocks);
        verdicts.find(|(verdict, _)| verdict.is_err()).map_or(&[], |(_, history)| history)
    }

    fn verdicts(&self, has_erratic_clocks: bool) -> impl Iterator<Item = (Verdict, &[Operation])> {
        let conditions = Conditions { has_erratic_clocks, healthy_from: self.healthy_from };
        self.groups.iter().map(move |history| (leases::judge(history, conditions), &history[..]))
    }

    /// Returns the current group, its recent leases, and an unused value.
    fn next(&mut self) -> (usize, Vec<Granted>, u64) {
        let is_full = |history: &Vec<Operation>| {
            let unknown = history.iter().filter(|one| one.outcome == Outcome::Unknown);
            history.len() >= OPERATIONS_MAX || unknown.count() >= UNKNOWN_MAX
        };
        if self.groups.last().is_none_or(is_full) {
            self.groups.push(Vec::new());
        }
        self.values += 1;
        let group = self.groups.len() - 1;
        let mut recent = remaining(&self.groups[group]);
        recent.drain(..recent.len().saturating_sub(RECENT));
        (group, recent, self.values)
    }
}

/// Returns the leases of a history that no response has shown to be gone, oldest first.
fn remaining(history: &[Operation]) -> Vec<Granted> {
    let mut all = Vec::new();
    for operation in history {
        match operation.action {
            Action::Extend { lease, ttl } if operation.outcome == Outcome::Done => {
                all.extend(Some((lease, ttl)).filter(|granted| !all.contains(granted)));
            }
            _ => {}
        }
    }
    let ends =
        |it: &&Operation| it.is_completed_revocation() || it.outcome == Outcome::LeaseNotFound;
    let ended = BTreeSet::from_iter(history.iter().filter(ends).map(|it| it.action.lease()));
    all.retain(|(lease, _)| !ended.contains(lease));
    all
}

fn prefix(group: usize) -> String {
    format!("{GROUPS}{group}/")
}

impl Transactions {
    /// Puts the anchors.
    pub(super) async fn put_anchors(&self, client: &Client) -> Result<(), String> {
        let grant = async || client.grant_lease(ANCHORS, TTL_MAX).await;
        let lease = patiently("the lease of the anchors", grant).await?.id();
        let anchor =
            |number| put(format!("{ANCHORS}{number}"), Content { value: 0, lease: lease.0 });
        let txn = (0..KEYS).map(anchor).fold(client.txn(), |txn, put| txn.then(put));
        patiently("the anchors", async || txn.clone().send().await).await.map(drop)
    }

    /// Sends one random request on the current group.
    pub(super) async fn use_leases(
        &self,
        client: &Client,
        random: &mut Random,
    ) -> Result<(), Error> {
        let (group, recent, value) = self.state.lock().leases.next();
        let choice = if recent.len() < RECENT && random.chance(50) { 0 } else { random.below(40) };
        if recent.is_empty() || choice == 0 {
            return self.grant(client, group, value, random).await;
        }
        let (lease, ttl) = recent[random.below(recent.len() as u64) as usize];
        let first = random.below(KEYS);
        let keys = |numbers: &[u64]| {
            Vec::from_iter(numbers.iter().map(|n| format!("{}{n}", prefix(group))))
        };
        let attached = Some(Content { value, lease });
        let action = match choice {
            1..5 => Action::Revoke(lease),
            5..8 => Action::Extend { lease, ttl },
            8 if random.chance(50) => {
                Action::Write(keys(&Vec::from_iter(KEYS..KEYS + CROWD)), attached)
            }
            8..19 => Action::Write(keys(&[first]), attached),
            19..24 => Action::Write(keys(&[first, (first + 1) % KEYS]), attached),
            24..29 => Action::Write(keys(&[first]), Some(Content { value, lease: 0 })),
            29 => Action::Write(keys(&[first]), None),
            _ => return self.read_group(client, group).await,
        };
        let is_revocation = matches!(action, Action::Revoke(_));
        self.perform(client, group, action).await?;
        if is_revocation { self.read_group(client, group).await } else { Ok(()) }
    }

    /// Revokes the leases that do not expire, and waits until the keys of all others are gone.
    pub(super) async fn conclude_leases(&self, client: &Client) -> Result<(), String> {
        let mut lasting = Vec::new();
        for (group, history) in self.state.lock().leases.groups.iter().enumerate() {
            let leases = remaining(history).into_iter().filter(|(_, ttl)| ttl.is_none());
            lasting.extend(leases.map(|(lease, _)| (group, lease)));
        }
        let revoke = async |(group, lease)| {
            let once =
                async || unless_gone(self.perform(client, group, Action::Revoke(lease)).await);
            patiently("the last revocations", once).await
        };
        let revoked = stream::iter(lasting).map(revoke).buffer_unordered(REVOCATIONS_IN_FLIGHT);
        revoked.collect::<Vec<_>>().await.into_iter().collect::<Result<(), _>>()?;
        let healthy_from = self.recorder.now();
        self.state.lock().leases.healthy_from = Some(healthy_from);
        loop {
            let call = self.recorder.now();
            let scan = async || client.scan(GROUPS).collect().await;
            let entries = patiently("the last scan of leased keys", scan).await?;
            let is_overdue = Duration::from_nanos(call - healthy_from) > SHORT_TTL_MAX + LATE_MAX;
            if is_overdue || entries.iter().all(|entry| entry.lease.is_none()) {
                let groups = self.state.lock().leases.groups.len();
                (0..groups).for_each(|group| self.note_read(group, call, &entries));
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Checks a keyspace that was just restored from a backup of the workload: it has the anchors,
    /// and its leases delete their keys.
    pub(crate) async fn check_restored_leases(&self, client: &Client) -> Result<(), String> {
        if !self.has_leases() {
            return Ok(());
        }
        let scan = async |prefix| {
            patiently("a scan of restored keys", async || client.scan(prefix).collect().await).await
        };
        let anchors = scan(ANCHORS).await?;
        if anchors.len() as u64 != KEYS {
            return Err(format!("the restore has dropped keys of a live lease: {anchors:?}"));
        }
        let entries = anchors.into_iter().chain(scan(GROUPS).await?);
        let leases = BTreeSet::from_iter(entries.filter_map(|entry| entry.lease));
        let revoke = async |lease| {
            let once = async || unless_gone(client.lease(lease).revoke().await.map(drop));
            patiently("revoking a restored lease", once).await
        };
        let revoked = stream::iter(leases).map(revoke).buffer_unordered(REVOCATIONS_IN_FLIGHT);
        revoked.collect::<Vec<_>>().await.into_iter().collect::<Result<(), _>>()?;
        // A key that the repair has not attached yet is deleted only by that repair.
        let are_gone = async || {
            let mut entries = scan(ANCHORS).await?.into_iter().chain(scan(GROUPS).await?);
            entries.find(|entry| entry.lease.is_some()).map_or(Ok(()), |it| Err(format!("{it:?}")))
        };
        patiently("a restored key outlives its lease", are_gone).await
    }

    async fn grant(
        &self,
        client: &Client,
        group: usize,
        number: u64,
        random: &mut Random,
    ) -> Result<(), Error> {
        let ttl = [None, None, Some(TTL_MIN), Some(SHORT_TTL_MAX)][random.below(4) as usize];
        let call = self.recorder.now();
        let lease = client.grant_lease(format!("{GROUPS}{number}"), ttl.unwrap_or(TTL_MAX)).await?;
        self.note(group, call, Action::Extend { lease: lease.id().0, ttl }, Outcome::Done);
        Ok(())
    }

    /// Sends a renewal, a revocation or a write, and records it.
    async fn perform(&self, client: &Client, group: usize, action: Action) -> Result<(), Error> {
        let (call, lease) = (self.recorder.now(), client.lease(LeaseId(action.lease())));
        let result = match &action {
            Action::Extend { .. } => lease.renew().await.map(drop),
            Action::Revoke(_) => lease.revoke().await.map(drop),
            Action::Write(keys, content) => write(client, keys, *content).await,
            Action::Read(_) => unreachable!("`read_group` sends reads"),
        };
        let outcome = match &result {
            Ok(()) => Outcome::Done,
            Err(Error::LeaseNotFound(_)) => Outcome::LeaseNotFound,
            Err(Error::Unknown(_)) => Outcome::Unknown,
            Err(_) => Outcome::Failed,
        };
        self.note(group, call, action, outcome);
        result
    }

    async fn read_group(&self, client: &Client, group: usize) -> Result<(), Error> {
        let call = self.recorder.now();
        let entries = client.scan(prefix(group)).collect().await?;
        self.note_read(group, call, &entries);
        Ok(())
    }

    fn note_read(&self, group: usize, call: u64, entries: &[Entry]) {
        let prefix = prefix(group);
        let own = entries.iter().filter(|entry| entry.key.starts_with(prefix.as_bytes()));
        let content = |entry: &Entry| {
            let value = String::from_utf8_lossy(&entry.value).parse().unwrap_or(0);
            let key = String::from_utf8_lossy(&entry.key).into_owned();
            (key, Content { value, lease: entry.lease.map_or(0, |lease| lease.0) })
        };
        self.note(group, call, Action::Read(BTreeMap::from_iter(own.map(content))), Outcome::Done);
    }

    fn note(&self, group: usize, call: u64, action: Action, outcome: Outcome) {
        let operation = Operation { call, back: self.recorder.now(), action, outcome };
        self.state.lock().leases.groups[group].push(operation);
    }
}

/// Writes several keys in a transaction. Every third put of one key is the item of a batch.
async fn write(client: &Client, keys: &[String], content: Option<Content>) -> Result<(), Error> {
    let key = keys[0].clone();
    let Some(content) = content else { return client.delete(key).send().await.map(drop) };
    if keys.len() > 1 {
        let puts = keys.iter().map(|key| put(key.clone(), content));
        puts.fold(client.txn(), |txn, put| txn.then(put)).send().await.map(drop)
    } else if content.value.is_multiple_of(3) {
        client.batch().push(put(key, content)).send().await?.remove(0).map(drop)
    } else {
        client.put(key, content.value.to_string()).lease(LeaseId(content.lease)).await.map(drop)
    }
}

fn put(key: String, Content { value, lease }: Content) -> holdfast_client::Operation {
    holdfast_client::Operation::put(key, value.to_string()).lease(LeaseId(lease))
}

/// Accepts a revocation that has not found its lease.
fn unless_gone(revoked: Result<(), Error>) -> Result<(), Error> {
    if matches!(revoked, Err(Error::LeaseNotFound(_))) { Ok(()) } else { revoked }
}
