//! `holdfast local`, which `make cluster` uses, on other addresses and in another folder.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use holdfast_client::Client;
use holdfast_tests::{
    Cli, Cluster, Finished, Options, PATIENCE, Running, http_get, scenario, until,
};

/// A local cluster; dropping it removes it in any case.
struct Local {
    cli: Cli,
    folder: PathBuf,
    address: String,
    port_base: u16,
}

impl Local {
    /// Returns a cluster that is not started yet, at the place of the only node of `cluster`.
    fn beside(cluster: &Cluster) -> Result<Self> {
        let node = cluster.node(1);
        let (address, port) = node.client.split_once(':').unwrap_or_default();
        Ok(Self {
            cli: Cli::new(&[]),
            folder: node.folder().join(".cluster"),
            address: address.to_owned(),
            port_base: port.parse::<u16>()? - 1,
        })
    }

    fn run(&self, line: &str) -> Result<Finished> {
        self.cli.run(&self.placed(line))
    }

    /// Returns the arguments of `holdfast local LINE` for this cluster.
    fn placed(&self, line: &str) -> String {
        let (folder, address) = (self.folder.display(), &self.address);
        let port_base = self.port_base;
        let place = format!("--dir {folder} --address {address} --port-base {port_base}");
        format!("local {line} {place}")
    }

    /// Runs a command beside the folder of the cluster.
    fn beside_it(&self, line: &str) -> Result<Finished> {
        let endpoints = format!("{}:{}", self.address, self.port_base + 1);
        Cli::new(&[endpoints]).within(self.folder.parent().context("it is in a folder")?).run(line)
    }

    /// Returns the process ids by node.
    fn pids(&self) -> Result<Vec<(u32, u32)>> {
        let pids = self.run("pids")?.expect_code(0)?.text();
        let pair = |line: &str| {
            let (node, pid) = line.split_once(' ').unwrap_or_default();
            Ok((node.parse()?, pid.parse()?))
        };
        pids.lines().map(pair).collect()
    }
}

impl Drop for Local {
    fn drop(&mut self) {
        // If this fails, the next run finds its ports in use.
        let _ = self.run("wipe");
    }
}

#[test]
fn a_local_cluster_is_started_broken_mended_and_wiped() {
    // The scenario provides a folder and addresses.
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let local = Local::beside(cluster)?;
        let address = &local.address;
        let foreign = local.folder.with_file_name("of-another-node");
        let mut start = local.cli.command(local.placed("start --nodes 3").split(' '));
        start.env("HOLDFAST_NODE__DATA_DIR", &foreign);
        let started = Running::start(start, b"")?.finish()?.expect_code(0)?;
        ensure!(!foreign.exists(), "a node took its data directory from the environment");
        ensure!(started.text().contains("3 nodes are healthy"), "{started:?}");
        let console = format!("{address}:{}", local.port_base + 21);
        let line = format!("  console   http://{console}/\n");
        ensure!(started.text().contains(&line), "{started:?}");
        let page = http_get(&console, "/")?;
        ensure!(page.body.contains("<title>Holdfast</title>"), "{page:?}");
        let endpoints = [1, 2, 3].map(|i| format!("{address}:{}", local.port_base + i));
        let cli = Cli::new(&endpoints);
        cli.ok("put k v")?;
        let pids = local.pids()?;
        ensure!(pids.len() == 3, "{pids:?}");
        // A second start has nothing to do, and restarts nothing.
        local.run("start")?.expect_code(0)?;
        ensure!(local.pids()? == pids, "a second start replaced {pids:?}");
        until(async || local.run("status")?.expect_code(0)).await?;
        local.run("kill 2")?.expect_code(0)?;
        local.run("status")?.expect_code(3)?;
        ensure!(local.pids()?.len() == 2, "a killed node has a process");
        ensure!(cli.ok("-o raw get k")?.stdout == b"v", "lost with one node");
        local.run("start 2")?.expect_code(0)?;
        for node in 1..=3 {
            // A node can be restarted as soon as `kill` has returned.
            local.run(&format!("kill {node}"))?.expect_code(0)?;
            local.run(&format!("start {node}"))?.expect_code(0)?;
        }
        local.run("start")?.expect_code(0)?;
        local.run("pause 1")?.expect_code(0)?;
        cli.ok("put k w")?;
        local.run("resume 1")?.expect_code(0)?;
        local.run("restart 3")?.expect_code(0)?;
        local.run("start")?.expect_code(0)?;
        let log = local.run("logs 3")?.expect_code(0)?;
        ensure!(!log.stdout.is_empty(), "no log");
        local.run("stop")?.expect_code(0)?;
        ensure!(local.pids()?.is_empty(), "stopped nodes have processes");
        local.run("stop")?.expect_code(0)?;
        local.run("start")?.expect_code(0)?;
        ensure!(cli.ok("-o raw get k")?.stdout == b"w", "lost by a restart");
        local.run("wipe")?.expect_code(0)?;
        ensure!(!local.folder.exists(), "{} is left", local.folder.display());
        Ok(())
    });
}

#[test]
fn a_local_cluster_can_grow_right_after_its_start() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let local = Local::beside(cluster)?;
        local.run("start --nodes 1")?.expect_code(0)?;
        // A new cluster raises its version by itself, a little later.
        let grown = local.run("start --nodes 3")?.expect_code(0)?;
        ensure!(grown.text().contains("3 nodes are healthy"), "{grown:?}");
        Ok(())
    });
}

#[test]
fn two_more_nodes_join_a_local_cluster_of_three_that_runs() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let local = Local::beside(cluster)?;
        local.run("start --nodes 3")?.expect_code(0)?;
        local.beside_it("put k v")?.expect_code(0)?;
        let before = local.pids()?;
        let grown = local.run("start --nodes 5")?.expect_code(0)?;
        ensure!(grown.text().contains("5 nodes are healthy"), "{grown:?}");
        let pids = local.pids()?;
        ensure!(pids.len() == 5 && pids.starts_with(&before), "{before:?}, then {pids:?}");
        let newest = Cli::new(&[format!("{}:{}", local.address, local.port_base + 5)]);
        let got = newest.run("-o raw get k")?.expect_code(0)?;
        ensure!(got.stdout == b"v", "{got:?}");
        Ok(())
    });
}

#[test]
fn a_local_cluster_gets_encryption_keeps_it_and_loses_it() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let local = Local::beside(cluster)?;
        local.run("start --nodes 2")?.expect_code(0)?;
        local.beside_it("put k v")?.expect_code(0)?;
        let refused = local.run("start 1 --tls")?.expect_code(2)?;
        ensure!(refused.stderr.contains("omit the node number"), "{refused:?}");
        let started = local.run("start --tls")?.expect_code(0)?;
        ensure!(started.text().contains("  console   https://"), "{started:?}");
        let pids = local.pids()?;
        local.run("start --tls")?.expect_code(0)?;
        ensure!(local.pids()? == pids, "nodes that are encrypted were restarted");
        local.run("stop")?.expect_code(0)?;
        local.run("start")?.expect_code(0)?;
        let got = local.beside_it("-o raw get k")?.expect_code(0)?;
        ensure!(got.stdout == b"v", "{got:?}");
        let endpoint = format!("{}:{}", local.address, local.port_base + 1);
        Cli::new(std::slice::from_ref(&endpoint)).run("get k")?.expect_code(2)?;
        for setting in ["tls.accept_plain=true", "tls.dir="] {
            local.run(&format!("restart --set {setting}"))?.expect_code(0)?;
        }
        Cli::new(&[endpoint]).run("get k")?.expect_code(0)?;
        local.run("wipe")?.expect_code(0)?;
        ensure!(!local.folder.exists(), "{} is left", local.folder.display());
        Ok(())
    });
}

#[test]
fn an_encrypted_local_cluster_needs_no_options_beside_its_folder_and_certificates_elsewhere() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let local = Local::beside(cluster)?;
        let started = local.run("start --tls --nodes 1")?.expect_code(0)?;
        ensure!(started.text().contains("  console   https://"), "{started:?}");
        local.beside_it("put k v")?.expect_code(0)?;
        let endpoint = format!("{}:{}", local.address, local.port_base + 1);
        let elsewhere = Cli::new(std::slice::from_ref(&endpoint));
        let refused = elsewhere.run("get k")?.expect_code(2)?;
        ensure!(refused.stderr.contains("--ca"), "{refused:?}");
        let certs = local.folder.join("certs");
        let [ca, certificate, key] =
            ["ca.crt", "client.crt", "client.key"].map(|name| certs.join(name));
        let files = [("--ca", &ca), ("--cert", &certificate), ("--key", &key)];
        let options = files.map(|(name, file)| format!("{name} {}", file.display())).join(" ");
        let got = elsewhere.run(&format!("{options} -o raw get k"))?.expect_code(0)?;
        ensure!(got.stdout == b"v", "{got:?}");
        let client = Client::builder([format!("https://{endpoint}")]).deadline(PATIENCE).ca(&ca);
        let client = client.certificate(&certificate, &key).connect().await?;
        // The new node gets a certificate of the same authority, and the old one keeps its own.
        local.run("start --nodes 2")?.expect_code(0)?;
        client.put("k", "w").await?;
        until(async || local.run("status")?.expect_code(0)).await?;
        let nodes = until(async || local.beside_it("cluster status")?.expect_code(0)).await?.text();
        ensure!(nodes.matches("serving").count() == 2, "{nodes}");
        elsewhere.run(&format!("cert check {}", certs.display()))?.expect_code(0)?;
        local.run("wipe")?.expect_code(0)?;
        ensure!(!local.folder.exists(), "{} is left", local.folder.display());
        Ok(())
    });
}
