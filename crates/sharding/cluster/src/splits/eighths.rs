//! The obstacles to a split from programs that rely on keys of one eighth of the ring staying
//! together.

use holdfast_kv::Reader;
use holdfast_placement::split::SplitWait;

/// Refuses a split that could separate such keys.
pub(super) fn check(reader: &Reader, is_automatic: bool) -> Result<(), SplitWait> {
    match reader.loose_attachments() {
        // Only transactions below apply behaviour 4 pin a range.
        0 if is_automatic && reader.has_loose_transactions() => Err(SplitWait::LooseTransactions),
        0 => Ok(()),
        count => Err(SplitWait::LooseAttachments(count)),
    }
}
