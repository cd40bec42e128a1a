//! The server binary `holdfastd`: loads the configuration, starts a node with its etcd, REST and
//! console adapters, and handles signals.
//!
//! Owns: the command line, logging, the reaction to panics and signals, notifications to the
//! service manager, and the health probe.
//! Must never know: how a node does its work.
//! Invariants:
//! * The node learns the time only from the clock that [`run`] was given; only timers are tokio's.
//!
//! Exit codes:
//! * 0: the node shut down gracefully.
//! * 1: the node could not start or run.
//! * 2: the arguments or the configuration are invalid.
//! * 3: a second signal or `shutdown.deadline_ms` interrupted the shutdown.
//!
//! The process aborts after a panic outside of a request, and if the disk cannot be trusted.
//!
//! A node is *refused* by its peers if its data directory was wiped or rolled back. They detect
//! that from the *starts* (runs of the process) that they have seen.
#![allow(clippy::disallowed_methods)]

mod allocator;
mod line;
mod log;
mod machine;
mod manual;
mod notify;
mod panics;
mod probe;
mod process;
mod settings;
mod signals;
mod thread_cache;

use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use anyhow::Context;
use clap::Parser;
use holdfast_console::{Arrival, Console, FastPath, Limits, Options as ConsoleOptions};
use holdfast_env::Clock;
use holdfast_env::real::RealEntropy;
use holdfast_etcd::{HttpEndpoints, Options as EtcdOptions};
use holdfast_node::config::Config;
use holdfast_node::registry::Environment;
use holdfast_node::sealed::Kind;
use holdfast_node::versions::NEWEST;
use holdfast_node::{Encryption, Node, Platform};
use holdfast_rest::Api as Rest;
use holdfast_runtime::net::{Net, RealNet};
use holdfast_runtime::{Tasks, Workers};
use holdfast_terminal::arguments::mistaken_help;

use log::{Log, SetLevel};
use notify::{Notifier, Phase};
use process::ProcessMetrics;
use settings::load;
use signals::StopSignals;

/// Time for in-flight HTTP requests to finish at shutdown.
const HTTP_SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

/// Run a node of a Holdfast cluster.
#[derive(Debug, Parser)]
#[command(name = "holdfastd", version)]
struct Arguments {
    /// Read the configuration from this TOML file, or from standard input with `-`;
    /// config/reference.toml describes every key.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Override one configuration key, as in engine.cache_bytes=512MiB; can be repeated.
    #[arg(long = "set", value_name = "SECTION.KEY=VALUE")]
    sets: Vec<String>,
    /// Store data in this directory; same as --set node.data_dir=DIR.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Bootstrap a single-node cluster if the data directory is empty.
    #[arg(long)]
    single: bool,
    /// Allow connections without TLS on non-loopback addresses; same as --set listen.insecure=true.
    #[arg(long)]
    insecure: bool,
    /// Validate the configuration and the certificates, then exit.
    #[arg(long)]
    check_config: bool,
    /// Print the effective configuration, then exit.
    #[arg(long)]
    print_config: bool,
    /// Ask the running node with this configuration whether it is ready; exit with 0 if it is, and
    /// with 1 otherwise.
    #[arg(long, conflicts_with_all = ["check_config", "print_config", "man"])]
    probe: bool,
    /// Write the man pages holdfastd.8 and holdfast.toml.5 into this directory, then exit.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["check_config", "print_config"])]
    #[arg(value_parser = holdfast_terminal::files::named())]
    man: Option<PathBuf>,
    /// Let a stopped node that was refused start again with its data, then exit. The other nodes
    /// check it again when it starts.
    #[arg(long, conflicts_with_all = ["check_config", "print_config", "man", "probe"])]
    clear_refusal: bool,
    /// With --clear-refusal: also forget which starts of the other nodes this node has seen. If
    /// done on all nodes, the cluster accepts outdated directories, which can lose writes.
    #[arg(long, requires = "clear_refusal")]
    forget_starts: bool,
}

/// Runs a node with the options of the command line and `clock` until it stops. Returns the exit
/// code of the process.
pub fn run(clock: Arc<dyn Clock>) -> ExitCode {
    allocator::set_up();
    // A statically linked glibc must look up hosts only in `/etc/hosts` and DNS.
    holdfast_terminal::resolver::restrict();
    let checked = |error| mistaken_help(&error, std::env::args_os(), false).unwrap_or(error);
    let arguments = match Arguments::try_parse().map_err(checked) {
        Ok(arguments) => arguments,
        Err(error) if error.use_stderr() && std::env::args_os().any(|word| word == "--probe") => {
            return probe::fail(error.to_string().split("\n\n").next().unwrap_or_default());
        }
        Err(error) => error.exit(),
    };
    if arguments.probe {
        return probe::run(arguments);
    }
    match arguments.man.as_deref().map(manual::write) {
        Some(Ok(())) => ExitCode::SUCCESS,
        Some(Err(error)) => {
            print_error(&format!("{error:#}"));
            ExitCode::from(1)
        }
        None => run_node(&arguments, clock),
    }
}

/// Loads the configuration, and prints it, checks it or runs a node with it.
fn run_node(arguments: &Arguments, clock: Arc<dyn Clock>) -> ExitCode {
    let (config, warnings) = match load(arguments) {
        Ok(loaded) => loaded,
        Err(error) => {
            print_error(&format!("{error:#}"));
            return ExitCode::from(2);
        }
    };
    for warning in warnings {
        print_error(&format!("warning: {warning}"));
    }
    if arguments.print_config {
        return print(&config.to_toml());
    }
    if arguments.clear_refusal {
        return clear_refusal(Path::new(&config.node.data_dir), arguments.forget_starts);
    }
    let encryption = match Encryption::load(&config) {
        Ok(encryption) => encryption,
        Err(error) => {
            print_error(&error.to_string());
            return ExitCode::from(2);
        }
    };
    if arguments.check_config {
        for warning in encryption.warnings() {
            print_error(&format!("warning: {warning}"));
        }
        return print("the configuration is valid\n");
    }
    let (log, set_level) = match log::start(&config.log.level) {
        Ok(started) => started,
        Err(error) => {
            print_error(&format!("cannot start logging: {error}"));
            return ExitCode::from(1);
        }
    };
    panics::handle(log.clone());
    match serve((config, encryption), arguments, (&log, &set_level), clock) {
        Ok(code) => {
            log.finish();
            code
        }
        Err(error) => {
            log.write_and_finish(&format!("holdfastd: {error:#}"));
            ExitCode::from(1)
        }
    }
}

/// Clears the refusal of the stopped node in `data_dir`, and reports what has changed.
fn clear_refusal(data_dir: &Path, forget_starts: bool) -> ExitCode {
    // The file is replaced, and the node could not read one that root has created.
    let owner = std::fs::metadata(data_dir.join(Kind::Identity.file_name())).map(|file| file.uid());
    if let Some(owner) = owner.ok().filter(|owner| *owner != rustix::process::geteuid().as_raw()) {
        print_error(&format!(
            "the node's files belong to user {owner}; run the command as that user"
        ));
        return ExitCode::from(1);
    }
    let forgotten = if forget_starts { "forgot the starts of the other nodes\n" } else { "" };
    match holdfast_node::clear_refusal(&*machine::disk(data_dir), data_dir, forget_starts) {
        Ok(Some(reason)) => print(&format!("cleared the refusal: {reason}\n{forgotten}")),
        Ok(None) => print(&format!("this node has no stored refusal\n{forgotten}")),
        Err(error) => {
            print_error(&error.to_string());
            ExitCode::from(1)
        }
    }
}

/// Writes to standard error, which may be closed or full: `eprintln!` would panic then.
fn print_error(problem: &str) {
    let _ = writeln!(std::io::stderr(), "holdfastd: {problem}");
}

/// Writes the output of an option such as `--print-config` to standard output.
fn print(text: &str) -> ExitCode {
    let mut out = std::io::stdout();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(&format!("cannot write to standard output: {error}"));
            ExitCode::from(1)
        }
    }
}

fn serve(
    (config, encryption): (Config, Encryption),
    arguments: &Arguments,
    (log, set_level): (&Log, &SetLevel),
    clock: Arc<dyn Clock>,
) -> anyhow::Result<ExitCode> {
    machine::check_files()?;
    machine::log_resources(&config);
    // Replicas and connections run on the node's reactors; this runtime waits for signals and
    // serves the HTTP port.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(config.runtime.reactor_count())
        .thread_name("http")
        // The TLS handshakes and bodies of one client's requests can keep these threads busy.
        .on_thread_start(|| holdfast_runtime::Priority::Low.apply())
        .on_thread_park(|| {
            thread_cache::enable();
            allocator::return_memory_of_thread();
        })
        .enable_all()
        .build()?;
    let running = OnceLock::new();
    // The configuration is read again at every SIGHUP; only the log level can change.
    let on_sighup = || {
        if let Some(node) = running.get().and_then(Weak::<Node>::upgrade) {
            node.reopen_audit_log();
        }
        match load(arguments) {
            Ok((config, _)) => set_level(&config.log.level),
            Err(error) => tracing::error!("cannot reload the configuration: {error:#}"),
        }
    };
    // Stands in for the node in health checks until the node has started.
    let arrival = Arc::new(Arrival::default());
    let notifier = Notifier::from_environment(arrival.clone());
    let code = runtime.block_on(async {
        let (single, health) = (arguments.single, (arrival, &notifier));
        let node = supervise((config, encryption), single, log.clone(), clock, &running, health);
        tokio::select! {
            code = node => code,
            never = notifier.report_changes() => match never {},
            never = signals::handle_sighups(on_sighup) => match never? {},
            never = allocator::return_memory() => match never {},
        }
    });
    // A request that blocks its thread must not delay the exit.
    runtime.shutdown_background();
    code
}

/// The environment of a node that has a process of its own.
fn platform(
    data_dir: &Path,
    etcd: &EtcdOptions,
    log: Log,
    clock: Arc<dyn Clock>,
    encryption: Encryption,
) -> Platform {
    Platform {
        environment: Environment {
            disk: machine::disk(data_dir),
            clock,
            entropy: Arc::new(RealEntropy),
        },
        net: Arc::new(RealNet),
        encryption,
        workers: Workers::Threads,
        fatal: Arc::new(move |reason| {
            tracing::error!(reason, "aborting the process");
            log.write_and_finish(&format!("holdfastd: {reason}"));
            std::process::abort();
        }),
        adapters: vec![holdfast_etcd::adapter(etcd)],
        more_ports: etcd.client_ports(),
        users: etcd.users(),
        newest_version: NEWEST,
    }
}

/// Creates the console.
fn console(config: &Config, net: Arc<dyn Net>) -> anyhow::Result<Arc<Console>> {
    let options = ConsoleOptions::of(&config.others).map_err(anyhow::Error::msg)?;
    Ok(Console::new(options.allow_changes(&config.listen.http), net))
}

/// Returns the fast path for the key requests of the REST API, which bypasses the router.
fn fast_path(rest: Arc<Rest>) -> FastPath {
    FastPath { path: holdfast_rest::KEYS, answer: Arc::new(move |request| rest.ask(request)) }
}

/// Opens the ports of `etcd.listen_metrics`.
async fn serve_metrics(
    etcd: &EtcdOptions,
    pages: &Arc<HttpEndpoints>,
    tasks: &Tasks,
) -> anyhow::Result<()> {
    for port in etcd.metrics_ports()? {
        let address = port.address;
        holdfast_console::serve_only(pages.metrics_router(&port), &RealNet, address, tasks)
            .await
            .with_context(|| format!("cannot listen on {address} (etcd.listen_metrics)"))?;
    }
    Ok(())
}

/// Serves the HTTP port, starts the node, and runs it until a signal or a refusal by its peers.
async fn supervise(
    (config, encryption): (Config, Encryption),
    single: bool,
    log: Log,
    clock: Arc<dyn Clock>,
    running: &OnceLock<Weak<Node>>,
    (arrival, notifier): (Arc<Arrival>, &Notifier),
) -> anyhow::Result<ExitCode> {
    let mut signals = StopSignals::listen()?;
    let timeout = Duration::from_millis(config.shutdown.deadline_ms);
    let http = config.listen.http.clone();
    let etcd = EtcdOptions::of(&config.others)?;
    let etcd_pages = HttpEndpoints::new(&etcd);
    // Watches wait for as long as they like; half of the connections stay free for the rest.
    let rest = Rest::new(machine::http_connections_max() / 2);
    let console = console(&config, encryption.to_clients(Arc::new(RealNet)))?;
    let started = clock.wall();
    let data_dir = PathBuf::from(&config.node.data_dir);
    let platform = platform(&data_dir, &etcd, log, clock, encryption.clone());
    // Before the node: recovery may take long, and the health pages show that it is in progress.
    let tasks = Tasks::new();
    if !http.is_empty() {
        let address = http.parse().context("listen.http is not a valid address")?;
        let connections_max = machine::http_connections_max();
        let demand_certificates = encryption.demands_certificates();
        let port = (address, Limits { connections_max, demand_certificates });
        let net = encryption.of_pages(Arc::new(RealNet));
        let pages = Arc::new(ProcessMetrics::new(arrival.clone(), started));
        let others = etcd_pages.router().merge(rest.router()).merge(console.router());
        let others = (others, fast_path(rest.clone()));
        let served = holdfast_console::serve(pages, others, &*net, port, &tasks);
        served.await.with_context(|| format!("cannot listen on {http} (listen.http)"))?;
    }
    serve_metrics(&etcd, &etcd_pages, &tasks).await?;
    let node = tokio::select! {
        started = Node::start(config, platform, single) => Arc::new(started?),
        () = signals.received() => {
            notifier.enter(Phase::Stopping);
            return Ok(ExitCode::SUCCESS);
        }
    };
    // Only now is it certain that the directory is this node's.
    machine::remove_ballast(&data_dir);
    let _ = running.set(Arc::downgrade(&node));
    node.reactors().spawn_on_each(allocator::return_memory);
    holdfast_runtime::before_waiting(allocator::return_memory_of_thread);
    // A SIGHUP may have arrived since the node opened the file.
    node.reopen_audit_log();
    node.metrics().attach_process(move || ProcessMetrics::text(started));
    etcd_pages.set_running(node.gateway());
    rest.arrived(node.gateway());
    console.arrived(node.gateway());
    // Last, so that every page of a node that says it is ready can be used.
    arrival.arrived(node.clone());
    notifier.enter(Phase::Running);
    // The test servers of the SDKs read their address from this line.
    tracing::info!(
        client = %node.client_address(),
        node = node.status().node_id,
        version = env!("CARGO_PKG_VERSION"),
        "serving"
    );
    tokio::select! {
        () = signals.received() => {}
        reason = node.refused() => anyhow::bail!(reason),
    }
    notifier.enter(Phase::Stopping);
    Ok(stop(&node, &tasks, timeout, &mut signals).await)
}

/// Stops the node gracefully, but takes no longer than `timeout`.
async fn stop(
    node: &Arc<Node>,
    tasks: &Tasks,
    timeout: Duration,
    signals: &mut StopSignals,
) -> ExitCode {
    // Tasks that still run at the end hold the node, and dropping it last would wait for them.
    std::mem::forget(node.clone());
    let drained = async {
        node.shutdown(timeout - timeout / 10).await;
        // The HTTP port responds until the end, so that a load balancer sees the node draining.
        let _ = tasks.stop(HTTP_SHUTDOWN_TIMEOUT).await;
    };
    tokio::select! {
        () = drained => return ExitCode::SUCCESS,
        () = holdfast_runtime::sleep(timeout) => tracing::warn!("shutdown timed out; exiting"),
        () = signals.received_again() => {
            tracing::warn!("received a second signal; exiting immediately");
        }
    }
    ExitCode::from(3)
}
