//! Decides which half of a split a stored record belongs to.
//!
//! A range (one shard) owns a *span*, an interval of key hashes, which are called *positions*. The
//! engine orders records by key and not by hash, so after a split both halves store all records of
//! the original range. Those outside a range's span are *foreign*. Each replica drops them at its
//! own time, so no result may depend on whether they are still stored.
//!
//! | column family | position |
//! |---|---|
//! | data, lock | of the key or name |
//! | lease | of the lease, also for its attachments |
//! | expiry | of the entry's subject; none for a session |
//! | session, meta | none: both halves keep them |
//!
//! The *attachments* of a lease are the records that list its keys and locks. The *subject* of an
//! expiry entry is the key, lease, lock or client session that expires. The ID of a lease contains
//! its position. `meta` holds the state of the range as a whole.

use holdfast_lsm::Family;
use holdfast_model::{LeaseId, Span, position};

use crate::records::ExpiryEntry;

/// Whether a range with `span` owns the record under `key`. A malformed key counts as owned, so
/// that it is reported and not dropped. Cost: at most one hash.
#[inline]
pub(crate) fn is_owned(span: Span, family: Family, key: &[u8]) -> bool {
    span == Span::ALL || position_of(family, key).is_none_or(|at| span.contains(at))
}

fn position_of(family: Family, key: &[u8]) -> Option<u64> {
    match family {
        Family::Data | Family::Lock => Some(position(key)),
        Family::Lease => key.first_chunk().map(|id| LeaseId(u64::from_be_bytes(*id)).position()),
        Family::Expiry => ExpiryEntry::position_of(key),
        Family::Session | Family::Meta => None,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use holdfast_model::ClientId;

    use super::*;
    use crate::records::{Attachment, ExpirySubject, attachment_key, lease_key};

    #[test]
    fn record_belongs_to_the_half_of_its_subject_or_to_both() {
        let (lower, upper) = Span::ALL.halves().unwrap();
        // The position of "a" is e6c6…, that of "b" is 575a….
        let (high, low, lease) = (Bytes::from("a"), Bytes::from("b"), LeaseId(u64::MAX));
        let due = |subject| (Family::Expiry, ExpiryEntry::new(9, subject).key());
        for ((family, key), owners) in [
            ((Family::Data, low.clone()), (true, false)),
            ((Family::Lock, high.clone()), (false, true)),
            ((Family::Lease, lease_key(lease)), (false, true)),
            ((Family::Lease, attachment_key(lease, &Attachment::Key(low.clone()))), (false, true)),
            (due(ExpirySubject::Key(high.clone())), (false, true)),
            (due(ExpirySubject::Lock(low)), (true, false)),
            (due(ExpirySubject::Lease(lease)), (false, true)),
            (due(ExpirySubject::Session(ClientId(1))), (true, true)),
            ((Family::Session, high.clone()), (true, true)),
            ((Family::Meta, high), (true, true)),
        ] {
            let found = (is_owned(lower, family, &key), is_owned(upper, family, &key));
            assert_eq!(found, owners, "{family:?} {key:?}");
        }
    }
}
