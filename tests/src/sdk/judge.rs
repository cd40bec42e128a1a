//! The checkers for a history of an SDK, which reports less than the Rust SDK does.

use holdfast_testkit::check::{
    BankTotal, Checker, ExactlyOnce, Lifetimes, Linearizability, LockFencing, NothingLost,
    Punctuality, Revisions, Sets, Verdict, Watches, Witness,
};
use holdfast_testkit::history::{History, Operation, Outcome, Output, Record, Request};

/// The checks that a torture of an SDK leaves out.
pub const LEFT_OUT: [&str; 5] = [
    "lease reads and follower reads, and their staleness",
    "the revisions at which reads, scans and read-only transactions were served",
    "watches from a past revision, their filters, bookmarks and previous entries",
    "late expiry of leases, because the SDK renews them",
    "replica hashes and backups, which do not depend on the client",
];

/// Returns the checkers that can judge a history of an SDK.
pub fn checkers(punctuality: Punctuality) -> Vec<Box<dyn Checker>> {
    vec![
        Box::new(Adapted(Witness, with_revisions)),
        Box::new(Linearizability::default()),
        Box::new(NothingLost),
        Box::new(Adapted(Revisions, with_revisions)),
        Box::new(ExactlyOnce),
        Box::new(Sets),
        Box::new(BankTotal),
        Box::new(LockFencing),
        Box::new(Adapted(Lifetimes(punctuality), with_renewals)),
        Box::new(Adapted(Watches, with_revisions)),
    ]
}

/// A checker, and the change that it needs in a history.
struct Adapted<C>(C, fn(&mut History));

impl<C: Checker> Checker for Adapted<C> {
    fn name(&self) -> &'static str {
        self.0.name()
    }

    fn check(&self, history: &History) -> Verdict {
        let mut history = history.clone();
        self.1(&mut history);
        self.0.check(&history)
    }
}

/// Adapts a history for the checkers that order operations by revision. The other checkers still
/// judge the operations that are removed or weakened here.
fn with_revisions(history: &mut History) {
    history.records.retain_mut(|record| match record {
        Record::Watch(watch) => {
            watch.previous = false;
            true
        }
        Record::Operation(operation) => {
            let answer = operation.answer().filter(|answer| answer.point.revision == 0);
            match answer.map(|answer| &answer.output) {
                Some(Output::Txn { .. }) => false,
                Some(Output::Written { .. } | Output::Number(_) | Output::Deleted(1..)) => {
                    operation.outcome = Outcome::Unknown("no revision was reported".to_owned());
                    true
                }
                _ => true,
            }
        }
        _ => true,
    });
}

/// Adds a renewal of unknown effect to every lease, which stands for those of the SDK.
fn with_renewals(history: &mut History) {
    let renewal = |grant: &Operation| {
        let Output::Granted { lease, .. } = grant.answer()?.output else { return None };
        let request = Request::Renew { lease };
        let outcome = Outcome::Unknown("the SDK renews the lease".to_owned());
        Some(Record::Operation(Operation { request, outcome, ..*grant }))
    };
    let renewals: Vec<Record> = history.operations().filter_map(renewal).collect();
    history.records.extend(renewals);
}
