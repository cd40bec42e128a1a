//! The runner `campaign`: simulations, tests with real processes, and the scorecard.
//!
//! Owns: the command line, the table of campaigns (`table.rs`), exit codes.
//! Must never know: how a fault is injected, or a history is checked.
//! Invariants:
//! * The result of every campaign is a [`Report`], which alone determines the exit code.
//! * Processes pass their results as JSON. Nothing parses text that is meant for people.

mod external;
mod score;
mod simulations;
mod table;

use std::fmt::Display;
use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Parser, Subcommand};
use holdfast_testkit::{check, history};

use crate::ROOT;
use crate::figure::Figure;
use crate::report::Report;

/// Run the test campaigns of Holdfast
///
/// Each campaign has a make target of the same name. It prints one line per figure, and a summary.
/// The exit code is 0 if at least one figure meets its limit and none misses it, and 1 otherwise.
/// A campaign that cannot finish writes no report, and exits with code 2.
#[derive(Parser)]
#[command(name = "campaign", max_term_width = 100)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
    /// Also write the report to this file
    #[arg(long, global = true, value_name = "FILE", help_heading = "Global options")]
    json: Option<PathBuf>,
}

#[derive(Subcommand)]
enum Command {
    #[command(flatten)]
    Campaign(table::Campaign),
    /// Run the campaigns, and write the scorecard to tests/score
    ///
    /// Parts that are not run keep their recorded results, and a missed one fails the command. The
    /// output of each part is kept in target/score.
    Score(score::Score),
    /// Show the faults and rare states that the last `campaign` reached, even if it was interrupted
    Reached,
    /// Run the checkers on a history that a failed torture has kept
    Judge {
        /// The file with the history
        history: PathBuf,
        /// The history was recorded through an SDK's driver
        #[arg(long)]
        sdk: bool,
    },
    /// Run one seed for the parent process, and print its outcome as JSON
    #[command(hide = true)]
    Worker(simulations::Run),
}

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    let Arguments { command, json } = Arguments::parse();
    let finish = |report: Report| report.finish(json.as_deref());
    let has_passed = match command {
        Command::Campaign(campaign) => campaign.run().and_then(finish),
        Command::Score(score) => score.run().and_then(finish),
        Command::Reached => simulations::reached().and_then(finish),
        Command::Judge { history, sdk } => judge(&history, sdk).and_then(finish),
        Command::Worker(run) => run.work().map(|()| true),
    };
    match has_passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(2)
        }
    }
}

/// Returns a parser for the names of `all`, which the help lists.
pub(crate) fn one_of<T>(all: &'static [T]) -> impl TypedValueParser<Value = T>
where
    T: Copy + Display + Send + Sync,
{
    // clap takes only static names.
    let names = all.iter().map(|one| -> &'static str { one.to_string().leak() });
    PossibleValuesParser::new(names).map(move |name| {
        *all.iter().find(|one| one.to_string() == name).expect("clap has checked the name")
    })
}

/// Creates and returns the directory `name` in cargo's target directory.
fn output_directory(name: &str) -> Result<PathBuf> {
    let path = crate::binaries::scratch().with_file_name(name);
    std::fs::create_dir_all(&path).with_context(|| format!("cannot create {}", path.display()))?;
    Ok(path)
}

fn judge(path: &Path, is_of_sdk: bool) -> Result<Report> {
    let file = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
    let history = history::read(&mut BufReader::new(file))?;
    let checkers = if is_of_sdk { crate::sdk::checkers } else { check::everything };
    let verdicts = check::judge(&history, &checkers(crate::punctuality(&history)));
    println!("{verdicts}");
    Ok(Report::of("judge", vec![Figure::zero("failed runs", usize::from(!verdicts.is_clean()))]))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each target runs with every variable that its line in `make help-all` mentions.
    #[test]
    fn every_campaign_has_a_make_target_that_passes_its_variables() {
        let makefile = std::fs::read_to_string(Path::new(ROOT).join("Makefile")).unwrap();
        let table = table::Campaign::augment_subcommands(clap::Command::new("campaign"));
        for campaign in table.get_subcommands() {
            let name = campaign.get_name();
            let help = makefile.lines().find(|line| line.starts_with(&format!("{name}: ##")));
            let words = help.expect(name).split([' ', '(']);
            let mut make = std::process::Command::new("make");
            make.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
            make.current_dir(ROOT).args(["-n", name]);
            let mut expected = Vec::new();
            for (variable, _) in words.filter_map(|word| word.split_once('=')) {
                let long = variable.to_lowercase().replace('_', "-");
                let is_known = campaign.get_arguments().any(|it| it.get_long() == Some(&long));
                assert!(is_known, "{name} has no option --{long}");
                make.arg(format!("{variable}=7"));
                expected.push(format!("--{long} 7"));
            }
            let planned = String::from_utf8(make.output().unwrap().stdout).unwrap();
            let expected = format!("campaign -- {name} {}\n", expected.join(" "));
            assert!(planned.ends_with(&expected), "{planned:?} does not end in {expected:?}");
        }
    }
}
