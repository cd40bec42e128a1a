//! Checks that a keyspace serves nothing once it is dropped, even if its name is used again.
//!
//! A range belongs to one keyspace for its whole life. A range that responded before a drop was
//! requested therefore belongs to the keyspace that this drop removes, or to an earlier one. The
//! same holds for a range that responded before a successful request to create the name.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::check::{Finding, Verdict};

/// The history of one keyspace name, in true time.
#[derive(Clone, Debug, Default)]
pub struct NameHistory {
    /// Request and response time of every successful drop and creation.
    pub changes: Vec<(Duration, Duration)>,
    /// The successful requests.
    pub served: Vec<Served>,
}

/// A successful request to a keyspace.
#[derive(Clone, Copy, Debug)]
pub struct Served {
    /// The kind of request.
    pub what: &'static str,
    /// The range that served the request.
    pub range: u64,
    /// The time of the request.
    pub call: Duration,
    /// The time of the response.
    pub back: Duration,
}

impl NameHistory {
    /// Returns the number of requests judged.
    ///
    /// # Errors
    /// [`Finding`]: a request began after its keyspace was dropped, and succeeded.
    pub fn judge(&self) -> Verdict {
        let mut first_responses: BTreeMap<u64, Duration> = BTreeMap::new();
        for served in &self.served {
            let first = first_responses.entry(served.range).or_insert(served.back);
            *first = served.back.min(*first);
        }
        for served in &self.served {
            let first = first_responses[&served.range];
            let mut changes = self.changes.iter();
            if let Some((_, at)) = changes.find(|(call, back)| first < *call && *back < served.call)
            {
                let text = format!("a keyspace that was gone at {at:?} responded: {served:?}");
                return Err(Finding::Violation(text));
            }
        }
        Ok(self.served.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges a request at `call` seconds. Range 1 responded at 1 s, and was dropped from 2 to 4 s.
    fn judge(range: u64, call: u64) -> Verdict {
        let at = Duration::from_secs;
        let served = |range, call| Served { what: "put", range, call: at(call), back: at(call) };
        let served = vec![served(1, 1), served(range, call)];
        NameHistory { changes: vec![(at(2), at(4))], served }.judge()
    }

    #[test]
    fn only_another_keyspace_may_serve_a_request_that_begins_after_a_drop() {
        assert_eq!((judge(1, 3), judge(2, 5)), (Ok(2), Ok(2)));
        assert!(judge(1, 5).is_err());
    }
}
