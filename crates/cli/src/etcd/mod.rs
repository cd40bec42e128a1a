//! `holdfast etcd`: migration from etcd, and back.
//!
//! `import` and `export` use snapshot files. `follow` keeps a copy of a running etcd up to date,
//! and `cut-over` replaces etcd with that copy, which is a Holdfast keyspace. The
//! `holdfast-migrate` crate does the work; these modules parse the arguments, ask for confirmation
//! and print the results.

pub mod args;
mod connect;
mod files;
mod live;
mod progress;
mod snapshots;
mod switch;
mod undo;

use std::hash::{BuildHasher, RandomState};

use anyhow::Result;
use holdfast_migrate::{ClusterKeyspace, Error, ErrorKind, Existing};
use serde_json::Value;

use crate::args::{Cli, Output};
use crate::cluster::CREATE_LIMIT;
use crate::exit::{self, Exit};
use crate::{output, session};
use args::Etcd;

/// Runs the command.
pub async fn run(cli: &Cli, command: &Etcd) -> Result<Exit> {
    let client = session::client(cli)?.with_deadline(cli.given_timeout.unwrap_or(CREATE_LIMIT))?;
    let keyspace = &ClusterKeyspace::new(client.backups(), &cli.keyspace);
    match command {
        Etcd::Import { file, exact, skip_hash_check, confirmation } => {
            let snapshot = snapshots::open(file, *skip_hash_check)?;
            snapshots::import(cli, keyspace, snapshot, *exact, *confirmation).await
        }
        Etcd::Follow { urls, once, access, confirmation } => {
            live::follow(cli, keyspace, &connect::etcd(urls, access)?, *once, *confirmation).await
        }
        Etcd::CutOver(arguments) => live::cut_over(cli, keyspace, arguments).await,
        Etcd::Export { file, suspend, yes } => {
            snapshots::export(cli, keyspace, file, *suspend, *yes).await
        }
        Etcd::Abort { urls, access, confirmation } => {
            let etcd = urls.as_ref().map(|urls| connect::etcd(urls, access)).transpose()?;
            undo::abort(cli, keyspace, etcd.as_ref(), *confirmation).await
        }
        Etcd::Resume { confirmation } => undo::resume(cli, keyspace, *confirmation).await,
    }?;
    Ok(Exit::Done)
}

/// Returns a random number other than 0, which identifies this process among concurrent commands.
fn random_runner_id() -> u64 {
    RandomState::new().hash_one(std::process::id()).max(1)
}

/// Converts a migration error into an error with the right exit code.
pub fn failure(error: Error) -> anyhow::Error {
    match (error.kind(), error) {
        (_, Error::Cluster(error)) => error.into(),
        (_, error @ Error::Unavailable(_)) => exit::unavailable(error.to_string()),
        (ErrorKind::Refused, error) => exit::refused(error.to_string()),
        (ErrorKind::Failed, error) => exit::failure("Failed", Exit::Failed, error.to_string()),
        (ErrorKind::Unknown, error) => exit::unfinished(error.to_string()),
    }
}

/// Returns the state of the destination keyspace: its name in JSON, and its description for a plan.
fn existing_words(existing: Existing) -> (&'static str, &'static str) {
    match existing {
        Existing::None => ("none", "will be created"),
        Existing::Empty => ("empty", "is empty"),
        Existing::Copy => ("copy", "has an unfinished copy"),
        Existing::Data => ("data", "has data"),
    }
}

/// Prints the result of a command.
fn report(cli: &Cli, document: &Value, text: &str) -> Result<()> {
    match cli.output {
        Output::Json => output::line(&document.to_string())?,
        Output::Table | Output::Raw => output::line(text)?,
    }
    Ok(())
}

/// Appends warnings to the text of a plan or a result.
fn with_warnings(text: String, warnings: &[String]) -> String {
    warnings.iter().fold(text, |text, warning| format!("{text}\nwarning: {warning}"))
}

/// Returns a number with its noun.
fn count(number: u64, noun: &str) -> String {
    holdfast_health::count(usize::try_from(number).unwrap_or(usize::MAX), noun)
}
