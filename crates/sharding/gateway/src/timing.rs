//! The latency of requests, for metrics and the log of slow requests.

use std::sync::Arc;
use std::time::Duration;

use holdfast_env::Clock;

use crate::api::{ApiError, Observer, Operation, ReadLevel};
use crate::parts::GatewayParts;

/// Measures requests and reports them.
pub(crate) struct RequestTimer {
    clock: Arc<dyn Clock>,
    observer: Arc<dyn Observer>,
    /// Latency from which a request is logged; 0 = never.
    slow_request_ms: u64,
}

impl RequestTimer {
    pub(crate) fn new(parts: &GatewayParts) -> Self {
        let slow_request_ms = parts.limits.slow_request_ms;
        Self { clock: parts.clock.clone(), observer: parts.observer.clone(), slow_request_ms }
    }

    /// Time since an arbitrary start, for [`Self::finished`].
    pub(crate) fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    /// Reports a finished call to metrics and, if it was slow, to the log.
    pub(crate) fn finished(
        &self,
        operation: Operation,
        level: Option<ReadLevel>,
        error: Option<&ApiError>,
        started: Duration,
    ) {
        let elapsed = self.now().saturating_sub(started);
        let code = error.map_or(tonic::Code::Ok, ApiError::grpc_code);
        self.observer.finished(operation, level, code, elapsed);
        let slow = Duration::from_millis(self.slow_request_ms);
        // A call may wait for a lock as long as its caller likes.
        if !slow.is_zero() && elapsed >= slow && operation != Operation::Lock {
            let operation = operation.name();
            let ms = elapsed.as_millis();
            let outcome = error.map(ToString::to_string).unwrap_or_else(|| "ok".into());
            // Log levels in configurations select this line by its target.
            const TARGET: &str = "holdfast_gateway::router";
            tracing::warn!(target: TARGET, operation, elapsed_ms = ms, outcome, "slow request");
        }
    }
}
