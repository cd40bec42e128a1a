//! The latency of requests, for metrics and the log of slow requests.
//!
//! Every API wraps its requests in a [`TimedRequest`], which logs one line if the request is slow.
//! The server's log bounds the rate of these lines, as of every warning.
//!
//! A `Stage` is something that a request waits for, such as forwarding, replication or a disk sync.
//! The `Timeline` of a request records its time in each stage. The `Observer` receives the metrics.
//!
//! Invariant: a line has no keys, values, credentials or error texts. Of what the client has sent,
//! it has only the method, quoted and truncated, and the trace ID as a number.

use std::fmt;
use std::num::NonZeroU128;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use holdfast_env::Clock;
use holdfast_model::millis;
use holdfast_runtime::stages::{self, Stage, StageTimes, Timed, Timeline};
use holdfast_wire::peer::v1::{ForwardRequest, ForwardStages};
use tonic::Code;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::http::{HeaderMap, HeaderName};

use crate::parts::GatewayParts;
use crate::types::{ApiError, Observer, Operation, ReadLevel};

/// The header of W3C Trace Context.
static TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
/// Maximum number of characters of a path in the log.
const PATH_CHARS_MAX: usize = 100;
/// A forwarded request that took less does not report its latency by stage to the sending node.
const REPORTED_MIN: Duration = Duration::from_millis(1);

/// Measures requests and reports them.
pub(crate) struct RequestTimer {
    clock: Arc<dyn Clock>,
    observer: Arc<dyn Observer>,
    /// Latency from which a request is logged.
    slow: Duration,
}

impl RequestTimer {
    pub(crate) fn new(parts: &GatewayParts) -> Self {
        let slow = match parts.limits.slow_request_ms {
            0 => Duration::MAX,
            ms => Duration::from_millis(ms),
        };
        Self { clock: parts.clock.clone(), observer: parts.observer.clone(), slow }
    }

    /// Time since an arbitrary start, for [`Self::finished`].
    pub(crate) fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    /// Reports a finished request to metrics.
    pub(crate) fn finished(
        &self,
        operation: Operation,
        level: Option<ReadLevel>,
        error: Option<&ApiError>,
        started: Duration,
    ) {
        let elapsed = self.now().saturating_sub(started);
        let code = error.map_or(Code::Ok, ApiError::grpc_code);
        self.observer.finished(operation, level, code, elapsed);
    }

    /// Begins to time a request that arrives now.
    pub(crate) fn arrival(&self, name: RequestName, trace_id: Option<NonZeroU128>) -> RequestStart {
        RequestStart { name, slow: self.slow, timeline: Timeline::begin(trace_id) }
    }

    /// Times one step of a stream as a request of its own, unless it runs within a timed request.
    pub(crate) async fn step<F: Future>(
        &self,
        (name, trace_id): (&'static str, Option<NonZeroU128>),
        step: F,
        outcome: fn(&F::Output) -> Outcome,
    ) -> F::Output {
        let step = Box::pin(step);
        if stages::is_timed() {
            return step.await;
        }
        self.arrival(RequestName::Internal(name), trace_id).serve(step, outcome).await
    }
}

/// The kind of a request, as the log shows it.
#[derive(Debug)]
pub enum RequestName {
    /// The target of a request whose path is the name of a method. The query is not logged.
    Path(Option<PathAndQuery>),
    /// An HTTP method, and the pattern of a path that may contain a key.
    Route(&'static str, &'static str),
    /// A request of another node, or a step of a stream.
    Internal(&'static str),
}

impl fmt::Display for RequestName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(target) => {
                let path = target.as_ref().map_or("", PathAndQuery::path);
                write!(f, "{path:.PATH_CHARS_MAX$}")
            }
            Self::Route(method, pattern) => write!(f, "{method} {pattern}"),
            Self::Internal(name) => f.write_str(name),
        }
    }
}

/// The result of a request, as the log shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A status of gRPC.
    Grpc(Code),
    /// A status of HTTP.
    Http(u16),
    /// The client gave up, or the deadline passed before there was a response.
    Abandoned,
}

impl Outcome {
    pub(crate) fn of<T>(result: &Result<T, ApiError>) -> Self {
        Self::Grpc(result.as_ref().err().map_or(Code::Ok, ApiError::grpc_code))
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Grpc(Code::Ok) | Self::Http(200..300) => f.write_str("ok"),
            Self::Grpc(code) => write!(f, "{code:?}"),
            Self::Http(status) => write!(f, "HTTP {status}"),
            Self::Abandoned => f.write_str("abandoned"),
        }
    }
}

/// A request whose time is running, and whose future does not exist yet.
#[derive(Debug)]
pub struct RequestStart {
    name: RequestName,
    slow: Duration,
    timeline: Timeline,
}

impl RequestStart {
    /// Returns the request that `future` serves. `outcome` is called only if it is slow.
    pub fn serve<F: Future>(
        self,
        future: F,
        outcome: fn(&F::Output) -> Outcome,
    ) -> TimedRequest<F> {
        let Self { name, slow, timeline } = self;
        TimedRequest { name, slow, outcome: Some(outcome), timed: Timed::new(timeline, future) }
    }
}

/// A request that is logged if it is slow, when it finishes or is dropped.
#[derive(Debug)]
pub struct TimedRequest<F: Future> {
    name: RequestName,
    slow: Duration,
    /// `None` once it has finished.
    outcome: Option<fn(&F::Output) -> Outcome>,
    timed: Timed<F>,
}

impl<F: Future> TimedRequest<F> {
    /// Returns its stages for the node that has forwarded it.
    pub(crate) fn report(&self) -> Option<ForwardStages> {
        let times = self.timed.timeline().times;
        let [admission, forwarding, replication, sync, apply, claim, read] = times.0;
        let stages = ForwardStages { admission, forwarding, replication, sync, apply, claim, read };
        (times.total() >= REPORTED_MIN).then_some(stages)
    }

    fn finish(&self, outcome: impl FnOnce() -> Outcome) {
        let timeline = self.timed.timeline();
        let elapsed = timeline.elapsed();
        if elapsed >= self.slow && !timeline.waits_by_design {
            log(&self.name, timeline, elapsed, outcome());
        }
    }
}

impl<F: Future + Unpin> Future for TimedRequest<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let output = ready!(Pin::new(&mut self.timed).poll(context));
        if let Some(outcome) = self.outcome.take() {
            self.finish(|| outcome(&output));
        }
        Poll::Ready(output)
    }
}

impl<F: Future> Drop for TimedRequest<F> {
    fn drop(&mut self) {
        if self.outcome.is_some() {
            self.timed.cancel();
            self.finish(|| Outcome::Abandoned);
        }
    }
}

#[cold]
fn log(name: &RequestName, timeline: &Timeline, elapsed: Duration, outcome: Outcome) {
    // Log levels in configurations select this line by its target.
    const TARGET: &str = "holdfast_gateway::router";
    let Timeline { times, location, trace_id, .. } = timeline;
    let ms = |stage| millis(times.of(stage));
    tracing::warn!(
        target: TARGET,
        operation = name.to_string(),
        elapsed_ms = millis(elapsed),
        outcome = outcome.to_string(),
        admission_ms = ms(Stage::Admission),
        forwarding_ms = ms(Stage::Forwarding),
        replication_ms = ms(Stage::Replication),
        sync_ms = ms(Stage::Sync),
        apply_ms = ms(Stage::Apply),
        claim_ms = ms(Stage::Claim),
        read_ms = ms(Stage::Read),
        other_ms = millis(elapsed.saturating_sub(times.total())),
        range = location.map(|location| location.range),
        forwarded_to = location.map(|location| location.node).filter(|node| *node != 0),
        trace_id = trace_id.map(|id| tracing::field::display(format!("{id:032x}"))),
        "slow request"
    );
}

/// Returns the stages that another node has reported.
pub(crate) fn reported_times(stages: Option<ForwardStages>) -> StageTimes {
    let ForwardStages { admission, forwarding, replication, sync, apply, claim, read } =
        stages.unwrap_or_default();
    StageTimes([admission, forwarding, replication, sync, apply, claim, read])
}

/// Adds the trace ID of the current request to one that is forwarded for it.
pub(crate) fn add_trace_id(request: &mut ForwardRequest) {
    let id = stages::trace_id().map_or(0, NonZeroU128::get);
    (request.trace_id_high, request.trace_id_low) = ((id >> 64) as u64, id as u64);
}

/// Returns the trace ID of a forwarded request.
pub(crate) fn forwarded_trace_id(request: &ForwardRequest) -> Option<NonZeroU128> {
    NonZeroU128::new(u128::from(request.trace_id_high) << 64 | u128::from(request.trace_id_low))
}

/// Returns the trace ID of a request; `None` unless it has exactly one valid `traceparent`.
pub(crate) fn trace_id_in(headers: &HeaderMap) -> Option<NonZeroU128> {
    let mut values = headers.get_all(&TRACEPARENT).iter();
    let value = values.next().filter(|_| values.next().is_none())?;
    parse_traceparent(value.as_bytes())
}

/// Parses `VERSION-TRACE_ID-PARENT_ID-FLAGS`. Versions after 0 may have further fields.
fn parse_traceparent(value: &[u8]) -> Option<NonZeroU128> {
    let mut fields = value.split(|byte| *byte == b'-');
    let mut field = |digits| lowercase_hex(fields.next().filter(|field| field.len() == digits)?);
    let (version, trace_id, parent_id, _flags) = (field(2)?, field(32)?, field(16)?, field(2)?);
    let is_valid = version != 0xff && parent_id != 0 && (version > 0 || fields.next().is_none());
    NonZeroU128::new(trace_id).filter(|_| is_valid)
}

fn lowercase_hex(digits: &[u8]) -> Option<u128> {
    digits.iter().try_fold(0, |number: u128, digit| {
        let value = char::from(*digit).to_digit(16).filter(|_| !digit.is_ascii_uppercase())?;
        Some(number << 4 | u128::from(value))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "0123456789abcdef00000000000000a1";

    fn parsed(values: &[&str]) -> Option<String> {
        let values = values.iter().map(|value| (TRACEPARENT.clone(), value.parse().unwrap()));
        trace_id_in(&values.collect()).map(|id| format!("{id:032x}"))
    }

    #[test]
    fn only_a_single_valid_traceparent_has_a_trace_id() {
        let valid = format!("00-{ID}-00000000000000b2-01");
        assert_eq!(parsed(&[&valid]).as_deref(), Some(ID));
        assert_eq!(parsed(&[&format!("01-{ID}-00000000000000b2-01-more")]).as_deref(), Some(ID));
        assert_eq!(parsed(&[&valid, &valid]), None);
        let invalid = [
            String::new(),
            valid.to_uppercase(),
            format!("{valid}-more"),
            format!("{valid}0"),
            format!("ff-{ID}-00000000000000b2-01"),
            format!("00-{ID}-0000000000000000-01"),
            format!("00-{ID}-00000000000000b2"),
            valid.replace(ID, &"0".repeat(32)),
            valid.replace(ID, &format!("+{}", &ID[1..])),
            valid.replace(ID, &format!("{ID}0")),
        ];
        for value in invalid {
            assert_eq!(parsed(&[&value]), None, "{value}");
        }
    }

    #[test]
    fn name_of_a_request_has_no_query_and_a_bounded_length() {
        let name = |target: &str| RequestName::Path(target.parse().ok()).to_string();
        assert_eq!(name("/v3/kv/put?token=secret"), "/v3/kv/put");
        assert_eq!(name(&"/a".repeat(1_000)).len(), PATH_CHARS_MAX);
    }
}
