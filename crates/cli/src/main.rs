//! The command line of Holdfast.
//!
//! Owns: the grammar (clap definitions), the profile (the user's configuration file), the commands
//! for data, clusters, local nodes and users.
//! Must never know: how a server works inside.
//! Invariants:
//! * Standard output contains only results; refusals, errors, notes and progress go to standard
//!   error.
//! * The exit code distinguishes success, a negative result, a rejection, a failure and an unknown
//!   outcome.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod args;
mod auth;
mod backup;
mod check;
mod cluster;
mod confirm;
mod data;
mod deletion_note;
mod etcd;
mod guarded;
mod hot;
mod joining;
mod keyspace;
mod latencies;
mod leaders;
mod local;
mod lock;
mod manual_move;
mod moves;
mod nodes;
mod occupant;
mod profile;
mod reach;
mod recover;
mod restore;
mod script;
mod session;
mod several;
mod splits;
mod status;
mod streams;
mod tenant;
mod undelete;
mod upgrade;
mod version;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::error::ErrorKind::{DisplayHelp, DisplayHelpOnMissingArgumentOrSubcommand};
use clap::{ArgMatches, CommandFactory, FromArgMatches};
use holdfast_admin::{self as admin, cert, network};
use holdfast_bench::Target;
use holdfast_bench::args::BenchArgs;
use holdfast_client::{Client, Error, Guard};
use holdfast_terminal::{exit, man, output};

use crate::args::{Cli, Command, Output};
use crate::backup::args::Backup;
use crate::exit::{Exit, refused};
use crate::reach::{Obstacle, obstacle};

/// Time after which a running command checks whether any endpoint is reachable.
const PROBE_AFTER: Duration = Duration::from_millis(300);

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // With a statically linked glibc, limits host lookups to `/etc/hosts` and DNS.
    holdfast_terminal::resolver::restrict();
    // `holdfast lock` runs this binary again, as the supervisor of its command.
    if let Some(exit) = lock::other_role() {
        return exit.code().into();
    }
    if std::env::args_os().len() < 2 && !asks_for_json() {
        output::note(&args::grammar().render_help().to_string());
        return Exit::Usage.code().into();
    }
    let matches = args::grammar().try_get_matches().unwrap_or_else(|error| exit_with_usage(&error));
    let mut cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| exit_with_usage(&error));
    args::settings::clean(&mut cli, &matches);
    // `is_typed`: the option is on the command line, and not only in the environment.
    let mut files = ["certificate_file", "key_file"].into_iter();
    cli.has_certificate_flag = files.any(|id| args::is_typed(&matches, id));
    if matches!(cli.command, Command::Local(_)) && !args::is_typed(&matches, "output") {
        // Programs that set the variable for other commands read the text of this one.
        cli.output = Output::Table;
    }
    #[cfg(target_os = "linux")]
    if matches!(cli.command, Command::Backup(_) | Command::Restore(_)) {
        // With huge pages, the merge of a long chain takes 60 MiB more. A failure costs only that.
        let _ = rustix::thread::disable_transparent_huge_pages(true);
    }
    if let Command::Backup(Backup::Create(_) | Backup::Run(_) | Backup::Verify(_)) = cli.command {
        // Compression and checksums must not delay a node on the same machine.
        holdfast_runtime::Priority::Low.apply();
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = match runtime.context("cannot start the async runtime") {
        Ok(runtime) => runtime,
        Err(error) => return exit::report(cli.output, &error).code().into(),
    };
    let result = match normalize(&mut cli, &matches) {
        Ok(()) => runtime.block_on(run_with_diagnosis(&cli)),
        Err(error) => Err(error),
    };
    // Background tasks do not matter once the command has its result.
    runtime.shutdown_background();
    match result {
        Ok(exit) => exit.code().into(),
        Err(error) => exit::report(cli.output, &error).code().into(),
    }
}

/// Prints the help or the error of the argument parser, and exits.
fn exit_with_usage(error: &clap::Error) -> ! {
    // An argument such as `-hostname` is a mistake, although clap reads it as `-h`.
    let explained = holdfast_terminal::arguments::mistaken_help(error, std::env::args_os(), true);
    let explained = explained.or_else(|| args::errors::explained(error, std::env::args_os()));
    let explained = explained.or_else(|| args::settings::of_variable(error));
    let is_help = matches!(error.kind(), DisplayHelp | DisplayHelpOnMissingArgumentOrSubcommand);
    let abridged = || args::help::abridged(args::grammar()).try_get_matches().err();
    let explained = explained.or_else(|| is_help.then(abridged).flatten());
    let error = explained.as_ref().unwrap_or(error);
    if error.use_stderr() && asks_for_json() {
        let exit = exit::report(Output::Json, &refused(args::errors::reason(error)));
        std::process::exit(exit.code().into());
    }
    error.exit()
}

/// Whether mistakes in the arguments are to be reported in JSON.
fn asks_for_json() -> bool {
    let found = args::grammar().ignore_errors(true).try_get_matches();
    let is_local = found.is_ok_and(|found| found.subcommand_name() == Some("local"));
    let variable = std::env::var_os("HOLDFAST_OUTPUT").filter(|_| !is_local);
    args::errors::asks_for_json(std::env::args_os(), variable)
}

/// Whether the command uses the cluster behind the endpoints.
fn has_endpoints(command: &Command) -> bool {
    match command {
        Command::Local(_) | Command::Inspect(_) | Command::Cert(_) => false,
        Command::Completion { .. } | Command::Man { .. } => false,
        Command::Backup(command) => command.has_endpoints(),
        Command::Bench(arguments) => !arguments.has_own_nodes(),
        _ => true,
    }
}

/// Converts the parsed arguments into the form that the commands expect.
fn normalize(cli: &mut Cli, matches: &ArgMatches) -> Result<()> {
    if has_endpoints(&cli.command) {
        args::settings::check(cli, matches)?;
        profile::complete(cli, args::is_given(matches, "endpoints"))?;
    } else if matches!(&cli.command, Command::Backup(command) if command.informs_cluster()) {
        backup::inform::configure(cli, args::is_given(matches, "endpoints"));
    }
    if matches!(cli.command, Command::Etcd(_)) && !cli.is_keyspace_given {
        cli.keyspace = holdfast_model::ETCD_KEYSPACE.into();
    }
    if matches!(&cli.command, Command::Inspect(arguments) if arguments.json) {
        cli.output = Output::Json;
    }
    if let Command::Decr { key, by, initial_ttl, guard } = &cli.command {
        let by = by
            .checked_neg()
            .ok_or_else(|| refused(format!("cannot subtract {by}: the amount is out of range")))?;
        cli.command =
            Command::Incr { key: key.clone(), by, initial_ttl: *initial_ttl, guard: *guard };
    }
    Ok(())
}

/// Runs the command; if no node can be reached, reports that early, with the reason.
async fn run_with_diagnosis(cli: &Cli) -> Result<Exit> {
    if let Some(files) = &cli.tls {
        network::encrypt(files)?;
    }
    // These commands report it themselves or have their own nodes.
    if !has_endpoints(&cli.command) || matches!(cli.command, Command::Version | Command::Bench(_)) {
        return run(cli).await;
    }
    let probe = async {
        tokio::time::sleep(PROBE_AFTER).await;
        obstacle(&cli.endpoints).await
    };
    let mut work = std::pin::pin!(run(cli));
    let found = tokio::select! {
        biased;
        done = &mut work => match done {
            Err(error) if is_connection_error(&error) => match obstacle(&cli.endpoints).await {
                Some(Obstacle::Unusable(why)) => return Err(refused(why)),
                // Programs get one document for both.
                Some(Obstacle::Unreachable(why)) if cli.output == Output::Json => {
                    return Err(error.context(why));
                }
                Some(Obstacle::Unreachable(why)) => {
                    output::note(&why);
                    return Err(error);
                }
                None => return Err(error),
            },
            done => return done,
        },
        found = probe => found,
    };
    match found {
        Some(Obstacle::Unusable(why)) => return Err(refused(why)),
        Some(Obstacle::Unreachable(why)) => output::note(&format!("{why}; still trying")),
        None => {}
    }
    work.await
}

/// Whether the error may come from endpoints that are not nodes.
fn is_connection_error(error: &anyhow::Error) -> bool {
    match error.downcast_ref::<Error>() {
        Some(error) => matches!(
            error,
            Error::Unavailable(_) | Error::Deadline { .. } | Error::Unimplemented(_)
        ),
        None => Exit::from(error) == Exit::Failed,
    }
}

async fn run(cli: &Cli) -> Result<Exit> {
    admin::show(cli.token.as_deref().unwrap_or_default())?;
    if has_endpoints(&cli.command) {
        admin::use_endpoints(&cli.endpoints);
    }
    match &cli.command {
        Command::Local(command) => local::run(command, cli.output).await,
        Command::Backup(command) => backup::run(cli, command).await,
        Command::Restore(arguments) => restore::run(cli, arguments).await,
        Command::Etcd(command) => Box::pin(etcd::run(cli, command)).await,
        Command::Cluster(command) => cluster::run(cli, command).await,
        Command::Keyspace(command) => keyspace::run(cli, command).await,
        Command::Check { range } => check::run(cli, *range).await,
        Command::Auth(command) => auth::run(cli, command).await,
        Command::Tenant(command) => Box::pin(tenant::run(cli, command)).await,
        Command::Cert(command) => cert::run(cli.output, command),
        Command::Bench(arguments) => bench(cli, arguments).await,
        Command::Inspect(arguments) => holdfast_inspect::run(cli.output, arguments),
        Command::Version => version::run(cli).await,
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut Cli::command(), "holdfast", &mut script);
            output::emit(&script)?;
            Ok(Exit::Done)
        }
        Command::Man { dir } => {
            let related = [("holdfast.toml", 5), ("holdfastd", 8)];
            let written = man::write(dir, &man::pages(args::grammar(), 1, &related)?);
            written.map_err(|error| refused(format!("{error:#}")))?;
            Ok(Exit::Done)
        }
        _ => {
            let guard = guarded::required(cli)?;
            let client = session::client(cli)?;
            let exit = with_client(cli, &client, guard.as_ref()).await;
            let exit = exit.map_err(|error| guarded::explain(&client, guard.as_ref(), error));
            // Release what the command dropped, for example a place in a queue.
            client.close().await;
            match exit {
                Err(error) => Err(session::explain_denial(cli, error).await),
                done => done,
            }
        }
    }
}

/// Runs a benchmark, which cleans up before a signal ends the program.
async fn bench(cli: &Cli, arguments: &BenchArgs) -> Result<Exit> {
    let token = cli.token.as_deref().unwrap_or_default();
    let target = Target { endpoints: &cli.endpoints, keyspace: &cli.keyspace, token };
    let mut signals = lock::Signals::listen()?;
    let interrupt = async || lock::ended_by(signals.next().await);
    holdfast_bench::run(&target, cli.output, arguments, interrupt).await
}

async fn with_client(cli: &Cli, client: &Client, guard: Option<&Guard>) -> Result<Exit> {
    match &cli.command {
        Command::Mget { keys, atomic, escaped, read } => {
            several::get(cli, client, keys, *atomic, *escaped, read).await
        }
        Command::Mset { pairs } => several::set(cli, client, pairs).await,
        Command::Undelete(arguments) => undelete::run(cli, client, arguments).await,
        Command::Txn { .. } => several::transact(cli, client, guard).await,
        Command::Scan(arguments) => streams::scan(cli, client, arguments).await,
        Command::Watch { prefix, from, after, limit } => {
            streams::watch(cli, client, prefix, *from, after.as_deref(), *limit).await
        }
        Command::Load(arguments) => {
            holdfast_transfer::load(client, &cli.keyspace, cli.output, arguments).await
        }
        Command::Dump(arguments) => holdfast_transfer::dump(client, arguments).await,
        Command::Lock { name, permits, ttl, command } => {
            let permits = *permits;
            let ttl = *ttl;
            let limit = cli.given_timeout;
            let output = cli.output;
            lock::run(client, lock::LockArgs { name, permits, ttl, limit, output, command }).await
        }
        Command::Elect { name, value, ttl } => {
            lock::elect(client, name, value, *ttl, cli.given_timeout, cli.output).await
        }
        _ => data::run(cli, client, guard).await,
    }
}
