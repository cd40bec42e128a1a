//! Runs one scenario in a process of its own, with a time limit.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Read};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use holdfast_env::defects::{Defect, VARIABLE};
use serde_json::Value;

use crate::table::Scenario;

/// Longest run time of a process; one that takes longer hangs, and shows nothing.
const RUN_MAX: Duration = Duration::from_secs(600);
/// Interval between checks whether a process has ended.
const LOOK: Duration = Duration::from_millis(10);
/// Exit codes of a failed test and of the other programs.
const FAILED: [i32; 2] = [101, 1];

/// The programs of the scenarios, by their target; integration tests as `crate:target`.
pub struct Programs(BTreeMap<String, PathBuf>);

impl Programs {
    /// Reads the output of the cargo command that built them.
    ///
    /// # Errors
    /// If the file cannot be read.
    pub fn read(path: &str) -> io::Result<Self> {
        let text = std::fs::read_to_string(path)?;
        let messages = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let program = |message: Value| {
            let mut name = message["target"]["name"].as_str()?.to_owned();
            if message["target"]["kind"][0] == "test" {
                let directory = message["manifest_path"].as_str()?.rsplit('/').nth(1)?;
                name = format!("{directory}:{name}");
            }
            Some((name, PathBuf::from(message["executable"].as_str()?)))
        };
        Ok(Self(messages.filter_map(program).collect()))
    }

    fn command(&self, scenario: Scenario) -> io::Result<Command> {
        let (name, arguments): (&str, Vec<String>) = match scenario {
            Scenario::Test { suite, .. } => {
                (suite, vec!["--exact".to_owned(), scenario.to_string()])
            }
            Scenario::Simulation { seed } => {
                ("defects", vec!["simulation".to_owned(), seed.to_string()])
            }
            Scenario::Swarm { first, .. } => {
                ("defects", vec!["trial".to_owned(), first.to_string()])
            }
            Scenario::Disasters { seed } => {
                let arguments = ["disasters", "--runs", "1", "--seed", &seed.to_string()];
                ("campaign", arguments.map(str::to_owned).into())
            }
            Scenario::Storage { campaign, first, .. } => {
                ("storm-storage", vec!["replay".to_owned(), campaign.to_owned(), first.to_string()])
            }
        };
        let program = match name {
            "defects" => std::env::current_exe()?,
            name => {
                let missing = || io::Error::other(format!("no program {name}"));
                self.0.get(name).cloned().ok_or_else(missing)?
            }
        };
        let mut command = Command::new(program);
        command.args(arguments);
        Ok(command)
    }
}

/// The result of a scenario.
#[derive(Clone, Debug)]
pub enum Ended {
    /// The scenario found no problem.
    Passed,
    /// The scenario found a problem, described by this message.
    Failed(String),
    /// The scenario showed nothing: it hung, does not exist, or ended in an unexpected way.
    Void(String),
}

impl fmt::Display for Ended {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Passed => f.write_str("it passed"),
            Self::Failed(message) => write!(f, "it failed: {message}"),
            Self::Void(why) => write!(f, "it shows nothing: {why}"),
        }
    }
}

/// Runs `scenario` with `defect` enabled, or without any.
pub fn run(programs: &Programs, scenario: Scenario, defect: Option<Defect>) -> Ended {
    match try_run(programs, scenario, defect) {
        Ok(ended) => ended,
        Err(error) => Ended::Void(error.to_string()),
    }
}

fn try_run(programs: &Programs, scenario: Scenario, defect: Option<Defect>) -> io::Result<Ended> {
    let mut command = programs.command(scenario)?;
    command.env(VARIABLE, defect.map_or("", |defect| defect.name));
    // Another build would replace the binaries by ones without defects.
    command.env("HOLDFAST_TEST_BUILT", "1");
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    // Read by separate threads, so that a process with much output does not block on a full pipe.
    let said = [reader(child.stdout.take()), reader(child.stderr.take())];
    let status = wait(&mut child, RUN_MAX)?;
    let mut text = String::new();
    for part in said {
        text.push_str(&part.join().unwrap_or_default());
    }
    let Some(status) = status else {
        return Ok(Ended::Void(format!("it did not end within {RUN_MAX:?}")));
    };
    let is_there = !matches!(scenario, Scenario::Test { .. }) || text.contains("running 1 test\n");
    Ok(match status.code() {
        _ if !is_there => Ended::Void("there is no such test".into()),
        Some(0) => Ended::Passed,
        Some(code) if FAILED.contains(&code) => Ended::Failed(message_of(scenario, &text)),
        _ => Ended::Void(format!("{status}: {}", message_of(scenario, &text))),
    })
}

fn reader(pipe: Option<impl Read + Send + 'static>) -> std::thread::JoinHandle<String> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        if let Some(mut pipe) = pipe {
            // If the pipe breaks, the output so far is used.
            let _ = pipe.read_to_end(&mut bytes);
        }
        String::from_utf8_lossy(&bytes).into_owned()
    })
}

/// Waits for the process to end; returns `None` if it had to be killed after `time`.
fn wait(child: &mut Child, time: Duration) -> io::Result<Option<std::process::ExitStatus>> {
    let began = Instant::now();
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        if began.elapsed() > time {
            child.kill()?;
            child.wait()?;
            return Ok(None);
        }
        std::thread::sleep(LOOK);
    }
}

/// Returns the most informative line: the message of a panic, or the first line.
fn message_of(scenario: Scenario, text: &str) -> String {
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let panic = lines.iter().position(|line| line.contains("panicked at"));
    let line = match (scenario, panic) {
        (Scenario::Test { .. }, Some(at)) => lines.get(at + 1..).map(|rest| rest.join(" ")),
        (Scenario::Disasters { .. }, _) => {
            lines.iter().find_map(|line| Some(line.split_once("FAILED: ")?.1.to_owned()))
        }
        _ => lines.first().map(|line| (*line).to_owned()),
    };
    line.unwrap_or_default()
}
