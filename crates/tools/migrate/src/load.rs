//! The second pass over an etcd snapshot: imports the versions that the first pass (the
//! [`SnapshotScan`]) has selected, and reads them back.
//!
//! A *version* is the value or deletion of a key at one revision. The *copy* is the Holdfast
//! keyspace that is filled. Its *cursor* records the position in the snapshot with each import, so
//! that an interrupted pass can continue. It also records the `Stage` of the migration: `Following`
//! means that the copy is complete up to the cursor's revision. `KeyspaceCopy::store` imports
//! records and sets the cursor atomically, and `KeyspaceCopy::add` keeps the position and stage.
//!
//! The scan lists the leases that the snapshot lacks: `missing_leases` if live keys refer to them,
//! and `past_leases` if only old versions do. Its `live` and `history` are *digests* (sums of
//! hashes) of the live keys and of the imported history.

use std::collections::{BTreeMap, BTreeSet};

use holdfast_etcdfile::Snapshot;
use holdfast_wire::v1::{EtcdAuth, ImportRequest, KeyVersion, SavedLease};

use crate::copy::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX, KeyspaceCopy};
use crate::cursor::{Cursor, Stage};
use crate::destination::{self, Destination, Pages};
use crate::limits::{RECORD_OVERHEAD_BYTES, size};
use crate::scan::{SnapshotScan, hash};
use crate::{Error, Observer, Result, Step};

/// The TTL of a lease that a version needs, but whose real TTL is not known. No lease of etcd has
/// it, as those last whole seconds.
pub const UNKNOWN_TTL_MS: u64 = 1;

/// The records of the next import request.
#[derive(Default)]
pub struct Batch {
    pub request: ImportRequest,
    bytes: usize,
}

impl Batch {
    pub fn push(&mut self, version: KeyVersion) {
        self.bytes += size(&version) + RECORD_OVERHEAD_BYTES;
        self.request.versions.push(version);
    }

    pub fn is_full(&self) -> bool {
        let records = self.request.versions.len() + self.request.leases.len();
        records >= BATCH_RECORDS_MAX || self.bytes >= BATCH_BYTES_MAX
    }

    pub fn take(&mut self) -> ImportRequest {
        std::mem::take(self).request
    }
}

pub fn lease(id: u64, ttl_ms: u64) -> SavedLease {
    SavedLease { id, ttl_ms, ..SavedLease::default() }
}

/// Imports a snapshot from the position of the cursor on, and moves the copy to
/// [`Stage::Following`].
pub async fn load<D: Destination>(
    copy: &mut KeyspaceCopy<'_, D>,
    snapshot: &Snapshot,
    scan: &SnapshotScan,
    observer: &dyn Observer,
) -> Result<()> {
    let start = copy.cursor.position;
    if start == 0 {
        // A version can be imported only if its lease exists. So leases that the snapshot lacks get
        // placeholders. Those that only old versions need are removed again below.
        let absent = scan.past_leases.iter().chain(&scan.missing_leases);
        let leases = ttls(scan).into_iter().chain(absent.map(|id| (*id, UNKNOWN_TTL_MS)));
        store_leases(copy, &leases.map(|(id, ttl_ms)| lease(id, ttl_ms)).collect::<Vec<_>>())
            .await?;
    }
    let total = scan.is_selected.len() as u64;
    let mut batch = Batch::default();
    for ((done, version), is_selected) in (1..).zip(snapshot.versions()).zip(&scan.is_selected) {
        let version = version?;
        if done > start && *is_selected {
            batch.push(version);
        }
        if batch.is_full() || (done == total && done > start) {
            copy.store(Cursor { position: done, ..copy.cursor.clone() }, batch.take()).await?;
            observer.step(Step::Load { done, total });
        }
    }
    for ids in scan.past_leases.chunks(BATCH_RECORDS_MAX) {
        copy.add(ImportRequest { removed_lease_ids: ids.to_vec(), ..<_>::default() }).await?;
    }
    let revision = snapshot.revision().max(1);
    let request = ImportRequest {
        etcd_auth: Some(scan.auth.clone()),
        revision,
        compact_revision: if scan.history.is_some() { snapshot.compacted() } else { revision },
        ..ImportRequest::default()
    };
    copy.store(Cursor { revision, position: 0, ..copy.cursor.at(Stage::Following) }, request).await
}

pub async fn store_leases<D: Destination>(
    copy: &mut KeyspaceCopy<'_, D>,
    leases: &[SavedLease],
) -> Result<()> {
    for leases in leases.chunks(BATCH_RECORDS_MAX) {
        copy.add(ImportRequest { leases: leases.to_vec(), ..ImportRequest::default() }).await?;
    }
    Ok(())
}

/// Reads the copy back, and compares it with the first pass over the snapshot.
pub async fn verify<D: Destination>(
    copy: &KeyspaceCopy<'_, D>,
    snapshot: &Snapshot,
    scan: &SnapshotScan,
) -> Result<()> {
    let KeyspaceCopy { destination, keyspace_ref, .. } = copy;
    let require = |is_equal: bool, what: &str| {
        if is_equal {
            return Ok(());
        }
        Err(Error::Mismatch(format!("the {what} of the copy and the snapshot differ")))
    };
    require(digest(Pages::live(*destination, keyspace_ref, None)).await? == scan.live, "keys")?;
    if let Some(history) = scan.history {
        let since = snapshot.compacted().max(1);
        match digest(Pages::changes(*destination, keyspace_ref, since, copy.cursor.revision)).await
        {
            // The retention of the keyspace may be shorter than the history.
            Err(Error::Cluster(holdfast_client::Error::Compacted { .. })) => {}
            stored => require(stored? == history, "histories")?,
        }
    }
    let mut expected = ttls(scan);
    expected.extend(scan.missing_leases.iter().map(|id| (*id, UNKNOWN_TTL_MS)));
    let stored = destination::leases(*destination, keyspace_ref).await?;
    let stored: BTreeMap<u64, u64> = stored.iter().map(|lease| (lease.id, lease.ttl_ms)).collect();
    require(stored == expected, "leases")?;
    require(
        is_same_auth(&destination::auth(*destination, keyspace_ref).await?, &scan.auth),
        "users",
    )
}

/// Returns whether two sets of users grant the same access, in whatever order they are listed.
pub fn is_same_auth(a: &EtcdAuth, b: &EtcdAuth) -> bool {
    let users = |auth: &EtcdAuth| -> BTreeMap<_, _> {
        let users = auth.users.iter().map(|user| {
            let hash = (!user.no_password).then(|| user.password_hash.clone());
            (user.name.clone(), (hash, user.roles.iter().cloned().collect::<BTreeSet<_>>()))
        });
        users.collect()
    };
    let roles = |auth: &EtcdAuth| -> BTreeMap<_, _> {
        let roles = auth.roles.iter().map(|role| {
            // The range merges permissions for the same keys.
            let mut access = BTreeMap::<_, (bool, bool)>::new();
            for one in &role.permissions {
                let allowed = access.entry((one.key.clone(), one.range_end.clone())).or_default();
                *allowed = (allowed.0 || one.read, allowed.1 || one.write);
            }
            (role.name.clone(), access)
        });
        roles.collect()
    };
    a.enabled == b.enabled && users(a) == users(b) && roles(a) == roles(b)
}

fn ttls(scan: &SnapshotScan) -> BTreeMap<u64, u64> {
    scan.leases.iter().map(|lease| (lease.id, lease.ttl_ms.max(UNKNOWN_TTL_MS))).collect()
}

async fn digest<D: Destination>(mut pages: Pages<'_, D>) -> Result<u64> {
    let mut digest = 0;
    while let Some(page) = pages.next().await? {
        let puts = page.iter().filter(|version| version.version > 0);
        digest = puts.map(hash).fold(digest, u64::wrapping_add);
    }
    Ok(digest)
}
