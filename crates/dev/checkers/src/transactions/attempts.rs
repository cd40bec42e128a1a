//! Checks the invariants of two-phase commit on the steps that all ranges have applied.
//!
//! An *attempt* is one try to commit a transaction. Its *home* is the range that coordinates it and
//! stores the decision. Each other range prepares its *part* of the transaction, and later finishes
//! that part by committing or aborting it.
//!
//! * A part is prepared once, and its range does not split until it is finished.
//! * An attempt is decided once. It commits only while all its parts are stored, and never after
//!   its home has reported an abort.
//! * Every part finishes as the decision says, and a commit is kept until then.
//! * At most one attempt of a request in a session has a decision.
//!
//! Where a forced recovery may have lost entries, one rule remains: nothing commits undecided.

use std::collections::BTreeMap;

use holdfast_kv::audit::{Applied, Step};
use holdfast_model::Span;

use crate::check::Finding;

/// The steps of all attempts of a cluster.
#[derive(Debug, Default)]
pub struct Attempts {
    attempts: BTreeMap<u128, Attempt>,
    /// The decided attempts with their homes, by session and number. Each range has its own
    /// numbers.
    requests: BTreeMap<(u128, u64), Vec<(u128, Span)>>,
    may_lose_entries: bool,
}

#[derive(Debug, Default)]
struct Attempt {
    steps: Vec<Applied>,
    may_lose_entries: bool,
}

impl Attempts {
    /// Sets whether entries may be lost: those of all attempts so far, and of later ones until this
    /// is set to false.
    pub fn set_may_lose_entries(&mut self, may_lose: bool) {
        self.may_lose_entries = may_lose;
        self.attempts.values_mut().for_each(|attempt| attempt.may_lose_entries |= may_lose);
    }

    /// Returns the number of attempts that have committed.
    pub fn commits(&self) -> usize {
        self.attempts.values().filter(|attempt| attempt.branch().is_some()).count()
    }

    /// Notes a step, and returns whether no replica had applied it before. Steps must be noted in
    /// the order of true time.
    ///
    /// # Errors
    /// [`Finding`]: the step breaks an invariant.
    pub fn note(&mut self, applied: &Applied) -> Result<bool, Finding> {
        let attempt = self.attempts.entry(applied.attempt).or_default();
        attempt.may_lose_entries |= self.may_lose_entries;
        if attempt.steps.contains(applied) {
            return Ok(false);
        }
        let mut broken = attempt.broken_rule(applied);
        if let Step::Decided { session: Some(request), .. } = applied.step
            && !attempt.may_lose_entries
        {
            let others = self.requests.entry(request).or_default();
            if others.iter().any(|(id, home)| *id != applied.attempt && home.covers(applied.span)) {
                broken = Some("two attempts of one request have a decision");
            }
            others.push((applied.attempt, applied.span));
        }
        attempt.steps.push(applied.clone());
        broken.map_or(Ok(true), |rule| Err(Finding::Violation(format!("{rule}: {attempt:x?}"))))
    }
}

impl Attempt {
    /// Returns the rule that `next` breaks, if any.
    fn broken_rule(&self, next: &Applied) -> Option<&'static str> {
        let has = |is_it: &dyn Fn(&Applied) -> bool| self.steps.iter().any(is_it);
        match &next.step {
            Step::Finished(Some(ran)) | Step::Resolved(Some(ran))
                if self.branch() != Some(*ran) =>
            {
                Some("a branch commits that was not decided")
            }
            _ if self.may_lose_entries => None,
            Step::Prepared => has(&|it| it.step == Step::Prepared && it.span.covers(next.span))
                .then_some("a part is prepared twice"),
            Step::Decided { .. } if has(&|it| matches!(it.step, Step::Decided { .. })) => {
                Some("an attempt is decided twice")
            }
            Step::Decided { branch: None, .. } => None,
            Step::Decided { .. } if has(&|it| it.step == Step::Resolved(None)) => {
                Some("an attempt commits after it was resolved as aborted")
            }
            Step::Decided { parts, .. } => {
                let is_stored = |part: &u64| self.stored().any(|span| span.contains(*part));
                (!parts.iter().all(is_stored)).then_some("an attempt commits without a part")
            }
            Step::Finished(_) if !self.stored().any(|span| span == next.span) => {
                Some("a part finishes twice, or its range has split")
            }
            Step::Finished(Some(_)) | Step::Resolved(Some(_)) => None,
            _ if self.branch().is_none() || self.stored().next().is_none() => None,
            Step::Finished(None) => Some("a part of a commit is aborted"),
            Step::Resolved(None) => Some("a commit is resolved as aborted"),
            Step::Forgotten => Some("a commit is forgotten before all parts have finished"),
        }
    }

    /// Returns the branch with which the attempt has committed.
    fn branch(&self) -> Option<bool> {
        self.steps.iter().find_map(|applied| match applied.step {
            Step::Decided { branch, .. } => branch,
            _ => None,
        })
    }

    /// Returns the spans of the parts that are prepared and not finished.
    fn stored(&self) -> impl Iterator<Item = Span> {
        let prepared = self.steps.iter().filter(|it| it.step == Step::Prepared).map(|it| it.span);
        prepared.filter(|span| {
            !self.steps.iter().any(|it| matches!(it.step, Step::Finished(_)) && it.span == *span)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMIT: Option<bool> = Some(true);

    fn decided() -> Step {
        Step::Decided { branch: COMMIT, parts: vec![0], session: Some((7, 1)) }
    }

    /// Notes each step for two replicas, and returns the first finding; empty if there is none.
    fn finding(attempts: &mut Attempts, attempt: u128, steps: &[Step]) -> String {
        let noted = steps.iter().cloned().zip(0..).try_for_each(|(step, index)| {
            let applied = Applied { attempt, span: Span::ALL, index, step };
            attempts.note(&applied).map(|_| assert_eq!(attempts.note(&applied), Ok(false)))
        });
        noted.err().map(|finding| finding.to_string()).unwrap_or_default()
    }

    #[test]
    fn each_broken_rule_is_reported() {
        use Step::{Finished, Forgotten, Prepared, Resolved};
        let cases: [(&str, &[Step]); 11] = [
            ("", &[Prepared, decided(), Finished(COMMIT), Forgotten, Resolved(None)]),
            ("", &[Prepared, Resolved(None), Finished(None)]),
            ("not decided", &[Prepared, decided(), Finished(Some(false))]),
            ("prepared twice", &[Prepared, Finished(None), Prepared]),
            ("decided twice", &[Prepared, decided(), decided()]),
            ("after it was resolved", &[Prepared, Resolved(None), decided()]),
            ("without a part", &[Prepared, Finished(None), decided()]),
            ("finishes twice", &[Prepared, Finished(None), Finished(None)]),
            ("is aborted", &[Prepared, decided(), Finished(None)]),
            ("is resolved", &[Prepared, decided(), Resolved(None)]),
            ("is forgotten", &[Prepared, decided(), Forgotten]),
        ];
        for (rule, steps) in cases {
            let found = finding(&mut Attempts::default(), 1, steps);
            assert!(found.contains(rule) && found.is_empty() == rule.is_empty(), "{rule}: {found}");
        }
    }

    #[test]
    fn lost_entries_excuse_a_second_decision_but_no_undecided_commit() {
        let (attempts, commit) = (&mut Attempts::default(), [Step::Prepared, decided()]);
        assert_eq!(finding(attempts, 1, &commit), "");
        assert!(finding(attempts, 2, &commit).contains("two attempts"));
        attempts.set_may_lose_entries(true);
        assert_eq!(finding(attempts, 3, &commit), "");
        assert!(finding(attempts, 4, &[Step::Finished(COMMIT)]).contains("not decided"));
    }
}
