//! Addresses and directories that no other test, and no other run of the tests, uses.
//!
//! The process id selects a loopback address, and the number of the cluster selects ports on it.
//! Ports are below 32768, where the system assigns none by itself.
//!
//! Data directories kept from an earlier version are the exception: a cluster keeps the addresses
//! it was created with, so all tests that start such nodes share one set of addresses.

use std::fs;
use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::binaries::scratch;
use crate::guardian;
use crate::scenario::is_test;
use crate::wait::eventually;

/// First port …
const PORT_FIRST: u16 = 20_000;
/// … and number of ports per cluster.
const PORTS_PER_CLUSTER: u16 = 40;
/// Maximum number of clusters in one run.
const CLUSTERS_MAX: u16 = 300;
/// Host and ports of the nodes whose data is kept in `tests/data`.
const KEPT_HOST: &str = "127.0.0.1";
const KEPT_PORT_BASE: u16 = 7860;
/// Longest wait for all other tests to release these ports.
const KEPT_PATIENCE: Duration = Duration::from_secs(900);

static NEXT: AtomicU16 = AtomicU16::new(0);

/// The addresses of one cluster.
#[derive(Clone, Debug)]
pub struct Addresses {
    /// Loopback address of this process, or the fixed host of kept data.
    pub host: String,
    /// Base of the ports. Node i serves clients on `port_base` + i, peers on + 10 + i and HTTP on +
    /// 20 + i. If a proxy listens on its peer port, the node itself listens for peers on + 30 + i.
    pub port_base: u16,
}

impl Addresses {
    pub fn next() -> Self {
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        assert!(number < CLUSTERS_MAX, "one run starts at most {CLUSTERS_MAX} clusters");
        let [_, high, middle, low] = std::process::id().to_be_bytes();
        // No other software uses 127.64.0.0 and up by default. Process ids have at most 22 bits.
        let host = format!("127.{}.{middle}.{low}", 64 | (high & 0x3f));
        Self { host, port_base: PORT_FIRST + number * PORTS_PER_CLUSTER }
    }

    /// Returns the addresses of `nodes` nodes whose data is kept, and a listener that reserves them
    /// against other test runs. Waits until they are free.
    pub async fn kept(nodes: usize) -> Result<(Self, TcpListener)> {
        let here = Self { host: KEPT_HOST.into(), port_base: KEPT_PORT_BASE };
        // No node uses the first port, so holding it reserves the others.
        let held = free(&here.at(0)).await?;
        for i in 1..=nodes {
            for address in [here.client(i), here.peer(i), here.http(i)] {
                free(&address).await?;
            }
        }
        Ok((here, held))
    }

    pub fn client(&self, i: usize) -> String {
        self.at(i)
    }

    pub fn peer(&self, i: usize) -> String {
        self.at(10 + i)
    }

    pub fn behind(&self, i: usize) -> String {
        self.at(30 + i)
    }

    pub fn http(&self, i: usize) -> String {
        self.at(20 + i)
    }

    fn at(&self, offset: usize) -> String {
        format!("{}:{}", self.host, usize::from(self.port_base) + offset)
    }
}

/// Creates an empty directory on disk, which is deleted when this process has exited.
///
/// # Panics
/// If it cannot be created.
pub fn directory() -> PathBuf {
    directory_in(scratch())
}

/// Like [`directory`], but in `TMPDIR` if that is set for a test.
pub fn temporary_directory() -> PathBuf {
    let parent = std::env::var_os("TMPDIR").map(PathBuf::from);
    directory_in(parent.filter(|parent| is_test() && parent.is_absolute()).unwrap_or_else(scratch))
}

fn directory_in(parent: PathBuf) -> PathBuf {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let path = parent.join(format!("holdfast-test-{}-{number}", std::process::id()));
    // An earlier process with the same id may have left it behind.
    let _ = fs::remove_dir_all(&path);
    fs::create_dir_all(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    guardian::watch_folder(&path);
    path
}

/// Waits until `address` is free, and binds it.
async fn free(address: &str) -> Result<TcpListener> {
    let bound = eventually(KEPT_PATIENCE, async || Ok(TcpListener::bind(address)?)).await;
    bound.with_context(|| {
        format!(
            "kept data can be served at {address} alone, which something else uses; end that \
             (`ss -ltnp` names it) and run the test again"
        )
    })
}
