//! Log lines about connections that could not be used, one a minute for each address.
//!
//! Health checks, scanners and clients with a wrong configuration come back again and again.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::sync::LazyLock;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use tokio::time::Instant;

/// Pause between two lines about one address.
const PAUSE: Duration = Duration::from_secs(60);
/// Addresses remembered for that pause. While there are more, nothing is logged of the others.
const ADDRESSES_MAX: usize = 1_024;

static COMPLAINTS: LazyLock<Complaints> = LazyLock::new(Complaints::default);

/// The times of the last lines, by address.
#[derive(Default)]
struct Complaints(Mutex<BTreeMap<IpAddr, Instant>>);

impl Complaints {
    /// Whether it is time for a line about `address`; then the next one has to wait.
    fn are_due(&self, address: IpAddr) -> bool {
        let mut told = self.0.lock();
        let now = Instant::now();
        let is_recent = |at: &Instant| now.duration_since(*at) < PAUSE;
        if told.get(&address).is_some_and(is_recent) {
            return false;
        }
        if told.len() >= ADDRESSES_MAX {
            told.retain(|_, at| is_recent(at));
        }
        if told.len() >= ADDRESSES_MAX {
            return false;
        }
        told.insert(address, now);
        true
    }
}

/// Logs why a connection from `from` was refused.
pub(super) fn refused(from: SocketAddr, problem: impl Display) {
    if COMPLAINTS.are_due(from.ip()) {
        tracing::warn!(%from, "refused a connection: {problem}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_address_is_named_once_a_minute_and_few_addresses_are_remembered() {
        let complaints = Complaints::default();
        let address = |n: u32| IpAddr::from(n.to_be_bytes());
        assert!(complaints.are_due(address(1)) && !complaints.are_due(address(1)));
        assert!(complaints.are_due(address(2)), "another one is named at once");
        tokio::time::advance(PAUSE).await;
        assert!(complaints.are_due(address(1)));
        let named = (10..100_000).filter(|n| complaints.are_due(address(*n))).count();
        assert!(named < ADDRESSES_MAX, "{named} lines");
        assert_eq!(complaints.0.lock().len(), ADDRESSES_MAX);
        tokio::time::advance(PAUSE).await;
        assert!(complaints.are_due(address(200_000)));
    }
}
