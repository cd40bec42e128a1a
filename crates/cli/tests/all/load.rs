//! Tests of the requests that `holdfast load` and `mset` send.
#![allow(clippy::disallowed_types)] // files are given as standard input

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::Stdio;

use flate2::Compression;
use flate2::write::GzEncoder;
use holdfast_env::Clock;
use holdfast_env::real::RealClock;
use holdfast_wire::v1::batch_write_item::Operation;

use crate::mock::{Mock, sessions};
use crate::support::{eventually, expires, script, stderr, stdout, with_growing_limit};

/// Returns the records that the node has got, as `KEY=VALUE`.
pub fn written(mock: &Mock) -> Vec<String> {
    let items = mock.batches().into_iter().flat_map(|batch| batch.items);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let record = |item: holdfast_wire::v1::BatchWriteItem| match item.operation {
        Some(Operation::Put(put)) => format!("{}={}", text(&put.key), text(&put.value)),
        other => panic!("a load puts records: {other:?}"),
    };
    items.map(record).collect()
}

/// Runs `holdfast load` with `input`; returns its exit code and standard error.
pub fn load(mock: &Mock, arguments: &[&str], input: impl Into<Stdio>) -> (Option<i32>, String) {
    let mut command = mock.holdfast(&[&["load"][..], arguments].concat());
    let output = command.stdin(input).output().unwrap();
    (output.status.code(), stderr(&output))
}

/// Returns the reading end of a pipe that contains `text`.
pub fn pipe(text: impl AsRef<[u8]>) -> Stdio {
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(text.as_ref()).unwrap();
    reader.into()
}

#[test]
fn quotes_that_join_lines_are_asked_about_before_anything_is_loaded() {
    let (mock, folder) = (Mock::start(), tempfile::tempdir().unwrap());
    let path = folder.path().join("sheet.tsv");
    // Far behind the first bytes.
    let quoted = "b\t\"one\ntwo\"\n";
    let lines: String = (0..20_000).map(|n| format!("{n}\t{n}\n")).collect();
    std::fs::write(&path, lines + quoted).unwrap();
    let input = || File::open(&path).unwrap();
    for (code, said) in [
        load(&mock, &[path.to_str().unwrap()], Stdio::null()),
        load(&mock, &["-"], input()),
        load(&mock, &["-"], pipe(quoted)),
    ] {
        assert_eq!(code, Some(2), "{said}");
        assert!(said.contains("--quoted") && said.contains("--no-quoted"), "{said}");
    }
    assert!(written(&mock).is_empty());
    assert_eq!(load(&mock, &["--quoted", "-"], input()).0, Some(0));
    assert!(written(&mock).contains(&"b=one\ntwo".to_owned()));
}

#[test]
fn the_last_value_of_a_key_wins_and_an_unknown_outcome_decides_on_the_exit_code() {
    let mock = Mock::start();
    assert!(mock.run("mset a=1 b=2 a=3").status.success());
    let batches = mock.batches();
    assert_eq!(batches.iter().map(|batch| batch.items.len()).collect::<Vec<_>>(), [2, 1]);
    assert_eq!(written(&mock), ["a=1", "b=2", "a=3"]);
    expires(4, "doubt", |limit| mock.run(&format!("{limit} mset doubt=1 full=2")));
}

#[test]
fn an_error_keeps_back_later_values_of_its_key_and_no_others() {
    let mock = Mock::start();
    let pairs = ["mset", "full=1", "a=1", "full=2", "a=2", "a=3"];
    let output = mock.holdfast(&pairs).output().unwrap();
    assert_eq!(output.status.code(), Some(3), "{output:?}");
    assert_eq!(written(&mock), ["full=1", "a=1", "a=2", "a=3"]);
    assert_eq!(output.stdout, b"a: revision 2\n".repeat(3));
    let said = stderr(&output);
    let keys: Vec<_> = said.lines().filter_map(|line| line.split(": ").next()).collect();
    assert_eq!(keys, ["full", "full"], "{said}");
    assert_eq!(said.matches("not sent").count(), 1, "{said}");
    expires(4, "doubt", |limit| mock.run(&format!("{limit} mset doubt=1 doubt=2")));
    assert!(!written(&mock).contains(&"doubt=2".to_owned()));
}

#[test]
fn nothing_of_a_file_that_is_cut_off_is_loaded_but_all_that_a_pipe_has_delivered() {
    let (mock, folder) = (Mock::start(), tempfile::tempdir().unwrap());
    let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
    (0..10_000).for_each(|n| writeln!(packed, "{n}\t{n}").unwrap());
    let packed = packed.finish().unwrap();
    let cut = packed.get(..packed.len() / 2).unwrap();
    let path = folder.path().join("records.tsv.gz");
    std::fs::write(&path, cut).unwrap();
    let (code, said) = load(&mock, &[path.to_str().unwrap()], Stdio::null());
    assert_eq!(code, Some(2), "{said}");
    assert!(said.contains("cannot be read beyond line") && said.contains("cat FILE"), "{said}");
    assert!(written(&mock).is_empty());
    let output = mock.holdfast(&["load", "-"]).stdin(pipe(cut)).output().unwrap();
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    let count = written(&mock).len();
    assert!(count > 1_000, "{count}");
    let report = stdout(&output);
    assert!(report.starts_with(&format!("{count} records loaded")), "{report}");
    let said = stderr(&output);
    assert!(said.contains(&format!("stopped after line {count}: ")), "{said}");
}

#[test]
fn an_interrupted_load_goes_on_only_in_the_cluster_that_has_its_first_records() {
    let (mock, other, folder) = (Mock::start(), Mock::start(), tempfile::tempdir().unwrap());
    let path = folder.path().join("records.tsv");
    std::fs::write(&path, "a\t1\nfull\t2\n").unwrap();
    let resume = |mock: &Mock| {
        let mut command = mock.holdfast(&["load", "--resume", path.to_str().unwrap()]);
        let output = command.env("XDG_STATE_HOME", folder.path()).output().unwrap();
        assert_eq!(output.status.code(), Some(3), "{output:?}");
        written(mock)
    };
    assert_eq!(resume(&mock), ["a=1", "full=2"]);
    assert_eq!(resume(&other), ["a=1", "full=2"]);
    assert_eq!(resume(&mock), ["a=1", "full=2", "full=2"]);
}

/// Runs `holdfast load --resume` in `folder`; returns its exit code and report.
pub fn resume(mock: &Mock, folder: &Path, arguments: &[&str]) -> (Option<i32>, serde_json::Value) {
    let mut command = mock.holdfast(&["-o", "json", "load", "--resume"]);
    command.args(arguments).current_dir(folder).env("XDG_STATE_HOME", folder);
    let output = command.output().unwrap();
    (output.status.code(), serde_json::from_slice(&output.stdout).unwrap())
}

#[test]
fn a_record_that_the_node_refuses_takes_no_others_with_it() {
    let (mock, folder) = (Mock::start(), tempfile::tempdir().unwrap());
    let key = |n| if [7, 8, 300].contains(&n) { "huge" } else { "key" };
    let lines: String = (1..=600).map(|n| format!("{}-{n}\t{n}\n", key(n))).collect();
    std::fs::write(folder.path().join("a.tsv"), lines).unwrap();
    let (code, report) = resume(&mock, folder.path(), &["a.tsv"]);
    assert_eq!(code, Some(2), "{report}");
    let rejections = report["rejections"].as_array().unwrap();
    let rejected: Vec<_> = rejections.iter().map(|one| one["line"].as_u64().unwrap()).collect();
    assert_eq!(rejected, [7, 8, 300]);
    assert_eq!(report["loaded"], 597);
    assert_eq!(written(&mock).into_iter().collect::<BTreeSet<_>>().len(), 597);
}

#[test]
fn an_expired_token_stops_a_load_before_the_lines_that_it_has_not_written() {
    let (mock, folder) = (Mock::start(), tempfile::tempdir().unwrap());
    // The second line of a key goes into the next request.
    std::fs::write(folder.path().join("a.tsv"), "a\t1\na\t2\nlate\t3\n").unwrap();
    for skipped in [0, 1] {
        let (code, report) = resume(&mock, folder.path(), &["a.tsv"]);
        assert_eq!(code, Some(2), "{report}");
        assert_eq!(report["rejected"], 0, "{report}");
        assert!(report["error"].is_object(), "{report}");
        assert_eq!(report["lines_skipped"], skipped, "{report}");
    }
}

#[test]
fn a_record_stays_unknown_if_its_repeat_is_refused() {
    let (mock, folder) = (Mock::start(), tempfile::tempdir().unwrap());
    std::fs::write(folder.path().join("a.tsv"), "first-full\t1\n").unwrap();
    expires(4, "\"unknown\":1", |limit| {
        script(&mock.address, folder.path(), &format!("holdfast -o json {limit} load a.tsv"))
    });
}

#[test]
fn a_later_file_is_loaded_again_if_an_earlier_one_is() {
    let (mock, folder) = (Mock::start(), tempfile::tempdir().unwrap());
    let save = |name, lines| std::fs::write(folder.path().join(name), lines).unwrap();
    let load = || {
        let before = written(&mock).len();
        assert_eq!(resume(&mock, folder.path(), &["a.tsv", "b.tsv"]).0, Some(3));
        written(&mock).split_off(before)
    };
    save("a.tsv", "k\ta\n");
    save("b.tsv", "k\tb\nfull\t1\n");
    assert_eq!(load(), ["k=a", "k=b", "full=1"]);
    assert_eq!(load(), ["full=1"]);
    save("a.tsv", "k\tchanged\n");
    assert_eq!(load(), ["k=changed", "k=b", "full=1"]);
}

#[test]
fn records_in_quotes_are_loaded_as_the_first_release_did_and_remarked_upon() {
    let (mock, folder) = (Mock::start(), tempfile::tempdir().unwrap());
    let path = folder.path().join("sheet.tsv");
    let lines = "a\t\"{\"\"c\"\": 1}\"\nb\t\"{\"\"c\"\": 2}\"\n";
    std::fs::write(&path, lines).unwrap();
    let path = path.to_str().unwrap();
    for (count, (code, said)) in (1..).zip([
        load(&mock, &[path], Stdio::null()),
        load(&mock, &["-"], File::open(path).unwrap()),
        load(&mock, &["-"], pipe(lines)),
    ]) {
        assert_eq!(code, Some(0), "{count}: {said}");
        assert_eq!(said.matches("--quoted").count(), 1, "{count}: {said}");
    }
    assert!(written(&mock).iter().all(|record| record.contains("=\"{\"\"c\"\": ")));
    let (code, said) = load(&mock, &["--no-quoted", path], Stdio::null());
    assert!(code == Some(0) && !said.contains("--quoted"), "{said}");
    assert_eq!(load(&mock, &["--quoted", path], Stdio::null()).0, Some(0));
    assert!(written(&mock).contains(&"b={\"c\": 2}".to_owned()));
}

#[test]
fn what_load_takes_names_the_end_of_a_key_in_wall_time() {
    // The range of a key is enough to read it.
    let (mock, ranges) = (Mock::start(), Mock::with_ranges(2));
    for (mock, command) in [
        (&mock, &["dump"][..]),
        (&mock, &["-o", "json", "scan"]),
        (&ranges, &["-o", "json", "get", "k"]),
        (&ranges, &["-o", "json", "mget", "k"]),
    ] {
        let begun = RealClock.wall().as_millis();
        let output = mock.holdfast(command).output().unwrap();
        let line: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        let end = u128::from(line["expires_at_ms"].as_u64().unwrap());
        // The key has 30 seconds left by the clock of its range.
        let expected = begun + 30_000..=RealClock.wall().as_millis() + 30_000;
        assert!(expected.contains(&end), "{command:?}: {end}, not within {expected:?}");
    }
}

#[test]
fn the_end_of_a_key_stays_where_it_is_if_a_node_does_not_tell_the_time() {
    let mock = Mock::start();
    mock.state().omits_time = true;
    for command in [&["scan"][..], &["get", "k"], &["mget", "k"]] {
        let output = mock.holdfast(command).env("HOLDFAST_OUTPUT", "json").output().unwrap();
        let line: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(line["expires_at_ms"], 130_000, "{command:?}");
    }
}

#[test]
fn the_first_line_of_a_pipe_tells_how_its_lines_end() {
    let mock = Mock::start();
    let (code, said) = load(&mock, &["-"], pipe("a\t1\r\nb\t2\nc\t3\r\n"));
    assert!(code == Some(0) && said.contains("line 2 ") && said.contains("--no-crlf"), "{said}");
    let (code, said) = load(&mock, &["-"], pipe("d\t4\n\u{feff}e\t5\r\n"));
    assert!(code == Some(0) && said.contains("line 2 ") && said.contains("--crlf"), "{said}");
    assert!(said.contains("byte order mark"), "{said}");
    let mut found = written(&mock);
    found.sort_unstable();
    assert_eq!(found, ["a=1", "b=2", "c=3", "d=4", "e=5\r"]);
}

#[test]
fn a_load_into_many_ranges_sends_only_a_few_requests_to_each() {
    let (mock, folder) = (Mock::with_ranges(64), tempfile::tempdir().unwrap());
    let file = folder.path().join("records.tsv");
    let lines: String = (0..32_000).map(|n| format!("key-{n}\t{n}\n")).collect();
    std::fs::write(&file, lines).unwrap();
    let mut command = mock.holdfast(&["load", file.to_str().unwrap()]);
    let load = command.env("XDG_STATE_HOME", folder.path()).output().unwrap();
    assert!(load.status.success(), "{load:?}");
    let batches = mock.batches();
    assert_eq!(batches.iter().map(|batch| batch.items.len()).sum::<usize>(), 32_000);
    // A range gets some 500 records. Batches of 500 lines each would take some 4,000 requests.
    assert!(batches.len() < 1_000, "{} requests", batches.len());
    let has_session = |batch: &holdfast_wire::v1::BatchWriteRequest| batch.session.is_some();
    assert!(batches.iter().all(has_session), "a late copy of a put would be carried out again");
}

#[test]
fn a_load_into_one_range_uses_several_sessions_and_keeps_the_order_of_each_key() {
    let (mock, folder) = (Mock::with_ranges(1), tempfile::tempdir().unwrap());
    let file = folder.path().join("records.tsv");
    let lines: String = (0..8_000).map(|n| format!("crowd-{}\t{n}\n", n % 4_000)).collect();
    std::fs::write(&file, lines).unwrap();
    let mut command = mock.holdfast(&["load", file.to_str().unwrap()]);
    let load = command.env("XDG_STATE_HOME", folder.path()).output().unwrap();
    assert!(load.status.success(), "{load:?}");
    assert_eq!(sessions(&mock.batches()), 4);
    let mut values: BTreeMap<String, Vec<u32>> = BTreeMap::new();
    for record in written(&mock) {
        let (key, value) = record.split_once('=').unwrap();
        values.entry(key.to_owned()).or_default().push(value.parse().unwrap());
    }
    assert_eq!(values.len(), 4_000);
    assert!(values.values().all(|values| values.len() >= 2 && values.is_sorted()));
}

#[test]
fn a_record_that_expires_while_its_outcome_is_unknown_is_written_again() {
    with_growing_limit(1_000, |limit| {
        let mock = Mock::start();
        let end = (RealClock.wall() + limit).as_millis();
        let line = format!("{{\"key\": \"first\", \"value\": \"v\", \"expires_at_ms\": {end}}}\n");
        let (code, said) = load(&mock, &["--timeout", &format!("{limit:?}"), "-"], pipe(line));
        let last = mock.batches().pop().filter(|_| code == Some(0)).ok_or(said)?;
        assert!(last.session.unwrap().watermark > 1, "a late copy would still be written");
        Ok(())
    });
}

#[test]
fn what_comes_through_a_pipe_is_written_while_the_pipe_stays_open() {
    let mock = Mock::start();
    let mut command = mock.holdfast(&["load", "-"]);
    let mut load = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    let mut pipe = load.stdin.take().unwrap();
    for count in 1..=2 {
        // The blank line does not hold the record up either.
        pipe.write_all(format!("key-{count}\tvalue\n\n").as_bytes()).unwrap();
        eventually("a record is written", || (mock.batches().len() == count).then_some(()));
    }
    drop(pipe);
    assert!(load.wait().unwrap().success());
}

#[test]
fn a_pipe_goes_on_after_a_first_line_without_a_record_and_one_that_may_name_columns() {
    let mock = Mock::start();
    let mut command = mock.holdfast(&["load", "-"]);
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut load = command.spawn().unwrap();
    let mut pipe = load.stdin.take().unwrap();
    let mut said = BufReader::new(load.stderr.take().unwrap()).lines();
    pipe.write_all(b"# flags\n").unwrap();
    pipe.write_all(b"key\tvalue\n").unwrap();
    let both = said.by_ref().take(2).map(Result::unwrap).collect::<String>();
    assert!(
        both.contains("line 1 rejected") && both.contains("line 2 looks like column"),
        "{both}"
    );
    pipe.write_all(b"beta\t1\n").unwrap();
    drop(pipe);
    assert_eq!(load.wait().unwrap().code(), Some(2));
    let mut found = written(&mock);
    found.sort_unstable();
    assert_eq!(found, ["beta=1", "key=value"]);
}

#[test]
fn a_format_that_is_asked_for_is_not_recognised_by_the_lines() {
    let mock = Mock::start();
    let line = "{\"key\":\t\"a\",\t\"value\":\t\"1\"}\n";
    for format in [&["--format", "jsonl"][..], &[], &["--format", "tsv"]] {
        let (code, said) = load(&mock, &[format, &["-"]].concat(), pipe(line));
        assert_eq!(code, Some(0), "{format:?}: {said}");
    }
    assert_eq!(written(&mock), ["a=1", "a=1", "{\"key\":=\"a\",\t\"value\":\t\"1\"}"]);
    assert_eq!(load(&mock, &["--format", "jsonl", "-"], pipe("b\t2\n")).0, Some(2));
}
