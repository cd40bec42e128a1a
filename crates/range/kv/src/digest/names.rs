//! Translates the stored key of a record into terms that users know, such as a key, lease or lock.
//!
//! A comparison of replicas uses these names to report the records that differ. It divides the
//! state into numbered *parts*: `KEY_PARTS` for the keys, and one for each other kind of record.
//!
//! A *range* is one shard. A *session* is the state with which it deduplicates one client's writes.
//! Its *settings* are its revision, clock, configuration, alarms and users.

use bytes::Bytes;
use holdfast_model::{ClientId, LeaseId};

use super::{EXPIRY, KEY_PARTS, LEASES, LOCKS, SESSIONS, SETTINGS};
use crate::records::{
    Attachment, ExpiryEntry, Subject, attachment_from_key, lease_from_key, session_from_key,
};

/// The name of a record of a range's state.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordName {
    pub subject: RecordSubject,
    /// `None` for the record of the subject itself.
    pub index: Option<IndexEntry>,
}

/// The thing that a record is about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecordSubject {
    Key(Bytes),
    /// A lock with its queue.
    Lock(Bytes),
    Lease(LeaseId),
    /// A session with its stored results.
    Session(ClientId),
    /// All of [`StatePart::Settings`](super::StatePart::Settings).
    Settings,
    /// Unknown, because this stored key cannot be decoded.
    Malformed(Bytes),
}

/// A record that refers to its subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum IndexEntry {
    /// The subject expires at this time of the replicated clock, in milliseconds.
    Expiry(u64),
    /// The subject is attached to this lease.
    Attachment(LeaseId),
}

impl RecordName {
    /// Decodes the stored key of a record of a part.
    pub(super) fn of(part: usize, key: &Bytes) -> Self {
        let malformed = || (RecordSubject::Malformed(key.clone()), None);
        let (subject, index) = decode(part, key).unwrap_or_else(malformed);
        Self { subject, index }
    }
}

fn decode(part: usize, key: &Bytes) -> Option<(RecordSubject, Option<IndexEntry>)> {
    Some(match part {
        0..KEY_PARTS => (RecordSubject::Key(key.clone()), None),
        EXPIRY => {
            let ExpiryEntry { at_ms, subject } = ExpiryEntry::from_key(key).ok()?;
            let subject = match subject {
                Subject::Key(key) => RecordSubject::Key(key),
                Subject::Lock(name) => RecordSubject::Lock(name),
                Subject::Lease(lease) => RecordSubject::Lease(lease),
                Subject::Session(client) => RecordSubject::Session(client),
            };
            (subject, Some(IndexEntry::Expiry(at_ms)))
        }
        // The flag is true for a record that attaches a key or lock to the lease.
        LEASES => match lease_from_key(key).ok()? {
            (lease, false) => (RecordSubject::Lease(lease), None),
            (lease, true) => {
                let subject = match attachment_from_key(key).ok()? {
                    Attachment::Key(key) => RecordSubject::Key(key),
                    Attachment::Lock(name) => RecordSubject::Lock(name),
                };
                (subject, Some(IndexEntry::Attachment(lease)))
            }
        },
        LOCKS => (RecordSubject::Lock(key.clone()), None),
        SESSIONS => (RecordSubject::Session(session_from_key(key).ok()?.0), None),
        SETTINGS => (RecordSubject::Settings, None),
        _ => return None,
    })
}
