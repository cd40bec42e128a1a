//! The buffered writes of one run of a transaction, combined into one step per key.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use holdfast_model::LeaseId;

use super::under;
use crate::error::Error;
use crate::expiry::check_ttl;
use crate::operation::Operation;

/// The effect of a write on the expiry of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expiry {
    Never,
    Ttl(Duration),
    Lease(LeaseId),
    Keep,
    /// A TTL if the write creates the key, and otherwise `Keep`.
    InitialTtl(Duration),
}

/// The writes of a run. The prefixes are deleted first, and then the keys are written.
#[derive(Debug, Default)]
pub(super) struct Writes {
    /// The deleted prefixes, none of which is under another.
    prefixes: BTreeSet<Bytes>,
    keys: BTreeMap<Bytes, Write>,
    /// The error of the first invalid write, with which the commit fails.
    failure: Option<Error>,
}

/// The combined effect of all writes to one key.
#[derive(Debug)]
enum Write {
    Put(Bytes, Expiry),
    Delete,
    /// Increments that set no expiry. The run has read the key, so it knows whether it `exists`.
    Increment {
        delta: i64,
        sum: i64,
        exists: bool,
    },
    /// Increments that set a TTL on a key with a lease, which a put could not keep.
    ExpiringIncrement {
        delta: i64,
        sum: i64,
        ttl: Duration,
    },
}

impl Writes {
    /// Returns the value of `key`, if the writes determine it.
    pub(super) fn value(&self, key: &[u8]) -> Option<Option<Bytes>> {
        match self.keys.get(key) {
            Some(Write::Put(value, _)) => Some(Some(value.clone())),
            Some(Write::Increment { sum, .. } | Write::ExpiringIncrement { sum, .. }) => {
                Some(Some(sum.to_string().into()))
            }
            Some(Write::Delete) => Some(None),
            None => self.has_deleted(key).then_some(None),
        }
    }

    /// Returns whether a deleted prefix covers all keys that start with `prefix`.
    pub(super) fn has_deleted(&self, prefix: &[u8]) -> bool {
        self.prefixes.iter().any(|deleted| prefix.starts_with(deleted))
    }

    /// Returns whether any key that starts with `prefix` may be written or deleted.
    pub(super) fn touches(&self, prefix: &[u8]) -> bool {
        self.has_deleted(prefix)
            || self.keys_under(prefix).next().is_some()
            || self.prefixes.iter().any(|deleted| deleted.starts_with(prefix))
    }

    /// Returns whether `key` is put with the TTL or lease that is stored.
    pub(super) fn keeps_expiry(&self, key: &[u8]) -> bool {
        matches!(self.keys.get(key), Some(Write::Put(_, Expiry::Keep | Expiry::InitialTtl(_))))
    }

    /// Returns the written keys that start with `prefix`.
    pub(super) fn keys_under<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = &'a Bytes> {
        under(&self.keys, prefix).map(|(key, _)| key)
    }

    pub(super) fn put(&mut self, key: Bytes, value: Bytes, expiry: Expiry) {
        self.check(expiry);
        // `Keep` and `InitialTtl` refer to the key as the earlier writes have left it, but a server
        // would apply them to the stored key.
        let is_deleted = self.value(&key) == Some(None);
        let expiry = match (expiry, self.keys.get(&key)) {
            (Expiry::Keep, _) if is_deleted => {
                let key = key.escape_ascii();
                let text = format!("cannot keep the expiry of \"{key}\" after deleting it");
                self.failure.get_or_insert(Error::FailedPrecondition(text));
                return;
            }
            (Expiry::InitialTtl(ttl), _) if is_deleted => Expiry::Ttl(ttl),
            (Expiry::Keep | Expiry::InitialTtl(_), Some(Write::Put(_, earlier))) => *earlier,
            (Expiry::Keep | Expiry::InitialTtl(_), Some(Write::Increment { exists, .. })) => {
                if *exists {
                    Expiry::Keep
                } else {
                    Expiry::Never
                }
            }
            (Expiry::Keep | Expiry::InitialTtl(_), Some(Write::ExpiringIncrement { .. })) => {
                self.failure.get_or_insert(lease_and_ttl(&key));
                return;
            }
            (expiry, _) => expiry,
        };
        self.keys.insert(key, Write::Put(value, expiry));
    }

    /// Adds `delta` to `old`, which is the value of `key` in this run, and returns the sum.
    /// `is_leased` describes the stored key.
    pub(super) fn increment(
        &mut self,
        key: Bytes,
        old: Option<&[u8]>,
        is_leased: bool,
        delta: i64,
        expiry: Expiry,
    ) -> Result<i64, Error> {
        let add = |number: Option<i64>| {
            number.and_then(|number| number.checked_add(delta)).ok_or_else(|| {
                let key = key.escape_ascii();
                Error::NotANumber(format!("adding {delta} to \"{key}\" gives no 64-bit integer"))
            })
        };
        let sum = add(old.map_or(Some(0), number))?;
        self.check(expiry);
        let put = |expiry| Write::Put(sum.to_string().into(), expiry);
        let keeps_lease = is_leased && old.is_some();
        let write = match (expiry, self.keys.get(&key)) {
            (Expiry::Ttl(_), Some(Write::Put(_, earlier))) => {
                if matches!(earlier, Expiry::Lease(_)) || keeps_lease && self.keeps_expiry(&key) {
                    self.failure.get_or_insert(lease_and_ttl(&key));
                }
                put(expiry)
            }
            (_, Some(&Write::ExpiringIncrement { delta, ttl, .. })) => {
                let ttl = if let Expiry::Ttl(new) = expiry { new } else { ttl };
                Write::ExpiringIncrement { delta: add(Some(delta))?, sum, ttl }
            }
            (Expiry::Ttl(ttl), earlier) if keeps_lease => {
                let before = match earlier {
                    Some(Write::Increment { delta, .. }) => *delta,
                    _ => 0,
                };
                Write::ExpiringIncrement { delta: add(Some(before))?, sum, ttl }
            }
            (Expiry::Ttl(_), _) => put(expiry),
            (Expiry::InitialTtl(ttl), _) if old.is_none() => put(Expiry::Ttl(ttl)),
            (_, Some(Write::Put(_, earlier))) => put(*earlier),
            (_, Some(Write::Increment { delta, exists, .. })) => {
                Write::Increment { delta: add(Some(*delta))?, sum, exists: *exists }
            }
            (_, None) if !self.has_deleted(&key) => {
                Write::Increment { delta, sum, exists: old.is_some() }
            }
            (_, None | Some(Write::Delete)) => put(Expiry::Never),
        };
        self.keys.insert(key, write);
        Ok(sum)
    }

    pub(super) fn delete(&mut self, key: Bytes) {
        if self.has_deleted(&key) {
            self.keys.remove(&key);
        } else {
            self.keys.insert(key, Write::Delete);
        }
    }

    pub(super) fn delete_prefix(&mut self, prefix: Bytes) {
        if prefix.is_empty() {
            let text = "the prefix to delete is empty, and would match all keys";
            self.failure.get_or_insert(Error::Invalid(text.to_owned()));
        }
        self.keys.retain(|key, _| !key.starts_with(&prefix));
        if !self.has_deleted(&prefix) {
            self.prefixes.retain(|deleted| !deleted.starts_with(&prefix));
            self.prefixes.insert(prefix);
        }
    }

    /// Returns the steps of the commit.
    pub(super) fn into_steps(self) -> Result<Vec<Operation>, Error> {
        if let Some(failure) = self.failure {
            return Err(failure);
        }
        let keys = self.keys.into_iter().map(|(key, write)| match write {
            Write::Put(value, expiry) => expiry.set_on(Operation::put(key, value)),
            Write::Delete => Operation::delete(key),
            Write::Increment { delta, .. } => Operation::increment(key, delta),
            Write::ExpiringIncrement { delta, ttl, .. } => {
                Operation::increment_with_ttl(key, delta, ttl)
            }
        });
        Ok(self.prefixes.into_iter().map(Operation::delete_prefix).chain(keys).collect())
    }

    fn check(&mut self, expiry: Expiry) {
        if let Expiry::Ttl(ttl) | Expiry::InitialTtl(ttl) = expiry
            && let Err(error) = check_ttl(ttl)
        {
            self.failure.get_or_insert(error);
        }
    }
}

impl Expiry {
    fn set_on(self, put: Operation) -> Operation {
        match self {
            Self::Never => put,
            Self::Ttl(ttl) => put.ttl(ttl),
            Self::Lease(lease) => put.lease(lease),
            Self::Keep => put.keep_expiry(),
            Self::InitialTtl(ttl) => put.initial_ttl(ttl),
        }
    }
}

fn lease_and_ttl(key: &[u8]) -> Error {
    let key = key.escape_ascii();
    Error::Invalid(format!("\"{key}\" has a lease, so a transaction cannot put it with a TTL"))
}

/// Parses a number as servers do, which accept no plus sign.
fn number(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok().filter(|text| !text.starts_with('+'))?.parse().ok()
}
