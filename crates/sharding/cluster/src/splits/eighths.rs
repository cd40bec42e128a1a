//! Delays splits that could separate keys which clients rely on being in one range.
//!
//! In a keyspace that may split, a key can be attached only to a lease in its own *eighth* of the
//! hash ring. The first three levels of splits fall between eighths. An attachment or a transaction
//! is *loose* if a further split could separate its keys.

use holdfast_kv::Reader;
use holdfast_placement::split::SplitWait;

/// Refuses a split that could separate such keys.
pub(super) fn check(reader: &Reader, is_automatic: bool) -> Result<(), SplitWait> {
    match reader.loose_attachments() {
        // Only transactions below apply version 4 keep a range from splitting.
        0 if is_automatic && reader.has_loose_transactions() => Err(SplitWait::LooseTransactions),
        0 => Ok(()),
        count => Err(SplitWait::LooseAttachments(count)),
    }
}
