//! Tests of `holdfast lock`: the fate of the command and of all processes that it starts.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::mock::Mock;

/// Longer than any step of these tests takes.
const LIMIT: Duration = Duration::from_secs(20);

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

/// Returns the process ids that a script has written to `file`, once there are `count`.
fn pids(file: &Path, count: usize) -> Vec<i32> {
    eventually("the command has begun", || {
        let text = fs::read_to_string(file).ok()?;
        let pids: Vec<i32> = text.lines().filter_map(|line| line.parse().ok()).collect();
        (pids.len() == count).then_some(pids)
    })
}

fn all_end(pids: &[i32]) {
    eventually("everything has ended", || pids.iter().all(|pid| !is_alive(*pid)).then_some(()));
}

/// Returns the only child process of `pid`.
fn child_of(pid: u32) -> u32 {
    let parent = format!("PPid:\t{pid}");
    let is_child = |process: &fs::DirEntry| {
        let status = fs::read_to_string(process.path().join("status")).unwrap_or_default();
        status.lines().any(|line| line == parent)
    };
    let child = fs::read_dir("/proc").unwrap().flatten().find(is_child).unwrap();
    child.file_name().to_str().unwrap().parse().unwrap()
}

/// Whether this process was started with `signal` ignored, as a background job may be; its
/// children then ignore it as well.
fn is_ignored(signal: i32) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:\t")).unwrap();
    u64::from_str_radix(mask, 16).unwrap() & (1 << (signal - 1)) != 0
}

/// Sends a signal to a process, or to several whose ids are separated by spaces.
pub fn kill(signal: &str, pids: impl std::fmt::Display) {
    let sent = Command::new("sh").arg("-c").arg(format!("kill -{signal} {pids}")).status();
    assert!(sent.unwrap().success());
}

/// Starts a command under a lock: two processes, one of which has left its session and its parent.
fn two_under_a_lock(mock: &Mock, dir: &Path, ttl: &str) -> (Child, Vec<i32>) {
    let script = "(setsid sh -c 'echo $$ >>pids; exec sleep 60' &) ; echo $$ >>pids; sleep 60; :";
    let line = ["lock", "x", "--ttl", ttl, "--", "sh", "-c", script];
    let mut command = mock.holdfast(&line);
    let child = command.current_dir(dir).stderr(Stdio::null()).spawn().unwrap();
    let pids = pids(&dir.join("pids"), 2);
    (child, pids)
}

#[test]
fn every_signal_reaches_the_command_and_nothing_outlives_the_lock() {
    let mock = Mock::start();
    for (number, signal) in [
        (1, "HUP"),
        (2, "INT"),
        (3, "QUIT"),
        (10, "USR1"),
        (12, "USR2"),
        (14, "ALRM"),
        (15, "TERM"),
    ] {
        if is_ignored(number) {
            continue;
        }
        let dir = tempfile::tempdir().unwrap();
        let before = mock.releases();
        let (mut child, pids) = two_under_a_lock(&mock, dir.path(), "10s");
        kill(signal, child.id());
        let status = child.wait().unwrap();
        assert_eq!(status.code(), Some(128 + number), "{signal}");
        assert!(!pids.iter().any(|pid| is_alive(*pid)), "something outlived {signal}");
        assert_eq!(mock.releases(), before + 1, "{signal}");
    }
}

#[test]
fn a_killed_wrapper_takes_everything_with_it() {
    let mock = Mock::start();
    let dir = tempfile::tempdir().unwrap();
    let (mut child, pids) = two_under_a_lock(&mock, dir.path(), "60s");
    child.kill().unwrap();
    child.wait().unwrap();
    all_end(&pids);
}

#[test]
fn a_killed_keeper_takes_everything_with_it() {
    let mock = Mock::start();
    let dir = tempfile::tempdir().unwrap();
    let (mut child, pids) = two_under_a_lock(&mock, dir.path(), "60s");
    let keeper = child_of(child.id());
    kill("KILL", keeper);
    assert_eq!(child.wait().unwrap().code(), Some(137));
    assert!(!pids.iter().any(|pid| is_alive(*pid)), "something outlived the lock");
}

#[test]
fn killing_everything_with_a_word_of_the_command_leaves_the_keeper_to_end_the_rest() {
    let mock = Mock::start();
    let dir = tempfile::tempdir().unwrap();
    let (mut child, pids) = two_under_a_lock(&mock, dir.path(), "60s");
    let both = [child.id(), child_of(child.id())];
    let all = both.into_iter().chain(pids.iter().map(|pid| pid.unsigned_abs()));
    // As `pkill -f setsid` does.
    let has_word = |pid: &u32| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap();
        String::from_utf8_lossy(&line).contains("setsid")
    };
    let named: Vec<String> = all.filter(has_word).map(|pid| pid.to_string()).collect();
    assert_eq!(named.len(), 2, "`holdfast lock` and the command: {named:?}");
    // The keeper may have ended the command before its signal is sent.
    kill("KILL", format_args!("{} || true", named.join(" ")));
    child.wait().unwrap();
    all_end(&pids);
}

#[test]
fn a_wrapper_that_is_stopped_for_longer_than_its_ttl_has_no_command_any_more() {
    let mock = Mock::start();
    let dir = tempfile::tempdir().unwrap();
    let (mut child, pids) = two_under_a_lock(&mock, dir.path(), "1s");
    kill("STOP", child.id());
    all_end(&pids);
    kill("CONT", child.id());
    assert!(!child.wait().unwrap().success());
}

#[test]
fn a_wrapper_that_is_stopped_while_its_lock_runs_out_does_not_prolong_the_command() {
    let mock = Mock::start();
    mock.refuse_renewals();
    let dir = tempfile::tempdir().unwrap();
    let (mut child, pids) = two_under_a_lock(&mock, dir.path(), "6s");
    let began = Instant::now();
    std::thread::sleep(Duration::from_millis(4_500));
    kill("STOP", child.id());
    all_end(&pids);
    // A keeper that only measured the silence from here on would trust the lock until 8.5 s.
    assert!(began.elapsed() < Duration::from_millis(7_500), "{:?}", began.elapsed());
    kill("CONT", child.id());
    assert!(!child.wait().unwrap().success());
}

#[test]
fn a_wait_for_others_may_take_longer_than_a_call() {
    let mock = Mock::start();
    for (line, code) in
        [("lock x -- true", 0), ("cluster drain 2 --wait", 0), ("cluster drain 2", 2), ("get k", 2)]
    {
        let line = format!("--timeout 2m {line}");
        let output = mock.holdfast(&line.split(' ').collect::<Vec<_>>()).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
    }
}

#[test]
fn the_exit_code_is_what_a_shell_says() {
    let mock = Mock::start();
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("text"), "no program").unwrap();
    for (command, code) in [
        (["sh", "-c", "exit 0"], 0),
        (["sh", "-c", "exit 7"], 7),
        (["sh", "-c", "kill -KILL $$"], 137),
        (["no-such-program", "", ""], 127),
        (["./text", "", ""], 126),
    ] {
        let mut line = vec!["lock", "x", "--"];
        line.extend(command);
        let ended = mock.holdfast(&line).current_dir(dir.path()).output().unwrap();
        assert_eq!(ended.status.code(), Some(code), "{command:?}: {ended:?}");
    }
}

#[test]
fn a_command_reads_and_writes_as_if_there_were_no_lock() {
    let mock = Mock::start();
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("in"), "text").unwrap();
    let script = "cat; printf ' %s' $HOLDFAST_FENCING_TOKEN";
    let mut command = mock.holdfast(&["lock", "x", "--", "sh", "-c", script]);
    command.stdin(fs::OpenOptions::new().read(true).open(dir.path().join("in")).unwrap());
    assert_eq!(command.output().unwrap().stdout, b"text 9");
}
