//! Logs refused connections, at most once a minute for each remote address.
//!
//! Health checks, scanners and clients with a wrong configuration retry indefinitely.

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

static LOG_LIMITER: LazyLock<LogLimiter> = LazyLock::new(LogLimiter::default);

/// The times of the last lines, by address.
#[derive(Default)]
struct LogLimiter(Mutex<BTreeMap<IpAddr, Instant>>);

impl LogLimiter {
    /// Whether it is time for a line about `address`; then the next one has to wait.
    fn should_log(&self, address: IpAddr) -> bool {
        let mut logged_at = self.0.lock();
        let now = Instant::now();
        let is_recent = |at: &Instant| now.duration_since(*at) < PAUSE;
        if logged_at.get(&address).is_some_and(is_recent) {
            return false;
        }
        if logged_at.len() >= ADDRESSES_MAX {
            logged_at.retain(|_, at| is_recent(at));
        }
        if logged_at.len() >= ADDRESSES_MAX {
            return false;
        }
        logged_at.insert(address, now);
        true
    }
}

/// Logs why a connection from `from` was refused.
pub(super) fn refused(from: SocketAddr, problem: impl Display) {
    if LOG_LIMITER.should_log(from.ip()) {
        tracing::warn!(%from, "refused a connection: {problem}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_address_is_named_once_a_minute_and_few_addresses_are_remembered() {
        let complaints = LogLimiter::default();
        let address = |n: u32| IpAddr::from(n.to_be_bytes());
        assert!(complaints.should_log(address(1)) && !complaints.should_log(address(1)));
        assert!(complaints.should_log(address(2)), "another one is named at once");
        tokio::time::advance(PAUSE).await;
        assert!(complaints.should_log(address(1)));
        let named = (10..100_000).filter(|n| complaints.should_log(address(*n))).count();
        assert!(named < ADDRESSES_MAX, "{named} lines");
        assert_eq!(complaints.0.lock().len(), ADDRESSES_MAX);
        tokio::time::advance(PAUSE).await;
        assert!(complaints.should_log(address(200_000)));
    }
}
