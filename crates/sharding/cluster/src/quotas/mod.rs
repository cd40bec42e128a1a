//! Quotas of keyspaces: measures each keyspace, and rejects writes that add data ("growth") once
//! its quota is used up.
//!
//! The size of a keyspace is that of the live data of its ranges, so a deletion frees quota at
//! once. This node always knows the size of the ranges of which it has a voter. The leaders of the
//! other ranges send their sizes with the messages by which nodes compare their clocks, every few
//! seconds. Until a scan (`count.rs`) has measured a replica's live data, the size of its files is
//! used. `sizes.rs` adds the sizes up.
//!
//! A range is one shard of a keyspace, and its *live data* is its current keys and values.
//!
//! A second quota limits the *retained data*, which adds the history and the leases. `history.rs`
//! shortens an automatic history to stay below it. `disk.rs` limits the retained data of any
//! keyspace with a quota once disk space is low.
//!
//! A *round* is one pass of the control loop that measures the keyspaces.

mod count;
mod disk;
mod history;
mod marks;
mod sizes;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use holdfast_env::lock::Mutex;
use holdfast_gateway::api::Usage;
use holdfast_model::{
    ClusterMap, History, KeyspaceDescriptor, KeyspaceId, KeyspaceLimits, NodeId, RangeId,
};
use holdfast_runtime::Deadline;

use self::disk::{DiskForecast, Occupant};
use self::sizes::{LocalSize, SizeSources, SpanSizes};
use crate::shared::Context;
use crate::shared::voters::voters_of;

pub(crate) use count::LiveDataCounter;

/// Shortest time between two updates of the accounts, which sum up the tables of all replicas.
const ACCOUNTS_INTERVAL: Duration = Duration::from_secs(1);

/// A keyspace with limits, as metrics describe it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LimitedKeyspace {
    pub name: String,
    /// Its limits besides the quota of bytes.
    pub limits: KeyspaceLimits,
    /// The use of its quotas, as far as this node knows.
    pub usage: Usage,
}

/// Usage of the keyspaces with a quota.
type Usages = BTreeMap<KeyspaceId, Usage>;

/// The effect of low disk space on a keyspace above its quota. Each includes the previous ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Pressure {
    /// Its replicas on this node remove dead data soon, which clients do not notice.
    ReclaimsSpace,
    ShortensHistory,
    RejectsWrites,
}

/// The usage of keyspaces, and the refusal of writes that add data.
pub struct Quotas {
    context: Arc<Context>,
    /// Usage of the keyspaces with a quota.
    usages: ArcSwap<Usages>,
    /// The sizes of the last measurement.
    sizes: ArcSwap<BTreeMap<KeyspaceId, SpanSizes>>,
    /// Held while keyspaces are measured and the ranges are told to reject or accept writes.
    measuring: Mutex<()>,
    /// The keyspaces that have to yield disk space.
    over_quota: ArcSwap<BTreeMap<KeyspaceId, Pressure>>,
    /// Locked only by rounds, which share this service with requests.
    round_state: Mutex<RoundState>,
}

/// The state that is kept from one round to the next.
#[derive(Default)]
struct RoundState {
    forecast: DiskForecast,
    /// The time at which the accounts are updated next.
    accounts_due: Option<Deadline>,
    /// For each keyspace, the time until which a shortened history is not logged again.
    logged_until: BTreeMap<KeyspaceId, Deadline>,
}

impl Quotas {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self {
            context: context.clone(),
            usages: ArcSwap::default(),
            sizes: ArcSwap::default(),
            measuring: Mutex::default(),
            over_quota: ArcSwap::default(),
            round_state: Mutex::default(),
        }
    }

    /// Returns the usage of a keyspace with a quota, as far as this node knows.
    pub fn usage(&self, keyspace: KeyspaceId) -> Option<Usage> {
        self.usages.load().get(&keyspace).copied()
    }

    /// Returns the keyspaces with limits.
    pub fn limited_keyspaces(&self) -> Vec<LimitedKeyspace> {
        let map = self.context.map.load();
        let usages = self.usages.load();
        let limited = |keyspace: &KeyspaceDescriptor| LimitedKeyspace {
            name: keyspace.name.clone(),
            limits: keyspace.limits,
            usage: usages.get(&keyspace.id).copied().unwrap_or_default(),
        };
        let has_limits = |one: &&KeyspaceDescriptor| map.has_quota(one) || one.limits.has_rate();
        map.keyspaces.values().filter(has_limits).map(limited).collect()
    }

    /// Whether `range`, which has just rejected a write because of a quota, accepts it now. Enough
    /// may have been deleted since the last round.
    pub fn accepts_writes_again(&self, range: RangeId) -> bool {
        let map = self.context.map.load();
        let Some(keyspace) = map.keyspace_of_range(range) else { return false };
        // The last measurement may decide this without a new one.
        if let Some(has_room) = is_known_writable(self.usage(keyspace.id)) {
            return has_room;
        }
        if self.with_sources(|sources| self.measure_one(&map, keyspace, sources)).0.is_used_up() {
            return false;
        }
        self.enforce_space_limits();
        true
    }

    /// Measures the keyspaces, and enforces their quotas and the limits of the disks.
    pub(crate) fn round(&self) {
        let mut state = self.round_state.lock();
        self.enforce_space_limits();
        if self.find_over_quota(&mut state.forecast) {
            self.enforce_space_limits();
        }
        self.shorten_histories(&mut state.logged_until);
        if state.accounts_due.is_none_or(|due| due.has_passed()) {
            state.accounts_due = Some(Deadline::after(ACCOUNTS_INTERVAL));
            self.update_accounts();
        }
    }

    /// Publishes the keyspaces that have to yield space on this node's disk, and combines them with
    /// those of the other nodes. Returns whether the result has changed.
    fn find_over_quota(&self, forecast: &mut DiskForecast) -> bool {
        let (hosted, usages) = (self.context.registry.hosted(), self.usages.load());
        let mut occupants = BTreeMap::new();
        for replica in hosted.values() {
            let keyspace = replica.range.keyspace;
            // Imports have their own threshold of disk space.
            if let Some(&usage) = usages.get(&keyspace)
                && !replica.replica.reader().is_suspended()
            {
                let new = Occupant { keyspace, usage, replicas: Vec::new() };
                occupants.entry(keyspace).or_insert(new).replicas.push(replica);
            }
        }
        let occupants: Vec<_> = occupants.into_values().collect();
        let (disk, now) = (self.context.registry.disk_status(), self.context.clock.monotonic());
        let own = forecast.over_quota(&disk, &occupants, now);
        let mut all: BTreeMap<_, _> =
            own.iter().map(|one| (KeyspaceId(one.keyspace_id), Pressure::ReclaimsSpace)).collect();
        let mut claims = self.context.transport.over_quota();
        claims.extend(own.iter().map(|one| (self.context.own.id(), *one)));
        let mut claimants = BTreeMap::<_, BTreeSet<NodeId>>::new();
        for (node, claim) in claims {
            let rejection = claim.rejects_writes.then_some(Pressure::RejectsWrites);
            for pressure in rejection.into_iter().chain([Pressure::ShortensHistory]) {
                claimants
                    .entry((KeyspaceId(claim.keyspace_id), pressure))
                    .or_default()
                    .insert(node);
            }
        }
        claimants.retain(|(keyspace, _), nodes| self.needs_any_of(*keyspace, nodes));
        // The highest pressure on a keyspace comes last.
        all.extend(claimants.into_keys());
        self.context.transport.publish_over_quota(own);
        *self.over_quota.swap(Arc::new(all.clone())) != all
    }

    /// Whether a range of `keyspace` has no majority with disk space without its voters on `nodes`.
    fn needs_any_of(&self, keyspace: KeyspaceId, nodes: &BTreeSet<NodeId>) -> bool {
        let map = self.context.map.load();
        let ranges = map.keyspace_with_id(keyspace).and_then(|one| map.ranges_of(&one.name).ok());
        ranges.into_iter().flatten().map(voters_of).any(|voters| {
            !voters.is_disjoint(nodes)
                && !self.context.fitness.has_disk_space_without(voters.into_iter(), nodes)
        })
    }

    /// Records in each keyspace's account what its replicas on this node retain. Without a quota
    /// nothing is counted, so that is their size in memory and on disk.
    fn update_accounts(&self) {
        let (map, hosted) = (self.context.map.load(), self.context.registry.hosted());
        let mut totals = BTreeMap::<KeyspaceId, u64>::new();
        for replica in hosted.values() {
            let bytes = replica.counted().map_or(0, |(_, size)| size.bytes());
            *totals.entry(replica.range.keyspace).or_default() += bytes;
        }
        for keyspace in map.keyspaces.values().filter(|keyspace| keyspace.id != KeyspaceId(0)) {
            let bytes = totals.get(&keyspace.id).copied().unwrap_or(0);
            self.context.accounts.of(&keyspace.name).set_retained_bytes(bytes);
        }
    }

    /// Measures the keyspaces and calls `refuse`, which makes the ranges of those over their quota
    /// reject writes that add data.
    ///
    /// While `refuse` runs, [`Quotas::usage`] reports a keyspace as over its quota if it was so
    /// before or is so now. The error of every rejected write can thus name the quota.
    fn with_usages(&self, refuse: impl FnOnce(&Usages)) {
        let _measuring = self.measuring.lock();
        let before = self.usages.load_full();
        let now = self.measure();
        let mut either = now.clone();
        either.extend(before.iter().filter(|(_, usage)| usage.is_used_up()));
        self.usages.store(Arc::new(either));
        refuse(&now);
        self.note_changes(&before, &now);
        self.usages.store(Arc::new(now));
    }

    fn measure(&self) -> Usages {
        let map = self.context.map.load();
        let (usages, sizes): (Usages, _) = self.with_sources(|sources| {
            let limited = map.keyspaces.values().filter(|keyspace| map.has_quota(keyspace));
            let measured = limited.map(|keyspace| {
                let (usage, sizes) = self.measure_one(&map, keyspace, sources);
                ((keyspace.id, usage), (keyspace.id, sizes))
            });
            measured.unzip()
        });
        self.sizes.store(Arc::new(sizes));
        let hosted = self.context.registry.hosted();
        let led =
            hosted.values().filter(|one| usages.contains_key(&one.range.keyspace) && one.leads());
        let reports = led.filter_map(|one| Some(LocalSize::of(one)?.report(one.group.range)));
        self.context.transport.publish_sizes(reports.collect());
        usages
    }

    fn measure_one(
        &self,
        map: &ClusterMap,
        keyspace: &KeyspaceDescriptor,
        sources: &SizeSources<'_>,
    ) -> (Usage, SpanSizes) {
        let mut sizes = self.sizes.load().get(&keyspace.id).cloned().unwrap_or_default();
        let ranges = map.ranges_of(&keyspace.name).unwrap_or_default();
        let size = sizes.measure(&ranges, sources);
        let is_automatic = keyspace.history != History::Manual;
        let usage = Usage {
            quota_bytes: keyspace.quota_bytes,
            quota_keys: keyspace.limits.keys,
            used_bytes: size.live.bytes,
            used_keys: size.live.keys,
            quota_retained_bytes: map.request_limits(keyspace.id).retained_bytes.unwrap_or(0),
            retained_bytes: size.bytes(),
            compactable_bytes: if is_automatic { size.history_bytes } else { 0 },
            crowds_disk: self.pressure(keyspace.id) == Some(Pressure::RejectsWrites),
        };
        (usage, sizes)
    }

    fn with_sources<T>(&self, measure: impl FnOnce(&SizeSources<'_>) -> T) -> T {
        let hosted = self.context.registry.hosted();
        // Usually all ranges are hosted here.
        let reported = LazyCell::new(|| self.context.transport.sizes());
        measure(&SizeSources {
            local: &|range| LocalSize::of(hosted.get(&range)?),
            reported: &|range| reported.get(&range).copied(),
        })
    }

    fn pressure(&self, keyspace: KeyspaceId) -> Option<Pressure> {
        self.over_quota.load().get(&keyspace).copied()
    }

    /// Logs the keyspaces that have reached their quota, or are below it again.
    fn note_changes(&self, before: &Usages, now: &Usages) {
        let map = self.context.map.load();
        for keyspace in map.keyspaces.values() {
            let used_up = |usages: &Usages| usages.get(&keyspace.id).and_then(Usage::used_up);
            let name = keyspace.name.as_str();
            match (used_up(before), used_up(now)) {
                (None, Some(reason)) => {
                    tracing::warn!(keyspace = name, "the keyspace has reached its quota: {reason}");
                }
                (Some(_), None) => tracing::info!(keyspace = name, "writes are accepted again"),
                _ => {}
            }
        }
    }

    /// Makes the ranges led here reject writes that add data if their keyspace has used up its
    /// quota, or if most of their replicas are out of disk space. Checking only this node's disk
    /// would let the other disks fill to the last byte.
    fn enforce_space_limits(&self) {
        self.with_usages(|usages| {
            if usages.values().any(Usage::is_used_up) {
                // Compactions free space without any change that would start a round.
                self.context.rounds.request_more();
            }
            // Followers refuse nothing: one may lead again before the next round.
            for hosted in self.context.registry.hosted().values() {
                let usage = usages.get(&hosted.range.keyspace);
                let is_used_up = usage.is_some_and(Usage::is_used_up);
                // Refused writes no longer trigger the compactions that remove dead data.
                hosted.want_space(is_used_up || self.pressure(hosted.range.keyspace).is_some());
                // A keyspace may have been above its quota when it was backed up.
                let is_limited = is_used_up && !hosted.replica.reader().is_suspended();
                let has_room = || !is_limited && self.context.fitness.has_disk_space_for(hosted);
                hosted.replica.reject_new_data(hosted.leads() && !has_room());
            }
        });
    }
}

/// Whether a range that has just rejected a write accepts it now, by the last known usage of its
/// keyspace; `None` if the keyspace has to be measured.
fn is_known_writable(usage: Option<Usage>) -> Option<bool> {
    match usage {
        // The range was not refused because of a quota.
        None => Some(false),
        // Another rejected request has measured it meanwhile. If the disk itself is full, the range
        // rejects the write again.
        Some(usage) if !usage.is_used_up() => Some(true),
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_that_is_older_than_the_room_is_no_full_disk() {
        let usage = |used_keys| Some(Usage { quota_keys: 5, used_keys, ..Usage::default() });
        assert_eq!(is_known_writable(usage(5)), None);
        assert_eq!(is_known_writable(usage(4)), Some(true));
        assert_eq!(is_known_writable(None), Some(false));
    }
}
