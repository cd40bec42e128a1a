//! The resource that a lock protects: a counter that refuses old tokens.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::history::{Access, Record, Recorder};

#[derive(Clone, Copy, Debug, Default)]
struct Guarded {
    token: u64,
    count: u64,
}

/// One counter per lock. It is outside the store, like most resources that locks protect.
#[derive(Debug)]
pub struct Resource {
    recorder: Recorder,
    guarded: Mutex<BTreeMap<String, Guarded>>,
}

impl Resource {
    /// Returns a resource that records every access.
    pub fn new(recorder: Recorder) -> Self {
        Self { recorder, guarded: Mutex::new(BTreeMap::new()) }
    }

    /// Returns the count behind `lock`; `None` if the resource has seen a greater token.
    pub fn read(&self, lock: &str, process: u32, token: u64) -> Option<u64> {
        self.access(lock, process, token, None)
    }

    /// Sets the count behind `lock`; returns `None` if the resource has seen a greater token.
    pub fn write(&self, lock: &str, process: u32, token: u64, count: u64) -> Option<u64> {
        self.access(lock, process, token, Some(count))
    }

    fn access(&self, lock: &str, process: u32, token: u64, new: Option<u64>) -> Option<u64> {
        // Recorded under the mutex, so that the history has the order of the accesses.
        let mut all = self.guarded.lock();
        let guarded = all.entry(lock.to_owned()).or_default();
        let accepted = token >= guarded.token;
        if accepted {
            *guarded = Guarded { token, count: new.unwrap_or(guarded.count) };
        }
        let count = if accepted { guarded.count } else { new.unwrap_or_default() };
        self.recorder.push(Record::Access(Access {
            lock: lock.to_owned(),
            at: self.recorder.now(),
            process,
            token,
            accepted,
            count,
            is_write: new.is_some(),
        }));
        accepted.then_some(count)
    }
}
