//! A real nginx, for tests of Holdfast behind a reverse proxy or load balancer.
//!
//! It runs as one process of the current user, with its own directory and loopback addresses.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::address::Addresses;
use crate::guardian;
use crate::wait::eventually;

/// The directory of nginx in most distributions. It is often not in the `PATH` of ordinary users.
const SYSTEM_DIRECTORY: &str = "/usr/sbin";
/// The paths at which distributions install the module for TCP connections.
const STREAM_MODULES: [&str; 2] = [
    "/usr/lib/nginx/modules/ngx_stream_module.so",
    "/usr/lib64/nginx/modules/ngx_stream_module.so",
];
/// Longest wait for nginx to listen.
const START_MAX: Duration = Duration::from_secs(30);
/// Number of addresses that [`Nginx::address`] offers.
const ADDRESSES_MAX: usize = 40;

/// Everything before the caller's part of the configuration. Paths are relative to the directory.
const PREAMBLE: &str = "\
daemon off;
master_process off;
pid nginx.pid;
error_log stderr;
events {}
http {
access_log off;
client_body_temp_path body;
proxy_temp_path proxy;
fastcgi_temp_path fastcgi;
uwsgi_temp_path uwsgi;
scgi_temp_path scgi;
";

/// An nginx process. Dropping it kills the process and deletes its directory.
#[derive(Debug)]
pub struct Nginx {
    program: PathBuf,
    directory: PathBuf,
    addresses: Addresses,
    /// The part of the configuration that precedes [`PREAMBLE`].
    stream: String,
    process: Option<Child>,
}

impl Nginx {
    /// Reserves addresses and a directory, without starting nginx yet. If nginx is not installed,
    /// prints that the test is skipped, and returns `None`.
    pub fn prepare() -> Option<Self> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let directories = std::env::split_paths(&path).chain([SYSTEM_DIRECTORY.into()]);
        let Some(program) = directories.map(|at| at.join("nginx")).find(|at| at.is_file()) else {
            eprintln!("SKIPPED: this test needs nginx, which is not installed");
            return None;
        };
        let addresses = Addresses::next();
        let directory = crate::directory();
        Some(Self { program, directory, addresses, stream: String::new(), process: None })
    }

    /// Returns a loopback `HOST:PORT` for a `listen` directive. Each `index` has another port.
    ///
    /// # Panics
    /// If `index` is 40 or more.
    pub fn address(&self, index: usize) -> String {
        assert!(index < ADDRESSES_MAX, "nginx has {ADDRESSES_MAX} addresses");
        self.addresses.client(index)
    }

    /// Returns the directory against which nginx resolves relative paths, such as certificates.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Adds a whole `stream` block to the configuration. If the module for that is not installed,
    /// prints that this part of the test is skipped, and returns `false`.
    pub fn add_stream_block(&mut self, block: &str) -> bool {
        let Some(module) = STREAM_MODULES.iter().find(|at| Path::new(at).is_file()) else {
            eprintln!("SKIPPED: a part of this test needs the stream module of nginx");
            return false;
        };
        self.stream = format!("load_module {module};\n{block}\n");
        true
    }

    /// Starts nginx with `http` as the content of its `http` block, and waits until it listens.
    ///
    /// # Errors
    /// If nginx rejects the configuration or does not start. The error includes its log.
    pub async fn start(&mut self, http: &str) -> Result<()> {
        ensure!(self.process.is_none(), "nginx is already running");
        let config = self.directory.join("nginx.conf");
        fs::write(&config, format!("{}{PREAMBLE}{http}\n}}\n", self.stream))?;
        let mut command = Command::new(&self.program);
        command.arg("-p").arg(&self.directory).arg("-c").arg(config);
        command.stdin(Stdio::null()).stdout(Stdio::null());
        command.stderr(fs::File::create(self.directory.join("log"))?);
        let process = self.process.insert(command.spawn().context("starting nginx")?);
        guardian::watch_process(process.id());
        // nginx writes this file after it has bound all its addresses.
        let pid_file = self.directory.join("nginx.pid");
        let exit = eventually(START_MAX, async || {
            let exit = process.try_wait()?;
            ensure!(exit.is_some() || pid_file.exists(), "nginx is not listening");
            Ok(exit)
        });
        let exit = exit.await?;
        ensure!(exit.is_none(), "nginx exited:\n{}", self.log());
        Ok(())
    }

    /// Returns the error log.
    pub fn log(&self) -> String {
        fs::read_to_string(self.directory.join("log")).unwrap_or_default()
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            // This fails if the process has already exited, which is fine.
            let _ = process.kill();
            let _ = process.wait();
        }
        let _ = fs::remove_dir_all(&self.directory);
    }
}
