//! Tests of `holdfast load` with the files of other programs, and of the commands that it suggests.
#![allow(clippy::disallowed_types)] // files are given as standard input
#![allow(clippy::print_stderr)] // tests report the tools that are missing

use std::fs::File;
use std::io::Write;
use std::process::Stdio;

use crate::load::{load, pipe, resume, written};
use crate::mock::Mock;
use crate::support::{eventually, script, stderr};

const SAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data/imports");

#[test]
fn each_sample_is_loaded_without_flags_or_warnings_from_a_file_and_a_pipe() {
    let plain = &["app/host=db1", "app/port=5432"][..];
    let mock = Mock::start();
    for (name, records) in [
        ("array.json", plain),
        ("consul-export.json", plain),
        ("etcdctl-get.json", plain),
        ("cr.tsv", plain),
        ("commas.csv", &["app/host=db1", "app/greeting=Hello, \"world\"", "app/motd=two\nlines"]),
        ("semicolons.csv", &["app/host=db1", "app/price=3,20 €"]),
    ] {
        let path = format!("{SAMPLES}/{name}");
        for (file, input) in [
            (path.as_str(), Stdio::null()),
            ("-", File::open(&path).unwrap().into()),
            ("-", pipe(std::fs::read(&path).unwrap())),
        ] {
            let before = written(&mock).len();
            assert_eq!(load(&mock, &[file], input), (Some(0), String::new()), "{name}");
            assert_eq!(written(&mock).split_off(before), records, "{name}");
        }
    }
}

#[test]
fn each_suggested_command_loads_the_file_that_was_refused() {
    let tsv = r"printf 'a/b\tü\n'";
    let object = r#"printf '{"a": {"b": "ü"}}\n'"#;
    let latin = "iconv -f UTF-8 -t WINDOWS-1252";
    let mock = Mock::start();
    for (tools, make) in [
        ("zstd", format!("{tsv} | zstd")),
        ("xz", format!("{tsv} | xz")),
        ("bzip2", format!("{tsv} | bzip2")),
        ("lz4", format!("{tsv} | lz4")),
        ("compress", format!("{tsv} | compress -f")),
        ("7z", format!("{tsv} | 7z a -si a.7z >&2; cat a.7z")),
        ("tar", format!("{tsv} >a.tsv; tar -cf - a.tsv")),
        ("tar gzip", format!("{tsv} >a.tsv; tar -czf - a.tsv")),
        ("iconv", format!("{tsv} | iconv -f UTF-8 -t UTF-32")),
        ("iconv gzip", format!("{tsv} | iconv -f UTF-8 -t UTF-32 | gzip")),
        ("iconv", format!(r"printf 'Key;Value\na/b;ü\n' | {latin}")),
        ("iconv", format!(r#"printf '{{"key":"a/b","value":"ü"}}\n' | {latin}"#)),
        ("iconv gzip", format!(r#"printf '[{{"key":"a/b","value":"ü"}}]' | {latin} | gzip"#)),
        ("jq", object.to_owned()),
        ("jq iconv gzip", format!("{object} | iconv -f UTF-8 -t UTF-16 | gzip")),
        ("cat", r#"printf '[{"key":"a/b","value":"ü"},{"key":"c","value":"cu'"#.to_owned()),
        ("gzip", r"printf 'a/b\tü\nc\tcu' | gzip | head -c -8".to_owned()),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let run = |text: &str| script(&mock.address, directory.path(), text);
        if tools.split(' ').any(|tool| !run(&format!("command -v {tool}")).status.success()) {
            eprintln!("SKIPPED: `{make}` needs {tools}");
            continue;
        }
        let before = written(&mock).len();
        let refused = run(&format!("({make}) >FILE; holdfast load FILE"));
        let said = stderr(&refused);
        assert_eq!((refused.status.code(), written(&mock).len()), (Some(2), before), "{said}");
        let remedy = said.split('`').find(|part| part.ends_with("| holdfast load -")).expect(&said);
        let loaded = run(remedy);
        assert_eq!(written(&mock).split_off(before), ["a/b=ü"], "{remedy}: {loaded:?}");
        let code = if said.contains("truncated") { 2 } else { 0 };
        assert_eq!(loaded.status.code(), Some(code), "{remedy}: {loaded:?}");
    }
}

#[test]
fn each_suggested_flag_loads_the_file() {
    let keys_only = r#"{"header":{"revision":2},"kvs":[{"key":"YQ==","mod_revision":2}]}"#;
    let leased = r#"{"kvs":[{"key":"YQ==","value":"MQ==","lease":7}]}"#;
    let mock = Mock::start();
    for (text, flags, record) in [
        ("a;3,20\n", "--delimiter ';'", "a=3,20"),
        ("a|1\n", "--delimiter", "a=1"),
        ("a,1,x\n", "--columns 1,2", "a=1"),
        ("Details,Values\nKey,Value\na,1\n", "--header", "a=1"),
        ("Value\tKey\n1\ta\n", "--delimiter tab --header", "a=1"),
        (keys_only, "--empty-values", "a="),
        (leased, "--with-leased", "a=1"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("FILE"), text).unwrap();
        let said = script(&mock.address, directory.path(), "holdfast load FILE").stderr;
        assert!(String::from_utf8_lossy(&said).contains(flags), "{}", said.escape_ascii());
        let before = written(&mock).len();
        let argument = if flags == "--delimiter" { "'|'" } else { "" };
        let loaded = script(
            &mock.address,
            directory.path(),
            &format!("holdfast load FILE {flags} {argument}"),
        );
        assert!(loaded.status.success(), "{loaded:?}");
        assert_eq!(written(&mock).split_off(before), [record]);
    }
}

#[test]
fn a_load_resumes_after_the_last_row_or_record_that_was_written() {
    let record = |key: &str, value: &str| format!(r#"{{"key":"{key}","value":{value}}}"#);
    let array = format!("[{},{},{}]", record("a", "1"), record("b", "{}"), record("full", "3"));
    for (text, rejected, skipped) in
        [(array.as_str(), 2, 2), ("key,value\n\"a\n\",1\nb,2,x\nfull,3\n", 4, 4)]
    {
        let (mock, directory) = (Mock::start(), tempfile::tempdir().unwrap());
        std::fs::write(directory.path().join("file"), text).unwrap();
        let (code, report) = resume(&mock, directory.path(), &["file"]);
        assert_eq!(code, Some(3), "{report}");
        assert!(report["loaded"] == 1 && report["rejections"][0]["line"] == rejected, "{report}");
        let (code, report) = resume(&mock, directory.path(), &["file"]);
        assert_eq!(code, Some(3), "{report}");
        assert!(report["lines_skipped"] == skipped && report["rejected"] == 0, "{report}");
        assert_eq!(written(&mock).split_off(1), ["full=3", "full=3"]);
    }
}

#[test]
fn resuming_is_not_suggested_for_a_pipe_with_a_name() {
    let (code, said) = load(&Mock::start(), &["/dev/stdin"], pipe("a\t1\nfull\t2\n"));
    assert!(code == Some(3) && said.contains("after line 1") && !said.contains("resume"), "{said}");
}

#[test]
fn a_dump_that_was_cut_short_is_reported_once() {
    let (mock, directory) = (Mock::start(), tempfile::tempdir().unwrap());
    let (path, text) = (directory.path().join("dump"), "a\twhole\nb\tcu");
    std::fs::write(&path, text).unwrap();
    for (code, said) in
        [load(&mock, &[path.to_str().unwrap()], Stdio::null()), load(&mock, &["-"], pipe(text))]
    {
        assert_eq!(code, Some(0), "{said}");
        assert_eq!(said.matches("line 2 has no line ending").count(), 1, "{said}");
    }
}

#[test]
fn records_are_written_before_their_document_or_table_has_arrived() {
    for [first, rest] in [
        ["[\n{\"key\":\"a\",\"value\":1}", ",{\"key\":\"b\",\"value\":2}]"],
        ["key,value\na,1\n", "b,2\n"],
    ] {
        let mock = Mock::start();
        let mut command = mock.holdfast(&["load", "-"]);
        let mut load = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        let mut pipe = load.stdin.take().unwrap();
        pipe.write_all(first.as_bytes()).unwrap();
        eventually("a record is written", || (written(&mock) == ["a=1"]).then_some(()));
        pipe.write_all(rest.as_bytes()).unwrap();
        drop(pipe);
        assert!(load.wait().unwrap().success());
        assert_eq!(written(&mock), ["a=1", "b=2"]);
    }
}
