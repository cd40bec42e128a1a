//! Limits the concurrent long-running jobs of each *tenant* (an etcd keyspace with its own CA).
//!
//! No rate limit counts these jobs, and they use resources that the whole node shares.

use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;

use crate::errors::ApiError;
use crate::keyed_semaphore::KeyedSemaphore;

const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The permit of an admitted job; `None` if its caller is not a tenant's client.
type JobPermit = Result<Option<OwnedSemaphorePermit>, ApiError>;

/// The jobs in progress on this node, by tenant.
#[derive(Default)]
pub(crate) struct TenantJobs {
    /// At most 2 jobs that read all keys, per tenant.
    scans: KeyedSemaphore<String, 2>,
    /// At most 256 subscriptions to the cluster map (the list of nodes and shards), per tenant.
    map_streams: KeyedSemaphore<String, 256>,
}

impl TenantJobs {
    /// Admits a job that reads all keys.
    pub(crate) fn scan(&self, tenant: Option<&str>) -> JobPermit {
        try_start(&self.scans, tenant, "hashes or key counts")
    }

    /// Admits a stream of the cluster map.
    pub(crate) fn map_stream(&self, tenant: Option<&str>) -> JobPermit {
        try_start(&self.map_streams, tenant, "streams of the cluster map")
    }
}

fn try_start<const N: usize>(
    jobs: &KeyedSemaphore<String, N>,
    tenant: Option<&str>,
    kind: &str,
) -> JobPermit {
    let Some(tenant) = tenant else { return Ok(None) };
    jobs.try_take(tenant.to_owned()).map(Some).ok_or_else(|| ApiError::Overloaded {
        what: format!("this node is already serving {N} {kind} to the tenant"),
        retry_after: RETRY_AFTER,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_jobs_of_one_tenant_leave_places_to_the_others() {
        let jobs = TenantJobs::default();
        let [red, blue] = ["red", "blue"].map(Some);
        let running = [jobs.scan(red).unwrap(), jobs.scan(red).unwrap()];
        assert!(jobs.scan(red).is_err() && jobs.scan(blue).is_ok());
        drop(running);
        assert!(jobs.scan(red).is_ok());
    }
}
