//! Every size limit of the product, with its unit, in one place.
//!
//! These are the hard ceilings and defaults; configuration may lower a limit, never raise it over
//! its ceiling. Relations between limits are checked at compile time below.
//!
//! A *range* is one shard of a keyspace, and its *span* is its interval of key hashes
//! (*positions*). A *session* is the state with which a range recognizes a client's retries.

use std::time::Duration;

/// Longest key, bytes.
pub const KEY_BYTES_MAX: usize = 4 * 1024;
/// Longest key every configuration must accept, bytes.
pub const KEY_BYTES_GUARANTEED: usize = 256;
/// Longest value, bytes (10 MiB).
pub const VALUE_BYTES_MAX: usize = 10 * 1024 * 1024;
/// Largest request, bytes (16 MiB).
pub const REQUEST_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Largest message between nodes, bytes (17 MiB): the largest request plus overhead.
pub const PEER_MESSAGE_BYTES_MAX: usize = 17 * 1024 * 1024;
/// Maximum memory that one response reserves, bytes (128 MiB).
pub const RESPONSE_MEMORY_BYTES_MAX: usize = 128 * 1024 * 1024;
/// Maximum number of operations in a batch.
pub const BATCH_OPERATIONS_MAX: usize = 1_000;
/// Maximum number of operations in a transaction, including compares and nested operations.
pub const TRANSACTION_OPERATIONS_MAX: usize = 128;
/// The same if an etcd keyspace raises the limit as far as it can.
pub const TRANSACTION_OPERATIONS_RAISED_MAX: usize = 10_240;
/// Maximum number of keys of one scan page.
pub const SCAN_PAGE_KEYS_MAX: usize = 1_000;
/// Maximum size of one scan page in bytes (at least one key is always returned).
pub const SCAN_PAGE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum number of watches on one stream.
pub const WATCHES_PER_STREAM_MAX: usize = 1_000;
/// Maximum number of keys one lease revoke or range delete removes in its revision.
pub const RANGE_DELETE_KEYS_MAX: usize = 100_000;
/// The same for a range delete if an etcd keyspace raises the limit as far as it can.
pub const RANGE_DELETE_KEYS_RAISED_MAX: usize = 4_000_000;
/// Shortest TTL.
pub const TTL_MIN: Duration = Duration::from_secs(1);
/// Longest TTL: ten years.
pub const TTL_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// Longest TTL of a lease, about 285 years: the longest that etcd's clients may request.
pub const LEASE_TTL_MAX: Duration = Duration::from_secs(9_000_000_000);
/// Maximum number of leases in one listing.
pub const LEASES_LISTED_MAX: usize = 10_000;
/// Maximum number of locks in one listing.
pub const LOCKS_LISTED_MAX: usize = 1_000;
/// Maximum number of versions of a key in one listing.
pub const VERSIONS_LISTED_MAX: usize = 1_000;
/// Maximum number of sessions of one range.
pub const SESSIONS_PER_RANGE_MAX: usize = 100_000;
/// Maximum number of unacknowledged writes of one session in one range.
pub const SESSION_UNACKNOWLEDGED_MAX: usize = 1_024;
/// Maximum size of one result that a session stores, bytes.
pub const SESSION_RESULT_BYTES_MAX: usize = 1_024;
/// An idle session expires after this time, by the range's replicated clock.
pub const SESSION_IDLE_MAX: Duration = Duration::from_secs(15 * 60);
/// Maximum number of ranges of one keyspace at creation.
pub const RANGES_PER_KEYSPACE_MAX: u32 = 256;
/// Ranges of a keyspace that never splits, and was created without a number of ranges.
pub const RANGES_PER_KEYSPACE_DEFAULT: u32 = 8;
/// Factor on the limits of a range that may split. One such range serves a keyspace that would
/// otherwise have the default number of ranges, and must accept as much as those together.
pub const SPLITTABLE_FACTOR: usize = RANGES_PER_KEYSPACE_DEFAULT as usize;
/// Maximum number of ranges of one keyspace after splits.
pub const RANGES_AFTER_SPLITS_MAX: u32 = 4_096;
/// Size of a range's files above which it splits automatically, bytes (10 GiB).
pub const RANGE_BYTES_DEFAULT: u64 = 10 << 30;
/// Smallest size that a keyspace may choose instead, bytes (1 MiB).
pub const RANGE_BYTES_MIN: u64 = 1 << 20;
/// Minimum number of positions in a span. A lease ID holds only the upper 32 bits of its key's
/// position, so a narrower span could separate the two.
pub const SPAN_WIDTH_MIN: u64 = 1 << 32;
/// Longest name of a keyspace, lock or election, bytes.
pub const NAME_BYTES_MAX: usize = 255;
/// Longest failure zone of a node, bytes.
pub const ZONE_BYTES_MAX: usize = 255;
/// Longest address of a node, bytes: more than a name in DNS with a port.
pub const ADDRESS_BYTES_MAX: usize = 1_024;
/// Largest weight of a node, in thousandths.
pub const WEIGHT_MILLI_MAX: u32 = 100_000;
/// Longest deadline that a request may set.
pub const REQUEST_DEADLINE_MAX: Duration = Duration::from_secs(60);
/// Deadline of a request that does not set one.
pub const REQUEST_DEADLINE_DEFAULT: Duration = Duration::from_secs(5);

const _: () = assert!(KEY_BYTES_GUARANTEED <= KEY_BYTES_MAX);
const _: () = assert!(KEY_BYTES_MAX + VALUE_BYTES_MAX < REQUEST_BYTES_MAX);
const _: () = assert!(REQUEST_BYTES_MAX < PEER_MESSAGE_BYTES_MAX);
const _: () = assert!(SCAN_PAGE_BYTES_MAX < REQUEST_BYTES_MAX);
const _: () = assert!(REQUEST_BYTES_MAX < RESPONSE_MEMORY_BYTES_MAX);
