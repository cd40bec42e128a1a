//! `holdfast backup`: creates, lists, verifies and prunes backups.
//!
//! Backups are kept in a *store*, which is a directory or a bucket. A *chain* is a full backup with
//! the incremental backups that build on it. A *schedule* is the name under which the cluster
//! tracks a series of backups. The `holdfast-backup` crate does the work; these modules parse the
//! arguments and print the results.

pub mod args;
mod create;
mod events;
mod forget;
pub mod inform;
mod list;
mod prune;
mod replaced;
pub mod store;
mod verify;

use anyhow::Result;
use holdfast_admin::network;

use self::args::Backup;
use crate::args::Cli;
use crate::exit::Exit;

/// Runs a command.
pub async fn run(cli: &Cli, command: &Backup) -> Result<Exit> {
    match command {
        Backup::Create(arguments) => create::once(cli, arguments).await,
        Backup::Run(arguments) => create::on_schedule(cli, arguments).await,
        Backup::List(arguments) => list::run(cli.output, arguments).await,
        Backup::Verify(arguments) => verify::run(cli, arguments).await,
        Backup::Prune(arguments) => prune::run(cli, arguments).await,
        Backup::Forget { name, confirmation } => forget::run(cli, name, *confirmation).await,
    }
}

/// Returns the wall time in milliseconds since the Unix epoch.
pub fn now_ms() -> u64 {
    network::environment().clock.wall().as_millis() as u64
}

/// Returns `count` with `noun`, which takes an `s` in the plural.
fn counted(count: impl TryInto<u64>, noun: &str) -> String {
    match count.try_into().unwrap_or(u64::MAX) {
        1 => format!("1 {noun}"),
        count => format!("{count} {noun}s"),
    }
}
