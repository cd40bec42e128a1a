//! Checks guarded writes, which carry the condition that the writer still holds a lock: no such
//! write may be applied after the lock was granted to the next holder.
//!
//! Revisions of different ranges are not comparable, so a write cannot be ordered against a grant
//! directly. Any of three things proves that the write came later: it was sent after the next grant
//! was acknowledged, it follows the version that the next holder read, or it follows a write of the
//! next holder.
//!
//! A history is about one lock or election. Only its holders write to its keys.

use std::collections::{BTreeMap, BTreeSet};

use crate::check::{Finding, Verdict};

/// The holders of one lock or election, and the changes of the keys that it protects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// The acknowledged grants, in any order.
    pub tenures: Vec<Tenure>,
    /// The writes that each key has had, by their IDs, oldest first.
    pub versions: BTreeMap<String, Vec<u64>>,
}

/// One grant, and the requests of its holder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tenure {
    /// The fencing token.
    pub token: u64,
    /// The time at which the grant was acknowledged.
    pub granted: u64,
    /// Keys that were read after the grant, each with the write that was seen, if any.
    pub reads: Vec<(String, Option<u64>)>,
    /// The writes that were guarded by this grant.
    pub writes: Vec<Write>,
}

/// A guarded write, which changes its keys atomically.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// Its number, unique in the history.
    pub id: u64,
    /// The time at which it was sent.
    pub call: u64,
    pub keys: Vec<String>,
    /// The result that the holder got.
    pub outcome: Outcome,
}

/// The result of a guarded write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It was acknowledged.
    Applied,
    /// The guard did not hold.
    Refused,
    /// It failed definitely, for another reason.
    Failed,
    /// It may be applied, or not.
    Unknown,
}

impl History {
    /// Whether `write` of `tenure` was sent after a later grant had been acknowledged.
    pub fn is_stale(&self, tenure: &Tenure, write: &Write) -> bool {
        self.tenures.iter().any(|next| next.token > tenure.token && next.granted < write.call)
    }

    /// Judges the history, and returns the number of stale writes that were refused.
    ///
    /// # Errors
    /// [`Finding::Violation`]: a write was applied too late, or contrary to its result.
    pub fn judge(&self) -> Verdict {
        let tokens = self.writes().map(|(tenure, write)| (write.id, tenure.token)).collect();
        for (key, ids) in &self.versions {
            self.judge_key(key, ids, &tokens)?;
        }
        let present: BTreeSet<(&String, u64)> = self
            .versions
            .iter()
            .flat_map(|(key, ids)| ids.iter().map(move |id| (key, *id)))
            .collect();
        let mut refused = 0;
        for (tenure, write) in self.writes() {
            let changed =
                write.keys.iter().filter(|key| present.contains(&(key, write.id))).count();
            let fits = match write.outcome {
                Outcome::Applied => changed == write.keys.len(),
                Outcome::Refused | Outcome::Failed => changed == 0,
                Outcome::Unknown => changed == 0 || changed == write.keys.len(),
            };
            let is_stale = self.is_stale(tenure, write);
            if !fits || (is_stale && changed > 0) {
                let (token, when) = (tenure.token, if is_stale { "after" } else { "before" });
                return Err(Finding::Violation(format!(
                    "{write:?} of token {token}, sent {when} the next grant, changed {changed} keys"
                )));
            }
            refused += usize::from(is_stale && write.outcome == Outcome::Refused);
        }
        Ok(refused)
    }

    fn writes(&self) -> impl Iterator<Item = (&Tenure, &Write)> {
        self.tenures
            .iter()
            .flat_map(|tenure| tenure.writes.iter().map(move |write| (tenure, write)))
    }

    /// Requires that no version of `key` has a lower token than a holder that has read or written
    /// an earlier one. `tokens` has the token of each write.
    fn judge_key(
        &self,
        key: &str,
        ids: &[u64],
        tokens: &BTreeMap<u64, u64>,
    ) -> Result<(), Finding> {
        let violation = |text: String| Finding::Violation(format!("{key}: {text}"));
        // The greatest token that has read each version.
        let mut readers: BTreeMap<Option<u64>, u64> = BTreeMap::new();
        for tenure in &self.tenures {
            for (_, seen) in tenure.reads.iter().filter(|(read, _)| read == key) {
                let greatest = readers.entry(*seen).or_default();
                *greatest = tenure.token.max(*greatest);
            }
        }
        let mut floor = readers.remove(&None).unwrap_or(0);
        let mut applied = BTreeSet::new();
        for id in ids {
            let token = tokens.get(id).filter(|_| applied.insert(id));
            let token =
                *token.ok_or_else(|| violation(format!("write {id} is unknown or repeated")))?;
            if token < floor {
                let text =
                    format!("write {id} of token {token} follows an access by token {floor}");
                return Err(violation(text));
            }
            floor = token.max(readers.remove(&Some(*id)).unwrap_or(0));
        }
        match readers.into_iter().next() {
            Some((id, token)) => {
                Err(violation(format!("token {token} read the lost write {id:?}")))
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Applied, Refused, Unknown};
    use super::*;

    /// Token 1 sends write 1 to `a` and `b` at `call`. Token 2 is granted at time 10, reads `seen`
    /// in `a`, and sends write 2 to `b`.
    fn judge(call: u64, outcome: Outcome, seen: Option<u64>, a: &[u64], b: &[u64]) -> Verdict {
        let first = Write { id: 1, call, keys: vec!["a".into(), "b".into()], outcome };
        let second = Write { id: 2, call: 12, keys: vec!["b".into()], outcome: Applied };
        let tenures = vec![
            Tenure { token: 1, granted: 0, reads: vec![], writes: vec![first] },
            Tenure { token: 2, granted: 10, reads: vec![("a".into(), seen)], writes: vec![second] },
        ];
        let versions = [("a".into(), a.to_vec()), ("b".into(), b.to_vec())].into();
        History { tenures, versions }.judge()
    }

    #[test]
    fn only_writes_that_were_sent_after_the_next_grant_count_as_evidence() {
        assert_eq!(judge(11, Refused, None, &[], &[2]), Ok(1));
        assert_eq!(judge(9, Refused, None, &[], &[2]), Ok(0));
        assert_eq!(judge(11, Unknown, None, &[], &[2]), Ok(0));
    }

    #[test]
    fn a_write_after_the_next_grant_is_found_in_each_of_three_ways() {
        assert_eq!(judge(9, Applied, Some(1), &[1], &[1, 2]), Ok(0));
        assert!(judge(11, Applied, Some(1), &[1], &[1, 2]).is_err(), "it was sent later");
        assert!(judge(9, Applied, None, &[1], &[1, 2]).is_err(), "it follows the read");
        assert!(judge(9, Applied, Some(1), &[1], &[2, 1]).is_err(), "the token falls");
    }

    #[test]
    fn versions_must_agree_with_the_results() {
        assert_eq!(judge(9, Unknown, Some(1), &[1], &[1, 2]), Ok(0));
        assert!(judge(9, Refused, Some(1), &[1], &[1, 2]).is_err(), "it was refused");
        assert!(judge(9, Applied, None, &[], &[2]).is_err(), "it is lost");
        assert!(judge(9, Unknown, Some(1), &[1], &[2]).is_err(), "it is not atomic");
        assert!(judge(9, Applied, Some(1), &[1], &[1, 1, 2]).is_err(), "it is repeated");
        assert!(judge(9, Unknown, Some(1), &[], &[2]).is_err(), "it was read, and is lost");
    }
}
