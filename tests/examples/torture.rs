//! Tests real processes from the command line; the last line is a summary.
//!
//! ```text
//! torture run [--minutes 10] [--seconds 90] [--events 0] [--seed 2000] [--only kind,…]
//!             [--with kind,…] [--stand 4] [--strikes 2]
//!             [--sdk python|go [--defect repeat-increment|drop-event|hide-loss]]
//! torture availability [--events 30] [--only kill,pause,isolate,transfer,stop]
//! torture leases [--grants 5000] [--seed 1]
//! torture abuse [--seconds 60] [--seed 1]
//! torture disasters [--runs 30] [--steps 60] [--seed 1]
//! torture upgrade --from HOLDFASTD [--seed 1]
//! torture judge HISTORY [--sdk python|go]
//! ```
//!
//! With `--json FILE`, every command but `judge` also writes its report to that file.
//! With `--sdk`, the load goes through that SDK (see `clients/DRIVER.md`). `--defect` adds a defect
//! to it, and the torture must then fail.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, clippy::print_stdout)]

use std::fs::File;
use std::io::BufReader;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use holdfast_testkit::check::{everything, judge};
use holdfast_tests::nemesis::Kind;
use holdfast_tests::punctuality;
use holdfast_tests::runner::{self, Flags};
use holdfast_tests::sdk::{self, Defect, Language, Sdk};
use holdfast_tests::torture::{SPLITS_FROM, Torture, upgrade};
use holdfast_tests::trials::{self, Event, Trial};

const COMMANDS: &str = "run, availability, leases, abuse, disasters, upgrade or judge?";

fn main() -> ExitCode {
    runner::main(async |arguments| {
        let [name, rest @ ..] = arguments else { bail!("{COMMANDS}") };
        match name.as_str() {
            "run" => torture(rest).await,
            "availability" => availability(rest).await,
            "leases" => lifetimes(rest).await,
            "abuse" => abuse(rest).await,
            "disasters" => disasters(rest).await,
            "upgrade" => upgraded(rest).await,
            "judge" => judged(rest),
            _ => bail!("{name}: {COMMANDS}"),
        }
    })
}

async fn torture(rest: &[String]) -> Result<bool> {
    let known = ["minutes", "seconds", "events", "seed", "only", "with", "stand", "strikes"];
    let flags = Flags::parse(rest, &[&known[..], &["sdk", "defect"]].concat())?;
    let minutes = flags.number("minutes", 10)?;
    let torture = Torture {
        seed: flags.number("seed", SPLITS_FROM)?,
        time: Duration::from_secs(flags.number("seconds", minutes * 60)?),
        events: usize::try_from(flags.number("events", 0)?)?,
        kinds: flags.named("only", &Kind::ALL)?,
        partners: flags.named("with", &Kind::ALL)?,
        stand: Duration::from_secs(flags.number("stand", 4)?),
        strikes: usize::try_from(flags.number("strikes", 2)?)?,
        sdk: chosen_sdk(&flags)?,
    };
    torture.go(&mut |line| println!("{line}")).await?.finish(flags.path("json"))
}

/// Prepares the SDK that `--sdk` selects.
fn chosen_sdk(flags: &Flags) -> Result<Option<Sdk>> {
    let languages = flags.named("sdk", &Language::ALL)?;
    let defects = flags.named("defect", &Defect::ALL)?;
    ensure!(languages.len() <= 1 && defects.len() <= 1, "--sdk and --defect take one name each");
    let Some(language) = languages.first() else {
        ensure!(defects.is_empty(), "--defect requires --sdk");
        return Ok(None);
    };
    let missing = || format!("a tool is missing; see `clients/{language}/check driver`");
    let mut sdk = Sdk::prepare(*language)?.with_context(missing)?;
    sdk.defect = defects.first().copied();
    Ok(Some(sdk))
}

async fn availability(rest: &[String]) -> Result<bool> {
    let flags = Flags::parse(rest, &["events", "only"])?;
    let count = usize::try_from(flags.number("events", 30)?)?;
    let trial = |event| Trial::Availability { event, count };
    let only = flags.only(&Event::ALL)?.into_iter().map(trial).collect();
    trials::run("availability", only, 100).await?.finish(flags.path("json"))
}

async fn lifetimes(rest: &[String]) -> Result<bool> {
    let flags = Flags::parse(rest, &["grants", "seed"])?;
    let grants = usize::try_from(flags.number("grants", 5_000)?)?;
    let trial = Trial::Lifetimes { grants, seed: flags.number("seed", 1)? };
    trials::run("leases", vec![trial], 100).await?.finish(flags.path("json"))
}

async fn abuse(rest: &[String]) -> Result<bool> {
    let flags = Flags::parse(rest, &["seconds", "seed"])?;
    let time = Duration::from_secs(flags.number("seconds", 60)?);
    let trial = Trial::Abuse { time, seed: flags.number("seed", 1)? };
    trials::run("abuse", vec![trial], 100).await?.finish(flags.path("json"))
}

async fn disasters(rest: &[String]) -> Result<bool> {
    let flags = Flags::parse(rest, &["runs", "steps", "seed"])?;
    let runs = flags.number("runs", 30)?;
    // Each run takes the addresses of two clusters.
    ensure!((1..=150).contains(&runs), "--runs must be from 1 to 150, not {runs}");
    let steps = usize::try_from(flags.number("steps", 60)?)?;
    let trial = Trial::Disasters { seed: flags.number("seed", 1)?, runs, steps };
    trials::run("disasters", vec![trial], 100).await?.finish(flags.path("json"))
}

async fn upgraded(rest: &[String]) -> Result<bool> {
    let flags = Flags::parse(rest, &["from", "seed"])?;
    let from = flags.path("from").context("--from which holdfastd?")?;
    let from = std::fs::canonicalize(from).with_context(|| from.display().to_string())?;
    let report = upgrade(&from, flags.number("seed", 1)?, &mut |line| println!("{line}")).await?;
    report.finish(flags.path("json"))
}

/// Runs the checkers on a history that was kept.
fn judged(rest: &[String]) -> Result<bool> {
    let (path, rest) = rest.split_first().context("judge which history?")?;
    let is_of_sdk = !Flags::parse(rest, &["sdk"])?.named("sdk", &Language::ALL)?.is_empty();
    let mut file = BufReader::new(File::open(path).with_context(|| path.to_owned())?);
    let history = holdfast_testkit::history::read(&mut file)?;
    let checkers = if is_of_sdk { sdk::checkers } else { everything };
    let report = judge(&history, &checkers(punctuality(&history)));
    println!("{report}");
    Ok(report.is_clean())
}
