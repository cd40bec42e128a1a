//! Runs a test on a cluster of its own.
//!
//! A campaign has the machine to itself, and measures. A test shares it with other tests, and must
//! not depend on its speed. So in a process that has started a scenario:
//! * Requests have the deadline [`PATIENCE`](crate::PATIENCE), and other time limits are extended.
//! * Loads and polls are slower, which leaves CPU time to the nodes.
//! * Data is in `TMPDIR` if that is set, where it can be kept in memory.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;
use futures_util::future::LocalBoxFuture;
use tokio::runtime::{Builder, Runtime};

use crate::cluster::{Cluster, Options};

static IS_TEST: AtomicBool = AtomicBool::new(false);

/// Runs `body` on a new cluster.
///
/// # Panics
/// If the cluster does not start, or `body` fails; the nodes' logs are printed then.
pub fn scenario(options: Options, body: impl AsyncFnOnce(&mut Cluster) -> Result<()>) {
    // This function is compiled once for each test, so the work is in the other two.
    let (runtime, mut cluster) = start(options);
    finish(&runtime, Box::pin(body(&mut cluster)));
}

/// Whether this process runs tests, and not a campaign.
pub fn is_test() -> bool {
    IS_TEST.load(Ordering::Relaxed)
}

fn start(options: Options) -> (Runtime, Cluster) {
    IS_TEST.store(true, Ordering::Relaxed);
    let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.expect("a runtime can be built");
    let cluster = runtime.block_on(Cluster::start(&options)).expect("the cluster starts");
    (runtime, cluster)
}

fn finish(runtime: &Runtime, body: LocalBoxFuture<'_, Result<()>>) {
    if let Err(error) = runtime.block_on(body) {
        // The unwinding drops the cluster, which prints the logs.
        panic!("{error:?}");
    }
}
