//! Builds the responses of an etcd watch stream: events, their fragments, and cancellations.

use holdfast_kv::{Event as Change, EventKind, Previous, RevisionEvents};
use holdfast_wire::etcd::etcdserverpb::{ResponseHeader, WatchResponse};
use holdfast_wire::etcd::mvccpb::Event;
use holdfast_wire::etcd::mvccpb::event::EventType;
use prost::Message;

use crate::key_value;

/// The watch ID in responses that concern no watch, or all of them.
pub(super) const BROADCAST_ID: i64 = -1;

/// Returns the response for a watch that could not be created.
pub(super) fn refused(header: ResponseHeader, cancel_reason: String) -> WatchResponse {
    WatchResponse {
        header: Some(header),
        watch_id: BROADCAST_ID,
        created: true,
        canceled: true,
        cancel_reason,
        ..WatchResponse::default()
    }
}

/// Returns the response for a watch that cannot continue, because history before `oldest` was
/// compacted or for another reason.
pub(super) fn ended(
    header: ResponseHeader,
    watch_id: i64,
    oldest: Option<u64>,
    cancel_reason: String,
) -> WatchResponse {
    let compact_revision = i64::try_from(oldest.unwrap_or(0)).unwrap_or(i64::MAX);
    WatchResponse {
        header: Some(header),
        watch_id,
        canceled: true,
        compact_revision,
        cancel_reason,
        ..WatchResponse::default()
    }
}

/// Returns the events of whole revisions.
pub(super) fn with_events(
    header: ResponseHeader,
    watch_id: i64,
    revisions: Vec<RevisionEvents>,
) -> WatchResponse {
    let mut events = Vec::with_capacity(revisions.iter().map(|one| one.events.len()).sum());
    for revision in revisions {
        events.extend(revision.events.into_iter().map(event));
    }
    WatchResponse { header: Some(header), watch_id, events, ..WatchResponse::default() }
}

/// Converts the change of one key. A *run*, which packs the deletions of many keys into one change,
/// must have been unpacked.
pub(crate) fn event(change: Change) -> Event {
    debug_assert!(change.run.is_none(), "a run is unpacked first");
    let kind = match change.kind {
        EventKind::Put => EventType::Put,
        EventKind::Delete => EventType::Delete,
    };
    let is_new = kind == EventType::Put && change.entry.version == 1;
    let previous = match change.previous {
        Previous::Loaded(previous) => previous.filter(|_| !is_new),
        // The replica has not loaded the previous version.
        Previous::OnDemand => None,
    };
    Event {
        r#type: kind.into(),
        kv: Some(key_value(change.entry)),
        prev_kv: previous.map(key_value),
    }
}

/// Splits a response into fragments that are each smaller than `bytes_max`, or hold one event.
pub(super) fn fragments(response: WatchResponse, bytes_max: usize) -> Vec<WatchResponse> {
    if response.events.len() < 2 || response.encoded_len() < bytes_max {
        return vec![response];
    }
    let WatchResponse { events, .. } = response;
    let frame = WatchResponse { events: Vec::new(), fragment: true, ..response };
    let empty = frame.encoded_len();
    let mut pieces = vec![frame.clone()];
    let mut weight = empty;
    for event in events {
        let event_bytes = field_bytes(event.encoded_len());
        let is_first = pieces.last().is_none_or(|piece| piece.events.is_empty());
        if !is_first && weight + event_bytes >= bytes_max {
            pieces.push(frame.clone());
            weight = empty;
        }
        weight += event_bytes;
        if let Some(piece) = pieces.last_mut() {
            piece.events.push(event);
        }
    }
    if let Some(last) = pieces.last_mut() {
        last.fragment = false;
    }
    pieces
}

/// Size of a message of `bytes` inside another one: a tag of one byte, its length, itself.
fn field_bytes(bytes: usize) -> usize {
    1 + prost::length_delimiter_len(bytes) + bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_kv::Entry;
    use holdfast_model::Revision;

    fn change(kind: EventKind, version: u64) -> Change {
        let key = "k".into();
        let entry = Entry { key, version, revision: Revision(7), ..Entry::default() };
        let before = Entry { value: "before".into(), ..entry.clone() };
        Change { kind, entry, previous: Previous::Loaded(Some(before)), run: None }
    }

    fn response(values: &[usize]) -> WatchResponse {
        let events = values.iter().map(|bytes| {
            let entry = Entry { value: vec![7; *bytes].into(), ..Entry::default() };
            event(Change { kind: EventKind::Put, entry, previous: Previous::OnDemand, run: None })
        });
        let header = Some(ResponseHeader { revision: 9, ..ResponseHeader::default() });
        WatchResponse { header, watch_id: 4, events: events.collect(), ..WatchResponse::default() }
    }

    #[test]
    fn what_was_there_before_is_told_of_changes_and_removals_not_of_new_keys() {
        let revision = |event| vec![RevisionEvents { revision: Revision(7), events: vec![event] }];
        for (kind, version, told) in
            [(EventKind::Put, 1, false), (EventKind::Put, 2, true), (EventKind::Delete, 0, true)]
        {
            let response =
                with_events(ResponseHeader::default(), 1, revision(change(kind, version)));
            assert_eq!(response.events[0].prev_kv.is_some(), told, "{kind:?} {version}");
        }
    }

    #[test]
    fn pieces_hold_every_event_once_and_all_but_the_last_say_that_more_comes() {
        let whole = response(&[40, 40, 500, 10, 10, 10, 60]);
        let pieces = fragments(whole.clone(), 120);
        assert!(pieces.len() > 2);
        let (last, before) = pieces.split_last().unwrap();
        assert!(!last.fragment && before.iter().all(|piece| piece.fragment));
        for piece in &pieces {
            assert_eq!((&piece.header, piece.watch_id), (&whole.header, 4));
            assert!(piece.events.len() == 1 || piece.encoded_len() < 120);
        }
        let events: Vec<_> = pieces.into_iter().flat_map(|piece| piece.events).collect();
        assert_eq!(events, whole.events);
    }

    #[test]
    fn short_response_and_single_event_stay_whole() {
        assert_eq!(fragments(response(&[9; 20]), 4096), [response(&[9; 20])]);
        assert_eq!(fragments(response(&[500]), 100).len(), 1);
    }
}
