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
//! From `Published`, the state that is kept in memory:
//! * the range's configuration, compacted revision, alarms, users and roles;
//! * `marks`, samples of the revision at past times, and `deletions`, the approximate wall times of
//!   past deletions;
//! * `backup`: the revisions that are retained for backups, and whether a restore is in progress;
//! * `lineage`: the split that created the range, and its own latest split;
//! * `loose`: a record of the leases and transactions whose keys a split could put into different
//!   ranges;
//! * `transactions`: the two-phase commits that are prepared here (`parts`) or were committed here
//!   (`decisions`).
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
use crate::reader::Published;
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
    published: &Published,
    check_cancelled: &dyn Fn(usize) -> Result<()>,
) -> Result<u64> {
    let mut hash = Xxh3::new();
    settings(&mut hash, point, published);
    for (keys, found) in scan(engine, Family::Data, point)?.enumerate() {
        check_cancelled(keys)?;
        let (key, record) = found?;
        if published.config.is_some_and(|config| config.owns(&key)) {
            field(&mut hash, &key);
            word(&mut hash, record.seq);
            word(&mut hash, u64::from(record.ordinal));
            field(&mut hash, &record.value);
        }
    }
    for family in [Family::Expiry, Family::Lease, Family::Lock] {
        word(&mut hash, u64::from(family.byte()));
        for found in scan(engine, family, point)? {
            let (key, record) = found?;
            if is_owned(published.span(), family, &key) {
                field(&mut hash, &key);
                field(&mut hash, &record.value);
            }
        }
    }
    sessions(&mut hash, scan(engine, Family::Session, point)?)?;
    Ok(hash.digest())
}

/// Hashes the revision, the clock, and the state that readers get from memory.
pub(crate) fn settings(hash: &mut Xxh3, point: ReadPoint, published: &Published) {
    word(hash, point.revision.0);
    word(hash, point.clock_ms);
    word(hash, published.compacted.0);
    // Samples of the revision at past times, which drive the compaction of history.
    for mark in &published.marks {
        field(hash, &mark.encode_to_vec());
    }
    if published.deletions.latest_ms > 0 {
        field(hash, &published.deletions.to_record().encode_to_vec());
    }
    if !published.alarms.is_empty() {
        field(hash, &AlarmsRecord::of(&published.alarms).encode_to_vec());
    }
    // `is_fresh`: users and roles were never changed.
    if !published.auth.is_fresh() {
        users(hash, &published.auth);
    }
    if published.backup.encoded_len() > 0 {
        field(hash, &published.backup.encode_to_vec());
    }
    if let Some(config) = published.config {
        field(hash, &config.to_configure().encode_to_vec());
    }
    if published.lineage != Lineage::default() {
        field(hash, &published.lineage.to_record().encode_to_vec());
    }
    // The obstacles to a split.
    if let Some(loose) = published.loose.to_record() {
        field(hash, &loose.encode_to_vec());
    }
    for part in published.transactions.parts.iter() {
        field(hash, &part.encode_to_vec());
    }
    for decision in published.transactions.decisions.values() {
        field(hash, &decision.encode_to_vec());
    }
}

/// Hashes users and roles, in the order of their names.
fn users(hash: &mut Xxh3, auth: &AuthStore) {
    field(hash, &AuthRecord::of(auth).encode_to_vec());
    for (name, user) in auth.users() {
        field(hash, name.as_bytes());
        field(hash, &AuthUserRecord::of(user).encode_to_vec());
    }
    for (name, role) in auth.roles() {
        field(hash, name.as_bytes());
        field(hash, &AuthRoleRecord::of(role).encode_to_vec());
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
    field(hash, &client.to_bytes());
    field(hash, &record.encode_to_vec());
    for (_, result) in results.range(record.watermark..) {
        field(hash, &result.encode_to_vec());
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

pub(crate) fn word(hash: &mut Xxh3, word: u64) {
    hash.update(&word.to_le_bytes());
}

/// Adds bytes with their length, so that moving bytes between neighbours changes the hash.
pub(crate) fn field(hash: &mut Xxh3, bytes: &[u8]) {
    word(hash, bytes.len() as u64);
    hash.update(bytes);
}
