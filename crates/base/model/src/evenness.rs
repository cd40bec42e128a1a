//! Estimates from a sample whether splitting a range (one shard) would divide its keys or requests
//! evenly.
//!
//! A split halves the range's *span*, its interval of key hashes (*positions*). Keys with the same
//! `{tag}` have the same hash, so no split can divide a range whose load is all on one tag.

use crate::Span;

/// Number of successive splits that are considered. Two tags stay together through all of them in
/// one case of 256. Each split that separates nothing costs a rewrite and leaves an empty range.
const SPLITS_AHEAD: usize = 8;

/// Returns the share of the smaller half, in thousandths, at the most even of the next few splits
/// of `span`. Each of them halves the part that has kept most of the `sample` of positions.
///
/// Positions outside the span are ignored. Returns `None` if no others are left, or if the span
/// cannot be halved.
pub fn smaller_half_milli(mut span: Span, sample: &[u64]) -> Option<u32> {
    let count = |half: Span| sample.iter().filter(|at| half.contains(**at)).count();
    let shares = std::iter::from_fn(|| {
        let (lower, upper) = span.halves()?;
        let (below, above) = (count(lower), count(upper));
        span = if below < above { upper } else { lower };
        u32::try_from((below.min(above) * 1_000).checked_div(below + above)?).ok()
    });
    shares.take(SPLITS_AHEAD).max()
}
