//! A hash of the whole logical state of a range (one shard), by which replicas are compared.
//!
//! Two replicas that have applied the log up to entry 500 must have the same hash, although their
//! files differ: one may have compacted old versions that the other still stores. So the hash
//! covers only what the log determines.
//!
//! From the storage engine, which has a column family (`Family`) for each kind of record:
//! * the newest version of every key that the range owns;
//! * leases with their keys, locks with their queues, and the index of expiry times;
//! * client *sessions*, which store the results of writes to deduplicate retries. A session's
//!   `watermark` is the lowest sequence number that its client may still retry.
//!
//! From the `ReadPoint`, which identifies the state: the revision, and the replicated clock by
//! which keys expire.
//!
//! From `RangeMetadata`, the state that is kept in memory:
//! * the range's configuration, compacted revision, alarms, users and roles;
//! * samples of the revision at past times, and the approximate wall times of past deletions;
//! * the revisions that are retained for backups, and whether a restore is in progress;
//! * the split that created the range, its own latest split, and the leases and transactions that
//!   another split could break;
//! * the two-phase commits that are prepared here (`parts`) or were committed here (`decisions`).
//!
//! It leaves out what may differ between replicas with the same state:
//! * old versions, and records that a split has given to another range, which compaction drops at
//!   any time;
//! * the sequence numbers of internal records, and how session results are grouped into stored
//!   records (*chunks*);
//! * the log position of the state.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use holdfast_lsm::{Engine, Family, ReadPoint, Scan};
use holdfast_model::ClientId;
use prost::Message;
use xxhash_rust::xxh3::Xxh3;

use crate::auth::AuthStore;
use crate::foreign::is_owned;
use crate::reader::RangeMetadata;
use crate::records::{
    AlarmsRecord, AuthRecord, AuthRoleRecord, AuthUserRecord, ChunkRecord, ResultRecord,
    SessionRecord, decode_record, session_from_key,
};
use crate::{Lineage, Result};

/// Returns the hash of an engine's state at `point`. `check_cancelled` is called at every key with
/// the number of keys so far, and may cancel the read by returning an error.
pub(crate) fn state_hash(
    engine: &Engine,
    point: ReadPoint,
    metadata: &RangeMetadata,
    check_cancelled: &dyn Fn(usize) -> Result<()>,
) -> Result<u64> {
    let mut hash = Xxh3::new();
    settings(&mut hash, point, metadata);
    for (keys, found) in scan(engine, Family::Data, point)?.enumerate() {
        check_cancelled(keys)?;
        let (key, record) = found?;
        if metadata.config.is_some_and(|config| config.owns(&key)) {
            hash_bytes(&mut hash, &key);
            hash_u64(&mut hash, record.seq);
            hash_u64(&mut hash, u64::from(record.ordinal));
            hash_bytes(&mut hash, &record.value);
        }
    }
    for family in [Family::Expiry, Family::Lease, Family::Lock] {
        hash_u64(&mut hash, u64::from(family.byte()));
        for found in scan(engine, family, point)? {
            let (key, record) = found?;
            if is_owned(metadata.span(), family, &key) {
                hash_bytes(&mut hash, &key);
                hash_bytes(&mut hash, &record.value);
            }
        }
    }
    sessions(&mut hash, scan(engine, Family::Session, point)?)?;
    Ok(hash.digest())
}

/// Hashes the revision, the clock, and the metadata that readers get from memory.
pub(crate) fn settings(hash: &mut Xxh3, point: ReadPoint, metadata: &RangeMetadata) {
    hash_u64(hash, point.revision.0);
    hash_u64(hash, point.clock_ms);
    hash_u64(hash, metadata.compacted.0);
    // Samples of the revision at past times, which drive the compaction of history.
    for sample in &metadata.revision_samples {
        hash_bytes(hash, &sample.encode_to_vec());
    }
    if metadata.deletions.latest_ms > 0 {
        hash_bytes(hash, &metadata.deletions.to_record().encode_to_vec());
    }
    if !metadata.alarms.is_empty() {
        hash_bytes(hash, &AlarmsRecord::of(&metadata.alarms).encode_to_vec());
    }
    if !metadata.auth.is_unmodified() {
        users(hash, &metadata.auth);
    }
    if metadata.backup.encoded_len() > 0 {
        hash_bytes(hash, &metadata.backup.encode_to_vec());
    }
    if let Some(config) = metadata.config {
        hash_bytes(hash, &config.to_configure().encode_to_vec());
    }
    if metadata.lineage != Lineage::default() {
        hash_bytes(hash, &metadata.lineage.to_record().encode_to_vec());
    }
    // The obstacles to a split.
    if let Some(split_hazards) = metadata.split_hazards.to_record() {
        hash_bytes(hash, &split_hazards.encode_to_vec());
    }
    for part in metadata.transactions.parts.iter() {
        hash_bytes(hash, &part.encode_to_vec());
    }
    for decision in metadata.transactions.decisions.values() {
        hash_bytes(hash, &decision.encode_to_vec());
    }
}

/// Hashes users and roles, in the order of their names.
fn users(hash: &mut Xxh3, auth: &AuthStore) {
    hash_bytes(hash, &AuthRecord::of(auth).encode_to_vec());
    for (name, user) in auth.users() {
        hash_bytes(hash, name.as_bytes());
        hash_bytes(hash, &AuthUserRecord::of(user).encode_to_vec());
    }
    for (name, role) in auth.roles() {
        hash_bytes(hash, name.as_bytes());
        hash_bytes(hash, &AuthRoleRecord::of(role).encode_to_vec());
    }
}

/// A session's record, and its stored results by sequence number.
type StoredSession = (SessionRecord, BTreeMap<u64, ResultRecord>);

/// Hashes all sessions, in the order of their IDs.
pub(crate) fn sessions(hash: &mut Xxh3, records: Scan) -> Result<()> {
    session_table(records)?.iter().for_each(|(client, stored)| session(hash, *client, stored));
    Ok(())
}

/// Hashes a session with the results that its client has not acknowledged yet.
pub(crate) fn session(hash: &mut Xxh3, client: ClientId, (record, results): &StoredSession) {
    hash_bytes(hash, &client.to_bytes());
    hash_bytes(hash, &record.encode_to_vec());
    for (_, result) in results.range(record.watermark..) {
        hash_bytes(hash, &result.encode_to_vec());
    }
}

/// Collects the records of each session.
pub(crate) fn session_table(records: Scan) -> Result<BTreeMap<ClientId, StoredSession>> {
    let mut table: BTreeMap<ClientId, StoredSession> = BTreeMap::new();
    for found in records {
        let (key, record) = found?;
        let (client, chunk) = session_from_key(&key)?;
        let (session, results) = table.entry(client).or_default();
        match chunk {
            None => *session = decode_record("session", record.value)?,
            Some(_) => {
                let chunk: ChunkRecord = decode_record("session", record.value)?;
                results.extend(chunk.results.into_iter().map(|result| (result.seq, result)));
            }
        }
    }
    Ok(table)
}

fn scan(engine: &Engine, family: Family, point: ReadPoint) -> Result<Scan> {
    let all = (Bound::<Bytes>::Unbounded, Bound::Unbounded);
    Ok(engine.scan(family, all, point, false)?)
}

pub(crate) fn hash_u64(hash: &mut Xxh3, number: u64) {
    hash.update(&number.to_le_bytes());
}

/// Adds bytes with their length, so that moving bytes between neighbours changes the hash.
pub(crate) fn hash_bytes(hash: &mut Xxh3, bytes: &[u8]) {
    hash_u64(hash, bytes.len() as u64);
    hash.update(bytes);
}
