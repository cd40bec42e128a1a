//! Tests of the commands for splits, against a mock node.

use std::process::Output;

use serde_json::{Value, json};

use crate::mock::Mock;

fn run(mock: &Mock, line: &str) -> Output {
    mock.holdfast(&line.split(' ').collect::<Vec<_>>()).output().unwrap()
}

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn a_split_that_outlasts_the_wait_is_not_reported_as_failed() {
    let mock = Mock::start();
    let requested = run(&mock, "-o json cluster split 1");
    let document: Value = serde_json::from_slice(&requested.stdout).unwrap();
    let expected =
        json!({"range": 1, "keyspace": "default", "epoch": 1, "child": null, "finished": false});
    assert_eq!(document, expected, "the request has the epoch of the map");
    let late = run(&mock, "--timeout 500ms cluster split 1 --wait");
    assert_eq!(late.status.code(), Some(4), "{late:?}");
    assert!(said(&late).contains("the request stays in effect"), "{late:?}");
    let status = run(&mock, "cluster status");
    assert!(status.status.success(), "{status:?}");
    assert!(said(&status).contains("range 1 is due to split (cause: manual)"), "{status:?}");
}

#[test]
fn a_range_that_does_not_exist_is_not_called_a_keyspace() {
    let output = run(&Mock::start(), "cluster split 9999");
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    let text = said(&output);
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
        let output = run(&mock, line);
        assert!(!output.status.success() && said(&output).contains(text), "{line}: {output:?}");
    }
    assert!(run(&mock, "keyspace alter default --splits never").status.success());
}
