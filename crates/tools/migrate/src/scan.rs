//! The first pass over an etcd snapshot: checks all data against Holdfast's limits, and selects the
//! versions to import.
//!
//! It holds about 100 bytes for each distinct key and one byte for each version, but no keys or
//! values.
//!
//! A *version* is one put or deletion of a key. Its field `version` is 0 for a deletion. A key is
//! *live* if its newest version is a put. `Violations` collects the items that exceed a limit.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use holdfast_etcdfile::Snapshot;
use holdfast_runtime::yield_now;
use holdfast_wire::v1::{EtcdAuth, KeyVersion, Keyspace, SavedLease};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed, xxh3_128};

use crate::error::quoted;
use crate::limits::{Usage, Violations, size};
use crate::settings::{COMPACTOR_KEY, SourceSettings};
use crate::{Error, Result};

/// The number of versions after which the pass yields, so that signals and timers are handled.
const VERSIONS_PER_YIELD: usize = 4_096;
const REMEDY: &str = "nothing was imported. Delete or shrink these items in etcd and compact its \
                      history, or raise the limits of the keyspace";

/// A summary of the part of a snapshot that is imported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    /// The revision of the snapshot.
    pub revision: u64,
    /// The number of live keys.
    pub keys: u64,
    /// The number of versions, including deletions.
    pub versions: u64,
    /// The size of the keys and values of those versions.
    pub bytes: u64,
    /// The number of leases.
    pub leases: u64,
    /// The number of users.
    pub users: u64,
    /// The number of roles.
    pub roles: u64,
    /// Whether authentication is enabled.
    pub has_auth: bool,
    /// The number of changes that are left out, because the same revision changes the key again.
    pub superseded: u64,
    /// The number of live keys whose lease is not in the snapshot.
    pub orphans: u64,
}

/// The result of the first pass.
pub struct SnapshotScan {
    pub contents: Contents,
    /// Those of etcd's limits and settings that can be inferred from the data.
    pub settings: SourceSettings,
    /// Identifies the data and the selection.
    pub fingerprint: u64,
    /// Whether each version of the snapshot is imported.
    pub is_selected: Vec<bool>,
    pub leases: Vec<SavedLease>,
    /// The leases that only old versions refer to, and that the snapshot lacks.
    pub past_leases: Vec<u64>,
    /// The leases that live keys refer to, and that the snapshot lacks.
    pub missing_leases: Vec<u64>,
    pub auth: EtcdAuth,
    /// The *digest* (sum of hashes) of the live keys.
    pub live: u64,
    /// The digest of the puts after the compacted revision, if history is imported.
    pub history: Option<u64>,
}

/// The newest version of a key so far.
struct Newest {
    /// Its index among the versions of the snapshot.
    position: usize,
    revision: u64,
    lease_id: u64,
    /// The hash of the version, or `None` for a deletion.
    hash: Option<u64>,
    bytes: usize,
}

/// The state of the first pass.
#[derive(Default)]
struct ScanState {
    /// By the hash of the key.
    newest: HashMap<u128, Newest>,
    is_selected: Vec<bool>,
    /// The current and the highest number of keys of each lease.
    attached: BTreeMap<u64, (usize, usize)>,
    fingerprint: u64,
    history: u64,
    bytes: u64,
    superseded: u64,
    /// The positions of the versions that exceed a limit.
    offending: Vec<usize>,
    /// The revision of the last put, and the number and size of its puts so far.
    puts: (u64, Usage),
    /// The highest number and size of the puts of one revision, which came in one request.
    puts_max: Usage,
}

/// Returns the hash of a version. A digest is the wrapping sum of such hashes.
pub fn hash(version: &KeyVersion) -> u64 {
    let KeyVersion { revision, create_revision, lease_id, .. } = *version;
    let (key, value) = (xxh3_64(&version.key), xxh3_64(&version.value));
    [key, value, revision, create_revision, version.version, lease_id].into_iter().fold(0, chain)
}

fn chain(seed: u64, number: u64) -> u64 {
    xxh3_64_with_seed(&number.to_le_bytes(), seed)
}

impl SnapshotScan {
    /// Reads all of `snapshot`. Without history, only the live keys are selected.
    ///
    /// # Errors
    /// The snapshot is damaged, or selected data exceeds a limit.
    pub async fn of(snapshot: &Snapshot, has_history: bool, settings: &Keyspace) -> Result<Self> {
        let mut pass = ScanState::default();
        for version in snapshot.versions() {
            pass.add(&version?, has_history, snapshot.compacted())?;
            if pass.is_selected.len().is_multiple_of(VERSIONS_PER_YIELD) {
                yield_now().await;
            }
        }
        let mut violations = pass.violations(snapshot, has_history)?;
        let (scan, usage) = pass.finish(snapshot, has_history)?;
        scan.leases.iter().for_each(|lease| violations.lease(lease));
        violations.revision(snapshot.revision());
        violations.auth(&scan.auth);
        violations.quota(usage, settings);
        violations.into_result(REMEDY)?;
        Ok(scan)
    }
}

impl ScanState {
    fn add(&mut self, version: &KeyVersion, has_history: bool, compacted: u64) -> Result<()> {
        let (position, revision, hash) = (self.is_selected.len(), version.revision, hash(version));
        let is_put = version.version > 0;
        let mut violations = Violations::default();
        violations.version(version);
        if violations.into_result("").is_err() {
            self.offending.push(position);
        }
        self.fingerprint = chain(self.fingerprint, hash);
        self.is_selected.push(has_history || is_put);
        self.bytes += size(version) as u64;
        if is_put {
            self.count_put(version);
        }
        if is_put && revision > compacted {
            self.history = self.history.wrapping_add(hash);
        }
        let (lease_id, hash) = (version.lease_id, is_put.then_some(hash));
        let newest = Newest { position, revision, lease_id, hash, bytes: size(version) };
        if let Some(old) = self.newest.insert(xxh3_128(&version.key), newest) {
            if old.revision > revision {
                let key = quoted(&version.key);
                return Err(Error::Invalid(format!("the versions of {key} are out of order")));
            }
            self.replace(&old, old.revision == revision, has_history, compacted);
        }
        if lease_id != 0 {
            let (keys, keys_max) = self.attached.entry(lease_id).or_default();
            *keys += 1;
            *keys_max = (*keys_max).max(*keys);
        }
        Ok(())
    }

    fn count_put(&mut self, version: &KeyVersion) {
        if self.puts.0 != version.revision {
            self.puts = (version.revision, Usage::default());
        }
        let (_, puts) = &mut self.puts;
        puts.add(version);
        self.puts_max.keys = self.puts_max.keys.max(puts.keys);
        self.puts_max.bytes = self.puts_max.bytes.max(puts.bytes);
    }

    fn replace(&mut self, old: &Newest, is_superseded: bool, has_history: bool, compacted: u64) {
        if let Some((keys, _)) = self.attached.get_mut(&old.lease_id) {
            *keys -= 1;
        }
        if has_history && !is_superseded {
            return;
        }
        if let Some(is_selected) = self.is_selected.get_mut(old.position) {
            *is_selected = false;
        }
        self.bytes -= old.bytes as u64;
        self.superseded += u64::from(has_history);
        if let Some(hash) = old.hash.filter(|_| old.revision > compacted) {
            self.history = self.history.wrapping_sub(hash);
        }
    }

    /// Reads the snapshot again if necessary: only now is it known which versions are imported.
    fn violations(&mut self, snapshot: &Snapshot, has_history: bool) -> Result<Violations> {
        let mut violations = Violations::default();
        self.offending.retain(|position| self.is_selected.get(*position) == Some(&true));
        let end = self.offending.last().map_or(0, |last| last + 1);
        for (position, version) in snapshot.versions().take(end).enumerate() {
            if self.offending.binary_search(&position).is_ok() {
                violations.version(&version?);
            }
        }
        for (id, (keys, keys_max)) in &self.attached {
            violations.attachments(*id, if has_history { *keys_max } else { *keys });
        }
        Ok(violations)
    }

    fn finish(self, snapshot: &Snapshot, has_history: bool) -> Result<(SnapshotScan, Usage)> {
        let (leases, auth) = (snapshot.leases()?, snapshot.auth()?);
        let (mut usage, mut live) = (Usage::default(), 0_u64);
        for (hash, bytes) in self.newest.values().filter_map(|key| Some((key.hash?, key.bytes))) {
            usage = Usage { keys: usage.keys + 1, bytes: usage.bytes + bytes as u64 };
            live = live.wrapping_add(hash);
        }
        let present: BTreeSet<u64> = leases.iter().map(|lease| lease.id).collect();
        let absent = self.attached.iter().filter(|(id, _)| !present.contains(id));
        let (missing, past): (Vec<_>, Vec<_>) = absent.partition(|(_, (keys, _))| *keys > 0);
        let contents = Contents {
            revision: snapshot.revision(),
            keys: usage.keys,
            versions: self.is_selected.iter().filter(|is_selected| **is_selected).count() as u64,
            bytes: if has_history { self.bytes } else { usage.bytes },
            leases: leases.len() as u64,
            users: auth.users.len() as u64,
            roles: auth.roles.len() as u64,
            has_auth: auth.enabled,
            superseded: self.superseded,
            orphans: missing.iter().map(|(_, (keys, _))| *keys as u64).sum(),
        };
        let facts = [snapshot.revision(), snapshot.compacted(), has_history.into(), auth.revision];
        let hashes = auth.users.iter().map(|user| xxh3_64(&user.password_hash));
        let facts = leases.iter().flat_map(|lease| [lease.id, lease.ttl_ms]).chain(facts);
        let scan = SnapshotScan {
            contents,
            settings: SourceSettings {
                transaction_operations: self.puts_max.keys,
                request_bytes: self.puts_max.bytes,
                quota_bytes: 0,
                used_bytes: usage.bytes,
                keys: usage.keys,
                is_compacted: snapshot.compacted() > 1,
                has_compactor: self.newest.contains_key(&xxh3_128(COMPACTOR_KEY.as_bytes())),
            },
            fingerprint: facts.chain(hashes).fold(self.fingerprint, chain),
            is_selected: self.is_selected,
            past_leases: past.iter().filter(|_| has_history).map(|(id, _)| **id).collect(),
            missing_leases: missing.iter().map(|(id, _)| **id).collect(),
            leases,
            auth,
            live,
            history: has_history.then_some(self.history),
        };
        Ok((scan, usage))
    }
}
