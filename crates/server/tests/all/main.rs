//! The process itself, and an environment that is worse than usual.
#![allow(clippy::unwrap_used, clippy::disallowed_methods, clippy::disallowed_types)]

mod settings;

use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::ffi::OsStrExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

/// Attempts to reach a node that is starting, 50 ms apart.
const ATTEMPTS: usize = 1_200;

fn holdfastd(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfastd"));
    command.args(arguments).env_remove("NOTIFY_SOCKET").stdout(Stdio::null()).stderr(Stdio::null());
    command
}

/// Opens a file on which every write fails with ENOSPC.
fn full() -> File {
    File::options().write(true).open("/dev/full").unwrap()
}

fn is_ready(address: &str) -> bool {
    let Ok(mut stream) = TcpStream::connect(address) else { return false };
    let mut answer = String::new();
    let asked = stream.write_all(b"GET /readyz HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n");
    asked.is_ok() && stream.read_to_string(&mut answer).is_ok() && answer.contains(" 200 ")
}

/// Waits until the node at `address` is ready, and stops it.
fn stopped(mut child: Child, address: &str) -> Option<i32> {
    for _ in 0..ATTEMPTS {
        if is_ready(address) || child.try_wait().unwrap().is_some() {
            break;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    if child.try_wait().unwrap().is_none() {
        kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    }
    child.wait().unwrap().code()
}

#[test]
fn a_node_whose_log_cannot_be_written_serves_and_stops_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let host = format!("127.47.{}.1", std::process::id() % 250 + 1);
    let http = format!("{host}:17421");
    let sets = [("client", 17401), ("peer", 17411), ("http", 17421)];
    let sets = sets.map(|(key, port)| format!("--set=listen.{key}={host}:{port}"));
    let data = format!("--data-dir={}", dir.path().join("data").display());
    let mut command = holdfastd(&["--single", "--set=log.level=debug", &data]);
    let child = command.args(&sets).stderr(full()).spawn().unwrap();
    assert_eq!(stopped(child, &http), Some(0));
}

#[test]
fn answers_that_cannot_be_written_end_in_a_code() {
    let code = |command: &mut Command| command.status().unwrap().code();
    assert_eq!(code(holdfastd(&["--set", "no.such=key"]).stderr(full())), Some(2));
    assert_eq!(code(holdfastd(&["--print-config"]).stdout(full()).stderr(full())), Some(1));
    assert_eq!(code(&mut holdfastd(&["--print-config"])), Some(0));
}

#[test]
fn a_variable_of_another_program_need_not_be_text() {
    let mut command = holdfastd(&["--check-config"]);
    let command = command.env("X", OsStr::from_bytes(b"\xff"));
    assert_eq!(command.status().unwrap().code(), Some(0));
    let command = command.env("HOLDFAST_NODE__ZONE", OsStr::from_bytes(b"\xff"));
    assert_eq!(command.status().unwrap().code(), Some(2));
}
