//! Tests of the SDKs through their drivers: the list of [`behaviours`], and stores that the
//! workloads can use and the checkers can judge.
//!
//! ```text
//!  workload ── SdkKv ── JSON lines ── driver (SDK) ── relay ── each node's client port
//! ```
//!
//! Owns: the driver processes, the translation of requests and responses, the faults that target
//! a driver or the node it uses, and the choice of checkers.
//! Must never know: how an SDK retries, renews or resumes.
//! Invariants:
//! * Nothing here retries a request, resumes a watch or removes a duplicate for the SDK.
//! * Every check that is left out is listed in [`LEFT_OUT`], which the report repeats.
//! Source: `clients/DRIVER.md`.

pub mod behaviours;
mod connection;
mod driver;
mod faults;
mod grant;
mod guarded;
mod holders;
mod judge;
mod kv;
mod pair;
mod protocol;
// Its `main` is for the build with a released SDK.
#[allow(dead_code)]
#[path = "../../released/driver.rs"]
mod rust_driver;
mod updates;
mod watches;

use std::fmt;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Context, Result, ensure};
use rustix::fs::{FlockOperation, flock};

use crate::binaries::{example, scratch};

pub(crate) use connection::Connection;
pub use connection::Connector;
pub use faults::Fault;
pub(crate) use guarded::Contest;
pub use judge::{LEFT_OUT, checkers};
pub(crate) use pair::Pair;

/// The directory of this crate.
const TESTS: &str = env!("CARGO_MANIFEST_DIR");
/// Names a directory that replaces `clients`, to test other versions of the SDKs.
const CLIENTS_VARIABLE: &str = "HOLDFAST_TEST_CLIENTS";

/// The language of an SDK.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Language {
    /// `crates/client`.
    Rust,
    /// `clients/go`.
    Go,
    /// `clients/python`.
    Python,
    /// The same package, for asyncio.
    PythonAio,
}

impl Language {
    /// All languages.
    pub const ALL: [Self; 4] = [Self::Rust, Self::Go, Self::Python, Self::PythonAio];

    /// Builds or installs the driver, and returns its command; `None` if a tool is missing.
    fn driver_command(self) -> Result<Option<Vec<String>>> {
        let (directory, argument) = match self {
            Self::Rust => return Ok(Some(vec![example("driver").display().to_string()])),
            Self::Go => ("go", "driver"),
            Self::Python => ("python", "driver"),
            Self::PythonAio => ("python", "driver-aio"),
        };
        let clients = std::env::var_os(CLIENTS_VARIABLE).map(PathBuf::from);
        let clients = clients.unwrap_or_else(|| Path::new(TESTS).join("../clients"));
        // Tests run at once, and none may start a driver that another one is still building.
        std::fs::create_dir_all(scratch())?;
        let turn = File::create(scratch().join(format!("driver-{directory}.lock")))?;
        flock(&turn, FlockOperation::LockExclusive)?;
        driver_command(&clients.join(directory).join("check"), argument)
    }
}

impl fmt::Display for Language {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Rust => "rust",
            Self::Go => "go",
            Self::Python => "python",
            Self::PythonAio => "python-aio",
        })
    }
}

/// A defect that the adapter adds to an SDK, to show that the checks find it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// Some acknowledged increments are sent a second time.
    RepeatIncrement,
    /// Some watch events are dropped.
    DropEvent,
    /// The loss of a lock or lease is never reported.
    HideLoss,
    /// Writes are sent without their guards.
    DropGuard,
}

impl Defect {
    /// All defects.
    pub const ALL: [Self; 4] =
        [Self::RepeatIncrement, Self::DropEvent, Self::HideLoss, Self::DropGuard];
    /// One in this many increments or events is affected.
    const PERIOD: usize = 20;
}

impl fmt::Display for Defect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::RepeatIncrement => "repeat-increment",
            Self::DropEvent => "drop-event",
            Self::HideLoss => "hide-loss",
            Self::DropGuard => "drop-guard",
        })
    }
}

/// An SDK whose driver is ready to start.
#[derive(Clone, Debug)]
pub struct Sdk {
    /// The language.
    pub language: Language,
    /// The faults that every run injects before its strikes.
    pub faults: Vec<Fault>,
    /// Whether ranges split during these faults even if no strike splits any.
    pub has_splits: bool,
    /// The defects to add; a run with one is expected to fail.
    pub defects: Vec<Defect>,
    /// The driver's command line, which is not empty.
    command: Vec<String>,
}

impl Sdk {
    /// Builds or installs the driver. Returns `None` if the language is not installed.
    ///
    /// # Errors
    /// If the SDK's `check` script fails or prints no command.
    pub fn prepare(language: Language) -> Result<Option<Self>> {
        let command = language.driver_command()?;
        let faults = Fault::ALL.to_vec();
        Ok(command.map(|command| Self {
            language,
            faults,
            has_splits: false,
            defects: Vec::new(),
            command,
        }))
    }
}

/// Runs a script that prepares a driver. Returns the driver's command, or `None` if it is skipped.
fn driver_command(script: &Path, argument: &str) -> Result<Option<Vec<String>>> {
    let mut check = Command::new(script);
    check.arg(argument).stderr(Stdio::inherit());
    let output = check.output().with_context(|| format!("cannot run {check:?}"))?;
    let text = String::from_utf8(output.stdout)?;
    if text.contains("SKIPPED") {
        return Ok(None);
    }
    ensure!(output.status.success(), "{check:?} failed with {}: {text}", output.status);
    let command: Vec<String> = text.lines().map(str::to_owned).collect();
    ensure!(!command.is_empty(), "{check:?} printed no command");
    Ok(Some(command))
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
