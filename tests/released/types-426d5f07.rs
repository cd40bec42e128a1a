//! The exports and fields that the Rust SDK 0.3.0 has added. This file stops compiling if one is
//! removed. Programs can construct none of these types in full.
#![allow(unused_imports, clippy::all, clippy::pedantic)]

use holdfast_client::{
    ClusterMap, Follow, GetTogether, Guard, RangeRecovery, RequestLimits, Transaction, TxnDetails,
    Update,
};

const _: fn(ClusterMap) = |v| {
    let _ = &v.recoveries;
};
const _: fn(RangeRecovery) = |v| {
    let _ = &v.backup;
};
const _: fn(RequestLimits) = |v| {
    let _ = (&v.transaction_operations, &v.deleted_keys, &v.watches);
};
const _: fn(TxnDetails) = |v| {
    let _ = (&v.answer, &v.revisions, &v.points);
};
