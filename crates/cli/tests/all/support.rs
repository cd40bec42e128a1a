//! Running the binary, reading its output, and waiting without relying on the machine's speed.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use tokio::net::TcpSocket;

pub const BINARY: &str = env!("CARGO_BIN_EXE_holdfast");
/// Longer than any step of these tests takes, even on a busy machine.
pub const LIMIT: Duration = Duration::from_secs(50);

/// Returns the command `holdfast ARGUMENTS…`.
pub fn holdfast(endpoints: &str, arguments: &[&str]) -> Command {
    isolated(BINARY, endpoints, arguments)
}

/// Returns the command `holdfast LINE`.
pub fn command(endpoints: &str, line: &str) -> Command {
    holdfast(endpoints, &line.split(' ').collect::<Vec<_>>())
}

/// Runs `holdfast LINE`.
pub fn run(endpoints: &str, line: &str) -> Output {
    command(endpoints, line).output().unwrap()
}

/// Runs a shell script in `directory`, with `holdfast` on its path.
pub fn script(endpoints: &str, directory: &Path, text: &str) -> Output {
    let binaries = Path::new(BINARY).parent().unwrap().display();
    let mut shell = isolated("sh", endpoints, &["-c", text]);
    shell.env("PATH", format!("{binaries}:{}", std::env::var("PATH").unwrap()));
    shell.env("XDG_STATE_HOME", directory).current_dir(directory).output().unwrap()
}

/// Returns a command that does not depend on the settings of the user who runs the tests.
fn isolated(program: &str, endpoints: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    for name in ["CA", "CERT", "KEY", "TOKEN", "KEYSPACE", "OUTPUT", "GUARD"] {
        command.env_remove(format!("HOLDFAST_{name}"));
    }
    for name in ["XDG_CONFIG_HOME", "XDG_STATE_HOME"] {
        command.env(name, env!("CARGO_TARGET_TMPDIR"));
    }
    command.env("HOLDFAST_ENDPOINTS", endpoints).env("HOLDFAST_TIMEOUT", format!("{LIMIT:?}"));
    command.args(arguments);
    command
}

pub fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

pub fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Returns the exit code of a command, and all that it printed.
pub fn outcome(output: &Output) -> (Option<i32>, String) {
    (output.status.code(), stdout(output) + &stderr(output))
}

/// Runs a check in which a time limit must expire, with growing limits until it passes. A short
/// limit keeps the test cheap, but on a busy machine it may expire before the step to be tested.
pub fn with_growing_limit(first_ms: u64, check: impl Fn(Duration) -> Result<(), String>) {
    let mut limit = Duration::from_millis(first_ms);
    while let Err(failure) = check(limit) {
        assert!(limit * 4 < LIMIT, "with a limit of {limit:?}: {failure}");
        limit *= 4;
    }
}

/// Checks that a command exits with `code` and prints `words` once its time limit has expired.
/// `run` gets the option that sets the limit.
pub fn expires(code: i32, words: &str, run: impl Fn(&str) -> Output) {
    with_growing_limit(250, |limit| match outcome(&run(&format!("--timeout={limit:?}"))) {
        (found, text) if found == Some(code) && text.contains(words) => Ok(()),
        other => Err(format!("expected code {code} and {words:?}, got {other:?}")),
    });
}

/// Returns what `look` finds, as soon as it finds something.
pub fn eventually<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let end = Instant::now() + LIMIT;
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(Instant::now() < end, "not in time: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Whether a process has not ended.
pub fn is_alive(pid: i32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with('Z'))
}

/// Sends a signal to a process, or to several whose ids are separated by spaces.
pub fn kill(signal: &str, pids: impl std::fmt::Display) {
    let sent = Command::new("sh").arg("-c").arg(format!("kill -{signal} {pids}")).status();
    assert!(sent.unwrap().success());
}

/// Returns an address that refuses connections, and the socket that keeps others from using it.
pub fn refusing() -> (String, TcpSocket) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    (socket.local_addr().unwrap().to_string(), socket)
}
