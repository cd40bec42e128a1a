//! Tests of `holdfast local` and its folders.

use std::fs;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use crate::mock::Mock;
use crate::support::{
    BINARY, command, eventually, holdfast, is_alive, kill, outcome, script, stdout,
};

fn local(dir: &Path, arguments: &[&str]) -> Output {
    let mut command = holdfast("", &["local"]);
    command.args(arguments).arg("--dir").arg(dir).output().unwrap()
}

fn refused(output: &Output, words: &str) {
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert!(text.contains(words), "{words:?} is not in {text}");
}

/// Creates the files of a stopped node, as `local start` does.
fn node(dir: &Path, i: u16, client: &str) {
    let folder = dir.join(format!("n{i}"));
    fs::create_dir_all(folder.join("data/ranges")).unwrap();
    fs::write(folder.join("log"), "a line\n").unwrap();
    let listen = format!("[listen]\nclient = {client:?}\npeer = \"a:1\"\nhttp = \"a:2\"\n");
    let found = "# Commands beside the folder .cluster find it there without endpoints.\n";
    fs::write(folder.join("holdfast.toml"), found.to_owned() + &listen).unwrap();
}

#[test]
fn wipe_deletes_no_folder_that_is_not_a_local_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let thesis = dir.path().join("thesis.txt");
    fs::write(&thesis, "ten years").unwrap();
    fs::create_dir(dir.path().join("n1")).unwrap();
    refused(&local(dir.path(), &["wipe"]), "nothing was deleted");
    assert!(thesis.exists() && dir.path().join("n1").exists());
    assert!(local(&dir.path().join("missing"), &["wipe"]).status.success());
}

#[test]
fn wipe_deletes_the_nodes_and_leaves_what_is_not_theirs() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("cluster");
    for i in 1..=2 {
        node(&root, i, "127.0.0.1:1");
    }
    refused(&local(&root, &["wipe", "2"]), "all nodes");
    fs::write(root.join("n2/notes"), "mine").unwrap();
    assert!(local(&root, &["wipe"]).status.success());
    assert_eq!(fs::read_to_string(root.join("n2/notes")).unwrap(), "mine");
    assert!(!root.join("n1").exists() && !root.join("n2/data").exists());
    fs::remove_dir_all(&root).unwrap();
    node(&root, 1, "127.0.0.1:1");
    assert!(local(&root, &["wipe"]).status.success());
    assert!(!root.exists());
}

#[test]
fn start_refuses_what_would_not_be_the_cluster_that_was_asked_for() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("n2")).unwrap();
    fs::write(dir.path().join("n2/thesis.txt"), "ten years").unwrap();
    refused(&local(dir.path(), &["start"]), "not a node directory");
    assert!(!dir.path().join("n1").exists());
    let dir = tempfile::tempdir().unwrap();
    node(dir.path(), 1, "127.0.0.1:7601");
    node(dir.path(), 2, "127.0.0.1:7602");
    refused(&local(dir.path(), &["start", "--nodes", "1"]), "already has 2 nodes");
    refused(&local(dir.path(), &["start", "--port-base", "7400"]), "127.0.0.1:7601");
    assert!(!dir.path().join("n3").exists());
}

#[test]
fn status_is_that_of_the_cluster_in_the_folder() {
    let dir = tempfile::tempdir().unwrap();
    refused(&local(dir.path(), &["status"]), "no local cluster");
    let mock = Mock::start();
    node(dir.path(), 1, &mock.address);
    let status = local(dir.path(), &["status"]);
    let text = String::from_utf8_lossy(&status.stdout).into_owned();
    assert!(text.contains("serving") && text.contains(&mock.address), "{status:?}");
}

#[test]
fn a_damaged_file_blocks_only_the_commands_that_start_or_delete_nodes() {
    for (file, damaged, code) in [("n1/settings", &b"\xff"[..], 0), ("n1/pid", &b"4711"[..], 3)] {
        let (dir, mock) = (tempfile::tempdir().unwrap(), Mock::start());
        let dir = dir.path();
        node(dir, 1, &mock.address);
        assert!(local(dir, &["status"]).status.success());
        fs::write(dir.join(file), damaged).unwrap();
        let warned = |arguments: &[&str], code: i32| {
            let output = local(dir, arguments);
            assert_eq!(output.status.code(), Some(code), "{arguments:?}: {output:?}");
            assert!(String::from_utf8_lossy(&output.stderr).contains(file), "{output:?}");
            stdout(&output)
        };
        assert_eq!(warned(&["status"], code).contains("unknown"), code != 0);
        assert_eq!(warned(&["logs", "1"], 0), "a line\n");
        node(dir, 2, &mock.address);
        for verb in ["start", "restart", "wipe"] {
            refused(&local(dir, &[verb]), file);
        }
        for (arguments, code) in [(&["kill", "2"][..], 0), (&["stop", "2"], 0), (&["stop"], code)] {
            let mut process = Command::new("sleep").arg("60").spawn().unwrap();
            let record = format!("{} {}\n", process.id(), start_time(process.id()));
            fs::write(dir.join("n2/pid"), record).unwrap();
            warned(arguments, code);
            assert!(!process.wait().unwrap().success(), "{arguments:?}");
        }
        assert_eq!(fs::read(dir.join(file)).unwrap(), damaged);
    }
}

#[test]
fn commands_use_the_cluster_of_their_folder_unless_they_name_another_one() {
    let dir = tempfile::tempdir().unwrap();
    let (here, other) = (Mock::start(), Mock::start());
    node(&dir.path().join(".cluster"), 1, &here.address);
    let mut command = other.holdfast(&["cluster", "nodes"]);
    let mut nodes = || {
        let output = command.current_dir(dir.path()).output().unwrap();
        command.env_remove("HOLDFAST_ENDPOINTS");
        stdout(&output)
    };
    let (named, found) = (nodes(), nodes());
    assert!(named.contains(&other.address), "{named}");
    assert!(found.contains(&here.address), "{found}");
}

#[test]
fn programs_get_text_unless_they_ask_for_json_in_the_command_itself() {
    let dir = tempfile::tempdir().unwrap();
    let mock = Mock::start();
    node(dir.path(), 1, &mock.address);
    for (line, is_answered) in [("status", true), ("logs 7", false), ("conjure", false)] {
        for form in ["", "-o json "] {
            let line = format!("local {form}{line}");
            let mut command = command("", &line);
            command.arg("--dir").arg(dir.path()).env("HOLDFAST_OUTPUT", "json");
            let output = command.output().unwrap();
            let told = if is_answered { &output.stdout } else { &output.stderr };
            assert!(!told.is_empty(), "{line}: {output:?}");
            let is_json = serde_json::from_slice::<serde_json::Value>(told).is_ok();
            assert_eq!(is_json, !form.is_empty(), "{line}: {output:?}");
        }
    }
}

#[test]
fn start_waits_until_no_node_is_joining() {
    let dir = tempfile::tempdir().unwrap();
    let mock = Mock::start();
    node(dir.path(), 1, &mock.address);
    // The mock node runs in this process.
    let pid = std::process::id();
    fs::write(dir.path().join("n1/pid"), format!("{pid} {}\n", start_time(pid))).unwrap();
    mock.state().joining = 2;
    let started = local(dir.path(), &["start"]);
    assert!(started.status.success(), "{started:?}");
    assert_eq!(mock.state().joining, 0);
}

/// Returns the start time of a process as the system counts it.
fn start_time(pid: u32) -> String {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    stat.rsplit_once(") ").unwrap().1.split(' ').nth(19).unwrap().to_owned()
}

/// Puts `holdfast` alone into `dir`.
fn install(dir: &Path) {
    fs::create_dir_all(dir).unwrap();
    assert!(script("", dir, &format!("ln {BINARY:?} . || cp {BINARY:?} .")).status.success());
}

#[test]
fn start_without_the_server_prints_the_command_that_provides_it_and_writes_nothing() {
    let git = "git+file:///src?tag=v1#abc";
    for (directory, file, source, remedy) in [
        ("debug", ".cargo-lock", "", "`cargo build -p holdfast-cli -p holdfast-server`"),
        ("release", ".cargo-lock", "", "`cargo build --release -p"),
        ("dist", ".cargo-lock", "", "`cargo build --profile dist -p"),
        ("bin", "../.crates.toml", git, "--git file:///src --rev abc holdfast-server`"),
        ("bin", "../.crates.toml", "path+file:///a%20b/cli", "--path \"/a b/server\"`"),
        ("bin", "other", "", "copy `holdfastd` of the same release"),
    ] {
        let root = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let dir = root.path().join(directory);
        install(&dir);
        fs::write(dir.join(file), format!("[v1]\n\"holdfast-cli 1.0.0 ({source})\" = []")).unwrap();
        let line = "./holdfast local start --address 127.42.0.1 --port-base 17800";
        let (code, text) = outcome(&script("", &dir, line));
        assert!(code == Some(3) && text.contains(remedy), "{text}");
        assert!(!dir.join(".cluster/n1").exists());
    }
}

#[test]
fn an_interrupted_measurement_leaves_none_of_its_nodes_running() {
    let dir = tempfile::tempdir().unwrap();
    // The program starts the `holdfastd` beside it.
    install(dir.path());
    let server = r"printf '#!/bin/sh\nexec sleep 300\n' >holdfastd && chmod +x holdfastd";
    assert!(script("", dir.path(), server).status.success());
    let mut bench = Command::new(dir.path().join("holdfast"));
    bench.args(["bench", "restart"]).current_dir(dir.path()).stderr(Stdio::null());
    let mut bench = bench.spawn().unwrap();
    let folder = dir.path().join("target/bench-cluster");
    let pid = |i: u16| -> Option<i32> {
        let text = fs::read_to_string(folder.join(format!("n{i}/pid"))).ok()?;
        text.split(' ').next()?.parse().ok()
    };
    let pids: Vec<i32> = eventually("the nodes run", || (1..=3).map(pid).collect());
    kill("TERM", bench.id());
    assert_eq!(bench.wait().unwrap().code(), Some(143));
    assert!(!pids.iter().any(|pid| is_alive(*pid)), "{pids:?}");
    assert!(!folder.exists());
}

/// Returns the command `make VERB`.
fn make(verb: &str) -> Command {
    let mut make = Command::new("make");
    make.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")).arg(verb);
    // This test may itself be run by make.
    for name in ["MAKEFLAGS", "MAKELEVEL", "MFLAGS", "NODES"] {
        make.env_remove(name);
    }
    make
}

#[test]
fn make_cluster_starts_the_program_from_the_folder_that_cargo_builds_into() {
    // The second one stands for `build.target-dir` in a configuration.
    let names = ["CARGO_TARGET_DIR", "CARGO_BUILD_TARGET_DIR"];
    let make = || {
        let mut make = make("cluster");
        for name in names {
            make.env_remove(name);
        }
        make.arg("-n");
        make
    };
    let [mut first, mut second, mut third] = [make(), make(), make()];
    for planned in [
        first.env(names[0], "/else where"),
        second.env(names[1], "/else where"),
        third.arg("CARGO_TARGET_DIR=/else where"),
    ] {
        let text = String::from_utf8(planned.output().unwrap().stdout).unwrap();
        let start = "\"/else where/release/holdfast\" local start";
        assert!(text.contains(start), "{planned:?}: {text}");
    }
}

#[test]
fn make_cluster_says_that_the_first_build_takes_long_and_shows_its_progress() {
    let dir = tempfile::tempdir().unwrap();
    let (cargo, programs) = (dir.path().join("cargo"), dir.path().join("programs"));
    // Reports its progress like cargo, and makes programs that print their arguments and format.
    let script = r#"echo "Compiling by $*" >&2
        mkdir "${0%/*}/programs" && cd "${0%/*}/programs" || exit 1
        printf '#!/bin/sh\necho "$*$HOLDFAST_OUTPUT"\n' | tee holdfast >holdfastd
        chmod +x holdfast holdfastd"#;
    fs::write(&cargo, script).unwrap();
    let mut make = make("cluster");
    make.arg(format!("CARGO=sh {}", cargo.display()));
    make.arg(format!("BIN={}", programs.display()));
    // Neither is meant for this command.
    make.env("TLS", "1").env("HOLDFAST_OUTPUT", "json");
    let made = make.output().unwrap();
    assert!(made.status.success(), "{made:?}");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert_eq!(text(&made.stdout), "The first build takes several minutes.\nlocal start\n");
    let progress = text(&made.stderr);
    assert!(progress.contains("Compiling by build") && !progress.contains("-q"), "{progress}");
    let planned = make.args(["-n", "TLS=1"]).output().unwrap();
    assert!(text(&planned.stdout).contains("--tls"), "{planned:?}");
}

#[test]
fn without_the_program_nodes_that_run_are_named_before_anything_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    node(dir.path(), 1, "127.0.0.1:1");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../tools/local/src/running.sh");
    let ask = || Command::new("sh").arg(script).arg(dir.path()).output().unwrap();
    assert!(ask().status.success());
    let mut process = Command::new("sleep").arg("60").spawn().unwrap();
    let pid = process.id();
    fs::write(dir.path().join("n1/pid"), format!("{pid} {}\n", start_time(pid))).unwrap();
    refused(&ask(), &format!("`kill {pid}`"));
    process.kill().unwrap();
    process.wait().unwrap();
    assert!(ask().status.success());
}

#[test]
fn without_the_program_its_verbs_name_the_remedy_and_a_wipe_leaves_what_is_not_of_the_nodes() {
    let without = |verb: &str| {
        let mut make = make(verb);
        make.arg("BIN=/nowhere");
        make
    };
    for verb in ["status", "pids", "logs"] {
        refused(&without(verb).output().unwrap(), "`make cluster`");
    }
    refused(&without("kill").arg("NODE=1").output().unwrap(), "`make cluster`");
    let script = "crates/tools/local/src/delete.sh";
    let planned = without("wipe").arg("-n").output().unwrap().stdout;
    assert!(String::from_utf8(planned).unwrap().contains(&format!("sh {script} .cluster")));
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("a cluster");
    (1..=2).for_each(|i| node(&root, i, "127.0.0.1:1"));
    let certificates = root.join("certs");
    fs::create_dir_all(certificates.join("node1")).unwrap();
    // A copy of a node is not one.
    let copy = root.join("n1-copy/holdfast.toml");
    fs::create_dir(root.join("n1-copy")).unwrap();
    fs::write(&copy, "mine").unwrap();
    for file in ["certs/ca.key", "certs/ca.crt", "certs/node1/node.key", "n2/notes"] {
        fs::write(root.join(file), "mine").unwrap();
    }
    let delete = || {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(script);
        assert!(Command::new("sh").arg(script).arg(&root).status().unwrap().success());
    };
    delete();
    assert_eq!(fs::read_to_string(root.join("n2/notes")).unwrap(), "mine");
    assert!(!certificates.exists() && !root.join("n1").exists() && !root.join("n2/data").exists());
    assert!(copy.exists());
    fs::remove_file(root.join("n2/notes")).unwrap();
    fs::remove_dir_all(root.join("n1-copy")).unwrap();
    // Certificates without those of nodes belong to others.
    fs::create_dir(&certificates).unwrap();
    fs::write(certificates.join("ca.key"), "mine").unwrap();
    delete();
    assert!(certificates.join("ca.key").exists() && !root.join("n2").exists());
    fs::remove_dir_all(&certificates).unwrap();
    delete();
    assert!(!root.exists());
}

#[test]
fn make_lists_every_verb() {
    let listed = String::from_utf8(make("help-all").output().unwrap().stdout).unwrap();
    for verb in ["cluster", "kill", "pause", "restart", "bench-etcd"] {
        assert!(listed.contains(&format!("\n  {verb} ")), "{verb}: {listed}");
    }
}
