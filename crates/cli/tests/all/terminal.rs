//! Output for people who follow a command on a terminal.
#![allow(clippy::disallowed_types)] // a terminal is a file

use std::fs::File;
use std::io::Read;
use std::os::fd::OwnedFd;

use rustix::fs::{Mode, OFlags};
use rustix::pty::{OpenptFlags, openpt, ptsname, unlockpt};

use crate::mock::Mock;
use crate::support::stdout;

/// Returns both ends of a new terminal: that of its reader, and that of a program.
fn terminal() -> [OwnedFd; 2] {
    let reader = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    unlockpt(&reader).unwrap();
    let name = ptsname(&reader, Vec::new()).unwrap();
    let program = rustix::fs::open(name, OFlags::RDWR | OFlags::NOCTTY, Mode::empty()).unwrap();
    [reader, program]
}

#[test]
fn a_long_removal_reports_its_progress_on_a_terminal_also_without_colours() {
    let mock = Mock::start();
    for no_color in ["", "1"] {
        let [reader, program] = terminal();
        let mut command = mock.holdfast(&["del", "--prefix", "a"]);
        let ended = command.env("NO_COLOR", no_color).stderr(program).output().unwrap();
        // It holds the program's end, and the reader waits for more until that is closed.
        drop(command);
        let mut shown = Vec::new();
        // The end of a terminal is an error.
        let _ = File::from(reader).read_to_end(&mut shown);
        let shown = String::from_utf8(shown).unwrap();
        assert!(ended.status.success(), "{shown}");
        assert_eq!(shown.matches("100000 keys deleted …").count(), 1, "{shown}");
        assert_eq!(stdout(&ended), "deleted 200000\n");
    }
}

#[test]
fn stored_control_characters_reach_a_pipe_but_not_a_terminal() {
    let mock = Mock::start();
    let active = ['\u{9b}', '\u{7f}', '\u{202e}'];
    for arguments in [
        &["get", "active"][..],
        &["-o", "json", "get", "active"],
        &["scan", "active"],
        &["-o", "json", "scan", "active"],
        &["dump", "active"],
        &["dump", "active", "--format", "tsv"],
    ] {
        let [reader, program] = terminal();
        assert!(mock.holdfast(arguments).stdout(program).status().unwrap().success());
        let mut shown = Vec::new();
        let _ = File::from(reader).read_to_end(&mut shown);
        let shown = String::from_utf8(shown).unwrap();
        assert!(shown.contains("2J") && !shown.contains(active), "{arguments:?}: {shown:?}");
    }
    let piped = mock.run("dump active --format tsv");
    assert_eq!(piped.stdout, "active\t\u{9b}2J\u{7f}\u{202e}\n".as_bytes());
}
