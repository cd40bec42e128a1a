//! Tests of `holdfast cert`, and of connections that are encrypted with what it makes.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use tempfile::TempDir;

use crate::mock::Mock;
use crate::support::{command, outcome, script, stderr, with_growing_limit};

/// Runs `holdfast LINE` in `folder`, which has to exit with `code`; returns all that it prints.
pub fn run(folder: &Path, endpoints: &str, line: &str, code: i32) -> String {
    let (ended, said) = outcome(&command(endpoints, line).current_dir(folder).output().unwrap());
    assert_eq!(ended, Some(code), "{line}: {said}");
    said
}

/// Runs a command as it is typed into a shell in `folder`.
pub fn shell(folder: &Path, command: &str) {
    let output = script("", folder, command);
    assert!(output.status.success(), "{command}: {output:?}");
}

/// Runs the command that `cert check` suggests for the problem with these words.
pub fn solve(folder: &Path, words: &str) {
    let told = run(folder, "", "cert check", 1);
    let line = told.lines().find(|line| line.contains(words));
    let line = line.unwrap_or_else(|| panic!("{words:?} is not in {told}"));
    shell(folder, line.split('`').nth(1).unwrap());
}

/// Returns a folder with the certificates of an authority, a node and two users.
fn certificates() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    for line in ["ca", "node n1 10.0.0.1 n1.example.org:7401", "client root", "client ann"] {
        let made = run(folder.path(), "", &format!("cert {line}"), 0);
        assert!(made.starts_with("created certs/") && made.contains("valid until"), "{made}");
    }
    folder
}

#[test]
fn certificates_are_good_when_made_and_never_replaced_by_accident() {
    let folder = certificates();
    let run = |line: &str, code| run(folder.path(), "", line, code);
    let table = run("cert check", 0);
    for names in ["n1 10.0.0.1 n1.example.org localhost 127.0.0.1 ::1", "root", "ann"] {
        assert!(table.contains(&format!("  {names}  ")), "{names} is not in {table}");
    }
    let read = |name: &str| fs::read(folder.path().join("certs").join(name)).unwrap();
    let keys = ["ca.key", "client.key", "n1/node.key", "ann/client.key"];
    let before = keys.map(read);
    for line in ["ca", "node n1 10.0.0.1", "client root", "client ann"] {
        assert!(run(&format!("cert {line}"), 2).contains("--force"), "{line}");
    }
    assert_eq!(keys.map(read), before);
    for key in keys {
        let mode = folder.path().join("certs").join(key).metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{key}");
    }
    run("cert node n1 10.0.0.1 --force", 0);
    assert_ne!(read("n1/node.key"), before[2]);
    run("cert check certs", 0);
}

#[test]
fn names_that_would_make_useless_or_dangerous_files_are_refused() {
    let folder = certificates();
    for (line, words) in [
        ("node n2 a/b", "neither a host name"),
        ("node n2 0.0.0.0", "cannot connect"),
        ("node ../n2 a", "not a valid name"),
        ("client .ssh", "not a valid name"),
        ("client -- --force", "not a valid name"),
        ("client n1", "already contains node.key"),
        ("node ann a", "already contains client.key"),
        ("client bob --dir none", "holdfast cert ca --dir none"),
        ("client bob --days 0", "--days"),
        ("check none", "holdfast cert ca --dir none"),
        ("check certs/ca.crt", "pass the directory"),
    ] {
        let refusal = run(folder.path(), "", &format!("cert {line}"), 2);
        assert!(refusal.contains(words), "{line}: {refusal}");
    }
    assert_eq!(fs::read_dir(folder.path().join("certs")).unwrap().count(), 6);
}

#[test]
fn a_problem_is_told_with_the_command_that_solves_it() {
    let folder = certificates();
    let folder = folder.path();
    for command in ["client 'ann lee'", "node n2 '*.example.org'", "ca --force"] {
        shell(folder, &format!("holdfast cert {command}"));
    }
    for _ in ["n1", "n2", "ann", "ann lee", "root"] {
        solve(folder, "a CA that is not trusted");
    }
    run(folder, "", "cert check", 0);
    let ann = folder.join("certs/ann");
    fs::copy(folder.join("certs/client.key"), ann.join("client.key")).unwrap();
    solve(folder, "does not match the certificate certs/ann/client.crt");
    fs::set_permissions(ann.join("client.key"), fs::Permissions::from_mode(0o640)).unwrap();
    solve(folder, "is readable by other users");
    fs::write(ann.join("ca.crt"), "").unwrap();
    solve(folder, "certs/ann/ca.crt contains no certificate");
    run(folder, "", "cert check", 0);
}

#[test]
fn certificates_of_the_old_authority_stay_good_while_both_are_trusted() {
    let folder = certificates();
    let folder = folder.path();
    let advice = run(folder, "", "cert ca", 2);
    shell(folder, advice.split('`').nth(1).unwrap());
    run(folder, "", "cert client bob", 0);
    // Without both authorities they would refuse bob.
    for _ in ["n1", "ann"] {
        solve(folder, "is missing a CA certificate");
    }
    let table = run(folder, "", "-o json cert check", 0);
    assert_eq!(table.matches("\"kind\":\"authority\"").count(), 2 * 4, "{table}");
}

#[test]
fn commands_reach_an_encrypted_node_with_the_right_certificates_alone() {
    let folder = certificates();
    let mock = Mock::encrypted(&folder.path().join("certs/n1"));
    let run = |line: &str, code| run(folder.path(), &mock.address, line, code);
    let (ca, user) = ("--ca certs/ca.crt", "--cert certs/client.crt --key certs/client.key");
    for line in ["keyspace list", "mset a=1", "cluster status"] {
        run(&format!("{ca} {user} {line}"), 0);
    }
    for line in ["keyspace list", "mset a=1"] {
        assert!(run(line, 2).contains("--ca"), "{line}");
        assert!(run(&format!("{ca} {line}"), 2).contains("holdfast cert client"), "{line}");
    }
    run("cert ca --dir other", 0);
    let refusal = run("--ca other/ca.crt mset a=1", 2);
    assert!(refusal.contains("not trusted") && refusal.contains("cert check"), "{refusal}");
    let refusal = run("--ca other/none.crt mset a=1", 2);
    assert!(refusal.contains("other/none.crt"), "{refusal}");
}

#[test]
fn a_node_that_does_not_encrypt_is_named_as_such() {
    let folder = certificates();
    let mock = Mock::start();
    with_growing_limit(500, |limit| {
        let line = format!("holdfast --ca certs/ca.crt --timeout {limit:?} mset a=1");
        match outcome(&script(&mock.address, folder.path(), &line)) {
            (Some(2 | 3), said) if said.contains("does not appear to use TLS") => Ok(()),
            (_, said) => Err(said),
        }
    });
}

#[test]
fn a_token_that_others_can_read_in_the_profile_is_used_with_a_warning() {
    let (folder, mock) = (tempfile::tempdir().unwrap(), Mock::start());
    let path = folder.path().join("holdfast/config.toml");
    fs::create_dir(path.parent().unwrap()).unwrap();
    fs::write(&path, format!("endpoints = [{:?}]\ntoken = \"secret\"", mock.address)).unwrap();
    let look = |mode| {
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        let mut command = mock.holdfast(&["cluster", "status"]);
        command.env_remove("HOLDFAST_ENDPOINTS").env("XDG_CONFIG_HOME", folder.path());
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        stderr(&output)
    };
    let told = look(0o644);
    assert!(told.contains("chmod 600") && !told.contains("secret"), "{told}");
    assert!(!look(0o600).contains("chmod"));
}
