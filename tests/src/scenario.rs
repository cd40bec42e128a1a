//! Provides clusters for tests, and limits how many tests run at once.
//!
//! Tests of real processes mostly wait, so more of them run at once than there are cores. An
//! exclusive test has two cores to itself. That is for tests with a tight time limit, and for those
//! that use so much CPU time, memory or disk space that they would disturb others.

use std::env::VarError;
use std::num::NonZeroU32;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};

use anyhow::Result;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::cluster::{Cluster, Options};

/// The environment variable that sets how many tests with a cluster run at once.
const VARIABLE: &str = "HOLDFAST_TEST_CLUSTERS";
/// The default is one more than the number of cores, up to this limit.
const DEFAULT_MAX: u32 = 8;

/// Admits tests in the order of their arrival, so that an exclusive one cannot starve.
struct Gate {
    permits: Semaphore,
    /// Number of permits that stand for two cores.
    exclusive: u32,
}

static GATE: LazyLock<Gate> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u32);
    let permits = match std::env::var(VARIABLE) {
        Err(VarError::NotPresent) => (cores + 1).min(DEFAULT_MAX),
        value => {
            let number = value.ok().and_then(|text| text.parse::<NonZeroU32>().ok());
            number.unwrap_or_else(|| panic!("{VARIABLE} must be a number greater than 0")).get()
        }
    };
    let exclusive = permits.div_ceil((cores / 2).max(1));
    Gate { permits: Semaphore::new(permits as usize), exclusive }
});

/// Waits for `count` permits, which are returned on drop.
fn enter(runtime: &Runtime, count: u32) -> SemaphorePermit<'static> {
    runtime.block_on(GATE.permits.acquire_many(count)).expect("the semaphore is never closed")
}

fn runtime() -> Runtime {
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.expect("a runtime can be built")
}

/// Runs `body` on a cluster of its own.
///
/// # Panics
/// If the cluster does not start, or `body` fails; the nodes' logs are printed then.
pub fn scenario(options: Options, body: impl AsyncFnOnce(&mut Cluster) -> Result<()>) {
    on_own_cluster(1, options, body);
}

/// Like [`scenario`], with two cores that no other test uses.
pub fn exclusive_scenario(options: Options, body: impl AsyncFnOnce(&mut Cluster) -> Result<()>) {
    on_own_cluster(GATE.exclusive, options, body);
}

fn on_own_cluster(
    permits: u32,
    options: Options,
    body: impl AsyncFnOnce(&mut Cluster) -> Result<()>,
) {
    let runtime = runtime();
    let _permits = enter(&runtime, permits);
    runtime.block_on(async {
        let mut cluster = match Cluster::start(&options).await {
            Ok(cluster) => cluster,
            Err(error) => panic!("the cluster did not start: {error:#}"),
        };
        if let Err(error) = body(&mut cluster).await {
            // The unwinding drops the cluster, which prints the logs.
            panic!("{error:?}");
        }
    });
}

type Shared = std::result::Result<Arc<Cluster>, String>;

static SHARED: Mutex<Option<Shared>> = Mutex::new(None);

/// Runs `body` on three nodes that all such tests share. These tests must break nothing, and use
/// keys, keyspaces and locks named after themselves.
///
/// # Panics
/// If the cluster did not start, or `body` fails; the nodes' logs are printed then.
pub fn shared(body: impl AsyncFnOnce(&Cluster) -> Result<()>) {
    on_shared_cluster(1, body);
}

/// Like [`shared`], with two cores that no other test uses.
pub fn exclusive_shared(body: impl AsyncFnOnce(&Cluster) -> Result<()>) {
    on_shared_cluster(GATE.exclusive, body);
}

fn on_shared_cluster(permits: u32, body: impl AsyncFnOnce(&Cluster) -> Result<()>) {
    let runtime = runtime();
    let _permits = enter(&runtime, permits);
    let cluster = {
        let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        let started = shared.get_or_insert_with(|| {
            // Other tests wait for the mutex until the cluster has started.
            let cluster = runtime.block_on(Cluster::start(&Options::nodes(3)));
            cluster.map(Arc::new).map_err(|error| format!("{error:#}"))
        });
        started.clone()
    };
    let cluster = cluster.unwrap_or_else(|error| panic!("the shared cluster: {error}"));
    if let Err(error) = runtime.block_on(body(&cluster)) {
        cluster.print_logs();
        panic!("{error:?}");
    }
}
