//! Resume tokens that contain unusual numbers.
//!
//! Clients return tokens as they received them, but some tokens come from files or were edited by
//! hand. They contain no secret, so their numbers are treated like those of a request. The layout
//! is described in `crates/gateway/src/token.rs`.

use anyhow::{Context, Result};
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const SEED: u64 = 0x686f_6c64;
const SPAN_BYTES: usize = 32;
const CHECKSUM_BYTES: usize = 8;

/// The numbers of a token's last span, with their offsets in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Numbers {
    /// The revision up to which the client has seen everything.
    Revision = 16,
    /// The range's clock.
    Clock = 24,
}

/// Returns `token` with another number and a valid checksum.
///
/// # Errors
/// If the token is too short.
pub fn retold(token: &[u8], number: Numbers, value: u64) -> Result<Bytes> {
    let body = token.len().checked_sub(CHECKSUM_BYTES).context("no token")?;
    let at = body.checked_sub(SPAN_BYTES).context("a token without a span")? + number as usize;
    let mut told = token.get(..body).unwrap_or_default().to_vec();
    told.get_mut(at..at + 8).context("a short token")?.copy_from_slice(&value.to_le_bytes());
    let checksum = xxh3_64_with_seed(&told, SEED);
    told.extend(checksum.to_le_bytes());
    Ok(told.into())
}
