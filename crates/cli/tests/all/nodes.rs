//! Tests of commands for nodes that come and go and for hot keys, against a mock node.

use crate::mock::Mock;
use crate::support::{expires, stderr, stdout};

#[test]
fn draining_waits_until_the_node_is_empty_and_a_refusal_names_the_remedy() {
    let mock = Mock::start();
    let drained = mock.run("cluster drain 2 --wait");
    assert!(drained.status.success(), "{drained:?}");
    assert!(stdout(&drained).contains("node 2 is drained"), "{drained:?}");
    let refused = mock.run("cluster drain 1 --wait");
    assert_eq!(refused.status.code(), Some(2), "{refused:?}");
    assert!(stderr(&refused).contains("add a node first"), "{refused:?}");
}

#[test]
fn a_drain_that_takes_longer_than_the_wait_for_it_is_not_said_to_have_changed_nothing() {
    let mock = Mock::start();
    mock.state().keeps_a_replica = true;
    expires(4, "the drain continues", |limit| mock.run(&format!("{limit} cluster drain 2 --wait")));
}

#[test]
fn moves_are_listed_and_do_not_make_the_status_a_failure() {
    let mock = Mock::start();
    let moves = mock.run("-o json cluster moves");
    let document: serde_json::Value = serde_json::from_slice(&moves.stdout).unwrap();
    let moved = &document["moves"][0];
    assert_eq!((&moved["from"][0], &moved["to"][0]), (&1.into(), &3.into()), "{document}");
    assert_eq!(moved["snapshot"]["sent_bytes"], 1 << 20, "{document}");
    let table = stdout(&mock.run("-o table cluster moves"));
    assert!(table.contains("1.00 MiB of 4.00 MiB, 1.00 MiB/s, 3 s remaining"), "{table}");
    let status = mock.run("cluster status");
    assert!(status.status.success(), "{status:?}");
    let said = stderr(&status);
    assert!(said.contains("1 range is moving") && said.contains("node 2 is drained"), "{said}");
}

#[test]
fn the_status_names_an_upgrade_that_is_not_finalized_and_is_no_failure() {
    let status = Mock::start().run("cluster status");
    assert!(status.status.success(), "{status:?}");
    let said = stderr(&status);
    assert!(said.contains("the cluster is at version 3, nodes support up to 4"), "{said}");
}

#[test]
fn more_replicas_than_nodes_are_allowed_and_not_a_setting_that_was_lost() {
    let mock = Mock::start();
    let alter = ["keyspace", "alter", "default", "--replication-factor", "3"];
    let altered = mock.holdfast(&alter).output().unwrap();
    assert!(altered.status.success(), "{altered:?}");
    let said = stderr(&altered);
    assert!(said.contains("3 replicas requested, but the current nodes allow only 1"), "{said}");
}

#[test]
fn every_command_that_sets_a_replication_factor_warns_of_2() {
    let mock = Mock::start();
    for line in ["keyspace create default", "keyspace alter default", "cluster init"] {
        for factor in [2, 3] {
            let output = mock.run(&format!("{line} --replication-factor {factor}"));
            let warns = stderr(&output).contains("warning: 2 replicas are less available than 1");
            assert!(output.status.success() && warns == (factor == 2), "{line}: {output:?}");
        }
    }
}

#[test]
fn the_whole_ring_is_not_printed_as_an_empty_interval() {
    let mock = Mock::start();
    let table = stdout(&mock.run("cluster ranges"));
    assert!(table.contains("[0000000000000000, ffffffffffffffff]"), "{table}");
    let json = stdout(&mock.run("-o json cluster ranges"));
    assert!(json.contains(r#""end":"0000000000000000""#), "{json}");
}

#[test]
fn a_keyspace_on_older_nodes_is_shown_without_a_count_and_with_the_reason() {
    let mock = Mock::start();
    let shown = mock.run("-o json keyspace show default");
    assert!(shown.status.success(), "{shown:?}");
    let document: serde_json::Value = serde_json::from_slice(&shown.stdout).unwrap();
    assert!(document["live_keys"].is_null() && document["data_bytes"] == 0, "{document}");
    assert!(stderr(&shown).contains("some nodes run an older version"), "{shown:?}");
}

#[test]
fn hot_keys_are_listed_with_their_share_and_what_helps_them() {
    let mock = Mock::start();
    let hot = mock.run("cluster hot");
    assert!(hot.status.success(), "{hot:?}");
    let table = stdout(&hot);
    let row = table.lines().nth(1).unwrap_or_default();
    let cells: Vec<&str> = row.split("  ").map(str::trim).filter(|cell| !cell.is_empty()).collect();
    let expected =
        ["default", "front\\tpage", "1500", "20", "76 %", "1", "lease or follower reads"];
    assert_eq!(cells, expected, "{table}");
    let unknown = mock.run("cluster hot --keyspace orders");
    assert_eq!(unknown.status.code(), Some(2), "{unknown:?}");
}

#[test]
fn a_replica_that_differs_is_named_and_makes_the_check_a_failure() {
    let mock = Mock::start();
    let equal = mock.run("check");
    assert!(equal.status.success(), "{equal:?}");
    assert_eq!(stdout(&equal), "1 range: 1 equal\n");
    let different = mock.run("check --keyspace default");
    assert_eq!(different.status.code(), Some(3), "{different:?}");
    let said = stdout(&different);
    let expected =
        "range 1 (default): replica 3 on node 3 differs in leases; no replica is replaced";
    assert!(said.starts_with(expected) && said.ends_with("1 different\n"), "{said}");
    let document = mock.run("-o json check --range 1");
    let document: serde_json::Value = serde_json::from_slice(&document.stdout).unwrap();
    assert_eq!(document[0]["differences"][0]["node"], 3, "{document}");
    let lines: Vec<&str> = said.lines().collect();
    let listed = [
        "  compared with node 1:",
        "    missing key [attachment to lease 7]: a",
        r"    extra   key: \xff\n",
    ];
    assert_eq!(lines[1..4], listed);
    assert!(lines[5].contains("incomplete: the leader runs a version that cannot list"), "{said}");
    let differences = &document[0]["differences"];
    assert_eq!(differences[0]["records"][0]["name"], "a");
    assert_eq!(differences[0]["records"][1]["name_base64"], "/wo=");
    assert_eq!(differences[0]["records_complete"], true);
    assert_eq!(differences[1]["records_complete"], false);
    for unknown in [["check", "--range", "7"], ["check", "--keyspace", "nowhere"]] {
        let refused = mock.holdfast(&unknown).output().unwrap();
        assert_eq!(refused.status.code(), Some(2), "{refused:?}");
    }
}
