//! The two drivers of a run, which compete for locks and reach the nodes through relays.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use holdfast_client::Client;
use holdfast_testkit::kv::Kv;

use super::driver::Driver;
use super::holders::Holders;
use super::kv::{Ranges, SdkKv};
use super::{Defect, Sdk};
use crate::cluster::Cluster;
use crate::link::{Callers, Links};

/// The numbers of the drivers in [`Pair::links`], above those of all nodes.
pub(super) const NUMBERS: [usize; 2] = [101, 102];
/// The numbers of the drivers of a [`Contest`](super::Contest), which suffer the same network
/// faults.
pub(super) const CONTEST_NUMBERS: [usize; 2] = [103, 104];

/// Two running drivers. Dropping the pair kills them.
pub(crate) struct Pair {
    pub(super) kvs: [Arc<SdkKv>; 2],
    pub(super) holders: Arc<Holders>,
    /// The network between the drivers and the nodes.
    pub(super) links: Links,
    hides_loss: bool,
}

impl Pair {
    /// Starts two drivers for the keyspace of `client`, with `deadline` for each request.
    pub async fn start(
        sdk: &Sdk,
        cluster: &Cluster,
        client: &Client,
        deadline: Duration,
    ) -> Result<Self> {
        let links = Links::new(Callers::default());
        let holders = Arc::<Holders>::default();
        let start = async |number: usize| -> Result<Arc<SdkKv>> {
            let driver = relayed(sdk, cluster, (&links, number), client, deadline).await?;
            Ok(Arc::new(SdkKv::new(driver, holders.clone(), Ranges(client.clone()), &sdk.defects)))
        };
        let kvs = [start(NUMBERS[0]).await?, start(NUMBERS[1]).await?];
        Ok(Self { kvs, holders, links, hides_loss: sdk.defects.contains(&Defect::HideLoss) })
    }

    /// Returns the stores behind the drivers.
    pub fn stores(&self) -> Vec<Arc<dyn Kv>> {
        self.kvs.iter().map(|kv| kv.clone() as Arc<dyn Kv>).collect()
    }

    /// Returns the number of acknowledged increments of the driver that has fewer.
    pub fn increments_min(&self) -> usize {
        self.kvs[0].increments().min(self.kvs[1].increments())
    }

    /// Returns the misbehavior of the drivers that no history shows.
    pub fn problems(&self) -> Vec<String> {
        self.kvs.iter().flat_map(|kv| kv.driver.problems()).collect()
    }

    /// Returns the ends of the drivers' logs.
    pub fn log_tails(&self) -> String {
        self.kvs.iter().map(|kv| kv.driver.log_tail()).collect()
    }

    /// Requires that no SDK reported a lock or lease as held that was known to be lost. Returns the
    /// number of losses.
    pub async fn judge_holders(&self) -> Result<usize> {
        let verdicts = self.holders.verdicts().await?;
        let wrong = verdicts.iter().filter(|(_, is_held)| *is_held || self.hides_loss);
        let wrong: Vec<_> = wrong.map(|(claim, _)| claim).collect();
        ensure!(wrong.is_empty(), "holders: violation: lost, but reported as held: {wrong:?}");
        Ok(verdicts.len())
    }
}

/// Starts a driver for the keyspace of `client`, which reaches the nodes as `number` in `links`.
pub(super) async fn relayed(
    sdk: &Sdk,
    cluster: &Cluster,
    (links, number): (&Links, usize),
    client: &Client,
    deadline: Duration,
) -> Result<Driver> {
    let mut endpoints = Vec::new();
    for (node, address) in (1..).zip(cluster.endpoints()) {
        endpoints.push(links.relay(number, node, address).await?);
    }
    // An SDK that prefers its first endpoint then uses another node in each driver.
    endpoints.rotate_left(number % cluster.size());
    let keyspace = client.keyspace_name().to_owned();
    Driver::start(&sdk.command, &[endpoints.join(","), keyspace, deadline.as_millis().to_string()])
}

impl Drop for Pair {
    fn drop(&mut self) {
        self.kvs.iter().for_each(|kv| kv.driver.kill());
        self.links.close();
    }
}
