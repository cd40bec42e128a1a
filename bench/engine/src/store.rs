//! The interface between the benchmark and an engine.

use std::path::Path;

use anyhow::Result;

/// Size of a key in bytes.
pub const KEY_BYTES: usize = 20;
/// Size of a value in bytes, unless values of several sizes are compared.
pub const VALUE_BYTES: usize = 200;
/// Values above this size are stored apart from their keys by every engine.
const APART_ABOVE_BYTES: usize = 32 << 10;

pub type Key = [u8; KEY_BYTES];

/// Settings that are the same for every engine.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    pub cache_bytes: u64,
    pub memtable_bytes: u64,
    pub block_bytes: usize,
    pub filter_bits: usize,
    pub table_bytes: u64,
    pub level_base_bytes: u64,
    /// Smallest value that is stored apart from its key; `None` if no value is that long.
    pub apart_bytes_min: Option<usize>,
}

impl Settings {
    /// Returns the settings for values of `value_bytes`, and a cache of `cache_bytes`.
    pub fn new(cache_bytes: u64, value_bytes: usize) -> Self {
        Self {
            cache_bytes,
            memtable_bytes: 64 << 20,
            block_bytes: 8 << 10,
            filter_bits: 10,
            table_bytes: 32 << 20,
            level_base_bytes: 256 << 20,
            apart_bytes_min: (value_bytes > APART_ABOVE_BYTES).then_some(APART_ABOVE_BYTES + 1),
        }
    }
}

/// An engine under test, with its own threads for flushes and compactions.
pub trait Store: Send + Sync {
    /// Writes all pairs as one batch, without a sync.
    fn write(&self, pairs: &[(Key, &[u8])]) -> Result<()>;

    /// Returns the length of the value.
    fn get(&self, key: &Key) -> Result<Option<usize>>;

    /// Reads up to `count` records from `from` on, or back from there; returns the bytes of their
    /// values.
    fn scan(&self, from: &Key, count: usize, is_backward: bool) -> Result<usize>;

    /// Flushes everything and waits until there is nothing left to compact.
    fn settle(&self) -> Result<()>;

    /// Returns the number of tables in level 0, all of which a read must search.
    fn level0_tables(&self) -> u64;

    /// Returns the memory of indexes and filters in bytes, if the engine reports it.
    fn filter_bytes(&self) -> Option<u64>;
}

/// A function that opens or creates an engine in a directory.
pub type Open = fn(&Path, Settings) -> Result<Box<dyn Store>>;

/// Returns the key with this number.
pub fn key(number: u64) -> Key {
    let mut key = *b"user0000000000000000";
    let mut rest = number;
    for digit in key.iter_mut().rev() {
        if rest == 0 {
            break;
        }
        *digit = b'0' + (rest % 10) as u8;
        rest /= 10;
    }
    key
}
