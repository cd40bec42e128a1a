//! Protects a resource with a lock and fencing tokens.
//!
//! A garbage collector or a hypervisor can pause a process for longer than the TTL of its lock.
//! When the process resumes, it still assumes that it holds the lock, although another one does.
//! No lock service can prevent this, so the resource rejects tokens below the highest it has seen.
//!
//! Start a cluster with `make cluster`, and then run
//! `cargo run --release -p holdfast-examples --example distributed_lock`.
#![allow(clippy::print_stdout)]

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use holdfast_client::LockGuard;
use tokio::runtime::{Builder, Runtime};

const TTL: Duration = Duration::from_secs(2);

/// The resource that the lock protects. It is safe because it checks the fencing tokens itself.
#[derive(Default)]
struct Ledger {
    highest_token: u64,
    lines: Vec<String>,
}

impl Ledger {
    fn write(&mut self, token: u64, line: &str) -> Result<()> {
        if token < self.highest_token {
            bail!("token {token} is older than {}", self.highest_token);
        }
        self.highest_token = token;
        self.lines.push(line.to_owned());
        Ok(())
    }
}

/// A simulated process. While its runtime is not driven, it behaves like a paused process and
/// does not renew its lock.
struct Process {
    name: &'static str,
    runtime: Runtime,
}

impl Process {
    fn start(name: &'static str) -> Result<Self> {
        Ok(Self { name, runtime: Builder::new_current_thread().enable_all().build()? })
    }

    fn lock(&self, lock: &str) -> Result<LockGuard> {
        let (lock, name) = (lock.to_owned(), self.name);
        self.runtime.block_on(async move {
            let client = holdfast_examples::connect().await?;
            let client = client.with_deadline(Duration::from_secs(20))?;
            Ok(client.lock(lock).ttl(TTL).value(name).acquire().await?)
        })
    }
}

fn main() -> Result<()> {
    let lock = holdfast_examples::unique("ledger");
    let mut ledger = Ledger::default();
    let (a, b) = (Process::start("a")?, Process::start("b")?);

    let guard_a = a.lock(&lock)?;
    ledger.write(guard_a.fencing_token(), "a: begin")?;
    println!("a holds the lock with token {}, and is now paused", guard_a.fencing_token());

    let guard_b = b.lock(&lock)?;
    println!("a's lock has expired, and b holds it with token {}", guard_b.fencing_token());
    ensure!(guard_b.fencing_token() > guard_a.fencing_token());
    ledger.write(guard_b.fencing_token(), "b: begin")?;

    // Process a resumes and writes before it can notice that its lock has expired.
    let rejected = ledger.write(guard_a.fencing_token(), "a: end");
    println!("the ledger rejects a: {}", rejected.expect_err("an old token must be rejected"));
    a.runtime.block_on(guard_a.lost());
    println!("a detects that it has lost the lock");

    ledger.write(guard_b.fencing_token(), "b: end")?;
    b.runtime.block_on(guard_b.release())?;
    ensure!(ledger.lines == ["a: begin", "b: begin", "b: end"]);
    println!("distributed_lock: done, {:?}", ledger.lines);
    Ok(())
}
