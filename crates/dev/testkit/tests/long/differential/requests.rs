//! Generators of the parts of requests. A few of their results are invalid on purpose.

use bytes::Bytes;
use holdfast_model::limits::KEY_BYTES_MAX;
use holdfast_model::prefix_end;
use holdfast_wire::v1::compare::Target;
use holdfast_wire::v1::condition::Kind;
use holdfast_wire::v1::{self, txn_operation::Operation as Step};

use super::program::Program;

/// A TTL that outlasts the test.
pub const HOUR_MS: u64 = 3_600_000;
const PREFIXES: [&str; 8] = ["", "n/", "n/1", "s/", "s/2", "n/{x}", "s/{y}/", "none/"];

impl Program {
    pub fn valid_key(&mut self) -> Bytes {
        let (prefix, count) = self.pick(&[("n/", 14), ("s/", 8), ("n/{x}/", 3), ("s/{y}/", 3)]);
        format!("{prefix}{}", self.random.below(count)).into()
    }

    pub fn key(&mut self) -> Bytes {
        match self.random.below(200) {
            0 => Bytes::new(),
            1 => vec![b'k'; KEY_BYTES_MAX + 1].into(),
            _ => self.valid_key(),
        }
    }

    pub fn value(&mut self) -> Bytes {
        self.pick(&["1", "1", "2", "-5", "40", "text", "", "9223372036854775807"]).into()
    }

    pub fn prefix(&mut self) -> Bytes {
        self.pick(&PREFIXES).into()
    }

    pub fn interval(&mut self) -> (Bytes, Bytes) {
        if self.random.chance(60) {
            let prefix = self.prefix();
            return (prefix.clone(), prefix_end(&prefix).into());
        }
        let mut bounds = [self.key(), self.key()];
        if self.random.chance(90) {
            bounds.sort();
        }
        bounds.into()
    }

    /// Returns a revision that this keyspace has reported for `key`, most often the last one.
    pub fn revision(&mut self, key: &[u8]) -> u64 {
        let age = self.pick(&[0, 0, 0, 1, 2]);
        self.names.recent(key, age)
    }

    pub fn ttl(&mut self) -> Option<u64> {
        let ttl_ms = if self.random.chance(5) { 999 } else { HOUR_MS };
        self.random.chance(25).then_some(ttl_ms)
    }

    /// Returns a read level that sees all acknowledged writes.
    pub fn read(&mut self) -> Option<v1::ReadOptions> {
        let level = self.pick(&[v1::ReadLevel::Linearizable, v1::ReadLevel::Lease]).into();
        self.random.chance(50).then(|| v1::ReadOptions { level, ..Default::default() })
    }

    pub fn condition(&mut self, key: &[u8]) -> Option<v1::Condition> {
        let kind = match self.random.below(8) {
            0 => Kind::IfAbsent(true),
            1 => Kind::IfValue(self.value()),
            2 | 3 => match self.revision(key) {
                0 => Kind::IfAbsent(true),
                revision => Kind::IfRevision(revision),
            },
            _ => return None,
        };
        Some(v1::Condition { kind: Some(kind) })
    }

    pub fn compare(&mut self) -> v1::Compare {
        if self.random.chance(15) {
            return self.interval_compare();
        }
        let key = self.key();
        let (target, is_ordered) = match self.random.below(7) {
            0 | 1 => (Target::Revision(self.revision(&key)), true),
            2 => (Target::CreateRevision(self.revision(&key)), true),
            3 => (Target::Version(self.random.below(3)), true),
            4 => (Target::Value(self.value()), true),
            5 => (Target::LeaseId(self.lease_id()), false),
            _ => (Target::Exists(self.random.chance(70)), false),
        };
        let operator = self.pick(if is_ordered { &[1, 1, 1, 2, 3, 4] } else { &[1, 1, 2] });
        v1::Compare { key, operator, target: self.random.chance(99).then_some(target) }
    }

    /// Returns a compare with a recent read of an interval, or one that it is empty.
    fn interval_compare(&mut self) -> v1::Compare {
        let age = self.pick(&[0, 0, 1, usize::MAX]);
        let (key, interval) = self.intervals.iter().nth_back(age).cloned().unwrap_or_else(|| {
            let (start, end) = self.interval();
            (start, v1::CompareInterval { end, digest: None })
        });
        let operator = if self.random.chance(95) { 1 } else { 2 };
        v1::Compare { key, operator, target: Some(Target::Interval(interval)) }
    }

    pub fn read_step(&mut self) -> Step {
        if self.random.chance(70) {
            return Step::Get(v1::TxnGet { key: self.key(), ..Default::default() });
        }
        let (key, end) = self.interval();
        let limit = if self.random.chance(3) { 1_001 } else { self.pick(&[0, 0, 1, 2, 5]) };
        match end.is_empty() || self.random.chance(50) {
            true => Step::GetRange(v1::TxnGetRange { start: key, end, limit }),
            false => Step::Get(v1::TxnGet { key, range_end: end, limit }),
        }
    }

    /// Returns a write of one key.
    pub fn write_step(&mut self) -> Step {
        let (key, delta) = (self.key(), self.pick(&[1, -3, 0]));
        match self.random.below(9) {
            0 => Step::Delete(v1::TxnDelete { key, return_previous: self.random.chance(50) }),
            1 | 2 => Step::Increment(v1::TxnIncrement { key, delta }),
            3 => {
                let (ttl_ms, initial_ttl_ms) = self.pick(&[(HOUR_MS, 0), (0, HOUR_MS)]);
                let increment = v1::TxnExpiringIncrement { key, delta, ttl_ms, initial_ttl_ms };
                Step::ExpiringIncrement(increment)
            }
            _ => self.put_step(key),
        }
    }

    pub fn put_step(&mut self, key: Bytes) -> Step {
        let (value, return_previous, ttl_ms) = (self.value(), self.random.chance(50), self.ttl());
        let is_leased = self.random.chance(if ttl_ms.is_some() { 3 } else { 25 });
        let lease_id = if is_leased { self.lease_id() } else { 0 };
        let (ttl_ms, initial_ttl_ms) = match ttl_ms {
            Some(ttl_ms) if self.random.chance(50) => (Some(0), ttl_ms),
            ttl_ms => (ttl_ms, 0),
        };
        Step::Put(v1::TxnPut {
            key,
            value,
            ttl_ms,
            initial_ttl_ms,
            lease_id,
            return_previous,
            keep_expiry: false,
        })
    }

    pub fn step(&mut self) -> Step {
        match self.random.below(20) {
            0 => {
                let (start, end) = self.interval();
                Step::DeleteRange(v1::TxnDeleteRange { start, end })
            }
            1..8 => self.read_step(),
            _ => self.write_step(),
        }
    }

    fn lease_id(&mut self) -> u64 {
        self.pick(&self.leases.clone())
    }
}

/// Returns the key of a compare, or as an error the start of its interval.
pub fn compared_key(compare: &v1::Compare) -> Result<&Bytes, &Bytes> {
    match compare.target {
        Some(Target::Interval(_)) => Err(&compare.key),
        _ => Ok(&compare.key),
    }
}

/// Returns the key of a step, or as an error the start of its interval.
pub fn key_of(step: &Step) -> Result<&Bytes, &Bytes> {
    match step {
        Step::Get(get) if !get.range_end.is_empty() => Err(&get.key),
        Step::GetRange(get) => Err(&get.start),
        Step::DeleteRange(delete) => Err(&delete.start),
        Step::Get(v1::TxnGet { key, .. })
        | Step::Put(v1::TxnPut { key, .. })
        | Step::Delete(v1::TxnDelete { key, .. })
        | Step::ExpiringIncrement(v1::TxnExpiringIncrement { key, .. })
        | Step::Increment(v1::TxnIncrement { key, .. }) => Ok(key),
    }
}

pub fn branch(steps: impl IntoIterator<Item = Step>) -> Vec<v1::TxnOperation> {
    steps.into_iter().map(|step| v1::TxnOperation { operation: Some(step) }).collect()
}
