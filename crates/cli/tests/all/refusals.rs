//! Tests of commands that are refused before a node is asked.
#![allow(clippy::disallowed_types)] // files are given as standard input

use std::fs::File;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Output;

use crate::mock::Mock;
use crate::support::{holdfast, refusing, stderr};

/// Runs the program against a port that never answers.
fn without_node(arguments: &[&str]) -> Output {
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    holdfast(&address, &["--timeout", "100ms"]).args(arguments).output().unwrap()
}

fn refusal(arguments: &[&str]) -> String {
    let output = without_node(arguments);
    let said = stderr(&output);
    assert_eq!(output.status.code(), Some(2), "{arguments:?}: {said}");
    assert!(output.stdout.is_empty());
    said
}

#[test]
fn without_a_command_the_help_is_shown_with_examples() {
    let output = holdfast("", &[]).output().unwrap();
    let help = stderr(&output);
    assert_eq!(output.status.code(), Some(2), "{help}");
    for part in ["Usage: holdfast", "Key commands:", "Examples:\n  holdfast local start"] {
        assert!(help.contains(part), "{part} is not in {help}");
    }
    assert!(output.stdout.is_empty());
}

#[test]
fn an_empty_prefix_deletes_nothing_unless_all_is_said() {
    assert!(refusal(&["del", "--prefix", ""]).contains("--all"));
    assert!(refusal(&["del", "--escaped", "--prefix", ""]).contains("--all"));
    refusal(&["del", "--prefix", "a", "--all"]);
    refusal(&["del", "a", "--all"]);
    refusal(&["del"]);
    for asked in [&["del", "--all"][..], &["del", "--prefix", "", "--all"], &["del", "a"]] {
        assert_eq!(without_node(asked).status.code(), Some(3), "{asked:?}");
    }
}

#[test]
fn an_empty_name_of_a_keyspace_does_not_stand_for_the_default_one_where_many_keys_are_deleted() {
    for asked in [&["--all"][..], &["--prefix", "a/"]] {
        let said = refusal(&[&["--keyspace", "", "del"][..], asked].concat());
        assert!(said.contains("keyspace name is empty"), "{said}");
        let named = [&["--keyspace", "default", "del"][..], asked].concat();
        assert_eq!(without_node(&named).status.code(), Some(3), "{named:?}");
    }
}

#[test]
fn an_empty_variable_names_no_keyspace() {
    let mock = Mock::start();
    for line in [&["del", "--all"][..], &["del", "--prefix", "a/"], &["get", "k"], &["check"]] {
        let output = mock.holdfast(line).env("HOLDFAST_KEYSPACE", "").output().unwrap();
        assert!(output.status.success(), "{line:?}: {output:?}");
    }
}

#[test]
fn an_empty_prefix_does_not_open_a_whole_keyspace_to_a_role() {
    for verb in [&["grant", "billing", "read"][..], &["revoke", "billing"]] {
        let line = [&["auth", "role"][..], verb, &["shop"]].concat();
        assert!(refusal(&[&line[..], &["--prefix", ""]].concat()).contains("--prefix <P>"));
        assert_eq!(without_node(&line).status.code(), Some(3), "{line:?}");
    }
}

#[test]
fn standard_input_beyond_its_limit_is_refused_and_not_cut_off() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("input");
    // A line with a comment, and one with an operation.
    std::fs::write(&path, format!("#{}\nput a 1\n", " ".repeat(16 << 20))).unwrap();
    for (line, limit) in [
        (&["txn"][..], "script on standard input exceeds the limit of 16 MiB"),
        (&["put", "a", "-"], "value on standard input exceeds the limit of 10 MiB"),
    ] {
        let (free, _held) = refusing();
        let output = holdfast(&free, line).stdin(File::open(&path).unwrap()).output().unwrap();
        let said = stderr(&output);
        assert_eq!(output.status.code(), Some(2), "{said}");
        assert!(said.contains(limit), "{said}");
    }
}

#[test]
fn no_file_is_loaded_if_one_of_them_cannot_be() {
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| -> PathBuf {
        let path = folder.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    };
    let good = file("good.tsv", "a\t1\n").display().to_string();
    let other = file("other.env", "A=1\nB=2\n").display().to_string();
    let header = file("header.tsv", "key\tvalue\na\t1\n").display().to_string();
    assert!(refusal(&["load", &good, &other]).contains("other.env: looks like NAME=VALUE lines"));
    assert!(refusal(&["load", &folder.path().display().to_string()]).contains("directory"));
    // If all files can be loaded, the cluster is asked, and only once.
    for files in [&[&*good, &header][..], &["--header", &header]] {
        assert_eq!(
            without_node(&[&["load"][..], files].concat()).status.code(),
            Some(3),
            "{files:?}"
        );
    }
}

#[test]
fn a_guarded_write_is_refused_without_a_valid_guard() {
    for line in ["put k v", "del k", "del --prefix p", "cas k a b", "incr k", "decr k", "txn"] {
        let line: Vec<&str> = line.split(' ').chain(["--guarded"]).collect();
        assert!(refusal(&line).contains("HOLDFAST_GUARD, which is not set"), "{line:?}");
    }
    let (free, _held) = refusing();
    let mut put = holdfast(&free, &["put", "k", "v", "--guarded"]);
    let output = put.env("HOLDFAST_GUARD", "42").output().unwrap();
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert!(stderr(&output).contains("HOLDFAST_GUARD is \"42\""), "{output:?}");
}

#[test]
fn options_that_a_write_cannot_honor_are_refused() {
    assert!(refusal(&["mset", "a=1", "--guarded"]).contains("use `holdfast txn --guarded`"));
    assert!(refusal(&["put", "k", "v", "--keep-expiry", "--ttl", "5s"]).contains("--ttl"));
    for other in ["--ttl=5s", "--keep-expiry"] {
        assert!(refusal(&["put", "k", "v", "--initial-ttl=5s", other]).contains("--initial-ttl"));
    }
}
