//! Tests of `holdfast lock`: the fate of the command and of all processes that it starts.

use std::fs;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Instant;

use crate::mock::Mock;
use crate::support::{eventually, is_alive, kill, with_growing_limit};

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

/// Starts a command under a lock: two processes, one of which has left its session and its parent.
/// Fails if the lock is lost before they run.
fn two_under_a_lock(mock: &Mock, dir: &Path, ttl: &str) -> Result<(Child, Vec<i32>), String> {
    let script = "(setsid sh -c 'echo $$ >>pids; exec sleep 300' &) ; echo $$ >>pids; sleep 300; :";
    let line = ["lock", "x", "--ttl", ttl, "--", "sh", "-c", script];
    let mut command = mock.holdfast(&line);
    let mut child = command.current_dir(dir).stderr(Stdio::null()).spawn().unwrap();
    let pids = eventually("the command has begun", || {
        if let Some(status) = child.try_wait().unwrap() {
            return Some(Err(status.to_string()));
        }
        let text = fs::read_to_string(dir.join("pids")).ok()?;
        let pids: Vec<i32> = text.lines().filter_map(|line| line.parse().ok()).collect();
        (pids.len() == 2).then_some(Ok(pids))
    });
    pids.map(|pids| (child, pids))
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
        let before = mock.state().releases;
        let (mut child, pids) = two_under_a_lock(&mock, dir.path(), "60s").unwrap();
        kill(signal, child.id());
        let status = child.wait().unwrap();
        assert_eq!(status.code(), Some(128 + number), "{signal}");
        assert!(!pids.iter().any(|pid| is_alive(*pid)), "something outlived {signal}");
        assert_eq!(mock.state().releases, before + 1, "{signal}");
    }
}

#[test]
fn a_killed_wrapper_takes_everything_with_it() {
    let mock = Mock::start();
    let dir = tempfile::tempdir().unwrap();
    let (mut child, pids) = two_under_a_lock(&mock, dir.path(), "60s").unwrap();
    child.kill().unwrap();
    child.wait().unwrap();
    all_end(&pids);
}

#[test]
fn a_killed_keeper_takes_everything_with_it() {
    let mock = Mock::start();
    let dir = tempfile::tempdir().unwrap();
    let (mut child, pids) = two_under_a_lock(&mock, dir.path(), "60s").unwrap();
    let keeper = child_of(child.id());
    kill("KILL", keeper);
    assert_eq!(child.wait().unwrap().code(), Some(137));
    assert!(!pids.iter().any(|pid| is_alive(*pid)), "something outlived the lock");
}

#[test]
fn killing_everything_with_a_word_of_the_command_leaves_the_keeper_to_end_the_rest() {
    let mock = Mock::start();
    let dir = tempfile::tempdir().unwrap();
    let (mut child, pids) = two_under_a_lock(&mock, dir.path(), "60s").unwrap();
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
    with_growing_limit(1_000, |ttl| {
        let dir = tempfile::tempdir().unwrap();
        let (mut child, pids) = two_under_a_lock(&mock, dir.path(), &format!("{ttl:?}"))?;
        kill("STOP", child.id());
        all_end(&pids);
        kill("CONT", child.id());
        assert!(!child.wait().unwrap().success());
        Ok(())
    });
}

#[test]
fn a_wrapper_that_is_stopped_while_its_lock_runs_out_does_not_prolong_the_command() {
    let mock = Mock::start();
    mock.state().refuses_renewals = true;
    with_growing_limit(2_000, |ttl| {
        let dir = tempfile::tempdir().unwrap();
        let (mut child, pids) = two_under_a_lock(&mock, dir.path(), &format!("{ttl:?}"))?;
        let began = Instant::now();
        std::thread::sleep(ttl * 3 / 4);
        kill("STOP", child.id());
        all_end(&pids);
        let took = began.elapsed();
        kill("CONT", child.id());
        assert!(!child.wait().unwrap().success());
        // A keeper that only measured the silence would trust the lock for 1.4 times its TTL.
        if took < ttl * 5 / 4 { Ok(()) } else { Err(format!("the command ran for {took:?}")) }
    });
}

#[test]
fn a_wait_for_others_may_take_longer_than_a_call() {
    let mock = Mock::start();
    for (line, code) in
        [("lock x -- true", 0), ("cluster drain 2 --wait", 0), ("cluster drain 2", 2), ("get k", 2)]
    {
        let line = format!("--timeout 2m {line}");
        let output = mock.run(&line);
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
