//! Errors after which a client should connect again.
//!
//! A change of DNS, or of the backends of a load balancer, moves only new connections. So an error
//! can close its connection gracefully, with GOAWAY in HTTP/2. Requests in flight are completed.

use std::sync::Arc;
use std::time::Duration;

use holdfast_runtime::Deadline;
use http::HeaderMap;
use tokio::sync::Notify;
use tonic::Status;
use tonic::metadata::MetadataValue;

/// The metadata key that marks such an error.
const MARK: &str = "holdfast-reconnect";
/// The minimum age of a connection that is closed. It bounds the rate of handshakes.
const AGE_MIN: Duration = Duration::from_secs(1);

/// The trigger that closes one connection. Requests that are not gRPC have it as an extension.
#[derive(Clone, Debug, Default)]
pub struct Reconnect(Arc<Notify>);

impl Reconnect {
    /// Marks an error, so that it closes the connection on which it is sent.
    pub fn after(mut status: Status) -> Status {
        status.metadata_mut().insert(MARK, MetadataValue::from_static("true"));
        status
    }

    /// Closes the connection if `metadata` is that of a marked error.
    pub fn inspect(&self, metadata: &HeaderMap) {
        if metadata.contains_key(MARK) {
            self.request();
        }
    }

    /// Closes the connection.
    pub(super) fn request(&self) {
        self.0.notify_one();
    }

    /// Completes when the connection is to be closed. Its age counts from the first poll.
    pub(super) async fn due(&self) {
        let earliest = Deadline::after(AGE_MIN);
        self.0.notified().await;
        earliest.wait().await;
    }
}
