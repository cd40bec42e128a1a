//! Settings and data that several tests use.

use std::fs;

use anyhow::{Context, Result};
use bytes::Bytes;
use holdfast_testkit::Random;
use serde_json::{Deserializer, Value};

/// Settings with which a node considers its disk full, regardless of the free space.
pub const FULL_DISK: [&str; 3] = [
    "disk.read_only_below_bytes=1000000000000000",
    "disk.recover_above_bytes=2000000000000000",
    "disk.check_interval_ms=50",
];

/// Returns `bytes` random bytes, which depend only on `seed`.
pub fn incompressible(seed: u64, bytes: usize) -> Bytes {
    let mut value = vec![0; bytes];
    Random::new(seed).fill(&mut value);
    value.into()
}

/// Parses a sequence of JSON documents.
pub fn documents(text: &str) -> Result<Vec<Value>> {
    let documents = Deserializer::from_str(text).into_iter::<Value>();
    documents.collect::<Result<Vec<_>, _>>().with_context(|| text.to_owned())
}

/// Inverts every byte of a file. A second call repairs it.
pub fn invert(path: &std::path::Path) -> Result<()> {
    Ok(fs::write(path, fs::read(path)?.iter().map(|byte| !byte).collect::<Vec<u8>>())?)
}
