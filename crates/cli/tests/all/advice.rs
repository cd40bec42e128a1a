//! Tests of what `cluster drain`, `remove` and `move` wait for and advise, against a mock node.

use crate::mock::Mock;
use crate::support::{expires, outcome};

#[test]
fn a_drain_waits_for_a_node_that_is_joining() {
    let mock = Mock::start();
    mock.state().joining = 3;
    let (code, said) = outcome(&mock.run("cluster drain 2 --wait"));
    assert_eq!((code, mock.state().joining), (Some(0), 0), "{said}");
    assert_eq!(said.matches("waiting for node 3 to join").count(), 1, "{said}");
    assert!(said.contains("node 2 is drained") && !said.contains("add a node"), "{said}");
}

#[test]
fn a_drain_that_does_not_see_a_node_join_names_that_node() {
    let mock = Mock::start();
    mock.state().joining = usize::MAX;
    let (code, said) = outcome(&mock.run("cluster drain 2"));
    assert_eq!(code, Some(2), "{said}");
    assert!(said.contains("node 3 has not joined yet; add --wait"), "{said}");
    assert!(said.contains("add a node first"), "the refusal is hidden: {said}");
    expires(3, "node 3 has not joined in time, so the drain has not started", |limit| {
        mock.run(&format!("{limit} cluster drain 2 --wait"))
    });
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
        let (code, said) = outcome(&mock.run(&format!("cluster remove {node}")));
        assert!(code == Some(0) && said.contains(expected), "{said}");
        assert_eq!(said.contains("delete"), expected.contains("delete"), "{said}");
    }
}

#[test]
fn a_cancelled_move_is_reported_with_its_reason() {
    let mock = Mock::start();
    expires(4, "the move continues", |limit| {
        mock.run(&format!("{limit} cluster move 1 --from 1 --wait"))
    });
    mock.state().cancels_the_move = true;
    let expected =
        "the move of range 1 from node 1 to node 3 was cancelled: node 3 lacks disk space";
    for (line, exit) in
        [("cluster move 1 --from 1 --wait", 2), ("cluster moves", 0), ("cluster status", 0)]
    {
        let (code, said) = outcome(&mock.run(line));
        assert!(code == Some(exit) && said.contains(expected), "{line}: {code:?}, {said}");
    }
    let (_, said) = outcome(&mock.run("-o json cluster moves"));
    let document: serde_json::Value = serde_json::from_str(&said).unwrap();
    assert_eq!(document["cancelled"][0]["to"][0], 3, "{document}");
}

#[test]
fn a_node_that_has_not_joined_is_not_believed_that_nothing_moves() {
    let mock = Mock::start();
    mock.state().knows_no_nodes = true;
    let (code, said) = outcome(&mock.run("cluster moves"));
    assert!(code == Some(3) && said.contains("has not joined a cluster yet"), "{said}");
}
