//! A hash of the whole logical state of a range (one shard). Replicas at the same log index have
//! the same hash.
//!
//! It covers:
//! * the revision, the clock, and the newest version of every key that the range owns;
//! * sessions with their stored results, leases with their keys, locks with their queues, and the
//!   expiry index;
//! * the range's configuration, compacted revision, history marks, backup state, alarms, users and
//!   roles;
//! * its splits, the obstacles to its next split, and its prepared and decided transactions.
//!
//! It leaves out what may differ between replicas with the same state:
//! * old versions, and the records of the other half of a split, which compaction drops at any
//!   time;
//! * the sequence numbers of internal records, and how session results are grouped into stored
//!   records (*chunks*);
//! * the log position of the state.
//!
//! The *clock* is the replicated time by which keys expire. The *backup state* says which revisions
//! are retained for backups, and whether a restore is in progress. `Published` is the state that is
//! kept in memory, such as the configuration and the users. A *read point* identifies a state by
//! its revision, log index and replicated clock.
//!
//! Terms:
//! * A *family* is a column family of the storage engine.
//! * *History marks* are samples of the revision at past times. `deletions` has the approximate
//!   wall times of past deletions.
//! * The `Lineage` is the origin of the range and its latest split.
//! * The *obstacles* to a split (`loose`) are leases and transactions whose keys have hashes so far
//!   apart that a split could put them into different ranges.
//! * A *part* is a prepared share of a transaction across ranges, and a *decision* records a
//!   commit.
//! * A *session* stores the results of a client's writes, to deduplicate retries. Its `watermark`
//!   is the lowest sequence number that the client may still retry.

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
