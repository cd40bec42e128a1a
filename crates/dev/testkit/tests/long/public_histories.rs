//! The search, applied to public histories with known verdicts.
//!
//! They are the test data of [Porcupine](https://github.com/anishathalye/porcupine), whose Go
//! module `tests/porcupine` downloads. If that is impossible these tests fail, unless `tests/run`
//! starts them: it skips them then.
#![allow(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use holdfast_testkit::check::wgl::{Bound, Found, Model, Span, search};
use holdfast_testkit::check::{Checker, Finding, Linearizability};
use holdfast_testkit::history::{
    Answer, Compare, History, Item, Operation, Outcome, Output, Point, Record, Request, Step,
    StepOutput, When,
};

/// The histories of appends with 1 and 10 clients, and whether they are linearizable.
const APPENDS: [(&str, bool); 4] =
    [("c01-ok", true), ("c01-bad", false), ("c10-ok", true), ("c10-bad", false)];

/// Returns the directory of the module, unless Go or the network is missing.
#[allow(clippy::print_stdout)]
fn module() -> Option<PathBuf> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../tests/porcupine");
    let output = Command::new(script).output().expect("the script can be started");
    let reason = String::from_utf8_lossy(&output.stderr);
    if output.status.code() == Some(3) {
        println!("SKIPPED: {reason}");
        return None;
    }
    assert!(output.status.success(), "{reason}");
    Some(String::from_utf8(output.stdout).expect("the script prints a path").trim_end().into())
}

fn read(module: &Path, path: &str) -> String {
    std::fs::read_to_string(module.join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns the number and the verdict of each history of a register. The module's tests state them
/// in lines such as `checkJepsen(t, 2, true)`.
fn verdicts(module: &Path) -> Vec<(u32, Found)> {
    let verdict = |line: &str| {
        let arguments = line.trim().strip_prefix("checkJepsen(t, ")?.strip_suffix(')')?;
        let (number, is_linearizable) = arguments.split_once(", ")?;
        let found =
            if is_linearizable.parse().ok()? { Found::Linearizable } else { Found::Illegal };
        Some((number.parse().ok()?, found))
    };
    read(module, "porcupine_test.go").lines().filter_map(verdict).collect()
}

fn answer(output: Output) -> Outcome {
    Outcome::Done(Answer { point: Point::default(), age_ms: None, output })
}

/// Returns a CAS as a transaction, because the file does not record the value that a refused CAS
/// found.
fn cas(old: &str, new: &str) -> Request {
    let (key, when) = ("register".to_owned(), When::Value(old.to_owned()));
    let then = vec![Step::Put(key.clone(), new.to_owned())];
    Request::Txn { compares: vec![Compare { key, when }], then, otherwise: Vec::new() }
}

/// Converts the history of a register from a log of Jepsen. Times are line numbers. A line reads
/// `INFO jepsen.util - PROCESS :TYPE :FUNCTION ARGUMENTS`; those of a CAS are `[OLD NEW]`.
fn register(log: &str) -> History {
    let mut open: BTreeMap<u32, (u64, Request)> = BTreeMap::new();
    let mut operations: Vec<Operation> = Vec::new();
    for (at, line) in (1..).zip(log.lines()) {
        let words = line.split_whitespace().skip(3).map(|word| word.trim_matches([':', '[', ']']));
        let words: Vec<&str> = words.collect();
        let (process, event) = words.split_first().expect("a line has a process");
        let process: u32 = process.parse().expect("a process is a number");
        let request = match event {
            ["invoke", "read", _] => Some(Request::get("register")),
            ["invoke", "write", value] => Some(Request::put("register", *value)),
            ["invoke", "cas", old, new] => Some(cas(old, new)),
            // A write has timed out. It remains open, because it may still take effect.
            ["info", ..] => continue,
            _ => None,
        };
        if let Some(request) = request {
            assert!(open.insert(process, (at, request)).is_none(), "one request at a time");
            continue;
        }
        let (call, request) = open.remove(&process).expect("a response has a request");
        let output = match event {
            ["ok", "read", "nil"] => Output::Read(None),
            ["ok", "read", value] => {
                Output::Read(Some(Item { value: (*value).to_owned(), ..Item::default() }))
            }
            ["ok", "write", _] => Output::Written { create: 0, version: 0 },
            ["ok", "cas", ..] => {
                Output::Txn { succeeded: true, changed: true, results: vec![StepOutput::Written] }
            }
            ["fail", "cas", ..] => {
                Output::Txn { succeeded: false, changed: false, results: Vec::new() }
            }
            ["fail", "read", _] => continue,
            _ => panic!("unknown event: {line}"),
        };
        let outcome = answer(output);
        operations.push(Operation { process, call, back: at, request, outcome });
    }
    for (process, (call, request)) in open {
        let outcome = Outcome::Unknown("no end".to_owned());
        operations.push(Operation { process, call, back: u64::MAX, request, outcome });
    }
    History::of(operations.into_iter().map(Record::Operation))
}

#[test]
fn every_labelled_history_of_a_register_gets_its_verdict() {
    let Some(module) = module() else { return };
    let mut counts = BTreeMap::new();
    for (number, expected) in verdicts(&module) {
        let name = format!("test_data/jepsen/etcd_{number:03}.log");
        let history = register(&read(&module, &name));
        assert!(history.records.len() > 10, "{name} is read");
        // Judged as a whole, regardless of how many operations are of unknown outcome.
        let whole = Linearizability { unknown_max: usize::MAX, ..Linearizability::default() };
        let found = match whole.check(&history) {
            Ok(_) => Found::Linearizable,
            Err(Finding::Violation(_)) => Found::Illegal,
            Err(Finding::Undecided(_)) => Found::Undecided,
        };
        assert_eq!(found, expected, "history {name}");
        *counts.entry(format!("{expected:?}")).or_insert(0) += 1;
    }
    assert_eq!(counts, BTreeMap::from([("Illegal".into(), 79), ("Linearizable".into(), 23)]));
}

/// A text that clients append to.
struct Text;

/// The kind of an operation; its value is stored beside it.
#[derive(Clone, Copy)]
enum Act {
    Get,
    Put,
    Append,
}

impl Model for Text {
    type State = String;
    type Operation = (Act, String);

    fn initial(&self) -> String {
        String::new()
    }

    fn step(&self, state: &String, (act, value): &Self::Operation) -> Option<String> {
        match act {
            Act::Get => (value == state).then(|| state.clone()),
            Act::Put => Some(value.clone()),
            Act::Append => Some(format!("{state}{value}")),
        }
    }

    fn is_read(&self, (act, _): &Self::Operation) -> bool {
        matches!(act, Act::Get)
    }
}

/// Returns the value of a field in a line such as
/// `{:process 9, :type :invoke, :f :append, :key "0", :value "x 9 0 y"}`. No value has a comma.
fn field<'a>(line: &'a str, name: &str) -> &'a str {
    let mut fields = line.trim_matches(['{', '}']).split(", ");
    let value = fields.find_map(|field| field.strip_prefix(name)?.strip_prefix(' '));
    value.unwrap_or_else(|| panic!("no field {name}: {line}")).trim_matches('"')
}

#[test]
fn every_labelled_history_of_appends_gets_its_verdict() {
    let Some(module) = module() else { return };
    for (name, is_linearizable) in APPENDS {
        let text = read(&module, &format!("test_data/kv/{name}.txt"));
        let mut open: BTreeMap<&str, u64> = BTreeMap::new();
        let mut keys: BTreeMap<&str, Vec<Span<(Act, String)>>> = BTreeMap::new();
        for (at, line) in (1..).zip(text.lines()) {
            let process = field(line, ":process");
            if field(line, ":type") == ":invoke" {
                open.insert(process, at);
                continue;
            }
            // A response repeats the key, and has the value that was read or written.
            let call = open.remove(process).expect("a response has a request");
            let act = match field(line, ":f") {
                ":get" => Act::Get,
                ":put" => Act::Put,
                ":append" => Act::Append,
                _ => panic!("unknown event: {line}"),
            };
            let operation = (act, field(line, ":value").to_owned());
            let span = Span { call, back: Some(at), operation };
            keys.entry(field(line, ":key")).or_default().push(span);
        }
        assert!(keys.len() > 1, "{name} is read");
        let mut verdicts = keys.values().map(|spans| search(&Text, spans, Bound::default()));
        assert_eq!(verdicts.all(|found| found == Found::Linearizable), is_linearizable, "{name}");
    }
}
