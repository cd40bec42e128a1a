//! A shell in which the commands of the manual run, with the addresses of a test.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use holdfast_tests::{Cli, Cluster, Finished, Running, binary, example};

/// The command that makes the binaries of a checkout available.
pub const PATH: &str = r#"export PATH="$PWD/target/release:$PATH""#;

/// A directory that looks like a checkout after a build. Dropping it removes its local cluster.
pub struct Checkout {
    pub directory: PathBuf,
    host: String,
    port_base: u16,
}

impl Checkout {
    /// Creates a checkout whose cluster gets the addresses of the only node of `cluster`.
    pub fn beside(cluster: &Cluster, examples: &[String]) -> Result<Self> {
        let node = cluster.node(1);
        let (host, port) = node.client.split_once(':').context("no port")?;
        let port_base = port.parse::<u16>()? - 1;
        let directory = node.folder().join("manual");
        let release = directory.join("target/release");
        fs::create_dir_all(release.join("examples"))?;
        symlink(root().join("Makefile"), directory.join("Makefile"))?;
        symlink(binary("holdfastd"), release.join("holdfastd"))?;
        for name in examples {
            symlink(example(name), release.join("examples").join(name))?;
        }
        let wrapper = format!(
            "#!/bin/sh\n\
             [ \"$1\" != local ] || set -- \"$@\" --address {host} --port-base {port_base}\n\
             case \"$*\" in *cluster*|local*|*--salvage*) ;; *) export HOLDFAST_TIMEOUT=60s; esac\n\
             exec '{}' \"$@\"\n",
            binary("holdfast").display()
        );
        // `TMPDIR` may not allow executables.
        let program = holdfast_tests::directory().join("holdfast");
        fs::write(&program, wrapper)?;
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755))?;
        symlink(program, release.join("holdfast"))?;
        // On a terminal, curl shows no progress meter either.
        fs::write(directory.join(".curlrc"), "silent\nshow-error\n")?;
        Ok(Self { directory, host: host.to_owned(), port_base })
    }

    /// Returns the address that stands for port 7400 + `offset` of the documented cluster.
    fn address(&self, offset: u16) -> String {
        format!("{}:{}", self.host, self.port_base + offset)
    }

    /// Returns `text` with the addresses of this cluster.
    pub fn fitted(&self, text: &str) -> String {
        [1, 2, 3, 11, 12, 13, 21, 22, 23].into_iter().fold(text.to_owned(), |text, offset: u16| {
            text.replace(&format!("127.0.0.1:{}", 7400 + offset), &self.address(offset))
        })
    }

    pub fn bash(&self, script: &str) -> Result<Finished> {
        let mut bash = Cli::new(&[1, 2, 3].map(|i| self.address(i))).parent("bash");
        // This test may itself be run by make.
        for name in ["MAKEFLAGS", "MAKELEVEL", "MFLAGS", "NODES"] {
            bash.env_remove(name);
        }
        bash.env("TMPDIR", &self.directory).env("CURL_HOME", &self.directory).env("no_proxy", "*");
        bash.args(["-c", script]).current_dir(&self.directory).process_group(0);
        Running::start(bash, b"")?.finish()
    }
}

impl Drop for Checkout {
    fn drop(&mut self) {
        // If this fails, the next run finds its ports in use.
        let _ = self.bash("target/release/holdfast local wipe");
    }
}

pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

pub fn read(path: &str) -> Result<String> {
    fs::read_to_string(root().join(path)).with_context(|| path.to_owned())
}
