//! Runs `holdfast` and other programs as a user would.

use std::ffi::OsStr;
use std::io::{Read, Write};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use crate::binaries::{binary, scratch};
use crate::guardian;

/// Longest run time of a command in a test.
const LIMIT: Duration = Duration::from_secs(120);

/// The command line client, configured for one cluster.
#[derive(Clone, Debug)]
pub struct Cli {
    endpoints: String,
    /// The token or API key that commands present.
    token: Option<String>,
    /// The binary, if it is not the one that was built with this test.
    program: Option<PathBuf>,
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

/// A running program.
#[derive(Debug)]
pub struct Running {
    child: Child,
    stdout: Option<JoinHandle<Vec<u8>>>,
    stderr: Option<JoinHandle<Vec<u8>>>,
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
        let stdout = child.stdout.take().map(collect);
        let stderr = child.stderr.take().map(collect);
        Ok(Self { child, stdout, stderr })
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
    /// If the program still runs after two minutes; it is killed then.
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
            std::thread::sleep(Duration::from_millis(2));
        };
        let take = |reader: Option<JoinHandle<Vec<u8>>>| {
            reader.and_then(|reader| reader.join().ok()).unwrap_or_default()
        };
        Ok(Finished {
            code: status.code().unwrap_or(-1),
            stdout: take(self.stdout.take()),
            stderr: String::from_utf8_lossy(&take(self.stderr.take())).into_owned(),
        })
    }
}

/// Whether a variable of the test's environment would configure Holdfast, and must be hidden.
/// Seeded defects are passed on, so that `make defects` reaches the binaries.
pub(crate) fn is_option(name: &OsStr) -> bool {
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

fn collect(mut pipe: impl Read + Send + 'static) -> JoinHandle<Vec<u8>> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        // If the pipe breaks, the output so far is kept.
        let _ = pipe.read_to_end(&mut bytes);
        bytes
    })
}

impl Cli {
    /// Returns a client for the nodes at `endpoints`.
    pub fn new(endpoints: &[String]) -> Self {
        Self { endpoints: endpoints.join(","), token: None, program: None }
    }

    /// Returns a client for the same nodes that presents a token or an API key.
    #[must_use]
    pub fn with_token(&self, token: &str) -> Self {
        Self { token: Some(token.to_owned()), ..self.clone() }
    }

    /// Returns a client for the same nodes that runs `program`, another version of `holdfast`.
    #[must_use]
    pub fn with_program(&self, program: impl Into<PathBuf>) -> Self {
        Self { program: Some(program.into()), ..self.clone() }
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
        let mut command = Command::new(self.program.clone().unwrap_or_else(|| binary("holdfast")));
        command.env("HOLDFAST_ENDPOINTS", &self.endpoints);
        command.envs(self.token.iter().map(|token| ("HOLDFAST_TOKEN", token)));
        // `load` stores its progress here, so that nothing outside `target/` is written.
        command.env("XDG_STATE_HOME", scratch().join("state"));
        // No test depends on the profile of the user who runs it.
        command.env("XDG_CONFIG_HOME", scratch().join("config"));
        for argument in arguments {
            command.arg(argument.as_ref());
        }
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
        self.start(line.split(' ').filter(|word| !word.is_empty()))?.finish()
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
