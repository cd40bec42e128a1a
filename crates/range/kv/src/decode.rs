//! Decodes a batch of committed log entries, before any of them changes the state.
//!
//! The whole batch is rejected if its indexes have a gap, or if an entry needs a newer release. A
//! replica must stop at such an entry, because skipping it would make the replicas diverge.
//!
//! A normal entry is an *envelope* of commands (requests), each with one *item* per operation. Its
//! *apply version* is the version of the command semantics that a replica must support.

use bytes::Bytes;
use holdfast_model::LogIndex;
use prost::Message;

use crate::command::{
    APPLY_VERSION, Envelope, EtcdOperation, EtcdStep, EtcdTxn, Item, Operation,
    SPLITS_APPLY_VERSION, Split, Txn, TxnOperation, TxnStep,
};
use crate::{Error, Kind, LogEntry, LogPosition, PerEntry, Result};

/// A decoded entry.
pub(crate) struct DecodedEntry {
    pub position: LogPosition,
    pub body: EntryBody,
}

/// The decoded content of an entry.
pub(crate) enum EntryBody {
    Envelope(Envelope),
    Split(SplitEntry),
    Membership(Bytes),
    Blank,
}

impl EntryBody {
    /// Returns the entry's timestamp on the replicated clock, and the lag of that clock behind wall
    /// time, if the entry has commands.
    pub fn stamp(&self) -> Option<(u64, Option<i64>)> {
        match self {
            Self::Envelope(envelope) => Some((envelope.stamp_ms, envelope.lag_ms)),
            Self::Split(entry) => Some((entry.stamp_ms, entry.lag_ms)),
            Self::Membership(_) | Self::Blank => None,
        }
    }
}

/// An entry that splits the range (the shard) in two, and holds nothing else.
pub(crate) struct SplitEntry {
    pub stamp_ms: u64,
    pub lag_ms: Option<i64>,
    pub split: Box<Split>,
}

/// Decodes entries. The first must have the index `expected`; without one, any index is accepted.
pub(crate) fn decode(
    entries: &[LogEntry],
    mut expected: Option<LogIndex>,
) -> Result<PerEntry<DecodedEntry>> {
    let mut decoded = PerEntry::with_capacity(entries.len());
    for entry in entries {
        let index = entry.position.index;
        if let Some(expected) = expected.filter(|expected| *expected != index) {
            return Err(Error::OutOfOrder { expected, given: index });
        }
        expected = Some(LogIndex(index.0 + 1));
        let body = match &entry.kind {
            Kind::Normal(payload) => decode_payload(index, payload)?,
            Kind::Membership(membership) => EntryBody::Membership(membership.clone()),
            Kind::Blank => EntryBody::Blank,
        };
        decoded.push(DecodedEntry { position: entry.position, body });
    }
    Ok(decoded)
}

fn decode_payload(index: LogIndex, payload: &Bytes) -> Result<EntryBody> {
    let envelope = decode_envelope(index, payload)?;
    // The replica has created the new range's state only if `is_split` recognized the entry.
    if envelope.apply_version >= SPLITS_APPLY_VERSION
        && Envelope::is_split(payload)
        && let [command] = envelope.commands.as_slice()
        && let [Item { operation: Some(Operation::Split(split)), .. }] = command.items.as_slice()
    {
        let Envelope { stamp_ms, lag_ms, .. } = envelope;
        return Ok(EntryBody::Split(SplitEntry { stamp_ms, lag_ms, split: split.clone() }));
    }
    Ok(EntryBody::Envelope(envelope))
}

fn decode_envelope(index: LogIndex, payload: &Bytes) -> Result<Envelope> {
    let envelope = Envelope::decode(payload.clone())
        .map_err(|source| Error::MalformedEntry { index, source })?;
    if envelope.apply_version > APPLY_VERSION {
        let needed = envelope.apply_version;
        return Err(Error::UnknownVersion { needed, known: APPLY_VERSION });
    }
    let items = envelope.commands.iter().flat_map(|command| &command.items);
    if items.map(|item| &item.operation).any(|operation| !is_known(operation.as_ref())) {
        return Err(Error::UnknownOperation { index });
    }
    Ok(envelope)
}

/// Whether this build knows every part of an operation.
fn is_known(operation: Option<&Operation>) -> bool {
    match operation {
        None => false,
        Some(Operation::Txn(txn)) => is_known_txn(txn),
        Some(Operation::Etcd(txn)) => is_known_etcd(txn),
        Some(Operation::Configure(configure)) => configure.apply_version <= APPLY_VERSION,
        // A step of two-phase commit carries this range's share of a transaction.
        Some(other) => other.share().is_none_or(|share| is_known_txn(&share.txn)),
    }
}

fn is_known_txn(txn: &Txn) -> bool {
    let known = |step: &TxnStep| match &step.operation {
        None => false,
        Some(TxnOperation::Txn(txn)) => is_known_txn(txn),
        Some(_) => true,
    };
    txn.compares.iter().all(|compare| compare.target.is_some())
        && txn.success.iter().chain(&txn.failure).all(known)
}

fn is_known_etcd(txn: &EtcdTxn) -> bool {
    let known = |step: &EtcdStep| match &step.operation {
        None => false,
        Some(EtcdOperation::Txn(txn)) => is_known_etcd(txn),
        Some(_) => true,
    };
    txn.compares.iter().all(|compare| compare.target.is_some())
        && txn.success.iter().chain(&txn.failure).all(known)
}
