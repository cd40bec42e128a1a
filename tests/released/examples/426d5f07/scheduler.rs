//! A job scheduler with leader election, watched configuration, a lock and guarded writes.
//!
//! `scheduler schedule NAME` adds jobs to a queue while it is the leader. `scheduler work NAME`
//! runs them while it holds a lock. Both run until they are stopped or replaced.
//! `docs/tutorial.md` explains the program and shows how to run it. `scheduler.py` and
//! `scheduler.go` are the same program, and can join the same election.
#![allow(clippy::print_stdout, clippy::disallowed_methods)]

use std::time::Duration;

use anyhow::{Result, bail};
use holdfast_client::{Client, Entry, Error, Guard, Operation, Revision};
use tokio::time::sleep;

const INTERVAL: &str = "{cron}/interval";
const QUEUE: &str = "{cron}/queue/";
const REPORT: &str = "{cron}/report";

/// Time for which a leadership or a lock lasts after its last renewal.
const TTL: Duration = Duration::from_secs(5);
/// Maximum time that a standby process waits for its turn before it exits.
const STANDBY_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Time between two jobs if the configuration is missing or invalid.
const INTERVAL_DEFAULT: Duration = Duration::from_secs(10);
/// Time that the simulated work of one job takes.
const JOB_TIME: Duration = Duration::from_millis(500);

#[tokio::main]
async fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let (role, name) = (arguments.next(), arguments.next());
    let client = holdfast_examples::connect().await?;
    let (name, result) = match (role.as_deref(), name.as_deref()) {
        (Some("schedule"), Some(name)) => (name, schedule(&client, name).await),
        (Some("work"), Some(name)) => (name, work(&client, name).await),
        _ => bail!("usage: scheduler schedule NAME | scheduler work NAME"),
    };
    match result {
        Err(Error::LockNotHeld(_)) => println!("{name}: replaced, the write was rejected"),
        result => result?,
    }
    Ok(())
}

/// Waits to be elected, then adds jobs to the queue until a write is rejected.
async fn schedule(client: &Client, name: &str) -> Result<(), Error> {
    println!("{name}: standing by");
    let election = client.election("scheduler").ttl(TTL).patience(STANDBY_MAX);
    let leadership = election.campaign(name.to_owned()).await?;
    println!("{name}: elected with token {}", leadership.fencing_token());

    let current = client.get(INTERVAL).send().await?;
    let next = Revision(current.origin.point.revision.0 + 1);
    let mut changes = client.watch(INTERVAL).from_revision(next).start().await?;
    let mut interval = parse_interval(&current.entry.unwrap_or_default());
    println!("{name}: interval is {interval:?}");

    let mut number = 0;
    loop {
        tokio::select! {
            batch = changes.next() => {
                for event in batch?.events {
                    interval = parse_interval(&event.entry);
                    println!("{name}: interval is {interval:?}");
                }
            }
            () = sleep(interval) => {
                number += 1;
                enqueue(client, name, leadership.guard(), number).await?;
            }
        }
    }
}

/// Parses a positive number of seconds. The entry of a deleted key has an empty value.
fn parse_interval(entry: &Entry) -> Duration {
    match String::from_utf8_lossy(&entry.value).parse::<u32>() {
        Ok(seconds) if seconds > 0 => Duration::from_secs(seconds.into()),
        _ => INTERVAL_DEFAULT,
    }
}

/// Adds a job to the queue, whose keys sort in the order in which they were added.
async fn enqueue(client: &Client, name: &str, guard: Guard, number: u64) -> Result<(), Error> {
    let key = format!("{QUEUE}{:020}-{number:020}", guard.fencing_token());
    let job = format!("{name}-{number}");
    match client.put(key, job.clone()).guard(guard).await {
        Ok(_) => println!("{name}: queued job {job}"),
        Err(error) if is_temporary(&error) => println!("{name}: job {job} may be skipped: {error}"),
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Waits for the lock, then runs jobs until a write is rejected.
async fn work(client: &Client, name: &str) -> Result<(), Error> {
    println!("{name}: standing by");
    let lock = client.lock("report").ttl(TTL).patience(STANDBY_MAX);
    let lock = lock.value(name.to_owned()).acquire().await?;
    println!("{name}: locked with token {}", lock.fencing_token());
    loop {
        match run_job(client, name, lock.guard()).await {
            Err(error) if is_temporary(&error) => println!("{name}: retrying: {error}"),
            result => result?,
        }
    }
}

/// Runs the oldest job, and stores its result.
async fn run_job(client: &Client, name: &str, guard: Guard) -> Result<(), Error> {
    let entry = oldest_job(client).await?;
    let job = String::from_utf8_lossy(&entry.value).into_owned();
    sleep(JOB_TIME).await;
    let report = Operation::put(REPORT, format!("job {job} by {name}"));
    client.txn().guard(guard).then(report).then(Operation::delete(entry.key)).await?;
    println!("{name}: finished job {job}");
    Ok(())
}

/// Returns the first entry of the queue, and waits for one if the queue is empty.
async fn oldest_job(client: &Client) -> Result<Entry, Error> {
    // The watch starts before the scan, so a job that is added between the two is not missed.
    let mut additions = client.watch_prefix(QUEUE).no_deletes().start().await?;
    loop {
        if let Some(entry) = client.scan(QUEUE).limit(1).collect().await?.pop() {
            return Ok(entry);
        }
        additions.next().await?;
    }
}

/// Whether the program can continue after `error`. Repeating a job is harmless here, so this
/// includes writes whose outcome is unknown.
fn is_temporary(error: &Error) -> bool {
    error.is_retryable() || error.is_unknown()
}
