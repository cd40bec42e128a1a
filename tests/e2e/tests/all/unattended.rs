//! The features of the binaries that service managers, container engines and packages need.

use std::collections::BTreeMap;
use std::fs;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use holdfast_e2e::{Finished, Options, PATIENCE, Running, binary, scenario, until};

/// Notifications that may precede the expected one.
const NOTIFICATIONS_MAX: usize = 100;

fn command(program: &str, dir: &Path, line: &str) -> Command {
    let mut command = Command::new(binary(program));
    command.current_dir(dir).args(line.split(' '));
    command
}

fn run(program: &str, dir: &Path, line: &str) -> Result<Finished> {
    Running::start(command(program, dir, line), b"")?.finish()
}

/// Runs a probe with only `variables`, and returns its single line if it exits with `code`.
fn probe(dir: &Path, variables: &[(&str, &str)], code: i32) -> Result<String> {
    let mut command = command("holdfastd", dir, "--probe");
    command.envs(variables.iter().copied());
    line(Running::start(command, b"")?.finish()?.expect_code(code)?)
}

fn line(finished: Finished) -> Result<String> {
    let output = finished.text() + &finished.stderr;
    ensure!(output.lines().count() == 1, "not one line: {finished:?}");
    Ok(output)
}

/// Waits for a notification with a line that starts with `start`, and returns all of it.
fn notified(socket: &UnixDatagram, start: &str) -> Result<String> {
    let mut buffer = [0; 4_096];
    for _ in 0..NOTIFICATIONS_MAX {
        let length = socket.recv(&mut buffer).with_context(|| format!("waiting for {start}"))?;
        let message = String::from_utf8_lossy(&buffer[..length]);
        if message.lines().any(|line| line.starts_with(start)) {
            return Ok(message.into_owned());
        }
    }
    anyhow::bail!("no {start} in {NOTIFICATIONS_MAX} notifications")
}

#[test]
fn node_notifies_before_bootstrap_and_passes_the_probe_only_after_it() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let (dir, node) = (cluster.folder(), cluster.node(1));
        let name = format!("holdfast-test-{}-{}", std::process::id(), node.http);
        let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name)?)?;
        socket.set_read_timeout(Some(PATIENCE))?;
        let http = [("HOLDFAST_LISTEN__HTTP", node.http.as_str())];
        ensure!(probe(&dir, &http, 1)?.contains("cannot connect"));

        let mut server = command("holdfastd", &dir, "--config");
        server.arg(node.config()).env("NOTIFY_SOCKET", format!("@{name}"));
        let server = Running::start(server, b"")?;
        let ready = notified(&socket, "READY=1")?;
        ensure!(ready.contains("\nSTATUS=") && !ready.contains("STATUS=ok"), "{ready}");
        ensure!(probe(&dir, &http, 1)?.contains("not ready: "));

        until(async || cluster.found().await).await?;
        notified(&socket, "STATUS=ok")?;
        let ok = until(async || probe(&dir, &http, 0)).await?;
        ensure!(ok.starts_with("ok"), "{ok}");
        // The server would refuse this without `--insecure` and `advertise.client`.
        let exposed = [http[0], ("HOLDFAST_LISTEN__CLIENT", "0.0.0.0:1")];
        until(async || probe(&dir, &exposed, 0)).await?;
        ensure!(!dir.join("holdfast-data").exists(), "the probe created a data directory");

        server.terminate()?;
        notified(&socket, "STOPPING=1")?;
        server.finish()?.expect_code(0).map(drop)
    });
}

#[test]
fn probe_passes_over_tls_although_the_certificate_lacks_the_address() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let (dir, node) = (cluster.folder(), cluster.node(1));
        run("holdfast", &dir, "cert ca")?.expect_code(0)?;
        run("holdfast", &dir, "cert node n localhost")?.expect_code(0)?;
        // The node connects to its own peer port, so that needs a certificate with the address.
        let (host, _) = node.peer.rsplit_once(':').context("an address has a port")?;
        run("holdfast", &dir, &format!("cert node p {host}"))?.expect_code(0)?;
        let mut server = command("holdfastd", &dir, "--single --config");
        server.arg(node.config()).env("NOTIFY_SOCKET", dir.join("missing"));
        let sets = ["tls.dir=certs/n", "peer_tls.dir=certs/p", "advertise.client=localhost:1"];
        server.args(sets.map(|set| format!("--set={set}")));
        let server = Running::start(server, b"")?;
        let http = ("HOLDFAST_LISTEN__HTTP", node.http.as_str());
        let tls = [http, ("HOLDFAST_TLS__DIR", "certs/n")];
        until(async || probe(&dir, &tls, 0)).await?;
        ensure!(probe(&dir, &[http], 1)?.contains("connect with TLS"));
        server.terminate()?;
        server.finish()?.expect_code(0).map(drop)
    });
}

#[test]
fn every_failure_of_a_probe_is_one_line_and_exit_code_1() -> Result<()> {
    for (arguments, reason) in [
        ("--probe --set listen.http=", "disabled"),
        ("--probe --set no.such=key", "no.such"),
        ("--probe --config /nonexistent/holdfast.toml", "/nonexistent"),
        ("--no-such-flag --probe", "--no-such-flag"),
        ("--probe --check-config", "--check-config"),
    ] {
        let output = line(run("holdfastd", Path::new("."), arguments)?.expect_code(1)?)?;
        ensure!(output.contains(reason), "{arguments}: {output}");
    }
    Ok(())
}

/// Writes the pages of both binaries into `name` below `dir`, and returns them by file name.
fn man_pages(dir: &Path, name: &str, endpoints: &str) -> Result<BTreeMap<String, String>> {
    for (program, option) in [("holdfast", "man"), ("holdfastd", "--man")] {
        let mut command = command(program, dir, &format!("{option} {name}"));
        command.env("SOURCE_DATE_EPOCH", "86400").env("HOLDFAST_ENDPOINTS", endpoints);
        Running::start(command, b"")?.finish()?.expect_code(0)?;
    }
    let mut pages = BTreeMap::new();
    for entry in fs::read_dir(dir.join(name))? {
        let entry = entry?;
        pages.insert(entry.file_name().display().to_string(), fs::read_to_string(entry.path())?);
    }
    Ok(pages)
}

#[test]
fn man_pages_cover_commands_and_keys_and_do_not_depend_on_the_environment() {
    scenario(Options::single().left_empty(), async |cluster| {
        let dir = cluster.folder();
        let pages = man_pages(&dir, "man/first", "a.invalid:1")?;
        ensure!(pages == man_pages(&dir, "man/second", "b.invalid:1")?, "the pages differ");
        for (name, text) in [
            ("holdfast.1", "HOLDFAST_ENDPOINTS"),
            ("holdfast-put.1", r"\-\-ttl"),
            ("holdfast-cluster-status.1", "holdfast cluster status"),
            ("holdfastd.8", "EXIT STATUS"),
            ("holdfast.toml.5", r"\fBheartbeat_ms\fR = 250"),
        ] {
            let page = pages.get(name).with_context(|| format!("no {name}"))?;
            ensure!(page.contains(text) && page.contains("\"1970-01-02\""), "{name}: {page}");
        }
        let refused = run("holdfastd", &dir, "--man man/first/holdfast.1")?.expect_code(1)?;
        ensure!(refused.stderr.contains("cannot create the directory"), "{refused:?}");
        Ok(())
    });
}
