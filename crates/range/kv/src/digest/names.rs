//! Translates the stored key of a record into terms that users know, such as a key, lease or lock.
//!
//! A comparison of replicas uses these names to report the records that differ. It divides the
//! state into numbered *sections*: `KEY_SECTIONS` for the keys, and one for each other kind of
//! record.
//!
//! A *range* is one shard. A *session* is the state with which it deduplicates one client's writes.
//! Its *settings* are its revision, clock, configuration, alarms and users.

use bytes::Bytes;
use holdfast_model::{ClientId, LeaseId};

use super::{EXPIRY, KEY_SECTIONS, LEASES, LOCKS, SESSIONS, SETTINGS};
use crate::records::{
    Attachment, ExpiryEntry, ExpirySubject, attachment_from_key, lease_from_key, session_from_key,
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
    /// All of [`StateSection::Settings`](super::StateSection::Settings).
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
    /// Decodes the stored key of a record of a section.
    pub(super) fn of(section: usize, key: &Bytes) -> Self {
        let malformed = || (RecordSubject::Malformed(key.clone()), None);
        let (subject, index) = decode(section, key).unwrap_or_else(malformed);
        Self { subject, index }
    }
}

fn decode(section: usize, key: &Bytes) -> Option<(RecordSubject, Option<IndexEntry>)> {
    Some(match section {
        0..KEY_SECTIONS => (RecordSubject::Key(key.clone()), None),
        EXPIRY => {
            let ExpiryEntry { at_ms, subject } = ExpiryEntry::from_key(key).ok()?;
            let subject = match subject {
                ExpirySubject::Key(key) => RecordSubject::Key(key),
                ExpirySubject::Lock(name) => RecordSubject::Lock(name),
                ExpirySubject::Lease(lease) => RecordSubject::Lease(lease),
                ExpirySubject::Session(client) => RecordSubject::Session(client),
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
