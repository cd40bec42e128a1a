//! Runs `holdfast` and other programs as a user would.

use std::ffi::OsStr;
use std::io::{Read, Write};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use crate::binaries::{binary, scratch};
use crate::guardian;
use crate::scenario::is_test;
use crate::wait::PATIENCE;

/// Longest run time of a command in a test.
const LIMIT: Duration = Duration::from_secs(300);
/// Words of the commands that keep their default time limit in a test: it is longer than
/// [`PATIENCE`], or they spend all of it on nodes that are unreachable.
const OWN_LIMIT: [&str; 5] = ["cluster", "local", "check", "--wait", "--salvage"];

/// The command line client, configured for one cluster.
#[derive(Clone, Debug)]
pub struct Cli {
    endpoints: String,
    /// The token or API key that commands present.
    token: Option<String>,
    /// The binary, if it is not the one that was built with this test.
    program: Option<PathBuf>,
    /// The working directory, if it is not that of this process.
    directory: Option<PathBuf>,
    /// The directory with `ca.crt`, `client.crt` and `client.key`, if commands use TLS.
    certificates: Option<PathBuf>,
}

/// The output and exit code of a program.
#[derive(Clone, Debug)]
pub struct Finished {
    /// Exit code; −1 after a signal.
    pub code: i32,
    /// Standard output.
    pub stdout: Vec<u8>,
    /// Standard error.
    pub stderr: String,
}

impl Finished {
    /// Standard output as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }

    /// Returns the JSON document on standard output.
    ///
    /// # Errors
    /// If the output is anything else.
    pub fn json(&self) -> Result<Value> {
        serde_json::from_slice(&self.stdout).with_context(|| self.text() + &self.stderr)
    }

    /// Returns the result if the program ended with `code`.
    ///
    /// # Errors
    /// Returns the complete output if the exit code differs.
    pub fn expect_code(self, code: i32) -> Result<Self> {
        if self.code != code {
            bail!("exit code {}, not {code}; {}\n{}", self.code, self.text(), self.stderr);
        }
        Ok(self)
    }
}

/// One output of a program, and the thread that reads it.
#[derive(Debug)]
struct Output {
    bytes: Arc<Mutex<Vec<u8>>>,
    reader: Option<JoinHandle<()>>,
}

impl Output {
    fn collect(mut pipe: impl Read + Send + 'static) -> Self {
        let bytes = Arc::<Mutex<Vec<u8>>>::default();
        let shared = bytes.clone();
        let reader = std::thread::spawn(move || {
            let mut part = vec![0; 64 << 10];
            while let Ok(count @ 1..) = pipe.read(&mut part) {
                shared.lock().expect("no holder panics").extend_from_slice(&part[..count]);
            }
        });
        Self { bytes, reader: Some(reader) }
    }

    fn so_far(&self) -> Vec<u8> {
        self.bytes.lock().expect("no holder panics").clone()
    }

    fn complete(&mut self) -> Vec<u8> {
        if let Some(reader) = self.reader.take() {
            reader.join().expect("the reader does not panic");
        }
        self.so_far()
    }
}

/// A running program.
#[derive(Debug)]
pub struct Running {
    child: Child,
    stdout: Output,
    stderr: Output,
}

impl Running {
    /// Starts `command` with `stdin`.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn start(mut command: Command, stdin: &[u8]) -> Result<Self> {
        for (name, _) in std::env::vars_os() {
            // A server must not notify the service manager that runs the tests.
            let is_hidden = is_option(&name) || name == "NOTIFY_SOCKET";
            if is_hidden && !command.get_envs().any(|(given, _)| given == name) {
                command.env_remove(name);
            }
        }
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().with_context(|| format!("{command:?}"))?;
        guardian::watch_process(child.id());
        let mut input = child.stdin.take().context("stdin was asked for")?;
        let given = stdin.to_vec();
        // The program may end without reading its input.
        std::thread::spawn(move || input.write_all(&given).is_ok());
        let stdout = Output::collect(child.stdout.take().context("a pipe was asked for")?);
        let stderr = Output::collect(child.stderr.take().context("a pipe was asked for")?);
        Ok(Self { child, stdout, stderr })
    }

    /// Whether the program has printed `text` on standard output so far.
    pub fn has_printed(&self, text: &str) -> bool {
        String::from_utf8_lossy(&self.stdout.so_far()).contains(text)
    }

    /// Returns the process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Whether the program is still running.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Sends SIGTERM.
    ///
    /// There is no such method for SIGINT: scripts start their background jobs with that signal
    /// ignored. If such a job runs the tests, the programs that they start ignore it as well.
    ///
    /// # Errors
    /// If the program has ended.
    pub fn terminate(&self) -> Result<()> {
        let pid = rustix::process::Pid::from_child(&self.child);
        Ok(rustix::process::kill_process(pid, rustix::process::Signal::TERM)?)
    }

    /// Sends SIGKILL.
    ///
    /// # Errors
    /// If the signal cannot be sent.
    pub fn kill(&mut self) -> Result<()> {
        Ok(self.child.kill()?)
    }

    /// Waits until the program ends.
    ///
    /// # Errors
    /// If the program still runs after five minutes; it is killed then.
    pub fn finish(mut self) -> Result<Finished> {
        let end = Instant::now() + LIMIT;
        let status = loop {
            if let Some(status) = self.child.try_wait()? {
                break status;
            }
            if Instant::now() >= end {
                let threads = threads(self.pid());
                self.child.kill()?;
                bail!("no end after {LIMIT:?}; its threads wait in: {threads}");
            }
            std::thread::sleep(Duration::from_millis(5));
        };
        Ok(Finished {
            code: status.code().unwrap_or(-1),
            stdout: self.stdout.complete(),
            stderr: String::from_utf8_lossy(&self.stderr.complete()).into_owned(),
        })
    }
}

/// Whether a variable of the test's environment would configure Holdfast, and must be hidden.
/// Seeded defects are passed on, so that `make defects` reaches the binaries.
pub fn is_option(name: &OsStr) -> bool {
    name.to_string_lossy().starts_with("HOLDFAST_") && name != "HOLDFAST_DEFECTS"
}

/// Returns the names of the threads of a process, with the place in the kernel where each waits.
fn threads(pid: u32) -> String {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let read = |path: PathBuf| std::fs::read_to_string(path).unwrap_or_default();
    let threads = tasks.map(|task| {
        let (name, place) = (read(task.path().join("comm")), read(task.path().join("wchan")));
        format!("{} {}", name.trim(), place.trim())
    });
    threads.collect::<Vec<_>>().join(", ")
}

impl Drop for Running {
    fn drop(&mut self) {
        if self.is_running() {
            // The caller no longer waits for it.
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }
}

impl Cli {
    /// Returns a client for the nodes at `endpoints`.
    pub fn new(endpoints: &[String]) -> Self {
        Self {
            endpoints: endpoints.join(","),
            token: None,
            program: None,
            directory: None,
            certificates: None,
        }
    }

    /// Returns a client for the same nodes that runs in `directory`.
    #[must_use]
    pub fn within(&self, directory: impl Into<PathBuf>) -> Self {
        Self { directory: Some(directory.into()), ..self.clone() }
    }

    /// Returns a client for the same nodes that presents a token or an API key.
    #[must_use]
    pub fn with_token(&self, token: &str) -> Self {
        Self { token: Some(token.to_owned()), ..self.clone() }
    }

    /// Returns a client for the same nodes that uses TLS, with the files in `directory`.
    #[must_use]
    pub fn with_certificates(&self, directory: impl Into<PathBuf>) -> Self {
        Self { certificates: Some(directory.into()), ..self.clone() }
    }

    /// Returns a client for the same nodes that runs `program`, another version of `holdfast`.
    #[must_use]
    pub fn with_program(&self, program: impl Into<PathBuf>) -> Self {
        // Commands may run in another directory.
        let program = program.into();
        Self { program: Some(program.canonicalize().unwrap_or(program)), ..self.clone() }
    }

    /// Exchanges the password of `user` for a token.
    ///
    /// # Errors
    /// If the cluster refuses it or cannot be reached.
    pub fn login(&self, user: &str, password: &str) -> Result<String> {
        let finished = self.run_with(&format!("auth login {user}"), password.as_bytes())?;
        Ok(finished.expect_code(0)?.text().trim().to_owned())
    }

    /// Returns the command `holdfast ARGUMENTS…`.
    pub fn command<A: AsRef<str>>(&self, arguments: impl IntoIterator<Item = A>) -> Command {
        let mut command = self.parent(self.program.clone().unwrap_or_else(|| binary("holdfast")));
        for argument in arguments {
            command.arg(argument.as_ref());
        }
        if is_test() && !command.get_args().any(|word| OWN_LIMIT.iter().any(|own| word == *own)) {
            command.env("HOLDFAST_TIMEOUT", format!("{}s", PATIENCE.as_secs()));
        }
        command
    }

    /// Returns a command for `program`, such as a shell, with the environment of this client.
    pub fn parent(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        if let Some(directory) = &self.directory {
            command.current_dir(directory);
        }
        command.env("HOLDFAST_ENDPOINTS", &self.endpoints);
        command.envs(self.token.iter().map(|token| ("HOLDFAST_TOKEN", token)));
        if let Some(directory) = &self.certificates {
            command.env("HOLDFAST_CA", directory.join("ca.crt"));
            command.env("HOLDFAST_CERT", directory.join("client.crt"));
            command.env("HOLDFAST_KEY", directory.join("client.key"));
        }
        // `load` stores its progress here, and `del --prefix` its notes.
        command.env("XDG_STATE_HOME", self.directory.clone().unwrap_or_else(scratch).join("state"));
        // No test depends on the profile of the user who runs it.
        command.env("XDG_CONFIG_HOME", scratch().join("config"));
        command
    }

    /// Starts `holdfast ARGUMENTS…`.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn start<A: AsRef<str>>(&self, arguments: impl IntoIterator<Item = A>) -> Result<Running> {
        Running::start(self.command(arguments), b"")
    }

    /// Runs `holdfast LINE`, split at spaces.
    ///
    /// # Errors
    /// If the command does not end.
    pub fn run(&self, line: &str) -> Result<Finished> {
        self.run_with(line, b"")
    }

    /// Like [`Cli::run`], for a command that must exit with `code`.
    ///
    /// # Errors
    /// Returns the command and its output otherwise.
    pub fn exits(&self, line: &str, code: i32) -> Result<Finished> {
        self.run(line)?.expect_code(code).with_context(|| format!("holdfast {line}"))
    }

    /// Like [`Cli::exits`] with code 0.
    pub fn ok(&self, line: &str) -> Result<Finished> {
        self.exits(line, 0)
    }

    /// Like [`Cli::exits`], for a command that must also print `text` on standard error.
    pub fn reports(&self, line: &str, code: i32, text: &str) -> Result<()> {
        let stderr = self.exits(line, code)?.stderr;
        ensure!(stderr.contains(text), "holdfast {line}: no {text:?} in {stderr:?}");
        Ok(())
    }

    /// Like [`Cli::ok`] with `-o json`; returns the document.
    pub fn json(&self, line: &str) -> Result<Value> {
        self.ok(&format!("-o json {line}"))?.json()
    }

    /// Like [`Cli::json`], but other futures continue meanwhile.
    pub async fn json_async(&self, line: &str) -> Result<Value> {
        let (cli, line) = (self.clone(), line.to_owned());
        tokio::task::spawn_blocking(move || cli.json(&line)).await?
    }

    /// Runs `holdfast LINE`, split at spaces, with `stdin`.
    ///
    /// # Errors
    /// If the command does not end.
    pub fn run_with(&self, line: &str, stdin: &[u8]) -> Result<Finished> {
        let words = line.split(' ').filter(|word| !word.is_empty());
        Running::start(self.command(words), stdin)?.finish()
    }
}
