//! Resume tokens that contain unusual numbers.
//!
//! Clients return tokens as they received them, but some tokens come from files or were edited by
//! hand. They contain no secret, so their numbers are treated like those of a request. The layout
//! is described in `crates/sharding/gateway/src/token`.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use prost::encoding::{decode_varint, encode_varint};
use xxhash_rust::xxh3::xxh3_64_with_seed;

const SEED: u64 = 0x686f_6c64;
const SPAN_BYTES: usize = 32;
const CHECKSUM_BYTES: usize = 8;
const HEAD_BYTES: usize = 16;
/// The version in which numbers have a variable length.
const COMPACT: u8 = 2;
/// The bit in the first byte of a compact span that announces a clock.
const HAS_CLOCK: u8 = 0x80;

/// The numbers of a token's last span, with their offsets in it in version 1.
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
/// If the token is too short, or has version 2 and another span than the whole ring.
pub fn retold(token: &[u8], number: Numbers, value: u64) -> Result<Bytes> {
    let body = token.len().checked_sub(CHECKSUM_BYTES).context("no token")?;
    let mut told = token.get(..body).unwrap_or_default().to_vec();
    if token.get(1) == Some(&COMPACT) {
        replace_compact(&mut told, number, value)?;
    } else {
        let at = body.checked_sub(SPAN_BYTES).context("a token without a span")? + number as usize;
        told.get_mut(at..at + 8).context("a short token")?.copy_from_slice(&value.to_le_bytes());
    }
    let checksum = xxh3_64_with_seed(&told, SEED);
    told.extend(checksum.to_le_bytes());
    Ok(told.into())
}

/// Replaces a number in the only span of a token of version 2, which has no checksum yet.
fn replace_compact(token: &mut Vec<u8>, number: Numbers, value: u64) -> Result<()> {
    let key_bytes = u16::from_le_bytes(token.get(12..14).context("a short token")?.try_into()?);
    let at = HEAD_BYTES + if key_bytes == u16::MAX { 0 } else { usize::from(key_bytes) };
    let span = token.get(at..).and_then(<[u8]>::split_first);
    let (head, mut rest) = span.context("a token without a span")?;
    ensure!(head & !HAS_CLOCK == 0, "the span is not the whole ring");
    let revision = decode_varint(&mut rest)?;
    let clock = if head & HAS_CLOCK == 0 { 0 } else { decode_varint(&mut rest)? };
    let zigzag = (value << 1) ^ (value.cast_signed() >> 63).cast_unsigned();
    let numbers = match number {
        Numbers::Revision => [zigzag, clock],
        Numbers::Clock => [revision, zigzag],
    };
    token.truncate(at);
    token.push(HAS_CLOCK);
    numbers.into_iter().for_each(|number| encode_varint(number, token));
    Ok(())
}
