//! One `holdfastd` process, controlled by its handle.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::binaries::{binary, example};
use crate::disk::SmallDisk;
use crate::guardian;
use crate::link::Callers;
use crate::scenario::is_test;
use crate::wait::{PATIENCE, eventually, extended};

/// A `holdfastd` with a clock that can be wrong, or panic.
const BY_WRONG_CLOCK: &str = "holdfastd_wrong_clock";

/// Longest wait for a process to stop after SIGSTOP.
const STOPPING_MAX: Duration = Duration::from_secs(1);

/// Number of log lines printed for a failed scenario.
const LOG_LINES_SHOWN: usize = 60;

/// A node: its addresses, its folder, and its process if it is running.
#[derive(Debug)]
pub struct Node {
    /// Address for clients.
    pub client: String,
    /// Address for other nodes.
    pub peer: String,
    /// Address on which the node itself listens for other nodes; it differs if a proxy is in
    /// between.
    pub peer_inside: String,
    /// Address for HTTP.
    pub http: String,
    folder: PathBuf,
    arguments: Vec<String>,
    process: Option<Child>,
    caller: Option<(Callers, usize)>,
    small_disk: Option<SmallDisk>,
    clock_offset_s: i64,
    wrong_clock: Option<WrongClock>,
    is_fragile: bool,
    sync_delay: Duration,
    other_program: Option<PathBuf>,
    is_other: bool,
}

/// A wrong wall clock and monotonic clock of a node; its timers remain right.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WrongClock {
    /// Milliseconds that pass on the clock during 1000 real ones.
    pub rate_permille: u32,
    /// Lead of the wall clock at the start, in milliseconds.
    pub wall_ahead_ms: i64,
}

/// Returns a command that runs `program` through `unshare`, with clocks that are `seconds` off.
fn with_clock(seconds: i64, program: &Path) -> Command {
    let mut command = Command::new("unshare");
    let seconds = seconds.to_string();
    command.args(["--time", "--boottime", &seconds, "--monotonic", &seconds, "--"]).arg(program);
    command
}

/// Returns a command that runs `command` under `strace`, which delays each of its syncs. The
/// process remains the caller's child, and its other system calls are not intercepted.
fn with_sync_delay(delay: Duration, command: &Command) -> Command {
    let mut traced = Command::new("strace");
    traced.args(["--daemonize", "--follow-forks", "--seccomp-bpf", "--output=/dev/null"]);
    traced.arg("--trace=fsync,fdatasync");
    traced.arg(format!("--inject=fsync,fdatasync:delay_enter={}", delay.as_micros()));
    traced.arg(command.get_program()).args(command.get_args());
    traced
}

/// Whether this system allows processes to have clocks of their own.
pub fn can_move_clocks() -> bool {
    let mut command = with_clock(1, Path::new("true"));
    let status = command.stdout(Stdio::null()).stderr(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}

impl Node {
    pub fn new(folder: PathBuf, [client, peer, http]: [String; 3]) -> Self {
        Self {
            client,
            peer_inside: peer.clone(),
            peer,
            http,
            folder,
            arguments: Vec::new(),
            process: None,
            caller: None,
            small_disk: None,
            clock_offset_s: 0,
            wrong_clock: None,
            is_fragile: false,
            sync_delay: Duration::ZERO,
            other_program: None,
            is_other: false,
        }
    }

    /// Registers the node's processes as node `number`, so that links can identify who connects.
    pub fn is_caller(&mut self, callers: Callers, number: usize) {
        self.caller = Some((callers, number));
    }

    /// Makes the node listen for peers at `address`, while it advertises its original one.
    pub fn listens_behind(&mut self, address: String) {
        self.peer_inside = address;
    }

    /// Mounts a separate disk for the node's data, if that is allowed here.
    pub fn mount_small_disk(&mut self, bytes: u64) -> Result<()> {
        fs::create_dir_all(self.data())?;
        self.small_disk = SmallDisk::mount(&self.data(), bytes);
        Ok(())
    }

    /// Returns the node's separate disk, if it has one.
    pub fn small_disk(&self) -> Option<&SmallDisk> {
        self.small_disk.as_ref()
    }

    /// Returns the node's folder.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns the node's data directory.
    pub fn data(&self) -> PathBuf {
        self.folder.join("data")
    }

    /// Changes a byte in every table of `range` on this node, as a failing disk would; returns the
    /// number of tables. The node must be stopped.
    ///
    /// # Errors
    /// Errors of the file system.
    pub fn damage_tables(&self, range: u64) -> Result<usize> {
        let mut damaged = 0;
        let prefix = self.data().join(format!("ranges/{range}-")).display().to_string();
        for path in files(&self.data().join("ranges"))? {
            let name = path.to_string_lossy();
            if name.starts_with(&prefix) && name.ends_with(".tbl") {
                let mut bytes = fs::read(&path)?;
                *bytes.get_mut(20).context("a table is longer")? ^= 4;
                fs::write(&path, bytes)?;
                damaged += 1;
            }
        }
        Ok(damaged)
    }

    /// Deletes everything in the data directory, which may be a disk of its own; returns the number
    /// of files. The node must be stopped.
    ///
    /// # Errors
    /// Errors of the file system.
    pub fn lose_data(&self) -> Result<usize> {
        let lost = files(&self.data())?.len();
        for entry in fs::read_dir(self.data())? {
            let path = entry?.path();
            if path.is_dir() { fs::remove_dir_all(path)? } else { fs::remove_file(path)? }
        }
        Ok(lost)
    }

    /// Ends the process, if it still runs, and deletes the node's folder.
    pub fn discard(self) -> Result<()> {
        let folder = self.folder.clone();
        drop(self);
        Ok(fs::remove_dir_all(folder)?)
    }

    /// Returns the path of the configuration file.
    pub fn config(&self) -> PathBuf {
        self.folder.join("holdfast.toml")
    }

    /// Returns everything that the node has printed since its first start.
    pub fn log(&self) -> String {
        let bytes = fs::read(self.folder.join("log")).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Waits until the log contains `text`.
    ///
    /// # Errors
    /// If it does not after [`crate::WAIT_MAX`].
    pub async fn logs(&self, text: &str) -> Result<()> {
        crate::ensure_eventually!(self.log().contains(text), "{text:?} is not logged");
        Ok(())
    }

    /// Returns the value of `series`, which is the name of a metric with its labels.
    ///
    /// # Errors
    /// If the node does not respond, or has no such series.
    pub fn metric(&self, series: &str) -> Result<f64> {
        let page = crate::http_get(&self.http, "/metrics")?.body;
        let value = page.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        Ok(value.with_context(|| format!("no metric {series}"))?.parse()?)
    }

    pub fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        lines.get(lines.len().saturating_sub(LOG_LINES_SHOWN)..).unwrap_or_default().join("\n")
    }

    pub fn write_config(&self, seeds: &[String]) -> Result<()> {
        fs::create_dir_all(&self.folder)?;
        let mut text = format!(
            "[node]\ndata_dir = {:?}\n[listen]\nclient = {:?}\npeer = {:?}\nhttp = {:?}\n\
             [advertise]\npeer = {:?}\n[cluster]\nseeds = {seeds:?}\n\
             # As small as they may be: every node fills three in advance.\n\
             [journal]\nsegment_bytes = 71303168\n",
            self.data().display().to_string(),
            self.client,
            self.peer_inside,
            self.http,
            self.peer,
        );
        if is_test() {
            text += &format!("[limits]\ndeadline_default_ms = {}\n", PATIENCE.as_millis());
        }
        Ok(fs::write(self.config(), text)?)
    }

    /// Replaces the additional arguments by `settings`, each as `section.key=value`.
    pub fn configure(&mut self, settings: &[&str]) {
        self.arguments = settings.iter().map(|setting| format!("--set={setting}")).collect();
    }

    /// Sets additional arguments for every later start.
    pub fn set_arguments(&mut self, arguments: Vec<String>) {
        self.arguments = arguments;
    }

    /// Starts the node with its configuration and additional arguments.
    ///
    /// # Errors
    /// If the node is already running.
    pub fn start(&mut self) -> Result<()> {
        let log = self.folder.join("log");
        let log = fs::OpenOptions::new().create(true).append(true).open(log)?;
        self.start_with(log.try_clone()?.into(), log.into())
    }

    /// Starts the node with a pipe for its log, which only the caller can read.
    ///
    /// # Errors
    /// If the node is already running.
    pub fn start_unread(&mut self) -> Result<ChildStderr> {
        self.start_with(Stdio::null(), Stdio::piped())?;
        let process = self.process.as_mut().and_then(|process| process.stderr.take());
        process.context("a pipe was asked for")
    }

    fn start_with(&mut self, stdout: Stdio, stderr: Stdio) -> Result<()> {
        if self.is_running() {
            bail!("{} runs already", self.client);
        }
        let is_faulty = self.wrong_clock.is_some() || self.is_fragile;
        let program = if is_faulty { example(BY_WRONG_CLOCK) } else { self.program() };
        let mut command = match self.clock_offset_s {
            0 => Command::new(program),
            seconds => with_clock(seconds, &program),
        };
        if !self.sync_delay.is_zero() {
            command = with_sync_delay(self.sync_delay, &command);
        }
        command.arg("--config").arg(self.config()).args(&self.arguments);
        for (name, _) in std::env::vars_os() {
            if crate::cli::is_option(&name) {
                command.env_remove(name);
            }
        }
        if let Some(WrongClock { rate_permille, wall_ahead_ms }) = self.wrong_clock {
            command.env("WRONG_CLOCK", format!("{rate_permille},{wall_ahead_ms}"));
        }
        command
            .envs(self.is_fragile.then(|| ("FRAGILE", self.defect())))
            .env_remove("NOTIFY_SOCKET");
        // If the group of the tests is orphaned, the kernel continues its stopped processes each
        // time a command under `holdfast lock` ends there.
        command.process_group(0);
        let command = command.stdin(Stdio::null()).stdout(stdout).stderr(stderr);
        let child = command.spawn().context("starting holdfastd")?;
        guardian::watch_process(child.id());
        if let Some((callers, number)) = &self.caller {
            callers.is(*number, child.id());
        }
        self.process = Some(child);
        Ok(())
    }

    /// Makes the node start with `program`, another version of `holdfastd`.
    pub fn begins_with(&mut self, program: PathBuf) {
        self.other_program = Some(program);
        self.is_other = true;
    }

    /// Switches the node to the other version at its next start: the current one, or the one it
    /// began with.
    pub fn exchange_program(&mut self) {
        self.is_other = !self.is_other;
    }

    /// Whether the node runs the version it began with, or will at its next start.
    pub fn is_other_version(&self) -> bool {
        self.is_other
    }

    /// Whether the node has another version of `holdfastd` to switch to.
    pub fn has_other_program(&self) -> bool {
        self.other_program.is_some()
    }

    /// Returns the path of the node's `holdfastd`, unless it has a wrong clock or a defect.
    pub fn program(&self) -> PathBuf {
        let other = self.other_program.clone().filter(|_| self.is_other);
        other.unwrap_or_else(|| binary("holdfastd"))
    }

    /// Gives the node a defect from its next start on, which [`Node::panic_in`] triggers.
    pub fn set_fragile(&mut self) {
        self.is_fragile = true;
    }

    /// Makes the next piece of work of a kind panic in a fragile node: a `request`, or other work
    /// of the `node`.
    ///
    /// # Errors
    /// Errors of the file system.
    pub fn panic_in(&self, work: &str) -> Result<()> {
        let written = self.defect().with_extension("new");
        fs::write(&written, work)?;
        Ok(fs::rename(written, self.defect())?)
    }

    fn defect(&self) -> PathBuf {
        self.folder.join("defect")
    }

    /// Delays every sync of the node from its next start on; needs `strace`.
    pub fn set_sync_delay(&mut self, delay: Duration) {
        self.sync_delay = delay;
    }

    /// Shifts the node's clocks by this many seconds from its next start on.
    pub fn set_clock_offset(&mut self, seconds: i64) {
        self.clock_offset_s = seconds;
    }

    /// Gives the node a wrong clock from its next start on; `None` gives it a right one.
    pub fn set_wrong_clock(&mut self, clock: Option<WrongClock>) {
        self.wrong_clock = clock;
    }

    /// Returns the offset of the node's clocks in seconds, as reported by the system.
    ///
    /// # Errors
    /// If the node is not running.
    pub fn clock_offset(&self) -> Result<i64> {
        let id = self.pid().with_context(|| format!("{} does not run", self.client))?;
        let text = fs::read_to_string(format!("/proc/{id}/timens_offsets"))?;
        let line = text.lines().find_map(|line| line.strip_prefix("boottime"));
        let seconds = line.and_then(|line| line.split_whitespace().next());
        Ok(seconds.context("no offset of its clock")?.parse()?)
    }

    /// Returns the process id, if the node was started.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Child::id)
    }

    /// Whether the process is running; a paused one is.
    pub fn is_running(&mut self) -> bool {
        match &mut self.process {
            Some(child) => matches!(child.try_wait(), Ok(None)),
            None => false,
        }
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let Some(child) = &self.process else { bail!("{} does not run", self.client) };
        Ok(kill_process(Pid::from_child(child), signal)?)
    }

    /// Sends SIGKILL and waits until the process has ended.
    ///
    /// # Errors
    /// If the node was never started.
    pub fn kill(&mut self) -> Result<()> {
        let Some(child) = &mut self.process else { bail!("{} does not run", self.client) };
        child.kill()?;
        child.wait()?;
        self.process = None;
        Ok(())
    }

    /// Pauses the process (SIGSTOP), and waits until it has stopped: its other threads run on until
    /// the first one gets a processor.
    ///
    /// # Errors
    /// If the node is not running.
    pub fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP)?;
        // A thread that waits for a frozen disk does not stop.
        let end = Instant::now() + extended(STOPPING_MAX);
        while !self.is_paused()? && Instant::now() < end {
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Continues a paused process (SIGCONT).
    ///
    /// # Errors
    /// If the node is not running.
    pub fn resume(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    /// Whether the system reports the process as stopped.
    ///
    /// # Errors
    /// If the node is not running.
    pub fn is_paused(&self) -> Result<bool> {
        let id = self.pid().with_context(|| format!("{} does not run", self.client))?;
        let stat = fs::read_to_string(format!("/proc/{id}/stat"))?;
        Ok(stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('T')))
    }

    /// Sends SIGTERM.
    ///
    /// # Errors
    /// If the node is not running.
    pub fn terminate(&self) -> Result<()> {
        self.signal(Signal::TERM)
    }

    /// Sends SIGINT.
    ///
    /// # Errors
    /// If the node is not running.
    pub fn interrupt(&self) -> Result<()> {
        self.signal(Signal::INT)
    }

    /// Sends SIGHUP.
    ///
    /// # Errors
    /// If the node is not running.
    pub fn hang_up(&self) -> Result<()> {
        self.signal(Signal::HUP)
    }

    /// Waits until the process has ended by itself.
    ///
    /// # Errors
    /// If the process still runs after `limit`.
    pub async fn ended(&mut self, limit: Duration) -> Result<ExitStatus> {
        let client = self.client.clone();
        let Some(child) = &mut self.process else { bail!("{client} does not run") };
        let ended = eventually(limit, async || {
            child.try_wait()?.with_context(|| format!("{client} has not ended"))
        });
        let status = ended.await?;
        self.process = None;
        Ok(status)
    }

    /// Sends SIGTERM and waits for the end of the process.
    ///
    /// # Errors
    /// If the node is not running, or still runs after 20 s.
    pub async fn stop(&mut self) -> Result<ExitStatus> {
        self.terminate()?;
        self.ended(Duration::from_secs(20)).await
    }
}

/// Replaces the directory `to` by a copy of `from`.
///
/// # Errors
/// Errors of the file system.
pub fn copy_directory(from: &Path, to: &Path) -> Result<()> {
    if to.exists() {
        fs::remove_dir_all(to)?;
    }
    let copied = Command::new("cp").args(["-a", "--sparse=always"]).args([from, to]).status()?;
    ensure!(copied.success(), "cannot copy {}", from.display());
    Ok(())
}

/// Returns all files below `folder`.
///
/// # Errors
/// Errors of the file system.
pub fn files(folder: &Path) -> Result<Vec<PathBuf>> {
    let (mut found, mut folders) = (Vec::new(), vec![folder.to_owned()]);
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            if path.is_dir() { folders.push(path) } else { found.push(path) }
        }
    }
    found.sort();
    Ok(found)
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(child) = &mut self.process {
            // This fails if the process has already ended, which is fine.
            let _ = child.kill();
            let _ = child.wait();
        }
        // The process has ended, so the disk can be unmounted.
        self.small_disk = None;
    }
}
