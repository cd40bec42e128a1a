//! Forwards a watch to another node, if the client's node has no suitable replica of the range
//! (shard). This file has both ends of the stream: [`RemoteSource`] receives on the client's node,
//! and the *serving node* sends from its replica.
//!
//! The first response confirms the start revision. Each later one has events, or none if it is a
//! *progress report*, which states that everything up to its revision was delivered. A large
//! revision is sent in several responses, with `more` set in all but the last.
//!
//! For example, a watch *resumes* from revision 90 while the range is at 100. It receives the
//! events up to 100 (its *backlog*), then a progress report, and then new events as they happen.
//!
//! A `RangeWatcher`, which follows one range for a watch, consumes these responses as `RangeItem`s.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::Either::{Left, Right};
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use holdfast_access::Interval;
use holdfast_kv as kv;
use holdfast_model::{NodeId, RangeEpoch, RangeId, Revision};
use holdfast_runtime::account::Account;
use holdfast_runtime::interval;
use holdfast_wire::peer::v1::{ForwardWatchRequest, ForwardWatchResponse};
use holdfast_wire::v1;

use super::WatchService;
use super::range_watcher::{Filter, LocalSource, RangeItem, WATCHER_BYTES};
use super::stream_buffer::StreamBuffer;
use crate::auth::Identity;
use crate::convert;
use crate::topology::{Target, not_hosted};
use crate::types::{ApiError, CallContext, Header};
use crate::watch_budget::WatchCharge;

/// Interval at which the serving node reports the progress of a range without events.
const FORWARDED_PROGRESS_EVERY: Duration = Duration::from_secs(10);
/// Maximum bytes of events in one response. A single event may be larger.
const RESPONSE_BYTES: usize = 1024 * 1024;
/// Memory of the stream between the nodes, at each end.
const STREAM_BYTES: usize = 4_096;

/// The receiving end, on the node that the client is connected to.
pub(super) struct RemoteSource {
    range: RangeId,
    responses: BoxStream<'static, ForwardWatchResponse>,
    /// Events of a revision whose last part has not arrived yet.
    parts: kv::EventPacker,
    /// The revision of the cluster's users and roles, as last reported by the serving node.
    pub users_revision: u64,
    pub backlog: Backlog,
    /// The stream's share of the node's memory budget for watches.
    _charge: WatchCharge,
    buffer: StreamBuffer,
}

/// Whether the serving node still has past events to send. The receiver has no way to ask it, and
/// must wait for a progress report. That is sent only when a resumed watch has caught up, or when
/// the range has no events.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Backlog {
    None,
    /// The watch began at an earlier revision. A progress report will mark the end of the backlog.
    Resumed,
    /// The receiver did not read the stream for a while, so events may have piled up. A busy range
    /// sends no progress report, so the watcher reopens the stream when it needs one.
    Unknown,
}

/// Opens a watch at `node`. Its events begin after the revision of the returned header.
pub(super) async fn open(
    service: &WatchService,
    call: &CallContext,
    node: NodeId,
    target: &Target,
    from: Option<Revision>,
    filter: &Filter,
) -> Result<(RemoteSource, Header), ApiError> {
    // With `direct`, the client has forbidden forwarding to another node.
    assert!(!call.direct, "a direct watch is forwarded");
    let range = target.range;
    let request = ForwardWatchRequest {
        range_id: range.0,
        // The epoch, which counts splits, that the range must still have; 0 = any.
        epoch: target.expected_epoch.0,
        // The user that this node has authenticated; empty if the credential was revoked.
        user: service.authorizer.authenticated_name(&call.identity).to_owned(),
        token: call.identity.token().map(Bytes::copy_from_slice),
        start: filter.interval.start.clone(),
        end: filter.interval.end.clone(),
        from_revision: from.map_or(0, |revision| revision.0),
        previous: filter.previous,
        no_puts: filter.no_puts,
        no_deletes: filter.no_deletes,
        users_revision: service.authorizer.roles.revision(),
        ..ForwardWatchRequest::default()
    };
    let opening = async {
        let opened = service.forward.watch(node, request).await;
        let mut responses = opened.map_err(|error| ApiError::NotHere(error.to_string()))?;
        let first = responses.next().await.ok_or_else(|| broken(range))?;
        Ok((responses, header_of(first)?))
    };
    let opened = call.deadline.limit(opening).await;
    let late = |_| ApiError::NotHere(format!("node {} did not open the watch in time", node.0));
    let (responses, header) = opened.map_err(late)??;
    let backlog = if from.is_some() { Backlog::Resumed } else { Backlog::None };
    Ok((RemoteSource::new(range, responses, backlog, service.account_of_range(range)), header))
}

fn header_of(response: ForwardWatchResponse) -> Result<Header, ApiError> {
    match response.error {
        Some(info) => Err(ApiError::from_info(info)),
        None => Ok(response.header.as_ref().map(convert::header_from).unwrap_or_default()),
    }
}

pub(super) fn broken(range: RangeId) -> ApiError {
    ApiError::NotHere(format!("the watch on range {} was interrupted", range.0))
}

impl RemoteSource {
    fn new(
        range: RangeId,
        responses: BoxStream<'static, ForwardWatchResponse>,
        backlog: Backlog,
        account: Account,
    ) -> Self {
        let _charge = WatchCharge::forced(account.clone(), STREAM_BYTES);
        let (parts, buffer) = (kv::EventPacker::default(), StreamBuffer::new(account));
        Self { range, responses, parts, users_revision: 0, backlog, _charge, buffer }
    }

    /// Returns the next item. After an error, the watch can be continued after the last item.
    pub async fn next(&mut self) -> Result<RangeItem, ApiError> {
        let item = self.receive().await;
        if item.is_err() || self.buffer.is_needed_by_others() {
            (self.responses, self.parts) = (stream::empty().boxed(), kv::EventPacker::default());
            self.buffer.release();
        }
        item
    }

    async fn receive(&mut self) -> Result<RangeItem, ApiError> {
        loop {
            let mut response = self.responses.next().await.ok_or_else(|| broken(self.range))?;
            self.buffer.record(&response);
            let events = std::mem::take(&mut response.events);
            let more = response.more;
            self.users_revision = response.users_revision;
            let header = header_of(response)?;
            for event in events {
                self.parts.push(convert::event_from(event).ok_or_else(|| broken(self.range))?);
            }
            if more {
                holdfast_runtime::yield_now().await;
                continue;
            }
            let events = std::mem::take(&mut self.parts).finish();
            if events.is_empty() {
                self.backlog = Backlog::None;
                return Ok(RangeItem::Progress { header });
            }
            let revisions = vec![kv::RevisionEvents { revision: header.revision, events }];
            return Ok(RangeItem::Events { header, revisions });
        }
    }
}

/// The serving end: streams responses from a local replica until the watch breaks or the stream is
/// dropped.
pub(crate) fn serve_forwarded(
    service: &Arc<WatchService>,
    request: ForwardWatchRequest,
) -> impl Stream<Item = ForwardWatchResponse> + Send + use<> {
    let service = service.clone();
    let progress_timer = interval(FORWARDED_PROGRESS_EVERY);
    let range = RangeId(request.range_id);
    let is_resumed = request.from_revision != 0;
    let roles = service.authorizer.roles.clone();
    let buffer = StreamBuffer::new(service.account_of_range(range));
    let opened = service.topology.local.check_serving().and_then(|()| {
        let key_bytes = request.start.len() + request.end.len();
        let charge = WatchCharge::new(
            service.account_of_range(range),
            WATCHER_BYTES + STREAM_BYTES + key_bytes,
        )?;
        let replica = service.topology.local_voter(range).ok_or_else(|| not_hosted(range))?;
        let from = (request.from_revision != 0).then_some(Revision(request.from_revision));
        let who = Identity::of_peer(&request.user, request.token.as_deref());
        let who = service.authorizer.identify_long_lived_caller(who, request.users_revision)?;
        let expected_epoch = RangeEpoch(request.epoch);
        Ok((
            LocalSource::open(&service, replica, expected_epoch, &who, from, &filter_of(request))?,
            charge,
        ))
    });
    let (first, state) = match opened {
        Ok((mut local, charge)) => {
            if is_resumed {
                // The other node cannot request progress, and its client may be waiting to learn
                // that it has caught up.
                local.request_progress();
            }
            let delivered = Revision(local.resume().0.saturating_sub(1));
            let header = local.header(&service, delivered);
            (
                vec![response(&header, Vec::new(), false)],
                Some(Box::new((service, local, progress_timer, charge))),
            )
        }
        Err(error) => (vec![failed(&error)], None),
    };
    let rest = stream::unfold(state, |state| async move {
        let mut state = state?;
        let (service, local, progress_timer, _) = &mut *state;
        let few = |responses: Vec<_>| Right(stream::iter(responses));
        let responses = match local.next(service, &mut None, progress_timer).await {
            Ok(RangeItem::Events { header, revisions }) => Left(parts_of(header, revisions)),
            Ok(RangeItem::Progress { header } | RangeItem::SilentProgress { header }) => {
                few(vec![response(&header, Vec::new(), false)])
            }
            Err(error) if error.is_split() && !local.is_distrusted() => {
                // Otherwise the halves of a quiet watch would need history that may be compacted.
                let delivered = Revision(local.resume().0.saturating_sub(1));
                let progress = response(&local.header(service, delivered), Vec::new(), false);
                return Some((few(vec![progress, failed(&error)]), None));
            }
            // Only a watcher is divided, and this is a source.
            Ok(RangeItem::Split { .. }) => return None,
            Ok(RangeItem::Leaderless { error, .. } | RangeItem::Failed(error)) | Err(error) => {
                return Some((few(vec![failed(&error)]), None));
            }
        };
        Some((responses, Some(state)))
    });
    let responses = buffer.limit(stream::iter(first).chain(rest.flatten()).boxed());
    responses
        .map(move |response| ForwardWatchResponse { users_revision: roles.revision(), ..response })
}

fn filter_of(request: ForwardWatchRequest) -> Filter {
    Filter {
        interval: Interval { start: request.start, end: request.end },
        previous: request.previous,
        no_puts: request.no_puts,
        no_deletes: request.no_deletes,
        // The source fails if its replica has no leader. The client's node then opens another one.
        needs_leader: true,
    }
}

/// Encodes whole revisions, each split into parts that fit into a message.
fn parts_of(
    header: Header,
    revisions: Vec<kv::RevisionEvents>,
) -> BoxStream<'static, ForwardWatchResponse> {
    let parts = revisions.into_iter().flat_map(move |changes| {
        let header = Header { revision: changes.revision, ..header };
        let bytes_max = if changes.has_runs() { convert::BULK_PART_BYTES } else { RESPONSE_BYTES };
        convert::event_parts(changes.unpack(), bytes_max)
            .map(move |(events, more)| response(&header, events, more))
    });
    let paced = stream::iter(parts).then(|part| async move {
        if part.more {
            holdfast_runtime::yield_now().await;
        }
        part
    });
    paced.boxed()
}

fn response(header: &Header, events: Vec<v1::WatchEvent>, more: bool) -> ForwardWatchResponse {
    ForwardWatchResponse {
        header: Some(convert::header(header)),
        events,
        more,
        ..ForwardWatchResponse::default()
    }
}

fn failed(error: &ApiError) -> ForwardWatchResponse {
    ForwardWatchResponse { error: Some(error.info()), ..ForwardWatchResponse::default() }
}

#[cfg(test)]
mod tests {
    use holdfast_runtime::account::Accounts;

    use super::*;

    fn event(key: usize, value: usize) -> kv::Event {
        let key = Bytes::from(key.to_string());
        let entry = kv::Entry { key, value: vec![0; value].into(), ..Default::default() };
        kv::Event {
            kind: kv::EventKind::Put,
            entry,
            previous: kv::Previous::Loaded(None),
            run: None,
        }
    }

    async fn received(responses: Vec<ForwardWatchResponse>) -> Vec<kv::RevisionEvents> {
        let responses = stream::iter(responses).boxed();
        let account = Accounts::default().of("default");
        let mut remote = RemoteSource::new(RangeId(1), responses, Backlog::None, account);
        let mut revisions = Vec::new();
        while let Ok(RangeItem::Events { revisions: more, .. }) = remote.next().await {
            revisions.extend(more);
        }
        revisions
    }

    #[tokio::test]
    async fn a_revision_too_large_for_a_message_arrives_whole() {
        let revision =
            |revision, events| kv::RevisionEvents { revision: Revision(revision), events };
        let revisions = vec![
            revision(5, vec![event(1, 10)]),
            revision(6, (0..5).map(|key| event(key, 700 * 1024)).collect()),
            revision(9, vec![event(1, 3 * RESPONSE_BYTES), event(2, 1)]),
        ];
        let responses: Vec<_> = parts_of(Header::default(), revisions.clone()).collect().await;
        assert!(responses.len() > revisions.len());
        assert!(responses.iter().all(|response| response.events.len() <= 2));
        assert_eq!(received(responses).await, revisions);
    }

    #[tokio::test]
    async fn a_revision_whose_last_part_never_came_is_not_delivered() {
        let revisions = vec![kv::RevisionEvents {
            revision: Revision(6),
            events: vec![event(1, 1), event(2, 2 * RESPONSE_BYTES)],
        }];
        let mut responses: Vec<_> = parts_of(Header::default(), revisions).collect().await;
        responses.pop();
        assert!(received(responses).await.is_empty());
    }
}
