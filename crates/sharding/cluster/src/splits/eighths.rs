//! Delays splits that could separate keys which clients rely on being in one range.
//!
//! A split halves a range's arc of the hash ring. The first three levels of splits divide the ring
//! into *eighths*. In a keyspace that may split, a key can be attached only to a lease in its own
//! eighth, so these splits never separate the two. An attachment or a transaction is *loose* if a
//! further split could separate its keys.

use holdfast_kv::Reader;
use holdfast_placement::split::SplitWait;

/// Refuses to split a range (shard) that has a loose attachment, that is, a key or lock that could
/// be separated from its lease. An automatic split is also refused after a loose transaction.
/// `reader` reads the state of the range, and the error is the reason to wait that operators see.
pub(super) fn check(reader: &Reader, is_automatic: bool) -> Result<(), SplitWait> {
    match reader.loose_attachments() {
        // Only transactions from before version 4 of the range's state machine count as loose.
        0 if is_automatic && reader.has_loose_transactions() => Err(SplitWait::LooseTransactions),
        0 => Ok(()),
        count => Err(SplitWait::LooseAttachments(count)),
    }
}
