//! A real S3 server, SeaweedFS, on loopback addresses of its own and without telemetry.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::address::Addresses;
use crate::guardian;
use crate::wait::eventually;

/// The variable with the path of the program.
const VARIABLE: &str = "HOLDFAST_WEED";
/// Longest wait for the server to listen, and for a bucket.
const START_MAX: Duration = Duration::from_secs(90);
/// The options that set ports, in the order of their offsets.
const PORTS: [&str; 8] = [
    "s3.port",
    "s3.port.grpc",
    "master.port",
    "master.port.grpc",
    "volume.port",
    "volume.port.grpc",
    "filer.port",
    "filer.port.grpc",
];

/// A SeaweedFS process. Dropping it kills the process and deletes its directory.
#[derive(Debug)]
pub struct Seaweed {
    program: PathBuf,
    directory: PathBuf,
    addresses: Addresses,
    process: Option<Child>,
}

impl Seaweed {
    /// The ID of the only access key.
    pub const KEY_ID: &str = "holdfast-test";
    /// The secret of that key.
    pub const SECRET: &str = "only-for-this-test";
    /// The only bucket.
    pub const BUCKET: &str = "backups";

    /// Reserves addresses and a directory. If `make test-s3` has not provided the program, prints
    /// that the test is skipped, and returns `None`.
    ///
    /// # Errors
    /// If the directory cannot be written.
    pub fn prepare() -> Result<Option<Self>> {
        let Some(program) = std::env::var_os(VARIABLE) else {
            eprintln!("SKIPPED: this test needs SeaweedFS; run `make test-s3`");
            return Ok(None);
        };
        let addresses = Addresses::next();
        let directory = crate::directory();
        let identity = serde_json::json!({
            "name": "test",
            "credentials": [{"accessKey": Self::KEY_ID, "secretKey": Self::SECRET}],
            "actions": ["Admin", "Read", "Write", "List"],
        });
        let identities = serde_json::json!({"identities": [identity]});
        fs::write(directory.join("s3.json"), identities.to_string())?;
        Ok(Some(Self { program: program.into(), directory, addresses, process: None }))
    }

    /// Returns a directory that is deleted with the server.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the URL of the S3 API.
    pub fn url(&self) -> String {
        format!("http://{}", self.addresses.client(0))
    }

    /// Starts the server, and waits until it has the bucket.
    ///
    /// # Errors
    /// If that takes more than a minute and a half.
    pub async fn start(&mut self) -> Result<()> {
        let host = &self.addresses.host;
        let mut command = Command::new(&self.program);
        command.current_dir(&self.directory).args(["-logtostderr=true", "server", "-dir=.", "-s3"]);
        command.args(["ip", "ip.bind", "s3.ip.bind"].map(|name| format!("-{name}={host}")));
        let ports = PORTS.iter().zip(self.addresses.port_base..);
        command.args(ports.map(|(name, port)| format!("-{name}={port}")));
        command.args(["-master.telemetry=false", "-s3.port.iceberg=0", "-s3.config=s3.json"]);
        command.args(["-master.volumeSizeLimitMB=256", "-volume.max=40"]);
        command.args(["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]);
        let log = File::options().create(true).append(true).open(self.directory.join("log"))?;
        let process = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn()?;
        guardian::watch_process(process.id());
        self.process = Some(process);
        let ready = eventually(START_MAX, async || self.create_bucket()).await;
        ready.with_context(|| fs::read_to_string(self.directory.join("log")).unwrap_or_default())
    }

    fn create_bucket(&self) -> Result<()> {
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--noproxy", "*", "--max-time", "10", "-X", "PUT", "-w", "%{http_code}"]);
        curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "-u"]);
        curl.arg(format!("{}:{}", Self::KEY_ID, Self::SECRET));
        let output = curl.arg(format!("{}/{}", self.url(), Self::BUCKET)).output()?;
        let response = String::from_utf8_lossy(&output.stdout);
        ensure!(response.ends_with("200") || response.ends_with("409"), "{response}");
        Ok(())
    }

    /// Shuts the server down, and waits until it has exited.
    ///
    /// # Errors
    /// If it does not run, or does not exit.
    pub async fn stop(&mut self) -> Result<()> {
        let process = self.process.as_mut().context("SeaweedFS does not run")?;
        kill_process(Pid::from_child(process), Signal::TERM)?;
        eventually(START_MAX, async || process.try_wait()?.context("it still runs")).await?;
        self.process = None;
        Ok(())
    }
}

impl Drop for Seaweed {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            let _ = process.kill();
            let _ = process.wait();
        }
        let _ = fs::remove_dir_all(&self.directory);
    }
}
