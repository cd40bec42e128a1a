//! Tests of what `cluster drain`, `remove` and `move` wait for and advise, against a mock node.

use crate::mock::Mock;

/// Runs `holdfast LINE`; returns its exit code and all that it printed.
fn run(mock: &Mock, line: &str) -> (Option<i32>, String) {
    let output = mock.holdfast(&line.split(' ').collect::<Vec<_>>()).output().unwrap();
    let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code(), said)
}

#[test]
fn a_drain_waits_for_a_node_that_is_joining() {
    let mock = Mock::start();
    mock.join_after(5);
    let (code, said) = run(&mock, "cluster drain 2 --wait");
    assert_eq!((code, mock.joining()), (Some(0), 0), "{said}");
    assert_eq!(said.matches("waiting for node 3 to join").count(), 1, "{said}");
    assert!(said.contains("node 2 is drained") && !said.contains("add a node"), "{said}");
}

#[test]
fn a_drain_that_does_not_see_a_node_join_names_that_node() {
    let mock = Mock::start();
    mock.join_after(usize::MAX);
    let (code, said) = run(&mock, "cluster drain 2");
    assert_eq!(code, Some(2), "{said}");
    assert!(said.contains("node 3 has not joined yet; add --wait"), "{said}");
    assert!(said.contains("add a node first"), "the refusal is hidden: {said}");
    let (code, said) = run(&mock, "--timeout 2s cluster drain 2 --wait");
    assert_eq!(code, Some(3), "{said}");
    assert!(said.contains("node 3 has not joined in time, so the drain has not started"), "{said}");
}

#[test]
fn a_removal_advises_to_delete_only_the_directory_of_a_node_that_responds_itself() {
    let mock = Mock::start();
    let displaced = Mock::advertising(&mock);
    for (mock, node, expected) in [
        (&mock, 1, "delete its data directory"),
        // The map of the mock does not have this node.
        (&mock, 2, "It had already been removed"),
        (&displaced, 1, "A node of another cluster now uses its address"),
    ] {
        let (code, said) = run(mock, &format!("cluster remove {node}"));
        assert!(code == Some(0) && said.contains(expected), "{said}");
        assert_eq!(said.contains("delete"), expected.contains("delete"), "{said}");
    }
}

#[test]
fn a_cancelled_move_is_reported_with_its_reason() {
    let mock = Mock::start();
    let (code, said) = run(&mock, "--timeout 1s cluster move 1 --from 1 --wait");
    assert!(code == Some(4) && said.contains("the move continues"), "{said}");
    mock.cancel_the_move();
    let expected =
        "the move of range 1 from node 1 to node 3 was cancelled: node 3 lacks disk space";
    for (line, exit) in
        [("cluster move 1 --from 1 --wait", 2), ("cluster moves", 0), ("cluster status", 0)]
    {
        let (code, said) = run(&mock, line);
        assert!(code == Some(exit) && said.contains(expected), "{line}: {code:?}, {said}");
    }
    let (_, said) = run(&mock, "-o json cluster moves");
    let document: serde_json::Value = serde_json::from_str(&said).unwrap();
    assert_eq!(document["cancelled"][0]["to"][0], 3, "{document}");
}

#[test]
fn a_node_that_has_not_joined_is_not_believed_that_nothing_moves() {
    let mock = Mock::start();
    mock.know_no_nodes();
    let (code, said) = run(&mock, "cluster moves");
    assert!(code == Some(3) && said.contains("has not joined a cluster yet"), "{said}");
}
