//! Finds and signals the descendants of a process through `/proc`, so that `holdfast lock` can stop
//! everything that its command has started.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use holdfast_local::{fields_of, has_living_thread};
use rustix::process::{Pid, Signal, kill_process};

/// The directory in which the kernel lists all processes.
const PROCESSES: &str = "/proc";
/// Pause between two checks of processes that are being killed.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A process that has not exited.
#[derive(Clone, Copy, Debug)]
pub struct Process {
    pid: i32,
    parent: i32,
    group: i32,
    /// Clock ticks since boot.
    start: u64,
}

impl Process {
    /// Reads the process from its directory in `/proc`. Returns `None` if all its threads have
    /// exited.
    fn of(directory: &Path) -> Option<Self> {
        let pid = directory.file_name()?.to_str()?.parse().ok()?;
        let fields = fields_of(directory)?;
        let number = |index: usize| fields.get(index)?.parse::<i32>().ok();
        // The state is that of the first thread.
        let state = fields.first()?;
        if (state == "Z" || state == "X") && !has_living_thread(directory) {
            return None;
        }
        let start = fields.get(19)?.parse().ok()?;
        Some(Self { pid, parent: number(1)?, group: number(2)?, start })
    }
}

/// Returns the process group of `pid`, which is 0 if it belongs to an outer PID namespace.
pub fn group_of(pid: i32) -> Option<i32> {
    Process::of(&Path::new(PROCESSES).join(pid.to_string())).map(|member| member.group)
}

/// Returns the children of `root`, their children, and so on.
pub fn below(root: Pid) -> Vec<Process> {
    below_in(Path::new(PROCESSES), root.as_raw_nonzero().get())
}

fn below_in(processes: &Path, root: i32) -> Vec<Process> {
    let Ok(entries) = fs::read_dir(processes) else { return Vec::new() };
    let mut others: Vec<Process> =
        entries.flatten().filter_map(|entry| Process::of(&entry.path())).collect();
    let mut family: Vec<Process> = Vec::new();
    let mut parents = vec![root];
    while !parents.is_empty() {
        let (children, rest): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|member| parents.contains(&member.parent));
        parents = children.iter().map(|child| child.pid).collect();
        family.extend(children);
        others = rest;
    }
    family
}

/// Returns the process group of the oldest running child of `parent`, without processes that do
/// not descend from `parent`.
pub fn first_group(parent: Pid) -> Vec<Process> {
    let mut family = below(parent);
    let is_child = |member: &&Process| member.parent == parent.as_raw_nonzero().get();
    let first = family.iter().filter(is_child).min_by_key(|member| member.start);
    let group = first.map(|first| first.group);
    family.retain(|member| Some(member.group) == group);
    family
}

/// Sends `signal` to each of `members`.
pub fn send(members: &[Process], signal: Signal) {
    for pid in members.iter().filter_map(|member| Pid::from_raw(member.pid)) {
        // The process may have ended meanwhile.
        let _ = kill_process(pid, signal);
    }
}

/// Kills all descendants of `root`; returns `false` if one is still running after `limit`.
pub fn kill_all(root: Pid, limit: Duration) -> bool {
    let end = Instant::now() + limit;
    loop {
        // Repeated, because a process may have started a child since the last check.
        let members = below(root);
        if members.is_empty() {
            return true;
        }
        if Instant::now() >= end {
            return false;
        }
        send(&members, Signal::KILL);
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes what the kernel shows of a thread. `directory` is that of its process or its own.
    fn show(directory: &Path, state: char, parent: i32) {
        fs::create_dir_all(directory).unwrap();
        let between = "0 ".repeat(16);
        let stat = format!("7 (a program) {state} {parent} 1 {between}100 0\n");
        fs::write(directory.join("stat"), stat).unwrap();
    }

    #[test]
    fn a_process_lives_as_long_as_one_of_its_threads_whichever_that_is() {
        let processes = tempfile::tempdir().unwrap();
        // The first thread of 11 has ended, as all of 12; 13 was started by another one of 11.
        for (pid, state, other, parent) in
            [(11, 'Z', 'S', 10), (12, 'Z', 'Z', 10), (13, 'S', 'S', 11), (14, 'S', 'S', 9)]
        {
            let directory = processes.path().join(pid.to_string());
            show(&directory, state, parent);
            show(&directory.join(format!("task/{pid}")), state, parent);
            show(&directory.join("task/90"), other, parent);
        }
        let family = below_in(processes.path(), 10);
        assert_eq!(family.iter().map(|member| member.pid).collect::<Vec<_>>(), [11, 13]);
    }
}
