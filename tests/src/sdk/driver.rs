//! One driver process: its pipes, its requests in flight, and its signals.

use std::collections::{BTreeMap, VecDeque};
use std::process::{ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};
use tokio::sync::{mpsc, oneshot};

use super::locked;
use super::protocol::{Failure, Fields, Line};
use crate::guardian;

/// Longest wait for a response. It exceeds the deadline of a request plus any pause of the driver.
const RESPONSE_LIMIT: Duration = Duration::from_secs(120);
/// Maximum number of requests that wait to be written, and of events that wait to be read.
const QUEUE_MAX: usize = 1_024;
/// Maximum number of problems that are kept.
const PROBLEMS_MAX: usize = 5;
/// Maximum number of log lines that are kept, and the number that a failure shows.
const LOG_LINES_MAX: usize = 1_000;
const LOG_LINES_SHOWN: usize = 15;

/// A running driver.
pub(super) struct Driver {
    /// Until it is closed or dropped, the process is not waited for, so its ID is not reused.
    child: Mutex<Child>,
    id: u32,
    /// The lines for stdin, and `None` for its end.
    requests: mpsc::Sender<Option<String>>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    last_id: u64,
    in_flight: BTreeMap<u64, oneshot::Sender<Line>>,
    watches: BTreeMap<u64, mpsc::Sender<Line>>,
    has_exited: bool,
    /// Misbehavior that no history shows.
    problems: Vec<String>,
    /// The last lines of stderr.
    log: VecDeque<String>,
}

impl State {
    fn report(&mut self, problem: String) {
        if self.problems.len() < PROBLEMS_MAX {
            self.problems.push(problem);
        }
    }
}

/// A request that was sent.
pub(super) struct Pending {
    /// The ID of the request, which is also the handle of what it creates.
    pub id: u64,
    response: oneshot::Receiver<Line>,
    state: Arc<Mutex<State>>,
}

impl Pending {
    /// Whether the response has arrived.
    pub fn is_done(&self) -> bool {
        !locked(&self.state).in_flight.contains_key(&self.id)
    }

    pub async fn response(self) -> Result<Fields, Failure> {
        if let Ok(Ok(line)) = tokio::time::timeout(RESPONSE_LIMIT, self.response).await {
            return line.result();
        }
        locked(&self.state).report(format!("request {} got no response", self.id));
        Err(Failure::no_response())
    }
}

impl Driver {
    /// Starts `command` with further `arguments`.
    pub fn start(command: &[String], arguments: &[String]) -> Result<Self> {
        let (program, first) = command.split_first().context("the driver has no command")?;
        let mut command = Command::new(program);
        command.args(first).args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped());
        command.stderr(Stdio::piped());
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("HOLDFAST_") {
                command.env_remove(name);
            }
        }
        let spawned = command.process_group(0).kill_on_drop(true).spawn();
        let mut child = spawned.with_context(|| format!("cannot start {program}"))?;
        let id = child.id().context("the driver has no process ID")?;
        guardian::watch_process(id);
        let state = Arc::<Mutex<State>>::default();
        let (requests, queue) = mpsc::channel(QUEUE_MAX);
        tokio::spawn(write(child.stdin.take().context("stdin is a pipe")?, queue));
        tokio::spawn(read(child.stdout.take().context("stdout is a pipe")?, state.clone()));
        tokio::spawn(keep_log(child.stderr.take().context("stderr is a pipe")?, state.clone()));
        Ok(Self { child: Mutex::new(child), id, requests, state })
    }

    /// Sends `message` at once, even if the driver is paused.
    pub fn send(&self, message: Value) -> Pending {
        self.send_with(message, None)
    }

    /// Sends a `watch` or `observe` request, and also returns its lines.
    pub fn watch(&self, message: Value) -> (Pending, mpsc::Receiver<Line>) {
        let (sender, lines) = mpsc::channel(QUEUE_MAX);
        (self.send_with(message, Some(sender)), lines)
    }

    /// Sends an operation on a lease, lock or watch.
    pub fn send_on(&self, handle: u64, op: &str) -> Pending {
        self.send(json!({"op": op, "handle": handle}))
    }

    fn send_with(&self, mut message: Value, watch: Option<mpsc::Sender<Line>>) -> Pending {
        let (sender, response) = oneshot::channel();
        let mut state = locked(&self.state);
        state.last_id += 1;
        let id = state.last_id;
        message["id"] = id.into();
        // Otherwise the sender is dropped, and the request fails at once.
        if !state.has_exited && self.requests.try_send(Some(format!("{message}\n"))).is_ok() {
            state.in_flight.insert(id, sender);
            state.watches.extend(watch.map(|watch| (id, watch)));
        }
        Pending { id, response, state: self.state.clone() }
    }

    /// Records misbehavior, which fails the run.
    pub fn report(&self, problem: String) {
        locked(&self.state).report(problem);
    }

    pub fn problems(&self) -> Vec<String> {
        locked(&self.state).problems.clone()
    }

    /// Returns the last lines that the driver has written to stderr.
    pub fn log(&self) -> Vec<String> {
        locked(&self.state).log.iter().cloned().collect()
    }

    /// Returns the end of the log, for the message of a failure.
    pub fn log_tail(&self) -> String {
        let log = self.log();
        let tail = log.iter().skip(log.len().saturating_sub(LOG_LINES_SHOWN));
        tail.flat_map(|line| ["\n    | ", line]).collect()
    }

    /// Closes stdin, and waits until the driver exits. It must not get a signal afterwards.
    pub async fn close(&self) -> Result<ExitStatus> {
        self.requests.send(None).await.context("the driver has exited")?;
        let exited = async || locked(&self.child).try_wait()?.context("the driver does not exit");
        crate::eventually(RESPONSE_LIMIT, exited).await
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        let pid = Pid::from_raw(i32::try_from(self.id)?).context("the process ID is 0")?;
        Ok(kill_process(pid, signal)?)
    }

    /// Whether the system reports the process as stopped.
    pub fn is_paused(&self) -> Result<bool> {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.id))?;
        Ok(stat.rsplit_once(") ").is_some_and(|(_, rest)| rest.starts_with('T')))
    }

    pub fn kill(&self) {
        // This fails if the process has already exited, which is fine.
        let _ = locked(&self.child).start_kill();
    }
}

async fn write(mut stdin: ChildStdin, mut queue: mpsc::Receiver<Option<String>>) {
    while let Some(Some(line)) = queue.recv().await {
        if stdin.write_all(line.as_bytes()).await.is_err() {
            return;
        }
    }
}

async fn keep_log(stderr: ChildStderr, state: Arc<Mutex<State>>) {
    let mut lines = BufReader::new(stderr).split(b'\n');
    while let Ok(Some(line)) = lines.next_segment().await {
        let log = &mut locked(&state).log;
        if log.len() == LOG_LINES_MAX {
            log.pop_front();
        }
        log.push_back(String::from_utf8_lossy(&line).into_owned());
    }
}

async fn read(stdout: ChildStdout, state: Arc<Mutex<State>>) {
    let mut lines = BufReader::new(stdout).lines();
    while let Ok(Some(text)) = lines.next_line().await {
        match Line::parse(&text) {
            Ok(line @ Line { watch: Some(id), .. }) => {
                let watch = locked(&state).watches.get(&id).cloned();
                // The lines of a canceled watch have no receiver.
                if let Some(watch) = watch {
                    let _ = watch.send(line).await;
                }
            }
            Ok(line) => {
                let mut state = locked(&state);
                match line.id.and_then(|id| state.in_flight.remove(&id)) {
                    // The caller may have stopped waiting.
                    Some(sender) => drop(sender.send(line)),
                    None => state.report(format!("response without a request: {text}")),
                }
            }
            Err(error) => locked(&state).report(format!("invalid line ({error}): {text}")),
        }
    }
    let mut state = locked(&state);
    state.report("the driver has exited".to_owned());
    state.has_exited = true;
    state.in_flight.clear();
    state.watches.clear();
}
