//! Progress under contention: workloads that run on many ranges, each beside a control.

mod followers;
mod hot_keys;
mod outage;

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use anyhow::Result;
use futures_util::future::join_all;
use holdfast_client::{Client, Error};

use crate::cluster::{Cluster, Options};
use crate::figure::Figure;

/// Duration of each workload at full scale.
const WORKLOAD_TIME: Duration = Duration::from_secs(20);

pub(crate) async fn trial(scale: u64) -> Result<Vec<Figure>> {
    let time = WORKLOAD_TIME * u32::try_from(scale)? / 100;
    let mut cluster = Cluster::start(&Options::nodes(3)).await?;
    let figures = async {
        let mut figures = followers::cost(&cluster).await?;
        figures.extend(hot_keys::two_keys(&cluster, time).await?);
        figures.extend(hot_keys::wide_requests(&cluster, time).await?);
        figures.extend(hot_keys::updates(&cluster).await?);
        figures.extend(followers::beside_writers(&cluster, time).await?);
        figures.extend(outage::healthy_key(&mut cluster, time).await?);
        Ok(figures)
    };
    figures.await.inspect_err(|_| cluster.print_logs())
}

/// Creates a keyspace with the default replication factor, and returns `count` separate clients.
async fn keyspace(cluster: &Cluster, name: &str, ranges: u32, count: usize) -> Result<Vec<Client>> {
    cluster.client().await?.cluster().create_keyspace(name, ranges, 0, None).await?;
    cluster.healthy().await?;
    let mut clients = Vec::new();
    for _ in 0..count {
        clients.push(cluster.client().await?.keyspace(name));
    }
    Ok(clients)
}

/// The results of the calls of one kind.
#[derive(Default)]
struct Calls {
    succeeded: Cell<usize>,
    failed: Cell<usize>,
    slowest: Cell<Duration>,
    first_error: RefCell<Option<Error>>,
}

impl Calls {
    /// Lets each of `clients` repeat `call` for `time`. A call gets a number of its own.
    async fn repeat<T>(
        clients: &[Client],
        time: Duration,
        call: impl AsyncFn(&Client, usize) -> Result<T, Error>,
    ) -> Self {
        let (calls, numbers, end) = (Self::default(), Cell::new(0), Instant::now() + time);
        let caller = async |client| {
            while Instant::now() < end {
                let begun = Instant::now();
                let result = call(client, numbers.replace(numbers.get() + 1)).await;
                calls.slowest.set(calls.slowest.get().max(begun.elapsed()));
                match result {
                    // A call that ends late must not raise the throughput.
                    Ok(_) => calls.succeeded.update(|n| n + usize::from(Instant::now() < end)),
                    Err(error) => {
                        calls.failed.update(|count| count + 1);
                        calls.first_error.borrow_mut().get_or_insert(error);
                    }
                }
            }
        };
        join_all(clients.iter().map(caller)).await;
        calls
    }

    /// Returns the number of failed calls, with the other results as its note.
    fn failures(&self, name: &str) -> Figure {
        let (succeeded, slowest) = (self.succeeded.get(), self.slowest.get());
        let error = self.first_error.borrow().as_ref().map(|error| format!("; first: {error}"));
        let note = format!("{succeeded} succeeded, the slowest call took {slowest:.2?}");
        Figure::zero(&format!("{name}, failed calls"), self.failed.get())
            .with_note(note + &error.unwrap_or_default())
    }
}
