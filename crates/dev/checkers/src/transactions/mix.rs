//! Generates random transactions and reads on a *table*: a few keys with a common prefix, which may
//! be in different ranges.
//!
//! Each table has its own mix of requests, since some anomalies show only if little else happens to
//! the keys.

use holdfast_env::sim::Random;

use super::{Condition, Lifetime, Row, Step, Transaction};

/// The first cluster version with compares of intervals, and with leases on keys of any range.
pub const INTERVALS_VERSION: u32 = 7;
/// A limit for intervals that no table reaches.
const ALL: u32 = 1_000;
/// The value that makes an increment fail.
const TEXT: &str = "text";

/// The method by which a request is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// A transaction.
    Txn,
    /// The get, put, delete or increment that is its only step.
    Single,
    /// A lease read of one key.
    LeaseRead,
    /// An atomic read of the keys of its steps.
    Together,
    /// A scan of the `{tag}` with which its interval starts.
    TagScan,
    /// A snapshot scan of its interval.
    Snapshot,
}

/// A set of keys whose history is judged by itself.
#[derive(Clone, Debug)]
pub struct Table {
    prefix: String,
    /// The prefix of the keys that share a `{tag}`.
    tag: String,
    /// The keys that never expire, in order.
    keys: Vec<String>,
    /// The last key, which may expire.
    expiring: String,
    mix: Mix,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mix {
    /// Every kind of compare and step.
    Broad,
    /// Puts of one value, which only versions tell apart.
    Rewrites,
    /// Transactions that compare one key and write another, and so form cycles.
    Cycles,
    /// Transactions that depend on a key which expires.
    Expiry(Lifetime),
    /// Transactions that depend on all keys with a prefix, while such keys are created and deleted.
    /// Every put has another value.
    Phantoms,
}

impl Table {
    /// Draws the keys and the mix of the table with this prefix, for a cluster of this version.
    pub fn draw(prefix: String, cluster_version: u32, random: &mut Random) -> Self {
        let mix = match random.below(if cluster_version < INTERVALS_VERSION { 10 } else { 15 }) {
            0 => Mix::Expiry(Lifetime::Ttl),
            1 => Mix::Expiry(Lifetime::Lease),
            2 | 3 => Mix::Rewrites,
            4 | 5 => Mix::Cycles,
            6..10 => Mix::Broad,
            10 => Mix::Expiry(Lifetime::RemoteLease),
            _ => Mix::Phantoms,
        };
        let salt = random.below(1_000);
        let tag = format!("{prefix}{{{salt}}}");
        let plain = (0..1 + random.below(4)).map(|number| format!("{prefix}{number}-{salt}"));
        let keys = plain.chain([format!("{tag}a"), format!("{tag}b")]).collect();
        Self { expiring: format!("{prefix}~{{e{salt}}}"), prefix, tag, keys, mix }
    }

    /// Returns the interval of all keys.
    pub fn bounds(&self) -> (String, String) {
        (self.prefix.clone(), format!("{}~~", self.prefix))
    }

    /// Returns a read of all keys.
    pub fn snapshot(&self) -> Transaction {
        let (start, end) = self.bounds();
        Transaction::of([Step::GetRange(start, end, ALL)])
    }

    /// Draws a request that changes nothing.
    pub fn read(&self, random: &mut Random) -> (Method, Transaction) {
        let expiring = Step::Get(self.expiring.clone());
        let get = match self.mix {
            Mix::Expiry(_) if random.chance(50) => expiring.clone(),
            Mix::Expiry(_) => Step::Get(self.keys[0].clone()),
            _ => Step::Get(self.key(random)),
        };
        let all = self.keys.iter().cloned().map(Step::Get).chain([expiring]);
        let tag = Step::GetRange(self.tag.clone(), format!("{}~", self.tag), ALL);
        match random.below(if self.mix == Mix::Rewrites { 30 } else { 20 }) {
            0 => (Method::Snapshot, self.snapshot()),
            1..4 => (Method::TagScan, Transaction::of([tag])),
            4..11 => (Method::LeaseRead, Transaction::of([get])),
            11..18 => (Method::Single, Transaction::of([get])),
            _ => (Method::Together, Transaction::of(all)),
        }
    }

    /// Sometimes draws a prefix with a request that reads it, to be followed by
    /// [`Self::depending_on`].
    pub fn scan(&self, random: &mut Random) -> Option<(String, Method, Transaction)> {
        if self.mix != Mix::Phantoms || random.chance(25) {
            return None;
        }
        let prefix = self.prefix_of_keys(random);
        let method = if random.chance(70) { Method::Snapshot } else { Method::Txn };
        let read = Step::GetRange(prefix.clone(), format!("{prefix}~~"), ALL);
        Some((prefix, method, Transaction::of([read])))
    }

    /// Draws a transaction that writes if the keys with `prefix` are still `rows`. It changes one
    /// key, or replaces all with a prefix.
    pub fn depending_on(&self, prefix: String, rows: Vec<Row>, random: &mut Random) -> Transaction {
        let key = self.key(random);
        let then = match random.below(10) {
            0..2 => self.replacement(random),
            2..8 if rows.iter().any(|row| row.key == key) => vec![Step::Delete(key.clone())],
            _ => vec![unique_put(key.clone(), random)],
        };
        let otherwise = match random.below(10) {
            0..2 => vec![Step::Get(self.key(random))],
            2 => vec![self.change(self.key(random), random)],
            _ => Vec::new(),
        };
        let home = random.chance(30).then(|| always(self.key(random)));
        let compares = home.into_iter().chain([(prefix, Condition::Rows(rows))]).collect();
        Transaction { compares, then, otherwise }
    }

    /// Draws a request that may change keys.
    pub fn write(&self, random: &mut Random) -> (Method, Transaction) {
        match self.mix {
            Mix::Expiry(lifetime) => (Method::Txn, self.on_expiring(lifetime, random)),
            Mix::Cycles => (Method::Txn, self.crossing(random)),
            Mix::Phantoms if random.chance(20) => {
                (Method::Txn, Transaction::of(self.replacement(random)))
            }
            _ if random.chance(if self.mix == Mix::Phantoms { 70 } else { 30 }) => {
                (Method::Single, Transaction::of([self.change(self.key(random), random)]))
            }
            _ => (Method::Txn, self.transaction(random)),
        }
    }

    /// Draws a transaction that puts no key with a TTL or a lease.
    pub fn transaction(&self, random: &mut Random) -> Transaction {
        if self.mix == Mix::Phantoms {
            return self.depending_on(self.prefix_of_keys(random), Vec::new(), random);
        }
        let compares = (0..random.below(3)).map(|_| (self.key(random), condition(random)));
        let compares: Vec<_> = compares.collect();
        let has_other = !compares.is_empty() && random.chance(70);
        let otherwise = if has_other { self.branch(random) } else { Vec::new() };
        Transaction { compares, then: self.branch(random), otherwise }
    }

    /// Draws a transaction that would have another outcome if it ran again.
    pub fn unrepeatable(&self, random: &mut Random) -> Transaction {
        let (home, key) = (self.key(random), self.key(random));
        if self.mix == Mix::Phantoms {
            // A second run would find its own key, and take the other branch.
            let compares = vec![always(home), (key.clone(), Condition::Rows(Vec::new()))];
            return Transaction { compares, ..Transaction::of([unique_put(key, random)]) };
        }
        Transaction {
            compares: vec![always(home), (key.clone(), Condition::Value(TEXT.into()))],
            then: vec![Step::Increment(key.clone(), 1)],
            otherwise: vec![Step::Put(key, TEXT.into(), Lifetime::Unlimited)],
        }
    }

    /// Draws a transaction that compares the key which expires, and sometimes creates it again.
    fn on_expiring(&self, lifetime: Lifetime, random: &mut Random) -> Transaction {
        let (home, key) = (self.keys[0].clone(), self.expiring.clone());
        let then = vec![Step::Put(home.clone(), "0".into(), Lifetime::Unlimited)];
        let mut otherwise = then.clone();
        otherwise.extend(random.chance(25).then(|| Step::Put(key.clone(), "0".into(), lifetime)));
        Transaction {
            compares: vec![always(home), (key, Condition::Exists(true))],
            then,
            otherwise,
        }
    }

    /// Draws a transaction that copies one of two keys to the other, or its negation back.
    fn crossing(&self, random: &mut Random) -> Transaction {
        let side = random.below(2) as usize;
        let (home, other) = (&self.keys[side], self.keys[1 - side].clone());
        let put = |bit: usize| vec![Step::Put(home.clone(), bit.to_string(), Lifetime::Unlimited)];
        let compares = vec![always(home.clone()), (other, Condition::Value("0".into()))];
        Transaction { compares, then: put(side), otherwise: put(1 - side) }
    }

    /// Draws steps that delete a prefix, and then put some keys.
    fn replacement(&self, random: &mut Random) -> Vec<Step> {
        let prefix = self.prefix_of_keys(random);
        let mut steps = vec![Step::DeleteRange(prefix.clone(), format!("{prefix}~~"))];
        for key in &self.keys {
            if random.chance(40) {
                steps.push(unique_put(key.clone(), random));
            }
        }
        steps
    }

    /// Draws steps that write no key twice.
    fn branch(&self, random: &mut Random) -> Vec<Step> {
        let mut unwritten = self.keys.clone();
        let step = |random: &mut Random, unwritten: &mut Vec<String>| match random.below(20) {
            0 if self.mix == Mix::Broad && unwritten.len() == self.keys.len() => {
                let (start, end) = self.interval(random);
                unwritten.retain(|key| !(&start..&end).contains(&key));
                Step::DeleteRange(start, end)
            }
            1 => {
                let (start, end) = self.interval(random);
                Step::GetRange(start, end, 1 + random.below(8) as u32)
            }
            6.. if !unwritten.is_empty() => {
                let key = unwritten.remove(random.below(unwritten.len() as u64) as usize);
                self.change(key, random)
            }
            _ => Step::Get(self.key(random)),
        };
        (0..1 + random.below(3)).map(|_| step(random, &mut unwritten)).collect()
    }

    fn change(&self, key: String, random: &mut Random) -> Step {
        let value = match random.below(20) {
            _ if self.mix == Mix::Rewrites => "0",
            0..4 => return Step::Delete(key),
            _ if self.mix == Mix::Phantoms => return unique_put(key, random),
            4..11 => return Step::Increment(key, 1),
            11 => TEXT,
            12..16 => "0",
            _ => "1",
        };
        Step::Put(key, value.into(), Lifetime::Unlimited)
    }

    fn interval(&self, random: &mut Random) -> (String, String) {
        match random.below(3) {
            0 => (self.tag.clone(), format!("{}~", self.tag)),
            1 => (self.prefix.clone(), self.key(random)),
            _ => self.bounds(),
        }
    }

    /// Draws the prefix of all keys, or less often that of the keys which share a `{tag}`.
    fn prefix_of_keys(&self, random: &mut Random) -> String {
        if random.chance(80) { self.prefix.clone() } else { self.tag.clone() }
    }

    fn key(&self, random: &mut Random) -> String {
        self.keys[random.below(self.keys.len() as u64) as usize].clone()
    }
}

/// Returns a compare that always holds. As the first one, it selects the range that coordinates the
/// transaction (its home).
fn always(key: String) -> (String, Condition) {
    (key, Condition::VersionBelow(u32::MAX.into()))
}

fn unique_put(key: String, random: &mut Random) -> Step {
    Step::Put(key, format!("{:x}", random.u64()), Lifetime::Unlimited)
}

fn condition(random: &mut Random) -> Condition {
    match random.below(3) {
        0 => Condition::Exists(random.chance(70)),
        1 => Condition::Value(random.below(2).to_string()),
        _ => Condition::VersionBelow(1 + random.below(6)),
    }
}
