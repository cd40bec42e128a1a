//! Delays splits that could separate keys which clients rely on being in one range.
//!
//! Keys and leases are hashed to a ring, and a split halves the arc of a range (shard). The first
//! three levels of splits divide the ring into *eighths*. In a keyspace that may split, a key can
//! be attached only to a lease in its own eighth, so these splits never separate the two. A further
//! split could.
//!
//! An *attachment* is a key or lock that expires with a lease. It is *loose* if its hash and the
//! lease's differ in their upper 32 bits. A transaction is loose if the hashes of its keys differ
//! in that way. Both matter only if the next split would divide their eighth.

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
