//! Delays a split that could separate a lease from its keys, or the keys of a transaction.
//!
//! This applies to keys only before cluster version 7, and to transactions before version 6.
//!
//! An *attachment*, a key or lock that expires with a lease, must be in the same range (shard) as
//! that lease. Each range owns an interval of 64-bit hashes, and a split halves it. For example, a
//! lease with the hash `0x21…` has a key with the hash `0x3a…`. A split at `0x30…` would separate
//! the two, so it waits until the key or the lease is gone.
//!
//! An attachment is *loose* if its hash and the lease's differ in the upper 32 bits, as these do.
//! No split separates hashes that agree there. A transaction is loose if its keys differ in that
//! way.
//!
//! In a keyspace that may split, clients can attach a key only to a lease in the same *eighth* of
//! all hashes (with the same top three bits). So the first three levels of splits separate neither,
//! and an eighth's loose attachments and transactions count only for a split within that eighth.

use holdfast_kv::Reader;
use holdfast_placement::split::SplitWait;

/// Refuses to split a range that has a loose attachment. A split that no operator has requested is
/// also refused after a loose transaction, since its client may send it again. `reader` reads the
/// state of the range, and the error is the reason to wait that operators see.
pub(super) fn check(reader: &Reader, is_automatic: bool) -> Result<(), SplitWait> {
    match reader.loose_attachments() {
        // Only transactions from before version 4 of the range's state machine count as loose. From
        // that version on, transactions can span ranges.
        0 if is_automatic && reader.has_loose_transactions() => Err(SplitWait::LooseTransactions),
        0 => Ok(()),
        count => Err(SplitWait::LooseAttachments(count)),
    }
}
