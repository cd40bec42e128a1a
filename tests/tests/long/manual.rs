//! Runs every command and checks every code sample of the README and the tutorial.
//!
//! The language of a block decides what happens to it:
//! * `console`: lines that begin with `$ ` are commands, continued by a final `\`. They run in
//!   order in one bash, on a cluster that `make cluster` has started. The lines after a command are
//!   its standard output and error, where `…` matches any text.
//! * `sh`: only the set-up commands in [`SET_UP`].
//! * `rust`: a verbatim excerpt of an example that a test runs.
//! * `toml`: dependencies on packages that exist.
//! * `text`: not checked. Any other language is an error.

use std::fs;

use anyhow::{Context, Result, bail, ensure};
use holdfast_tests::{Options, scenario};

use crate::checkout::{Checkout, PATH, read, root};
use crate::support::is_as_shown;

/// The set-up commands that a page may show. A final space or `=` admits further arguments.
const SET_UP: [(&str, Coverage); 10] = [
    ("make cluster", Coverage::Run),
    ("make stop", Coverage::Run),
    ("make wipe", Coverage::Run),
    ("make test", Coverage::DryRun),
    ("make test-all", Coverage::DryRun),
    ("make test-long", Coverage::DryRun),
    ("export PATH=", Coverage::Session),
    ("cargo build ", Coverage::Names),
    ("cargo install ", Coverage::Names),
    ("cargo run ", Coverage::Names),
];
/// Printed after each command of a session.
const END: &str = "\n-- end of the output --\n";
/// Begins a session. The shell leads a process group, which is killed by its id as soon as the
/// shell has exited for whatever reason, so that no background job outlives it.
const PROLOGUE: &str = "\
(trap '' HUP; tail --pid=$$ -f /dev/null; kill -KILL -- -$$) &
exec >transcript 2>&1
";

/// The way in which a set-up command is tested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Coverage {
    /// It runs before or after the session, with the binaries that were built for this test.
    Run,
    /// It would run this test again, so make only plans it. CI runs it.
    DryRun,
    /// It runs at the start of the session, which has no other way to find the binaries.
    Session,
    /// It would compile. Its packages and profile must exist, and a test must run its example.
    Names,
}

/// A command of a `console` block and the output that is shown for it.
#[derive(Debug, PartialEq, Eq)]
struct Step {
    command: String,
    shown: String,
}

/// The contents of the code blocks of a page.
#[derive(Debug, Default)]
struct Page {
    steps: Vec<Step>,
    set_up: Vec<(String, Coverage)>,
    samples: Vec<String>,
    dependencies: Vec<String>,
}

impl Page {
    fn parse(text: &str) -> Result<Self> {
        let (mut page, mut lines) = (Self::default(), text.lines());
        while let Some(line) = lines.next() {
            let Some(language) = line.trim_start().strip_prefix("```") else { continue };
            let block: Vec<&str> = lines.by_ref().take_while(|line| line.trim() != "```").collect();
            let block = dedent(&block);
            match language {
                "console" => page.steps.extend(steps(&block)?),
                "sh" => page.set_up.extend(set_up(&block)?),
                "rust" => page.samples.push(block),
                "toml" => page.dependencies.extend(dependencies(&block)),
                "text" => {}
                _ => bail!("no test covers a block in the language {language:?}:\n{block}"),
            }
        }
        Ok(page)
    }

    fn commands(&self, coverage: Coverage) -> impl Iterator<Item = &str> {
        let covered = self.set_up.iter().filter(move |(_, how)| *how == coverage);
        covered.map(|(command, _)| command.as_str())
    }

    /// Returns the examples that this page's session or `examples.rs` runs.
    fn tested_examples(&self) -> Result<Vec<String>> {
        let tests = read("tests/tests/long/examples.rs")?;
        let mut names = Vec::new();
        for file in fs::read_dir(root().join("examples"))? {
            let file = file?.file_name().to_string_lossy().into_owned();
            let Some(name) = file.strip_suffix(".rs") else { continue };
            let is_step = |step: &Step| step.command.split(' ').next() == Some(name);
            if tests.contains(&format!("runs(\"{name}\")")) || self.steps.iter().any(is_step) {
                names.push(name.to_owned());
            }
        }
        Ok(names)
    }

    /// Checks everything that needs no cluster.
    fn check_sources(&self) -> Result<()> {
        let examples = self.tested_examples()?;
        let sources = examples.iter().map(|name| read(&format!("examples/{name}.rs")));
        let sources = sources.collect::<Result<Vec<_>>>()?;
        for sample in &self.samples {
            let is_found = sources.iter().any(|source| is_excerpt(sample, source));
            ensure!(is_found, "not an excerpt of one of {examples:?}:\n{sample}");
        }
        self.dependencies.iter().try_for_each(|name| check_package(name))?;
        self.commands(Coverage::Names).try_for_each(|command| check_cargo(command, &examples))
    }
}

/// Joins `lines` without their common indentation.
fn dedent(lines: &[&str]) -> String {
    let filled = lines.iter().filter(|line| !line.trim().is_empty());
    let indent = filled.map(|line| line.len() - line.trim_start().len()).min().unwrap_or(0);
    let lines: Vec<&str> = lines.iter().map(|line| line.get(indent..).unwrap_or("")).collect();
    lines.join("\n")
}

fn steps(block: &str) -> Result<Vec<Step>> {
    let mut steps: Vec<Step> = Vec::new();
    for line in block.lines() {
        if let Some(command) = line.strip_prefix("$ ") {
            steps.push(Step { command: command.to_owned(), shown: String::new() });
            continue;
        }
        let last = steps.last_mut().with_context(|| format!("output without a command: {line}"))?;
        if last.command.ends_with('\\') {
            last.command = format!("{}\n{line}", last.command);
        } else {
            last.shown = format!("{}{line}\n", last.shown);
        }
    }
    Ok(steps)
}

fn set_up(block: &str) -> Result<Vec<(String, Coverage)>> {
    let mut commands = Vec::new();
    for command in without_comments(block) {
        let known = SET_UP.iter().find(|(known, _)| {
            command == *known || known.ends_with([' ', '=']) && command.starts_with(*known)
        });
        let known = known.filter(|_| !command.contains([';', '&', '|']));
        let (_, coverage) = known.with_context(|| format!("no test covers `{command}`"))?;
        commands.push((command.to_owned(), *coverage));
    }
    Ok(commands)
}

fn dependencies(block: &str) -> Vec<String> {
    let lines = without_comments(block).filter(|line| *line != "[dependencies]");
    lines.map(|line| line.split('=').next().unwrap_or(line).trim().to_owned()).collect()
}

fn without_comments(block: &str) -> impl Iterator<Item = &str> {
    let lines = block.lines().map(|line| line.split('#').next().unwrap_or(line).trim());
    lines.filter(|line| !line.is_empty())
}

fn is_excerpt(sample: &str, source: &str) -> bool {
    let (lines, length) = (source.lines().collect::<Vec<_>>(), sample.lines().count());
    length > 0 && lines.windows(length).any(|window| dedent(window) == sample)
}

fn check_package(name: &str) -> Result<()> {
    let exists = read("Cargo.lock")?.contains(&format!("\nname = \"{name}\"\n"));
    ensure!(exists, "there is no package {name:?}");
    Ok(())
}

/// Checks every argument of a cargo command.
fn check_cargo(command: &str, examples: &[String]) -> Result<()> {
    let mut words = command.split_whitespace().skip(2);
    while let Some(word) = words.next() {
        let mut value = || words.next().with_context(|| format!("`{command}` is incomplete"));
        let is_valid = match word {
            "--release" | "--locked" | "--workspace" | "--bins" | "--examples" => true,
            "--git" => !value()?.starts_with('-'),
            "--path" => root().join(value()?).join("Cargo.toml").exists(),
            "--profile" => read("Cargo.toml")?.contains(&format!("[profile.{}]", value()?)),
            "--example" => examples.contains(&value()?.to_owned()),
            "-p" => check_package(value()?).is_ok(),
            package => check_package(package).is_ok(),
        };
        ensure!(is_valid, "`{command}`: unknown argument at {word}");
    }
    Ok(())
}

impl Checkout {
    /// Runs a make command without compiling anything.
    fn make(&self, command: &str) -> Result<()> {
        let finished = self.bash(&format!("{command} CARGO=true BIN=target/release"))?;
        finished.expect_code(0).with_context(|| command.to_owned())?;
        Ok(())
    }

    fn running_nodes(&self) -> Result<usize> {
        let pids = self.bash("target/release/holdfast local pids")?.expect_code(0)?;
        Ok(pids.text().lines().count())
    }

    /// Runs the steps of `page` in one shell, and compares their output with what is shown.
    fn check_session(&self, page: &Page) -> Result<()> {
        let mut exports: Vec<&str> = page.commands(Coverage::Session).collect();
        if exports.is_empty() {
            exports.push(PATH);
        }
        let mut script = format!("{PROLOGUE}{}\n", exports.join("\n"));
        for step in &page.steps {
            // Without `disown`, the shell would report a killed job in the output of a later step.
            script += &format!("{}\ndisown -a\nprintf %s '{END}'\n", self.fitted(&step.command));
        }
        // A wrong output explains more than the timeout that follows from it, so it comes first.
        let finished = self.bash(&script);
        let transcript = fs::read_to_string(self.directory.join("transcript"))?;
        let mut rest = transcript.as_str();
        for Step { command, shown } in &page.steps {
            let Some((output, after)) = rest.split_once(END) else {
                bail!("$ {command}\ndid not finish: {finished:?}\n{transcript}");
            };
            let is_right = is_as_shown(&self.fitted(shown), output);
            ensure!(is_right, "$ {command}\nshown:\n{shown}\nprinted:\n{output}");
            rest = after;
        }
        finished?.expect_code(0)?;
        Ok(())
    }
}

/// Follows the page at `path` as a reader would.
fn follow(path: &'static str) {
    // The scenario provides a folder and addresses.
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let page = Page::parse(&read(path)?)?;
        ensure!(!page.steps.is_empty() && !page.samples.is_empty(), "{path} shows too little");
        page.check_sources()?;
        let checkout = Checkout::beside(cluster, &page.tested_examples()?)?;
        for command in page.commands(Coverage::DryRun) {
            checkout.make(&format!("{command} --dry-run"))?;
        }
        checkout.make("make cluster")?;
        ensure!(checkout.running_nodes()? == 3, "`make cluster` did not start three nodes");
        checkout.check_session(&page)?;
        checkout.make("make stop")?;
        ensure!(checkout.running_nodes()? == 0, "`make stop` left nodes running");
        checkout.make("make wipe")?;
        ensure!(!checkout.directory.join(".cluster").exists(), "`make wipe` left data");
        Ok(())
    });
}

#[test]
fn readme_works_as_shown() {
    follow("README.md");
}

#[test]
fn tutorial_works_as_shown() {
    follow("docs/tutorial.md");
}

#[test]
fn untested_blocks_are_rejected() {
    let check = |language: &str, block: &str| {
        Page::parse(&format!("```{language}\n{block}\n```\n"))?.check_sources()
    };
    check("sh", "make test # a comment\ncargo run -p holdfast-examples --example quickstart")
        .unwrap();
    check("toml", "[dependencies]\nholdfast-client = { git = \"URL\" }").unwrap();
    for (language, block) in [
        ("", "holdfast get a"),
        ("python", "print()"),
        ("console", "output without a command"),
        ("sh", "holdfast get a"),
        ("sh", "make cluster NODES=5"),
        ("sh", "export PATH=bin; holdfast get a"),
        ("sh", "cargo run --example missing"),
        ("sh", "cargo install --profile missing holdfast-cli"),
        ("toml", "holdfast-missing = \"1\""),
        ("rust", "let missing = 1;"),
    ] {
        assert!(check(language, block).is_err(), "{language}: {block}");
    }
}

#[test]
fn console_block_is_split_into_steps() {
    let step = |command: &str, shown: &str| Step { command: command.into(), shown: shown.into() };
    let parsed = steps("$ a \\\n  b\none\ntwo\n$ c").unwrap();
    assert_eq!(parsed, [step("a \\\n  b", "one\ntwo\n"), step("c", "")]);
}

#[test]
fn only_an_ellipsis_matches_other_output() {
    assert!(is_as_shown("job … by …1\n", "job a-1 by w1") && is_as_shown("", "\n"));
    for wrong in ["job a-1 by w2", "job a-1", "no job a-1 by w1", ""] {
        assert!(!is_as_shown("job … by …1\n", wrong), "{wrong}");
    }
    assert!(!is_as_shown("", "error") && !is_as_shown("revision 2", "revision 23"));
}

#[test]
fn excerpt_may_differ_only_in_common_indentation() {
    let source = "fn f() {\n    if a {\n        b();\n    }\n}\n";
    assert!(is_excerpt("if a {\n    b();\n}", source));
    for wrong in ["if a {\nb();\n}", "if a {\n}", "b()", ""] {
        assert!(!is_excerpt(wrong, source), "{wrong}");
    }
}
