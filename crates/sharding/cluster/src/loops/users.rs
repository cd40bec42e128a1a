//! Tests changes of users in both storage formats, and the migration between the formats.
//!
//! At cluster version 4 (`USERS`), all users and roles are in the single record `AUTH`. From
//! version 5 (`USER_RECORDS`) on, each has its own record.
//!
//! `RangeZero` is an in-memory range 0, the cluster's metadata. `start_node(common)` starts a node
//! (a `System`) that has seen all nodes reach version `common`. After `writes_left` transactions,
//! all further ones fail. `ChangeInputs` has the inputs of a change that come from outside it, such
//! as random keys and the time.

use std::sync::Arc;

use futures_util::FutureExt;
use holdfast_env::sim::SimEntropy;
use holdfast_gateway::api::ApiError;
use holdfast_gateway::roles::{ChangeInputs, NewKey, apply};
use holdfast_runtime::Deadline;
use holdfast_wire::system::v1::{AuthRecord, AuthUser};
use holdfast_wire::v1::change_users_request::Change;
use holdfast_wire::v1::{self, Role};

use super::PATIENCE;
use super::range_zero::RangeZero;
use crate::system::System;
use crate::system_range::layout::{AUTH, Records};
use crate::versions::{USER_RECORDS, USERS};

/// A number of users whose migration to separate records takes three transactions.
const MANY: usize = 300;

fn name(number: usize) -> String {
    format!("user-{number:04}")
}

/// Returns enabled users in the format of version 4, and a role that all of them have.
fn single_record(count: usize) -> AuthRecord {
    let user = |number| AuthUser {
        name: name(number),
        roles: vec!["staff".into()],
        password_hash: vec![b'h'; 60].into(),
        // The user's tokens from before this revision are invalid.
        tokens_from: 1 + number as u64 % 3,
        keys: Vec::new(),
    };
    AuthRecord {
        enabled: true,
        revision: 3,
        token_key: vec![1; 32].into(),
        users: (0..count).map(user).collect(),
        roles: vec![Role { name: "staff".into(), permissions: Vec::new() }],
        ..AuthRecord::default()
    }
}

/// Returns a cluster that was just raised to the version with separate records.
fn upgraded(count: usize) -> Arc<RangeZero> {
    let range = RangeZero::at(USER_RECORDS);
    range.put(AUTH, &single_record(count));
    range
}

fn edit(record: &mut AuthRecord, change: &Change) -> Result<(), ApiError> {
    let drawn = ChangeInputs {
        token_key: vec![2; 32].into(),
        password_hash: vec![b'p'; 60].into(),
        key: NewKey::draw(&SimEntropy::new(record.revision)),
        now_ms: 5,
        // The caller's certificate makes it an administrator, whatever the record says.
        is_always_administrator: true,
        // Concerns only keyspaces with their own CA.
        has_owners: true,
    };
    apply(record, change, &drawn)
}

async fn change(system: &System, change: &Change) {
    let edited = |record: &mut AuthRecord| edit(record, change);
    system.users.change_users(&edited, Deadline::after(PATIENCE)).await.unwrap();
}

async fn migrate(system: &System) -> Result<(), ApiError> {
    system
        .users
        .separate_users(&system.context.system_range.load(), Deadline::after(PATIENCE))
        .await
}

/// Returns a change of every kind.
fn changes() -> Vec<Change> {
    let (user, role) = (|| "a/{nn}é".to_owned(), || "sales".to_owned());
    let permission = v1::Permission { keyspace: "shop".into(), read: true, ..<_>::default() };
    let permission = v1::RolePermission { role: role(), permission: Some(permission) };
    vec![
        Change::AddRole(role()),
        Change::Grant(permission.clone()),
        Change::AddUser(v1::AddUser { name: user(), ..v1::AddUser::default() }),
        Change::GrantRole(v1::UserRole { user: user(), role: role() }),
        Change::AddKey(v1::AddKey { user: user(), note: "ci".into() }),
        Change::RenewTokenKey(v1::RenewTokenKey { end_tokens: true }),
        Change::SetPassword(v1::SetPassword { name: name(1), ..v1::SetPassword::default() }),
        Change::RenewTokenKey(v1::RenewTokenKey { end_tokens: false }),
        Change::Enabled(false),
        Change::Enabled(true),
        Change::RevokeRole(v1::UserRole { user: user(), role: role() }),
        Change::Revoke(permission),
        Change::DeleteRole(role()),
        Change::DeleteUser(user()),
    ]
}

#[tokio::test(start_paused = true)]
async fn changes_have_the_same_effect_in_both_formats() {
    for common in [USERS, USER_RECORDS] {
        let (range, mut expected) = (upgraded(5), single_record(5));
        let system = range.start_node(common).await;
        for next in changes() {
            edit(&mut expected, &next).unwrap();
            change(&system, &next).await;
            let records = range.records();
            assert!(records.users() == expected, "at version {common} after {next:?}");
            assert_eq!(system.context.roles.revision(), expected.revision);
            // Until all nodes have reached the version, the record is the one that version 4 reads.
            assert_eq!(*records.auth.unwrap().value == expected, common == USERS);
            assert_eq!(records.user_records == <_>::default(), common == USERS);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_bytes_of_a_change_do_not_depend_on_the_number_of_users() {
    let mut costs = Vec::new();
    for count in [20, 2_000] {
        let range = upgraded(count);
        let system = range.start_node(USER_RECORDS).await;
        migrate(&system).await.unwrap();
        let mut bytes = Vec::new();
        for next in changes() {
            *range.traffic_bytes.lock() = 0;
            change(&system, &next).await;
            bytes.push(*range.traffic_bytes.lock());
        }
        costs.push(bytes);
    }
    assert_eq!(costs[0], costs[1]);
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_migration_never_shows_other_users_and_is_continued() {
    for writes in 0..3 {
        let range = upgraded(MANY);
        let first = range.states().len() - 1;
        *range.writes_left.lock() = writes;
        migrate(&*range.start_node(USER_RECORDS).await).await.unwrap_err();
        assert!(!range.records().has_separate_users());

        *range.writes_left.lock() = 3 - writes;
        let restarted = range.start_node(USER_RECORDS).await;
        assert!(restarted.context.roles.are_enabled());
        migrate(&restarted).await.unwrap();
        assert!(range.records().has_separate_users());
        let is_whole = |records: &Records| {
            records.users() == single_record(MANY) && records.map().unwrap().has_users
        };
        assert!(range.states()[first..].iter().all(is_whole), "after {writes} writes");

        let rules = range.start_node(USER_RECORDS).await.context.roles.rules().clone().unwrap();
        assert!(rules.is_enabled() && rules.roles_of(&name(MANY - 1)) == ["staff"]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_migration_keeps_what_is_changed_in_the_old_format_meanwhile() {
    let (range, mut expected) = (upgraded(MANY), single_record(MANY));
    // A node that has just started does not know yet that all nodes have reached the version.
    let unaware = range.start_node(USERS).await;
    let system = range.start_node(USER_RECORDS).await;
    *range.writes_left.lock() = 1;
    migrate(&system).await.unwrap_err();
    *range.writes_left.lock() = usize::MAX;

    // Both users were copied already.
    let set = v1::SetPassword { name: name(1), ..v1::SetPassword::default() };
    let late = [Change::DeleteUser(name(0)), Change::SetPassword(set)];
    late.iter().for_each(|next| edit(&mut expected, next).unwrap());
    let node = unaware.clone();
    let changed = async move {
        for next in &late {
            change(&node, next).await;
        }
    };
    *range.meanwhile.lock() = Some(changed.boxed());
    migrate(&system).await.unwrap();
    assert!(!range.records().has_separate_users() && range.records().users() == expected);

    migrate(&system).await.unwrap();
    let next = Change::DeleteUser(name(2));
    edit(&mut expected, &next).unwrap();
    change(&unaware, &next).await;
    assert!(range.records().has_separate_users() && range.records().users() == expected);
}

#[tokio::test(start_paused = true)]
async fn two_changes_of_different_records_cannot_break_a_rule_together() {
    let range = RangeZero::at(USER_RECORDS);
    let system = range.start_node(USER_RECORDS).await;
    change(&system, &Change::AddRole("sales".into())).await;
    assert!(range.records().has_separate_users());
    let other = system.clone();
    let deleted = async move { change(&other, &Change::DeleteRole("sales".into())).await };
    *range.meanwhile.lock() = Some(deleted.boxed());
    let add = v1::AddUser { name: name(0), roles: vec!["sales".into()], ..v1::AddUser::default() };
    let add = |record: &mut AuthRecord| edit(record, &Change::AddUser(add.clone()));
    let refusal = system.users.change_users(&add, Deadline::after(PATIENCE)).await.unwrap_err();
    assert!(refusal.to_string().contains("role \"sales\" does not exist"), "{refusal}");
}

/// Imports `count` users whose password hashes consist of `mark`, unless the cluster has users.
async fn import(system: &System, count: usize, mark: u8) -> Result<(), ApiError> {
    let imported = |record: &mut AuthRecord| {
        if record.users.is_empty() {
            *record = AuthRecord { revision: record.revision + 3, ..single_record(count) };
            record.users.iter_mut().for_each(|user| user.password_hash = vec![mark; 60].into());
        }
        Ok(())
    };
    system.users.import_users(&imported, Deadline::after(PATIENCE)).await
}

#[tokio::test(start_paused = true)]
async fn interrupted_import_shows_no_user_and_leaves_none_to_a_later_change() {
    for (has_head, writes) in [(false, 1), (false, 2), (true, 1), (true, 2)] {
        let range = RangeZero::at(USER_RECORDS);
        let system = range.start_node(USER_RECORDS).await;
        if has_head {
            change(&system, &Change::AddRole("earlier".into())).await;
        }
        *range.writes_left.lock() = writes;
        import(&system, MANY, b'a').await.unwrap_err();
        *range.writes_left.lock() = usize::MAX;
        assert!(range.states().iter().all(|records| records.users().users.is_empty()));
        assert_eq!(range.records().users().roles.len(), usize::from(has_head));
        change(&system, &Change::AddUser(v1::AddUser { name: "ann".into(), ..<_>::default() }))
            .await;
        assert_eq!(range.records().users().users.len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_imports_do_not_mix_their_users() {
    let range = RangeZero::at(USER_RECORDS);
    let (one, other) = (range.start_node(USER_RECORDS).await, range.start_node(USER_RECORDS).await);
    // The other import stores a part of its users after this one has read range 0, and then stops.
    let stopped = range.clone();
    let meanwhile = async move {
        *stopped.writes_left.lock() = 3;
        import(&other, 2 * MANY, b'b').await.unwrap_err();
        *stopped.writes_left.lock() = usize::MAX;
    };
    *range.meanwhile.lock() = Some(meanwhile.boxed());
    import(&one, MANY, b'a').await.unwrap();
    for users in range.states().iter().map(|records| records.users().users) {
        assert!([0, MANY].contains(&users.len()), "{} users", users.len());
        assert!(users.iter().all(|user| user.password_hash[0] == b'a'));
    }
    assert!(range.records().has_separate_users());
    assert_eq!(range.records().users().users.len(), MANY);
}
