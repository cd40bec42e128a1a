//! The *keeper*: a supervisor process between `holdfast lock` and its command, which kills the
//! command when the lock is lost.
//!
//! ```text
//! holdfast lock     holds the lock, forwards signals, writes to a pipe while the lock is held
//! └─ keeper         own process group, so that signals from the terminal do not reach it
//!    └─ command     process group of `holdfast lock`: one job for the terminal
//! ```
//!
//! Invariants:
//! * Every process that was started under the lock stays below the keeper, even if its parent has
//!   ended: both `holdfast lock` and the keeper adopt such orphans.
//! * If the pipe closes or has no heartbeat for too long, the keeper kills all processes below it.
//!   If the keeper is killed, `holdfast lock` does so, and the kernel kills the command itself.
//! * The keeper has no argument in common with the command or with `holdfast lock`: `pkill -f`
//!   with the name of the command or of the lock does not reach it.
//!
//! If both are killed by their ids at the same moment, the kernel still kills the command, but not
//! its descendants. A death signal (`PR_SET_PDEATHSIG`) is not inherited, and a pipe helps only
//! processes that read it. The kernel has two ways to kill a whole process tree: a PID namespace
//! (which needs a user namespace if unprivileged) and `PTRACE_O_EXITKILL`. Both would break
//! commands, because `sudo` and other setuid programs would get no privileges. A control group can
//! only be killed by a third process, which could be killed as well.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, PipeWriter, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use holdfast_model::millis;
use rustix::process::{
    Pid, Signal, WaitOptions, WaitStatus, getpid, getppid, set_child_subreaper,
    set_parent_process_death_signal, wait,
};
use rustix::time::{ClockId, clock_gettime};

use crate::exit::Exit;
use crate::lock::{END_LIMIT, family};
use crate::output;

/// This program, even if its file has been replaced.
pub const OWN: &str = "/proc/self/exe";
/// First argument of a keeper. The id of `holdfast lock`, the pipe, the milliseconds for which the
/// lock is certainly held, and the length of the command follow; see [`last_arguments`].
pub const KEEPER: &str = "lock-keeper";
/// First argument of the process that becomes the command; the keeper's id and the command follow.
const COMMAND: &str = "lock-command";

/// Exit codes of a command that was not found or could not be run, as in shells.
const NOT_FOUND: u8 = 127;
const NOT_RUN: u8 = 126;
/// Exit code of a command that was killed.
pub const KILLED: Exit = Exit::Child(137);
/// Grace period in which the processes that a command left running may exit by themselves.
const LINGER: Duration = Duration::from_millis(500);
/// Extra time for the next heartbeat: after the machine was paused, its processes wake up one after
/// another.
const WAKE_GRACE: Duration = Duration::from_millis(100);

/// Runs this process as a keeper, or replaces it with the command, if its first argument says so.
/// Returns `None` for an ordinary invocation.
pub fn other_role() -> Option<Exit> {
    let arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    let (first, rest) = arguments.split_first()?;
    let done = match first.to_str()? {
        KEEPER => keep(rest),
        COMMAND => Ok(become_command(rest)),
        _ => return None,
    };
    Some(match done {
        Ok(code) => Exit::Child(code),
        Err(error) => {
            output::note(&format!("holdfast: the command could not be started: {error}"));
            Exit::Child(NOT_RUN)
        }
    })
}

fn number<T: std::str::FromStr>(argument: &OsStr) -> io::Result<T> {
    let number = argument.to_str().and_then(|text| text.parse().ok());
    number.ok_or_else(|| io::Error::other("this command is internal"))
}

/// Replaces this process with the command, which the kernel kills when the keeper dies.
fn become_command(arguments: &[OsString]) -> u8 {
    let [keeper, program, arguments @ ..] = arguments else { return NOT_RUN };
    let is_set = set_parent_process_death_signal(Some(Signal::KILL)).is_ok();
    // The keeper may have died before the death signal was set.
    if !is_set || getppid() != number(keeper).ok().and_then(Pid::from_raw) {
        return KILLED.code();
    }
    let error = Command::new(program).args(arguments).exec();
    output::note(&format!("{}: {error}", program.display()));
    if error.kind() == io::ErrorKind::NotFound { NOT_FOUND } else { NOT_RUN }
}

/// Runs the keeper. The *holder* is the `holdfast lock` process, and `trust_ms` is the time for
/// which the lock is certainly held without a heartbeat.
fn keep(arguments: &[OsString]) -> io::Result<u8> {
    let [holder, pipe, trust_ms, length] = arguments else {
        return Err(io::Error::other("this command is internal"));
    };
    let (holder, pipe): (i32, i32) = (number(holder)?, number(pipe)?);
    let command = last_arguments(&fs::read(format!("/proc/{holder}/cmdline"))?, number(length)?)?;
    let trust = Duration::from_millis(number(trust_ms)?);
    // Renamed, so that `killall holdfast` does not stop the keeper.
    let _ = fs::write("/proc/self/comm", KEEPER);
    set_child_subreaper(Some(getpid()))?;
    let pipe = File::open(format!("/proc/{holder}/fd/{pipe}"))?;
    // A group outside this PID namespace cannot be joined. Its 0 gives the command its own.
    let group =
        family::group_of(holder).ok_or_else(|| io::Error::other("the holder has exited"))?;
    let own = getpid().as_raw_nonzero().to_string();
    let mut child = Command::new(OWN);
    child.arg(COMMAND).arg(own).args(command).process_group(group);
    let child = i32::try_from(child.spawn()?.id()).map_err(io::Error::other)?;
    let (sender, events) = sync_channel(16);
    let heartbeats = sender.clone();
    std::thread::spawn(move || forward_heartbeats(pipe, &heartbeats));
    std::thread::spawn(move || forward_exits(&sender));
    let trusted_until = Instant::now() + trust;
    Ok(Keeper { command: child, code: None, trusted_until, phase: Phase::Running }.run(&events))
}

/// Returns the last `count` arguments in `line`, the content of `/proc/PID/cmdline`.
fn last_arguments(line: &[u8], count: usize) -> io::Result<Vec<OsString>> {
    let line = line.strip_suffix(b"\0").unwrap_or(line);
    let arguments: Vec<&[u8]> = line.split(|byte| *byte == 0).collect();
    let first = arguments.len().checked_sub(count);
    let last = first.and_then(|first| arguments.get(first..));
    let last = last.ok_or_else(|| io::Error::other("cannot read the command's arguments"))?;
    Ok(last.iter().map(|argument| OsStr::from_bytes(argument).to_owned()).collect())
}

enum Event {
    /// The lock is held until this time, by [`uptime`].
    Heartbeat(Duration),
    /// `holdfast lock` has exited.
    HolderExited,
    /// A process has exited.
    ChildExited(Pid, WaitStatus),
    /// No process is left.
    NoChildren,
}

/// Returns the time since the machine started, which is the same for both processes.
fn uptime() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    Duration::new(now.tv_sec.unsigned_abs(), u32::try_from(now.tv_nsec).unwrap_or(0))
}

/// Sends the keeper a heartbeat, which says that the lock is held for `remaining`. Errors are
/// ignored, because the keeper may already have exited.
pub fn beat(pipe: &mut PipeWriter, remaining: Duration) {
    let until_ms = millis(uptime() + remaining);
    let _ = pipe.write(&until_ms.to_le_bytes());
}

fn forward_heartbeats(mut pipe: File, events: &SyncSender<Event>) {
    let mut until_ms = [0; size_of::<u64>()];
    while pipe.read_exact(&mut until_ms).is_ok() {
        let until = Duration::from_millis(u64::from_le_bytes(until_ms));
        if events.send(Event::Heartbeat(until)).is_err() {
            return;
        }
    }
    let _ = events.send(Event::HolderExited);
}

fn forward_exits(events: &SyncSender<Event>) {
    loop {
        let event = match wait(WaitOptions::empty()) {
            Ok(Some((pid, status))) => Event::ChildExited(pid, status),
            Ok(None) | Err(rustix::io::Errno::INTR) => continue,
            Err(_) => Event::NoChildren,
        };
        let is_last = matches!(event, Event::NoChildren);
        if events.send(event).is_err() || is_last {
            return;
        }
    }
}

#[derive(Clone, Copy)]
enum Phase {
    Running,
    /// The command has exited. Processes that it left running get SIGTERM at this time.
    Lingering(Instant),
    /// All processes got SIGTERM; they are killed at this time.
    Terminating(Instant),
}

struct Keeper {
    command: i32,
    code: Option<u8>,
    /// The lock is assumed to be held until this time.
    trusted_until: Instant,
    phase: Phase,
}

impl Keeper {
    fn run(mut self, events: &Receiver<Event>) -> u8 {
        loop {
            let event = match events.recv_timeout(self.time_to_next_action()) {
                Err(RecvTimeoutError::Timeout) if self.trusted_until <= Instant::now() => {
                    events.recv_timeout(WAKE_GRACE)
                }
                event => event,
            };
            match event {
                Ok(Event::Heartbeat(until)) => {
                    self.trusted_until = Instant::now() + until.saturating_sub(uptime());
                }
                Ok(Event::HolderExited) => self.terminate(),
                Ok(Event::ChildExited(pid, status))
                    if pid.as_raw_nonzero().get() == self.command =>
                {
                    self.code = Some(code_of(status));
                    if matches!(self.phase, Phase::Running) {
                        self.phase = Phase::Lingering(Instant::now() + LINGER);
                    }
                }
                Ok(Event::ChildExited(..)) => {}
                Ok(Event::NoChildren) | Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => match self.phase {
                    Phase::Lingering(_) if self.trusted_until > Instant::now() => self.terminate(),
                    _ => {
                        family::kill_all(getpid(), END_LIMIT);
                        break;
                    }
                },
            }
        }
        self.code.unwrap_or(KILLED.code())
    }

    /// Returns the time until the next action.
    fn time_to_next_action(&self) -> Duration {
        let next = match self.phase {
            Phase::Running => self.trusted_until,
            Phase::Lingering(end) | Phase::Terminating(end) => end.min(self.trusted_until),
        };
        next.saturating_duration_since(Instant::now())
    }

    fn terminate(&mut self) {
        let members = family::below(getpid());
        family::send(&members, Signal::TERM);
        // A stopped process cannot react to SIGTERM.
        family::send(&members, Signal::CONT);
        self.phase = Phase::Terminating(Instant::now() + END_LIMIT);
    }
}

/// Returns the exit code that shells use for this status.
fn code_of(status: WaitStatus) -> u8 {
    let code = status.exit_status().or_else(|| status.terminating_signal().map(|n| 128 + n));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_arguments_are_exact_even_if_they_are_empty() {
        let line = b"holdfast\0lock\0x\0--\0grep\0\0a b\0\0";
        assert_eq!(last_arguments(line, 4).unwrap(), ["grep", "", "a b", ""]);
        assert!(last_arguments(line, 9).is_err());
    }
}
