//! `holdfast lock`, which runs a command while it holds a lock or a semaphore permit, and `holdfast
//! elect`, which holds a leadership until it is interrupted.
//!
//! The command runs under a supervisor process, the [`keeper`]. This process sends it heartbeats
//! while the lock is held, and the keeper kills the command if they stop.

use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use holdfast_client::{Client, Error, Guard, LockGuard, Permit};
use holdfast_model::limits::{REQUEST_DEADLINE_MAX, TTL_MAX};
use rustix::process::{Pid, Signal, getpid, set_child_subreaper};
use serde_json::{Map, Value, json};
use tokio::process::{Child, Command};

use crate::args::Output;
use crate::data::bytes_json;
use crate::exit::{self, Exit, failure, refused, unavailable};
use crate::{guarded, output};

mod family;
mod keeper;
mod signals;

pub use keeper::other_role;
pub use signals::Signals;

/// Time limit for processes to exit, after SIGTERM and again after SIGKILL.
const END_LIMIT: Duration = Duration::from_secs(5);
/// Minimum remaining time for another request that waits for the lock.
const WAIT_MIN: Duration = Duration::from_secs(1);
/// Number of heartbeats to the keeper per TTL.
const HEARTBEATS_PER_TTL: u32 = 10;
/// Pause before a signal is forwarded again to a command that has not started yet.
const SIGNAL_PAUSE: Duration = Duration::from_millis(5);

/// Arguments of `lock`.
#[derive(Clone, Copy, Debug)]
pub struct LockArgs<'a> {
    /// Name of the lock or semaphore.
    pub name: &'a str,
    /// Number of permits; `None` for a lock.
    pub permits: Option<u32>,
    /// Time after the holder's death at which it is free again.
    pub ttl: Duration,
    /// Time limit of the wait; `None` = no limit.
    pub limit: Option<Duration>,
    /// The output format for reporting the current holders.
    pub output: Output,
    /// The command to run.
    pub command: &'a [String],
}

/// The lock or permit that is held while a command runs.
enum Held {
    Lock(LockGuard),
    Permit(Permit),
}

impl Held {
    /// Returns the identity of this grant, which writes with `--guarded` can require.
    fn guard(&self) -> Guard {
        match self {
            Self::Lock(lock) => lock.guard(),
            Self::Permit(permit) => permit.guard(),
        }
    }

    async fn lost(&self) {
        match self {
            Self::Lock(guard) => guard.lost().await,
            Self::Permit(permit) => permit.lost().await,
        }
    }

    /// Returns the time for which it is certainly held.
    fn remaining(&self) -> Duration {
        match self {
            Self::Lock(guard) => guard.remaining(),
            Self::Permit(permit) => permit.remaining(),
        }
    }

    async fn release(self) -> Result<(), Error> {
        match self {
            Self::Lock(guard) => guard.release().await,
            Self::Permit(permit) => permit.release().await,
        }
    }
}

/// Waits for the lock or a permit; returns `None` if others held it all the time.
async fn acquire(client: &Client, args: LockArgs<'_>, holder: &str) -> Result<Option<Held>, Error> {
    let held = match args.permits {
        Some(permits) => {
            let semaphore = client.semaphore(args.name.to_owned(), permits).ttl(args.ttl);
            let patience = args.limit.unwrap_or(TTL_MAX);
            semaphore.value(holder.to_owned()).patience(patience).acquire().await.map(Held::Permit)
        }
        None => acquire_lock(client, args, holder).await.map(Held::Lock),
    };
    match held {
        Ok(held) => Ok(Some(held)),
        Err(error) if error.is_held_by_others() => Ok(None),
        Err(error) => Err(error),
    }
}

async fn acquire_lock(
    client: &Client,
    args: LockArgs<'_>,
    holder: &str,
) -> Result<LockGuard, Error> {
    let started = Instant::now();
    let mut left = args.limit.unwrap_or(REQUEST_DEADLINE_MAX);
    loop {
        let lock = client.lock(args.name.to_owned()).ttl(args.ttl).value(holder.to_owned());
        let ended = lock.deadline(left.min(REQUEST_DEADLINE_MAX)).acquire().await;
        if let Some(limit) = args.limit {
            left = limit.saturating_sub(started.elapsed());
        }
        match ended {
            Err(error) if left >= WAIT_MIN && error.is_held_by_others() => {}
            ended => return ended,
        }
    }
}

/// Whether a holder other than `holder` has the lock.
async fn others_hold(client: &Client, args: LockArgs<'_>, holder: &str) -> bool {
    let state = client.lock(args.name.to_owned()).inspect().await;
    args.permits.is_none() && state.is_ok_and(|state| state.held && state.value != holder)
}

/// The holder of a lock or permit: its value, its fencing token, and the number of a permit.
type Holder = (Bytes, u64, Option<u32>);

async fn holders(client: &Client, args: LockArgs<'_>) -> Result<Vec<Holder>, Error> {
    let Some(permits) = args.permits else {
        let state = client.lock(args.name.to_owned()).inspect().await?;
        let holder = state.held.then_some((state.value, state.fencing_token, None));
        return Ok(holder.into_iter().collect());
    };
    let state = client.semaphore(args.name.to_owned(), permits).inspect().await?;
    let holders = state.holders.into_iter();
    Ok(holders.map(|held| (held.value, held.fencing_token, Some(held.slot))).collect())
}

/// Reports that others hold the lock or all permits.
async fn report_holders(client: &Client, args: LockArgs<'_>) -> Result<Exit> {
    let (mut lines, mut documents) = (Vec::new(), Vec::new());
    for (value, token, slot) in holders(client, args).await? {
        let place = slot.map(|slot| format!("slot {slot}, ")).unwrap_or_default();
        let holder = output::readable(&value);
        lines.push(format!("{} is held: {holder}, {place}token {token}", args.name));
        let mut document = Map::new();
        bytes_json(&mut document, "value", &value);
        document.insert("fencing_token".into(), json!(token));
        document.insert("slot".into(), json!(slot));
        documents.push(Value::Object(document));
    }
    if lines.is_empty() {
        lines.push(format!("{} was held, but has since been released", args.name));
    }
    let document = json!({"acquired": false, "holders": documents});
    output::verdict(args.output, &document, &lines.join("\n"));
    Ok(Exit::No)
}

/// Runs a command while a lock or a permit is held. No process that it starts outlives the lock.
///
/// # Errors
/// The lock could not be requested, or the command could not be started.
pub async fn run(client: &Client, args: LockArgs<'_>) -> Result<Exit> {
    let Some(program) = args.command.first() else {
        return Err(refused("no command was given"));
    };
    let mut signals = Signals::listen()?;
    let holder = format!("{program} (process {})", std::process::id());
    // Dropping the future leaves the queue.
    let held = tokio::select! {
        held = acquire(client, args, &holder) => held,
        signal = signals.next() => return Ok(ended_by(signal)),
    };
    let held = match held {
        Ok(Some(held)) => held,
        Ok(None) => return report_holders(client, args).await,
        Err(Error::Unknown(_)) if others_hold(client, args, &holder).await => {
            return report_holders(client, args).await;
        }
        Err(Error::Unknown(why)) => {
            let text = format!(
                "{why}; the command was not run, and the lock will be released if it was granted"
            );
            return Ok(exit::report(args.output, &unavailable(text)));
        }
        Err(error) => return Err(error.into()),
    };
    let ended = match Supervised::start(args, &held, client.keyspace_name()) {
        Ok(command) => command.supervise(args, &held, &mut signals).await,
        Err(error) => Err(error),
    };
    if matches!(ended, Ok(None)) {
        let text = format!("the lock {} was lost; the command was killed", args.name);
        return Ok(lost(args.output, &text));
    }
    report_release(args.name, held.release().await);
    Ok(ended?.unwrap_or(Exit::Failed))
}

/// Reports the loss of a lock or leadership.
fn lost(form: Output, text: &str) -> Exit {
    exit::report(form, &failure("LockNotHeld", Exit::Failed, text))
}

/// Returns the exit code that shells use for a process that `signal` has killed.
pub fn ended_by(signal: Signal) -> Exit {
    Exit::Child(u8::try_from(128 + signal.as_raw()).unwrap_or(u8::MAX))
}

/// Reports a lock or leadership that could not be released. The work under it is complete in any
/// case, so the exit code remains that of the command.
fn report_release(name: &str, released: Result<(), Error>) {
    if let Err(error) = released {
        output::note(&format!("cannot release {name}; it becomes free after its TTL: {error}"));
    }
}

/// A running command, supervised by a [`keeper`] process.
struct Supervised {
    keeper: Child,
    /// Carries the heartbeats. When it closes, the keeper knows that this process has exited.
    heartbeats: PipeWriter,
    /// Kept open, because the keeper opens it through `/proc` by its number in this process.
    _pipe: PipeReader,
}

impl Supervised {
    fn start(args: LockArgs<'_>, held: &Held, keyspace: &str) -> io::Result<Self> {
        // This process adopts the children of a killed keeper.
        set_child_subreaper(Some(getpid()))?;
        let (pipe, heartbeats) = io::pipe()?;
        let trust = held.remaining();
        let mut command = Command::new(keeper::OWN);
        command.arg(keeper::KEEPER).arg(std::process::id().to_string());
        command.arg(pipe.as_raw_fd().to_string()).arg(trust.as_millis().to_string());
        // The keeper reads the command itself from the end of this process's arguments.
        command.arg(args.command.len().to_string()).process_group(0);
        let guard = held.guard();
        command.env("HOLDFAST_FENCING_TOKEN", guard.fencing_token().to_string());
        command.env(guarded::GUARD, guard.to_string()).env(guarded::KEYSPACE, keyspace);
        if let Held::Permit(permit) = held {
            command.env("HOLDFAST_SLOT", permit.slot().to_string());
        }
        Ok(Self { keeper: command.spawn()?, heartbeats, _pipe: pipe })
    }

    /// Waits for the command and forwards signals; kills it and returns `None` if the lock is lost.
    async fn supervise(
        mut self,
        args: LockArgs<'_>,
        held: &Held,
        signals: &mut Signals,
    ) -> io::Result<Option<Exit>> {
        let keeper = self.keeper.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        let mut beat = tokio::time::interval(args.ttl / HEARTBEATS_PER_TTL);
        beat.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // A signal that arrived before the command had started.
        let mut early = None;
        let status = loop {
            tokio::select! {
                status = self.keeper.wait() => break status?,
                () = held.lost() => {
                    kill_descendants();
                    return Ok(None);
                }
                _ = beat.tick() => keeper::beat(&mut self.heartbeats, held.remaining()),
                signal = signals.next() => {
                    let is_delivered = signals::is_of_terminal(signal);
                    let is_running = forward_signal(keeper, signal, is_delivered);
                    early = (!is_running).then_some(signal);
                }
                () = tokio::time::sleep(SIGNAL_PAUSE), if early.is_some() => {
                    early = early.filter(|signal| !forward_signal(keeper, *signal, false));
                }
            }
        };
        // No process is left, unless the keeper was killed.
        kill_descendants();
        let exit = exit_of(status);
        // The keeper may notice the end of the lock a moment earlier.
        let is_lost = held.remaining() < args.ttl / HEARTBEATS_PER_TTL;
        Ok((exit != keeper::KILLED || !is_lost).then_some(exit))
    }
}

/// Kills all processes below this one.
fn kill_descendants() {
    if !family::kill_all(getpid(), END_LIMIT) {
        output::note("some processes of the command could not be killed");
    }
}

/// Sends `signal` to the command's process group, unless the whole group has already received it.
/// Returns `false` if the command has not started yet.
fn forward_signal(keeper: Option<Pid>, signal: Signal, is_delivered: bool) -> bool {
    let group = keeper.map(family::first_group).unwrap_or_default();
    if !is_delivered {
        family::send(&group, signal);
    }
    !group.is_empty()
}

fn exit_of(status: std::process::ExitStatus) -> Exit {
    use std::os::unix::process::ExitStatusExt;
    let code = status.code().or_else(|| status.signal().map(|number| 128 + number));
    match u8::try_from(code.unwrap_or(1)) {
        Ok(0) => Exit::Done,
        Ok(code) => Exit::Child(code),
        Err(_) => Exit::Child(u8::MAX),
    }
}

/// Campaigns in the election `name`; leads until interrupted or until the lease is lost.
///
/// # Errors
/// The cluster refused the campaign or could not be reached.
pub async fn elect(
    client: &Client,
    name: &str,
    value: &str,
    ttl: Duration,
    limit: Option<Duration>,
    output: Output,
) -> Result<Exit> {
    let mut signals = Signals::listen()?;
    let election = client.election(name.to_owned()).ttl(ttl).patience(limit.unwrap_or(TTL_MAX));
    // Dropping the future withdraws the candidate.
    let elected = tokio::select! {
        elected = election.campaign(value.to_owned()) => elected,
        signal = signals.next() => return Ok(ended_by(signal)),
    };
    let guard = match elected {
        Ok(guard) => guard,
        Err(error) if error.is_held_by_others() => {
            let text = format!("{name}: another candidate is the leader");
            output::verdict(output, &json!({"elected": false}), &text);
            return Ok(Exit::No);
        }
        Err(error) => return Err(error.into()),
    };
    let token = guard.fencing_token();
    match output {
        Output::Json => {
            output::line(&json!({"elected": true, "fencing_token": token}).to_string())?;
        }
        Output::Raw => output::line(&token.to_string())?,
        Output::Table => output::line(&format!("elected token {token}"))?,
    }
    tokio::select! {
        () = guard.lost() => return Ok(lost(output, "the leadership was lost")),
        _ = signals.next() => {}
    }
    report_release(name, guard.release().await);
    Ok(Exit::Done)
}
