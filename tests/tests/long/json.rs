//! The answers of every command with `-o json`, compared with those in `docs/reference/json.md`.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use holdfast_tests::{Finished, Options, Running, binary, scenario, until};
use serde_json::{Value, json};

use crate::checkout::{Checkout, PATH, read};
use crate::fixtures::documents;
use crate::support::surface::{entries, is_whole};

/// Stands for any value, for further fields, and for further documents.
const ANY: &str = "…";
/// Fields whose values are compared too, and not only their types.
const EXACT: [&str; 7] =
    ["acquired", "applied", "code", "elected", "found", "outcome_unknown", "succeeded"];
/// Commands that print nothing in JSON.
const WITHOUT: [&str; 2] = ["holdfast completion", "holdfast man"];
/// Begins a document of the page that is printed on standard error.
const REFUSAL: &str = "2> ";

/// Sends SIGINT to a command that runs until then.
const INTERRUPTED: &str = "timeout -s INT --preserve-status 5";

/// A command of the page, with what is shown for it.
#[derive(Debug)]
struct Example {
    command: String,
    code: i32,
    results: String,
    refusals: String,
}

impl Example {
    /// Whether it runs the command `name`.
    fn runs(&self, name: &str) -> bool {
        format!("{} ", self.command).contains(&format!("{name} "))
    }
}

/// Returns the examples of `page`: lines that begin with a dollar sign, and what follows them.
fn examples(page: &str) -> Result<Vec<Example>> {
    let (mut examples, mut is_refusal) = (Vec::<Example>::new(), false);
    // Blocks in a language are scripts.
    let blocks = page.split("```").skip(1).step_by(2).filter(|block| block.starts_with('\n'));
    for line in blocks.flat_map(str::lines).filter(|line| !line.is_empty()) {
        if let Some(command) = line.strip_prefix("$ ") {
            let (command, code) = command.split_once(" # exit code ").unwrap_or((command, "0"));
            let (command, code) = (command.trim_end().to_owned(), code.parse()?);
            let (results, refusals) = (String::new(), String::new());
            examples.push(Example { command, code, results, refusals });
            continue;
        }
        let last = examples.last_mut().context("an answer without a command")?;
        // The further lines of a document are indented.
        is_refusal = line.starts_with(REFUSAL) || is_refusal && line.starts_with(' ');
        let shown = if is_refusal { &mut last.refusals } else { &mut last.results };
        *shown += line.trim_start_matches(REFUSAL);
        shown.push('\n');
    }
    Ok(examples)
}

/// Requires that `real` has the shape of `shown`: the same fields, of the same types. A missing
/// value is allowed everywhere, and an empty list if it is shown so.
fn compare(name: &str, shown: &Value, real: &Value) -> Result<()> {
    match (shown, real) {
        (Value::String(any), _) if any == ANY => {}
        (Value::Object(shown), Value::Object(real)) => {
            for (name, value) in real {
                match shown.get(name) {
                    Some(shown) => compare(name, shown, value)?,
                    None => ensure!(shown.contains_key(ANY), "{name} is not on the page"),
                }
            }
            let missing = shown.keys().find(|name| *name != ANY && !real.contains_key(*name));
            ensure!(missing.is_none(), "{missing:?} is only on the page");
        }
        (Value::Array(shown), Value::Array(real)) => {
            let Some(shown) = shown.first() else { return Ok(()) };
            ensure!(!real.is_empty(), "{name} is empty");
            real.iter().try_for_each(|real| compare(name, shown, real))?;
        }
        _ if EXACT.contains(&name) => ensure!(shown == real, "{name}: {shown} is shown"),
        (Value::String(_), Value::String(_))
        | (Value::Number(_), Value::Number(_))
        | (Value::Bool(_), Value::Bool(_))
        | (_, Value::Null) => {}
        _ => bail!("{name}: {shown} is shown, {real} is printed"),
    }
    Ok(())
}

/// Compares the output of a command with what the page shows for it.
fn check(example: &Example, finished: &Finished) -> Result<()> {
    let Example { code, results, refusals, .. } = example;
    ensure!(finished.code == *code, "exit code {}", finished.code);
    ensure!(!results.is_empty() || !refusals.is_empty(), "the page shows nothing");
    compare_all(results, &finished.text()).context("standard output")?;
    // Otherwise there may be progress and warnings.
    if !refusals.is_empty() {
        compare_all(refusals, &finished.stderr).context("standard error")?;
    }
    Ok(())
}

/// Requires that `real` is documents of the shapes that are `shown`, each on a line, and nothing
/// else.
fn compare_all(shown: &str, real: &str) -> Result<()> {
    let has_more = shown.ends_with("\n…\n");
    let shown = documents(shown.trim_end_matches("\n…\n"))?;
    let lines = real.lines().count();
    let real = documents(real)?;
    ensure!(real.len() == shown.len() || has_more, "{} documents", real.len());
    ensure!(lines == real.len(), "a document is not one line");
    let mut pairs = shown.iter().chain(shown.last().into_iter().cycle()).zip(&real);
    pairs.try_for_each(|(shown, real)| compare("", shown, real))
}

#[test]
fn shapes_are_told_apart() {
    let shown = json!({"found": false, "n": 1, "list": [{"a": "x"}], "empty": [], "any": "…"});
    let good = json!({"found": false, "n": 7, "list": [{"a": "y"}, {"a": null}], "empty": [1],
        "any": {}});
    compare("", &shown, &good).unwrap();
    for (name, wrong) in [
        ("found", json!(true)),
        ("n", json!("7")),
        ("list", json!([])),
        ("list", json!([{"a": "x"}, {"b": "x"}])),
        ("list", json!([{"a": "x", "b": "x"}])),
        ("more", json!(1)),
    ] {
        let mut bad = good.clone();
        bad[name] = wrong;
        assert!(compare("", &shown, &bad).is_err(), "{bad}");
    }
    let open = json!({"a": 1, "…": "…"});
    compare("", &open, &json!({"a": 1, "b": 2})).unwrap();
    assert!(compare("", &open, &json!({"b": 2})).is_err());
}

#[test]
fn a_pipe_gets_results_alone_and_what_is_missing_or_refused_is_on_standard_error() {
    scenario(Options::nodes(1), async |cluster| {
        let cli = cluster.cli();
        cli.ok("put json/a 1")?;
        for (line, code, results) in [
            ("get json/none", 1, 0),
            ("mget json/none json/a json/no", 1, 1),
            ("put json/a 2 --if-absent", 1, 0),
            ("cas json/a 3 4", 1, 0),
            ("del json/a --if-revision 1", 1, 0),
            ("put json/a", 2, 0),
            ("--keyspace json-none get a", 2, 0),
        ] {
            let finished = cli.exits(&format!("-o json {line}"), code)?;
            ensure!(finished.text().lines().count() == results, "{line}: {finished:?}");
            let refusals = documents(&finished.stderr)?.len();
            ensure!(refusals > 0, "{line}: {finished:?}");
            ensure!(finished.stderr.lines().count() == refusals, "{line}: {finished:?}");
        }
        // Its answer tells what was read in either case.
        let txn = cli.run_with("-o json txn", b"if json/a = 2\nthen\nelse\nget json/a\n")?;
        let txn = txn.expect_code(1)?;
        ensure!(documents(&txn.text())?[0]["results"][0]["count"] == 1, "{txn:?}");
        Ok(())
    });
}

/// Returns every command that has no commands of its own.
fn commands() -> Result<Vec<String>> {
    let (mut found, mut open) = (Vec::new(), vec!["holdfast".to_owned()]);
    while let Some(name) = open.pop() {
        let mut command = Command::new(binary("holdfast"));
        command.args(name.split(' ').skip(1)).arg("-h");
        let help = Running::start(command, b"")?.finish()?.expect_code(0)?.text();
        let inner = entries(&help, "Commands:");
        let inner = inner.iter().filter_map(|entry| entry.split(' ').next());
        let inner: Vec<String> =
            inner.filter(|word| *word != "help").map(|word| format!("{name} {word}")).collect();
        match inner.is_empty() {
            true => found.push(name),
            false => open.extend(inner),
        }
    }
    Ok(found)
}

/// Adds the names of all fields of `value`, those within its fields too.
fn add_fields(value: &Value, found: &mut BTreeSet<String>) {
    match value {
        Value::Object(fields) => {
            found.extend(fields.keys().cloned());
            fields.values().for_each(|field| add_fields(field, found));
        }
        Value::Array(all) => all.iter().for_each(|one| add_fields(one, found)),
        _ => {}
    }
}

#[test]
fn every_released_field_is_on_the_page() -> Result<()> {
    let (examples, mut present) = (examples(&read("docs/reference/json.md")?)?, BTreeSet::new());
    for name in commands()? {
        let mut fields = BTreeSet::new();
        for example in examples.iter().filter(|example| example.runs(&name)) {
            let shown = documents(example.results.trim_end_matches("\n…\n"))?;
            shown.iter().for_each(|document| add_fields(document, &mut fields));
        }
        present.extend(fields.iter().map(|field| format!("{name}: {field}")));
    }
    is_whole("json.txt", &present)
}

#[test]
fn every_command_prints_json_as_the_page_shows_it() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let checkout = Checkout::beside(cluster, &[])?;
        let page = checkout.fitted(&read("docs/reference/json.md")?);
        let page = page.replace("$ holdfast elect ", &format!("$ {INTERRUPTED} holdfast elect "));
        let examples = examples(&page)?;
        for name in commands()?.iter().filter(|name| !WITHOUT.contains(&name.as_str())) {
            let is_shown = examples.iter().any(|example| example.runs(name));
            ensure!(is_shown, "the page does not show `{name}`");
        }
        checkout.bash(&format!("{PATH}; holdfast local start"))?.expect_code(0)?;
        for example in &examples {
            let run = async || {
                let line = format!("{PATH} HOLDFAST_OUTPUT=json; {}", example.command);
                let finished = checkout.bash(&line)?;
                check(example, &finished).with_context(|| format!("{example:?}\n{finished:?}"))
            };
            // These have short time limits, or report a passing state.
            let may_repeat = ["timeout", "status"].iter().any(|word| example.runs(word));
            if may_repeat { until(run).await? } else { run().await? }
        }
        Ok(())
    });
}
