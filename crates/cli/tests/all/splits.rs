//! Tests of the commands for splits, against a mock node.

use serde_json::{Value, json};

use crate::mock::Mock;
use crate::support::{expires, stderr};

#[test]
fn a_split_that_outlasts_the_wait_is_not_reported_as_failed() {
    let mock = Mock::start();
    let requested = mock.run("-o json cluster split 1");
    let document: Value = serde_json::from_slice(&requested.stdout).unwrap();
    let expected =
        json!({"range": 1, "keyspace": "default", "epoch": 1, "child": null, "finished": false});
    assert_eq!(document, expected, "the request has the epoch of the map");
    expires(4, "the request stays in effect", |limit| {
        mock.run(&format!("{limit} cluster split 1 --wait"))
    });
    let status = mock.run("cluster status");
    assert!(status.status.success(), "{status:?}");
    assert!(stderr(&status).contains("range 1 is due to split (cause: manual)"), "{status:?}");
}

#[test]
fn a_range_that_does_not_exist_is_not_called_a_keyspace() {
    let output = Mock::start().run("cluster split 9999");
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    let text = stderr(&output);
    assert!(text.contains("range 9999 does not exist") && !text.contains("keyspace"), "{text}");
}

#[test]
fn settings_for_splits_that_an_older_node_ignores_are_an_error() {
    let mock = Mock::start();
    for (line, text) in [
        ("keyspace alter default --splits auto", "were ignored"),
        ("keyspace alter default --ranges 4 --wait", "were ignored"),
        ("keyspace alter default --range-size 1GiB", "were ignored"),
        ("cluster init --splits manual", "older version without splits"),
    ] {
        let output = mock.run(line);
        assert!(!output.status.success() && stderr(&output).contains(text), "{line}: {output:?}");
    }
    assert!(mock.run("keyspace alter default --splits never").status.success());
}
