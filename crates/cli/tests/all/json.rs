//! Tests of what `-o json` prints in cases that a healthy cluster does not produce.

use std::collections::BTreeSet;
use std::fs;
use std::process::Output;

use serde_json::{Value, json};

use crate::mock::Mock;
use crate::support::{command, holdfast, refusing, with_growing_limit};

fn run(endpoints: &str, line: &str) -> Output {
    command(endpoints, line).env("HOLDFAST_OUTPUT", "json").output().unwrap()
}

/// Returns the only document on standard output.
fn result(output: &Output) -> Value {
    let document = serde_json::from_slice(&output.stdout);
    document.unwrap_or_else(|error| panic!("{error}: {output:?}"))
}

/// Returns the error that the only document says, and the exit code. That document is on standard
/// error, where there is no other text but that of a slow start.
fn error(output: &Output) -> (Value, Option<i32>) {
    assert!(output.stdout.is_empty(), "{output:?}");
    let text = String::from_utf8_lossy(&output.stderr);
    let lines: Vec<&str> = text.lines().filter(|line| !line.ends_with("still trying")).collect();
    let [line] = lines[..] else { panic!("{output:?}") };
    let document: Value = serde_json::from_str(line).unwrap();
    (document["error"].clone(), output.status.code())
}

/// Adds the names of all fields to `found`.
fn names(value: &Value, found: &mut BTreeSet<String>) {
    match value {
        Value::Object(fields) => {
            found.extend(fields.keys().cloned());
            fields.values().for_each(|field| names(field, found));
        }
        Value::Array(all) => all.iter().for_each(|one| names(one, found)),
        _ => {}
    }
}

#[test]
fn the_page_names_every_field_that_a_healthy_cluster_does_not_show() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/json.md");
    let page = fs::read_to_string(page).unwrap();
    let mock = Mock::start();
    for (line, shown) in [
        ("cluster moves", "/moves/0/snapshot/sent_bytes"),
        ("cluster split 1", "/finished"),
        ("cluster moves", "/splits/0/cause"),
        ("cluster hot", "/keys/0/what_helps"),
        ("check", "/0/replicas"),
        // The second check finds a difference.
        ("check", "/0/differences/0/parts/0"),
        ("cluster move 1 --from 1", "/to/0"),
        ("cluster drain 2", "/draining"),
        ("cluster drain 2 --wait", "/drained"),
        ("cluster remove 2", "/removed"),
    ] {
        let document = result(&run(&mock.address, line));
        assert!(document.pointer(shown).is_some(), "{line}: no {shown} in {document}");
        let mut found = BTreeSet::new();
        names(&document, &mut found);
        found.retain(|name| !page.contains(&format!("\"{name}\":")));
        assert!(found.is_empty(), "{line}: the page does not name {found:?}");
    }
}

#[test]
fn every_error_is_a_document_with_its_name_and_whether_the_outcome_is_unknown() {
    let (free, _held) = refusing();
    let mock = Mock::start();
    mock.state().dies_over_changes = true;
    for (endpoints, line, code, exit) in [
        (&free, "conjure", "Invalid", 2),
        (&free, "put k v --ttl 2x", "Invalid", 2),
        (&free, "load no-such-file.tsv", "Invalid", 2),
        (&free, "-o json local status --dir no-such-folder", "Invalid", 2),
        (&free, "cluster nodes", "Unavailable", 3),
        (&mock.address, "keyspace show nothing", "UnknownKeyspace", 2),
        (&mock.address, "cluster move 1 --from 1", "Unknown", 4),
    ] {
        let (error, ended) = error(&run(endpoints, line));
        assert_eq!((&error["code"], ended), (&json!(code), Some(exit)), "{line}: {error}");
        assert_eq!(error["outcome_unknown"], exit == 4, "{line}: {error}");
        assert!(error["message"].as_str().is_some_and(|text| !text.is_empty()), "{error}");
    }
    let mut alone = holdfast(&free, &[]);
    let (error, ended) = error(&alone.env("HOLDFAST_OUTPUT", "json").output().unwrap());
    assert_eq!((&error["code"], ended), (&json!("Invalid"), Some(2)));
}

#[test]
fn where_no_node_runs_the_document_names_the_remedy() {
    let (free, _held) = refusing();
    let (error, ended) = error(&run(&free, "cluster nodes"));
    assert_eq!(ended, Some(3), "{error}");
    let message = error["message"].as_str().unwrap();
    assert!(message.contains(&free) && message.contains("holdfast local start"), "{message}");
}

#[test]
fn a_lock_that_is_lost_is_an_error_that_is_kept_apart_from_the_output_of_the_command() {
    let mock = Mock::start();
    mock.state().refuses_renewals = true;
    with_growing_limit(1_000, |ttl| {
        match error(&run(&mock.address, &format!("lock x --ttl {ttl:?} -- sleep 60"))) {
            (error, Some(3)) if error["code"] == "LockNotHeld" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}
