//! Breaks a request into the steps that the audit log records.
//!
//! A *step* is one operation on a key, an interval, or another target such as a node. A batch or a
//! transaction has many. [`Steps`] describes a request before it runs, and [`RequestOutcome`] is
//! its result. [`Steps::each`] combines the two into a [`StepOutcome`] for each step.

use bytes::Bytes;
use holdfast_kv as kv;
use holdfast_kv::command::{
    AuthPermission, AuthVerb, EtcdAlarmAction, EtcdAuth, EtcdAuthChange, EtcdKeys, EtcdOperation,
    EtcdTxn, Txn, TxnOperation,
};
use holdfast_kv::{AuthRefusal, EtcdResult, TxnResult};
use holdfast_wire::v1::ErrorCode;

use crate::auth::Keys;
use crate::errors::ApiError;

/// The outcome of a step that was executed.
const OK: &str = "ok";
/// The outcome of a step that was executed and changed nothing.
const UNCHANGED: &str = "unchanged";
/// The outcome of a step that may have been executed.
const UNKNOWN: &str = "outcome_unknown";

/// The kind of a step, which determines the level at which it is recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// Changes the cluster, a keyspace or its users, or authenticates the caller.
    Admin,
    /// Changes keys, leases or locks.
    Write,
    /// Reads, or keeps something alive.
    Read,
    /// Checks a permission. It is recorded only if access is denied.
    Check,
}

/// One step of a request. Each record describes one step.
pub struct AuditedStep<'a> {
    pub class: Class,
    pub method: &'static str,
    /// A description of its target other than keys, such as `node 3`; may be empty.
    pub target: &'a str,
    pub keys: Keys<'a>,
}

/// The steps of a request. The fields begin with the class and the method name.
pub enum Steps {
    /// One step whose target is not a key, with a description of the target.
    Action(Class, &'static str, String),
    /// The same for a target that is limited to the keys `[start, end)`.
    ScopedAction(Class, &'static str, String, Bytes, Bytes),
    /// The same step on each of these keys.
    Keys(Class, &'static str, Vec<Bytes>),
    /// A step on the keys `[start, end)`; an empty end is the end of the keyspace.
    Interval(Class, &'static str, Bytes, Bytes),
    /// The steps of these operations.
    Operations(Vec<kv::Operation>),
}

/// The result of a request, or of an item of a batch.
pub enum RequestOutcome<'a> {
    /// It was executed.
    Done {
        /// The revision; 0 = none.
        revision: u64,
        has_changed: bool,
    },
    /// An operation had this outcome, at this revision.
    Executed(u64, &'a kv::Outcome),
    /// A read with etcd's semantics had this outcome, at this revision.
    Read(u64, &'a kv::EtcdOutcome),
    /// The caller was authenticated as the user in the request.
    LoggedIn,
    Failed(&'a ApiError),
    /// The caller has disconnected before the result was known.
    Unknown,
    /// Each item of a batch has its own result.
    Items(Vec<RequestOutcome<'a>>),
}

/// The outcome of a step, as its record shows it.
#[derive(Clone, Copy)]
pub struct StepOutcome {
    /// The revision at which it happened; 0 = none.
    pub revision: u64,
    /// The value of the field `outcome`.
    pub outcome: &'static str,
    /// Whether it was rejected because of its caller.
    pub is_refused: bool,
}

impl StepOutcome {
    fn of(revision: u64, outcome: &'static str) -> Self {
        Self { revision, outcome, is_refused: false }
    }

    /// The outcome of a deletion of `count` keys in a transaction.
    fn if_any(self, count: Option<u64>) -> Self {
        match count {
            Some(0) => Self { outcome: UNCHANGED, ..self },
            _ => self,
        }
    }
}

impl RequestOutcome<'_> {
    /// The result of the item with this index.
    fn item(&self, index: usize) -> &Self {
        match self {
            Self::Items(items) => items.get(index).unwrap_or(&Self::Unknown),
            whole => whole,
        }
    }

    fn step_outcome(&self) -> StepOutcome {
        match self {
            Self::Done { revision, has_changed } => {
                StepOutcome::of(*revision, if *has_changed { OK } else { UNCHANGED })
            }
            Self::Executed(revision, kv::Outcome::Applied(mutation)) => {
                StepOutcome::of(*revision, OK).if_any(Some(mutation.count))
            }
            Self::Executed(_, kv::Outcome::ConditionFailed { .. }) => {
                StepOutcome::of(0, "condition_failed")
            }
            Self::Executed(revision, _) | Self::Read(revision, _) => StepOutcome::of(*revision, OK),
            Self::LoggedIn => StepOutcome::of(0, OK),
            Self::Failed(error) => StepOutcome {
                is_refused: error.is_auth_failure(),
                ..StepOutcome::of(0, outcome_of(error))
            },
            Self::Unknown | Self::Items(_) => StepOutcome::of(0, UNKNOWN),
        }
    }
}

/// The name of an error's code.
fn outcome_of(error: &ApiError) -> &'static str {
    let code = match error {
        // Their codes are those that clients of etcd expect.
        ApiError::Auth(AuthRefusal::AuthFailed | AuthRefusal::UserEmpty) => {
            ErrorCode::Unauthenticated
        }
        _ => error.info().code(),
    };
    code.as_str_name()
}

/// Receives each step with its outcome.
type StepVisitor<'v> = &'v mut dyn FnMut(&AuditedStep<'_>, StepOutcome);

impl Steps {
    /// The steps of an HTTP request to `path` that is rejected before its body is read.
    pub fn unread(path: &str) -> Self {
        Self::Action(Class::Check, "post", path.to_owned())
    }

    /// Calls `visit` for each step, in order. A transaction that ran has only the steps of one
    /// branch.
    pub fn each(&self, ended: &RequestOutcome<'_>, visit: StepVisitor<'_>) {
        match self {
            Self::Action(class, method, target) => {
                let class = *class;
                let method = *method;
                visit(
                    &AuditedStep { class, method, target, keys: Keys::None },
                    ended.step_outcome(),
                );
            }
            Self::ScopedAction(class, method, target, start, end) => {
                let step = on(*class, method, interval(start, end));
                visit(&AuditedStep { target, ..step }, ended.step_outcome());
            }
            Self::Keys(class, method, keys) => {
                for (index, key) in keys.iter().enumerate() {
                    let step = on(*class, method, Keys::One(key));
                    visit(&step, ended.item(index).step_outcome());
                }
            }
            Self::Interval(class, method, start, end) => {
                visit(&on(*class, method, interval(start, end)), ended.step_outcome());
            }
            Self::Operations(operations) => {
                for (index, operation) in operations.iter().enumerate() {
                    each_of(operation, ended.item(index), visit);
                }
            }
        }
    }
}

/// A step that is about keys alone.
fn on<'a>(class: Class, method: &'static str, keys: Keys<'a>) -> AuditedStep<'a> {
    AuditedStep { class, method, target: "", keys }
}

fn each_of(operation: &kv::Operation, ended: &RequestOutcome<'_>, visit: StepVisitor<'_>) {
    use kv::Operation as O;
    let step_outcome = ended.step_outcome();
    let (method, keys) = match operation {
        O::Put(put) => ("put", Keys::One(&put.key)),
        O::Delete(delete) => ("delete", Keys::One(&delete.key)),
        O::Increment(increment) => ("increment", Keys::One(&increment.key)),
        O::DeleteRange(delete) => ("delete", interval(&delete.start, &delete.end)),
        O::Txn(txn) => {
            let ran = match ended {
                RequestOutcome::Executed(_, kv::Outcome::Txn(ran)) => {
                    Some((ran.succeeded, ran.results.as_slice()))
                }
                _ => None,
            };
            let revision_of = |step| match ended {
                RequestOutcome::Executed(_, kv::Outcome::Txn(ran)) => ran.revision_of(step).0,
                _ => 0,
            };
            return each_of_txn(txn, ran, &revision_of, step_outcome, visit);
        }
        O::Etcd(txn) => {
            let ran = match ended {
                RequestOutcome::Executed(_, kv::Outcome::Etcd(ran)) => Some(ran),
                RequestOutcome::Read(_, ran) => Some(*ran),
                _ => None,
            };
            let ran = ran.map(|ran| (ran.succeeded, ran.results.as_slice()));
            return each_of_etcd(txn, ran, step_outcome, visit);
        }
        O::EtcdAuth(auth) => return on_users(auth, step_outcome, visit),
        O::EtcdAlarm(alarm) => {
            let (class, method) = match alarm.action() {
                EtcdAlarmAction::List => (Class::Read, "list_alarms"),
                EtcdAlarmAction::Raise => (Class::Admin, "raise_alarm"),
                EtcdAlarmAction::Clear => (Class::Admin, "clear_alarm"),
            };
            return visit(&on(class, method, Keys::None), step_outcome);
        }
        O::Compact(compact) => {
            let target = format!("revision {}", compact.revision);
            let step = on(Class::Admin, "compact", Keys::None);
            return visit(&AuditedStep { target: &target, ..step }, step_outcome);
        }
        // No API creates other operations, and the router rejects them.
        _ => ("other", Keys::None),
    };
    visit(&on(Class::Write, method, keys), step_outcome);
}

fn interval<'a>(start: &'a Bytes, end: &'a Bytes) -> Keys<'a> {
    Keys::Interval { start, end }
}

/// Visits the compares and steps of a transaction. `ran` is the branch that ran, with its results;
/// if it is unknown, both are visited. `revision_of` returns the revision of a step's change in its
/// own range, or 0. Decoding bounds the depth.
fn each_of_txn(
    txn: &Txn,
    ran: Option<(bool, &[TxnResult])>,
    revision_of: &dyn Fn(usize) -> u64,
    step_outcome: StepOutcome,
    visit: StepVisitor<'_>,
) {
    use TxnOperation as O;
    for compare in &txn.compares {
        let keys = if !compare.is_of_interval() {
            Keys::One(&compare.key)
        } else {
            interval(&compare.key, &compare.end)
        };
        visit(&on(Class::Read, "compare", keys), step_outcome);
    }
    for (branch, steps) in [(true, &txn.success), (false, &txn.failure)] {
        if ran.is_some_and(|(succeeded, _)| succeeded != branch) {
            continue;
        }
        for (number, step) in steps.iter().enumerate() {
            let result = ran.and_then(|(_, results)| results.get(number));
            let removed = match result {
                Some(TxnResult::Delete { count, .. }) => Some(*count),
                _ => None,
            };
            let (class, method, keys) = match &step.operation {
                Some(O::Get(get)) => (Class::Read, "get", Keys::One(&get.key)),
                Some(O::Range(range)) => (Class::Read, "scan", interval(&range.start, &range.end)),
                Some(O::Put(put)) => (Class::Write, "put", Keys::One(&put.key)),
                Some(O::Delete(delete)) => (Class::Write, "delete", Keys::One(&delete.key)),
                Some(O::DeleteRange(delete)) => {
                    (Class::Write, "delete", interval(&delete.start, &delete.end))
                }
                Some(O::Increment(increment)) => {
                    (Class::Write, "increment", Keys::One(&increment.key))
                }
                Some(O::Txn(nested)) => {
                    let ran = match result {
                        Some(TxnResult::Txn { succeeded, results }) => {
                            Some((*succeeded, results.as_slice()))
                        }
                        _ => None,
                    };
                    each_of_txn(nested, ran, &|_| 0, step_outcome, visit);
                    continue;
                }
                Some(O::Lease(_)) | None => continue,
            };
            let step_outcome = match revision_of(number) {
                0 => step_outcome,
                revision => StepOutcome { revision, ..step_outcome },
            };
            visit(&on(class, method, keys), step_outcome.if_any(removed));
        }
    }
}

/// Like [`each_of_txn`], for an etcd transaction.
fn each_of_etcd(
    txn: &EtcdTxn,
    ran: Option<(bool, &[EtcdResult])>,
    step_outcome: StepOutcome,
    visit: StepVisitor<'_>,
) {
    for compare in &txn.compares {
        visit(&on(Class::Read, "compare", of_etcd(&compare.keys())), step_outcome);
    }
    for (branch, steps) in [(true, &txn.success), (false, &txn.failure)] {
        if ran.is_some_and(|(succeeded, _)| succeeded != branch) {
            continue;
        }
        for (number, step) in steps.iter().enumerate() {
            let result = ran.and_then(|(_, results)| results.get(number));
            match &step.operation {
                Some(EtcdOperation::Range(range)) => {
                    let keys = range.keys();
                    let is_one = matches!(keys, EtcdKeys::One(_));
                    let method = if is_one { "get" } else { "scan" };
                    visit(&on(Class::Read, method, of_etcd(&keys)), step_outcome);
                }
                Some(EtcdOperation::Put(put)) => {
                    visit(&on(Class::Write, "put", Keys::One(&put.key)), step_outcome);
                }
                Some(EtcdOperation::DeleteRange(delete)) => {
                    let removed = match result {
                        Some(EtcdResult::DeleteRange { count, .. }) => Some(*count),
                        _ => None,
                    };
                    let step_outcome = step_outcome.if_any(removed);
                    visit(&on(Class::Write, "delete", of_etcd(&delete.keys())), step_outcome);
                }
                Some(EtcdOperation::Txn(nested)) => {
                    let ran = match result {
                        Some(EtcdResult::Txn { succeeded, results }) => {
                            Some((*succeeded, results.as_slice()))
                        }
                        _ => None,
                    };
                    each_of_etcd(nested, ran, step_outcome, visit);
                }
                None => {}
            }
        }
    }
}

fn of_etcd(keys: &EtcdKeys) -> Keys<'_> {
    match keys {
        EtcdKeys::One(key) => Keys::One(key),
        EtcdKeys::Interval(start, end) => interval(start, end),
    }
}

/// Visits an operation on the users of an etcd keyspace. Of a user, only the name is recorded.
fn on_users(auth: &EtcdAuth, step_outcome: StepOutcome, visit: StepVisitor<'_>) {
    use EtcdAuthChange as C;
    let user = |name: &str| format!("user {name}");
    let role = |name: &str| format!("role {name}");
    let mut keys = None;
    let (method, target) = match &auth.change {
        Some(C::Enable(_)) => ("enable_users", String::new()),
        Some(C::Disable(())) => ("disable_users", String::new()),
        Some(C::UserAdd(added)) => ("add_user", user(&added.name)),
        Some(C::UserDelete(deleted)) => ("delete_user", user(&deleted.name)),
        Some(C::UserChangePassword(changed)) => ("change_password", user(&changed.name)),
        Some(C::UserGrantRole(both)) => {
            ("grant_role", format!("user {}, role {}", both.user, both.role))
        }
        Some(C::UserRevokeRole(both)) => {
            ("revoke_role", format!("user {}, role {}", both.user, both.role))
        }
        Some(C::RoleAdd(added)) => ("add_role", role(&added.name)),
        Some(C::RoleDelete(deleted)) => ("delete_role", role(&deleted.name)),
        Some(C::RoleGrantPermission(grant)) => {
            keys = grant.permission.as_ref().map(AuthPermission::keys);
            let verb = match grant.permission.as_ref().map(AuthPermission::verb) {
                Some(AuthVerb::Read) | None => "read",
                Some(AuthVerb::Write) => "write",
                Some(AuthVerb::ReadWrite) => "read and write",
            };
            ("grant_permission", format!("role {}, {verb}", grant.role))
        }
        Some(C::RoleRevokePermission(revoke)) => {
            keys = Some(EtcdKeys::of(&revoke.key, &revoke.range_end));
            ("revoke_permission", role(&revoke.role))
        }
        Some(C::Status(()) | C::UserGet(_) | C::UserList(()) | C::RoleGet(_) | C::RoleList(()))
        | None => {
            return visit(&on(Class::Read, "list_users", Keys::None), step_outcome);
        }
    };
    let keys = keys.as_ref().map_or(Keys::None, of_etcd);
    visit(&AuditedStep { target: &target, ..on(Class::Admin, method, keys) }, step_outcome);
}

#[cfg(test)]
mod tests {
    use holdfast_kv::command::{AuthUserAdd, Delete, EtcdDelete, EtcdPut, Get, Put};
    use holdfast_kv::{EtcdOutcome, Mutation, TxnOutcome};
    use holdfast_model::Revision;

    use super::*;

    /// The methods of the steps with their targets, keys and outcomes.
    fn told(steps: &Steps, ended: &RequestOutcome<'_>) -> Vec<String> {
        let mut told = Vec::new();
        steps.each(ended, &mut |step, step_outcome| {
            let key = match step.keys {
                Keys::None => step.target.to_owned(),
                Keys::One(key) => String::from_utf8_lossy(key).into_owned(),
                Keys::Interval { start, end } => format!("{start:?}..{end:?}"),
            };
            told.push(format!("{} {key}: {}", step.method, step_outcome.outcome));
        });
        told
    }

    fn one(operation: impl Into<kv::Operation>) -> Steps {
        Steps::Operations(vec![operation.into()])
    }

    #[test]
    fn only_the_branch_that_ran_is_told_and_both_if_nobody_knows() {
        let put = Put { key: "p".into(), value: "secret".into(), ..Put::default() };
        let delete = Delete { key: "d".into(), ..Delete::default() };
        let txn = Txn {
            success: vec![TxnOperation::Put(put).into(), TxnOperation::Delete(delete).into()],
            failure: vec![TxnOperation::Get(Get { key: "g".into() }).into()],
            ..Txn::default()
        };
        let ran = |succeeded, results| {
            kv::Outcome::Txn(TxnOutcome { succeeded, results, ..TxnOutcome::default() })
        };
        let nothing = TxnResult::Delete { count: 0, previous: Vec::new() };
        let [done, not_done] = [
            ran(true, vec![TxnResult::Put { previous: None }, nothing]),
            ran(false, vec![TxnResult::Get(None)]),
        ];
        let steps = one(kv::Operation::Txn(txn));
        assert_eq!(
            told(&steps, &RequestOutcome::Executed(7, &done)),
            ["put p: ok", "delete d: unchanged"]
        );
        assert_eq!(told(&steps, &RequestOutcome::Executed(7, &not_done)), ["get g: ok"]);
        let unknown = ["put p", "delete d", "get g"].map(|step| format!("{step}: {UNKNOWN}"));
        assert_eq!(told(&steps, &RequestOutcome::Unknown), unknown);
    }

    #[test]
    fn etcds_transactions_are_told_likewise() {
        let put = EtcdPut { key: "p".into(), value: "secret".into(), ..EtcdPut::default() };
        let delete = EtcdDelete { key: "d".into(), ..EtcdDelete::default() };
        let txn = EtcdTxn {
            success: vec![EtcdOperation::Put(put).into()],
            failure: vec![EtcdOperation::DeleteRange(delete).into()],
            ..EtcdTxn::default()
        };
        let (previous, revision) = (Vec::new(), Revision(7));
        let result = EtcdResult::DeleteRange { count: 1, previous, revision };
        let outcome = EtcdOutcome { results: vec![result], ..EtcdOutcome::default() };
        let steps = one(txn);
        let outcome = kv::Outcome::Etcd(outcome);
        assert_eq!(told(&steps, &RequestOutcome::Executed(7, &outcome)), ["delete d: ok"]);
    }

    #[test]
    fn each_item_of_a_batch_has_its_own_end() {
        let put = |key: &'static str| Put { key: key.into(), ..Put::default() }.into();
        let steps = Steps::Operations(vec![put("a"), put("b"), put("c")]);
        let done = kv::Outcome::Applied(Mutation { count: 1, ..Mutation::default() });
        let items =
            vec![RequestOutcome::Executed(1, &done), RequestOutcome::Failed(&ApiError::DiskFull)];
        let expected = ["put a: ok", "put b: ERROR_CODE_DISK_FULL", "put c: outcome_unknown"];
        assert_eq!(told(&steps, &RequestOutcome::Items(items)), expected);
    }

    #[test]
    fn of_a_new_user_only_the_name_is_told() {
        let (name, password_hash) = ("anna".to_owned(), "secret".into());
        let added = AuthUserAdd { name, password_hash, no_password: false };
        let steps = one(EtcdAuth::from(EtcdAuthChange::UserAdd(added)));
        let refused = ApiError::Auth(AuthRefusal::UserEmpty);
        let expected = ["add_user user anna: ERROR_CODE_UNAUTHENTICATED"];
        assert_eq!(told(&steps, &RequestOutcome::Failed(&refused)), expected);
    }
}
