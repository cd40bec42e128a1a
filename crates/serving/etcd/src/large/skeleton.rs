//! The skeleton of a transaction: the same compares and writes, without entries in its response.
//!
//! The entries are read afterwards, at the revision before the transaction. That revision does not
//! show what an earlier step has written, so a step that may see such a write stays as it is.

use holdfast_kv::command::{EtcdKeys, EtcdOperation, EtcdStep, EtcdTxn};

/// Returns the skeleton of `txn`.
pub(super) fn of(txn: &EtcdTxn) -> EtcdTxn {
    let mut skeleton = txn.clone();
    strip(&mut skeleton, &mut Vec::new());
    skeleton
}

/// Strips both branches, and adds the keys that either of them writes to `written`.
fn strip(txn: &mut EtcdTxn, written: &mut Vec<EtcdKeys>) {
    let before = written.len();
    strip_steps(&mut txn.success, written);
    let on_success = written.split_off(before);
    strip_steps(&mut txn.failure, written);
    written.extend(on_success);
}

fn strip_steps(steps: &mut [EtcdStep], written: &mut Vec<EtcdKeys>) {
    for operation in steps.iter_mut().filter_map(|step| step.operation.as_mut()) {
        let is_written = |keys: EtcdKeys| written.iter().any(|other| overlap(&keys, other));
        match operation {
            EtcdOperation::Range(range) => {
                range.count_only |= range.revision > 0 || !is_written(range.keys());
            }
            EtcdOperation::Put(put) => {
                // No other step may write the key of a put.
                put.return_previous = false;
                written.push(EtcdKeys::One(put.key.clone()));
            }
            EtcdOperation::DeleteRange(delete) => {
                delete.return_previous = delete.return_previous && is_written(delete.keys());
                written.push(delete.keys());
            }
            EtcdOperation::Txn(nested) => strip(nested, written),
        }
    }
}

fn overlap(a: &EtcdKeys, b: &EtcdKeys) -> bool {
    starts_within(a, b) || starts_within(b, a)
}

fn starts_within(keys: &EtcdKeys, other: &EtcdKeys) -> bool {
    let (EtcdKeys::One(first) | EtcdKeys::Interval(first, _)) = keys;
    match other {
        EtcdKeys::One(key) => first == key,
        EtcdKeys::Interval(start, end) => start <= first && (end.is_empty() || first < end),
    }
}
