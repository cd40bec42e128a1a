//! The warnings of plans about limits and compaction.

use holdfast_model::History;
use holdfast_wire::v1::{Keyspace, KeyspaceLimits};

use super::World;
use crate::limits::{Usage, Violations};
use crate::{Snapshot, SourceSettings, plan_follow, plan_import};

#[tokio::test(start_paused = true)]
async fn plan_warns_of_each_lower_limit_until_it_is_raised() {
    let world = World::new();
    world.follow(1, true).await.unwrap();
    world.etcd.state.borrow_mut().settings = SourceSettings {
        transaction_operations: 4_096,
        request_bytes: 4 << 20,
        quota_bytes: 8 << 30,
        used_bytes: 1 << 20,
        keys: 500_000,
        is_compacted: true,
        has_compactor: false,
    };
    world.keyspace.change(|range| {
        range.settings.quota_bytes = 2 << 30;
        range.settings.limits = Some(KeyspaceLimits { keys: Some(600_000), ..<_>::default() });
    });
    let warnings = async || plan_follow(world.migration(2)).await.unwrap().warnings;
    let remedies = [
        "--transaction-operations 4096`",
        "--deleted-keys 1000000`",
        "--quota 8192MiB`",
        "--quota-keys 1000000`",
        "--history 1h`",
        "etcd.request_bytes_max=4194304`",
    ];
    let given = warnings().await;
    assert_eq!(given.len(), remedies.len(), "{given:?}");
    assert!(given.iter().zip(remedies).all(|(text, end)| text.ends_with(end)), "{given:?}");
    world.keyspace.change(|range| {
        range.settings.quota_bytes = 8 << 30;
        range.settings.history = Some(History::Revisions(1_000).into());
        range.settings.limits = Some(KeyspaceLimits {
            transaction_operations: Some(4_096),
            deleted_keys: Some(1_000_000),
            ..<_>::default()
        });
    });
    assert_eq!(warnings().await, given[5..], "the settings of nodes are not known");
    world.etcd.state.borrow_mut().settings.is_compacted = false;
    assert!(warnings().await[0].ends_with("--history manual`"));
}

#[tokio::test(start_paused = true)]
async fn import_infers_limits_and_compaction_from_the_data() {
    let world = World::new();
    let warnings = async || {
        let snapshot = Snapshot::open(world.etcd.state.borrow().file()).unwrap();
        plan_import(&world.keyspace, snapshot, true, &world).await.unwrap().warnings.concat()
    };
    let given = warnings().await;
    assert!(given.contains("--history 1h` once") && !given.contains("operations"), "{given}");
    let keys: Vec<String> = (0..200).map(|number| format!("k{number}")).collect();
    world.etcd.write(&keys.iter().map(|key| (&key[..], Some(""))).collect::<Vec<_>>(), 0);
    world.etcd.write(&[("compact_rev_key", Some("5"))], 0);
    let given = warnings().await;
    assert!(given.contains("operations 200`") && !given.contains("--history"), "{given}");
}

#[test]
fn both_byte_quotas_are_checked() {
    let source = SourceSettings { quota_bytes: 8 << 20, has_compactor: true, ..<_>::default() };
    for (quota_mib, retained_mib, flags) in [
        (0, 2, "--quota-retained 8MiB"),
        (9, 2, "--quota-retained 8MiB"),
        (2, 2, "--quota 8MiB"),
        (2, 4, "--quota 8MiB --quota-retained 8MiB"),
    ] {
        let limits = KeyspaceLimits { retained_bytes: Some(retained_mib << 20), ..<_>::default() };
        let keyspace =
            Keyspace { quota_bytes: quota_mib << 20, limits: Some(limits), ..<_>::default() };
        let warning = source.warnings("etcd", &keyspace).concat();
        assert!(warning.contains(&format!("alter etcd {flags}`")), "{warning}");
        let mut violations = Violations::default();
        violations.quota(Usage { keys: 1, bytes: 3 << 20 }, &keyspace);
        let error = violations.into_result("raise it").unwrap_err().to_string();
        assert!(error.contains("above the limit of 2097152"), "{error}");
    }
}
