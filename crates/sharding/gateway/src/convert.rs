//! Conversions between API types and wire messages, in both directions.
//!
//! Shared by the public services and by forwarding between nodes. A function `x` converts to the
//! message, and `x_from` converts back.
//!
//! Terms:
//! * A *range* is a shard. Its *epoch* increases with each split, and `clock_ms` is its replicated
//!   clock. A *point* is a revision of a range with that clock.
//! * The *read level* `Lease` is linearizable, but relies on the leader's lease instead of a quorum
//!   round. `Follower` may return older data, and the response's *staleness* bounds its age.

use std::cell::RefCell;
use std::time::Duration;

use bytes::Bytes;
use holdfast_kv as kv;
use holdfast_kv::command::{Compare, Grant};
use holdfast_model::{ClusterId, LeaseId, NodeId, RangeEpoch, RangeId, Revision, Term, millis};
use holdfast_wire::v1;

use crate::types::{ApiError, Header, HistoryPoint, ReadLevel, Staleness};

/// Converts a *guard*, the condition that a client still holds a lock, to the first compare of a
/// transaction.
///
/// # Errors
/// [`ApiError::Invalid`] if a field is missing.
pub fn guard_from(guard: v1::Guard) -> Result<Compare, ApiError> {
    use v1::guard::Holder::{LeaseId, OwnerHash};
    match guard.holder {
        Some(kind @ (OwnerHash(holder) | LeaseId(holder)))
            if !guard.name.is_empty() && guard.fencing_token != 0 =>
        {
            // The holder of a lock is identified by a hash of its owner. The holder of a *slot*, a
            // key of an election or semaphore, is identified by its lease.
            let is_slot = matches!(kind, LeaseId(_));
            Ok(Compare::guard(guard.name, Grant { token: guard.fencing_token, is_slot, holder }))
        }
        _ => Err(ApiError::Invalid("guard must have a name, a fencing token and a holder".into())),
    }
}

/// Converts the header of a response.
pub fn header(header: &Header) -> v1::Header {
    v1::Header {
        cluster_id: cluster_id(header.cluster),
        node_id: header.node.0,
        range_id: header.range.0,
        range_epoch: header.epoch.0,
        revision: header.revision.0,
        clock_ms: header.clock_ms,
        term: header.term.0,
        leader_node_id: header.leader.map_or(0, |node| node.0),
    }
}

/// Returns the bytes of a cluster's id. All responses of a thread share them.
fn cluster_id(cluster: ClusterId) -> Bytes {
    thread_local! {
        static LAST: RefCell<Bytes> = const { RefCell::new(Bytes::new()) };
    }
    let id = cluster.to_bytes();
    LAST.with_borrow_mut(|last| {
        // A node has none before bootstrap, and a simulation has many nodes in a thread.
        if *last != id[..] {
            *last = Bytes::from_owner(id);
        }
        last.clone()
    })
}

pub(crate) fn header_from(message: &v1::Header) -> Header {
    Header {
        cluster: ClusterId::from_bytes(&message.cluster_id).unwrap_or_default(),
        node: NodeId(message.node_id),
        range: RangeId(message.range_id),
        epoch: RangeEpoch(message.range_epoch),
        revision: Revision(message.revision),
        clock_ms: message.clock_ms,
        term: Term(message.term),
        leader: (message.leader_node_id != 0).then_some(NodeId(message.leader_node_id)),
    }
}

/// Converts a key with its value.
pub fn entry(entry: kv::Entry) -> v1::Entry {
    v1::Entry {
        key: entry.key,
        value: entry.value,
        revision: entry.revision.0,
        create_revision: entry.create_revision.0,
        version: entry.version,
        lease_id: entry.lease.0,
        expires_at_ms: entry.expires_at_ms,
    }
}

pub(crate) fn entry_from(message: v1::Entry) -> kv::Entry {
    kv::Entry {
        key: message.key,
        value: message.value,
        revision: Revision(message.revision),
        create_revision: Revision(message.create_revision),
        version: message.version,
        lease: LeaseId(message.lease_id),
        expires_at_ms: message.expires_at_ms,
    }
}

/// Converts the staleness of a response. It is `clock_based` if it was estimated from wall clocks,
/// and no quorum has confirmed it.
pub fn staleness(staleness: Staleness) -> v1::Staleness {
    let bound_ms = millis(staleness.bound);
    v1::Staleness { bound_ms, clock_based: staleness.clock_based }
}

pub(crate) fn staleness_from(message: v1::Staleness) -> Staleness {
    let bound = Duration::from_millis(message.bound_ms);
    Staleness { bound, clock_based: message.clock_based }
}

pub(crate) fn level(level: ReadLevel) -> v1::ReadLevel {
    match level {
        ReadLevel::Linearizable => v1::ReadLevel::Linearizable,
        ReadLevel::Lease => v1::ReadLevel::Lease,
        ReadLevel::Follower => v1::ReadLevel::Follower,
    }
}

/// Reads a read level; an unnamed one is linearizable.
pub fn level_from(level: v1::ReadLevel) -> ReadLevel {
    match level {
        v1::ReadLevel::Unspecified | v1::ReadLevel::Linearizable => ReadLevel::Linearizable,
        v1::ReadLevel::Lease => ReadLevel::Lease,
        v1::ReadLevel::Follower => ReadLevel::Follower,
    }
}

/// Converts the revision and time at which `range` was read.
pub fn point(range: RangeId, point: HistoryPoint) -> v1::ReadPoint {
    v1::ReadPoint { revision: point.revision.0, clock_ms: point.clock_ms, range_id: range.0 }
}

/// Converts a change of a key. A previous entry that was not loaded is left out.
pub fn event(event: kv::Event) -> v1::WatchEvent {
    // A *run* lists many deleted keys in one event. The caller must have expanded (unpacked) it
    // into one event per key.
    debug_assert!(event.run.is_none(), "a run is unpacked first");
    let kind = match event.kind {
        kv::EventKind::Put => v1::watch_event::Kind::Put,
        kv::EventKind::Delete => v1::watch_event::Kind::Delete,
    };
    let previous = match event.previous {
        kv::Previous::Loaded(previous) => previous.map(entry),
        kv::Previous::OnDemand => None,
    };
    v1::WatchEvent { kind: kind.into(), entry: Some(entry(event.entry)), previous }
}

/// The size of the parts in which the many small events of a bulk deletion are converted. Other
/// tasks of the thread run only between the parts.
pub const BULK_PART_BYTES: usize = 64 << 10;

/// Lazily converts `events` in parts that have one event or at most `bytes_max`. Also returns
/// whether another part follows. There is at least one.
pub fn event_parts(
    events: impl Iterator<Item = kv::Event>,
    bytes_max: usize,
) -> impl Iterator<Item = (Vec<v1::WatchEvent>, bool)> {
    let mut events = events.peekable();
    let mut more = true;
    std::iter::from_fn(move || {
        if !more {
            return None;
        }
        let (mut part, mut bytes) = (Vec::new(), 0);
        while let Some(next) =
            events.next_if(|next| bytes == 0 || bytes + next.weight() <= bytes_max)
        {
            bytes += next.weight();
            part.push(event(next));
        }
        more = events.peek().is_some();
        Some((part, more))
    })
}

pub(crate) fn event_from(message: v1::WatchEvent) -> Option<kv::Event> {
    let kind = match message.kind() {
        v1::watch_event::Kind::Put => kv::EventKind::Put,
        v1::watch_event::Kind::Delete => kv::EventKind::Delete,
        v1::watch_event::Kind::Unspecified => return None,
    };
    Some(kv::Event {
        kind,
        entry: entry_from(message.entry?),
        previous: kv::Previous::Loaded(message.previous.map(entry_from)),
        run: None,
    })
}

/// An item's status in the response to a batch.
pub fn item_status(error: Option<&ApiError>) -> v1::ItemStatus {
    match error {
        None => v1::ItemStatus::default(),
        Some(error) => {
            v1::ItemStatus { grpc_code: error.grpc_code() as i32, error: Some(error.info()) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_header_names_its_own_cluster() {
        for cluster in [0, 7, 7, 8, 0].map(ClusterId) {
            let message = header(&Header { cluster, ..Header::default() });
            assert_eq!(message.cluster_id, cluster.to_bytes()[..]);
        }
    }
}
