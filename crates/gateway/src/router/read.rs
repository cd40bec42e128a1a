//! Reads of keys, one or many.

use futures_util::future::join_all;
use holdfast_kv as kv;
use holdfast_model::limits::VERSIONS_LISTED_MAX;
use holdfast_model::position;
use holdfast_runtime::BoxFuture;
use holdfast_wire::v1::ErrorCode;

use super::large::AnswerRoom;
use super::recorded::{Recorded, done_at, each_found};
use super::room::Room;
use super::serve::{Query, ReadSpec, Reply};
use super::{Gateway, Place};
use crate::api::{
    Answer, ApiError, BatchGet, Call, Found, Get, Header, History, ItemFound, Point, ReadLevel,
    ReadOptions,
};
use crate::audit::{Class, Steps};
use crate::auth::{Keys, Verb};
use crate::limits::{MIN_POINTS_MAX, at_most};

impl Gateway {
    /// Reads one key; see [`crate::api::Kv::get`].
    pub fn get<'a>(
        &'a self,
        call: &'a Call,
        request: Get,
    ) -> BoxFuture<'a, Result<Answer<Found>, ApiError>> {
        let steps = || Steps::Keys(Class::Read, "get", vec![request.key.clone()]);
        let noted = self.note(call, &request.keyspace, steps);
        self.get_unboxed(call, request).recorded(noted, done_at)
    }

    async fn get_unboxed(&self, call: &Call, request: Get) -> Result<Answer<Found>, ApiError> {
        self.enter(call, &request.keyspace).await?;
        self.parts.limits.key(&request.key)?;
        check_options(&request.read)?;
        self.allow(call, Verb::Read, &request.keyspace, Keys::One(&request.key))?;
        let position = position(&request.key);
        let place = Place::Position { keyspace: &request.keyspace, position };
        let mut spec = self.spec(place, &request.read, Self::at_revision(request.revision));
        let query = Query::Get(request.key);
        let is_monotonic = spec.level == ReadLevel::Follower && self.is_etcd(&request.keyspace);
        let mut room = None::<AnswerRoom>;
        // Read twice at most: with room, any value can stay.
        loop {
            let served = match is_monotonic {
                true => self.read_monotonic(call, place, &spec, &query).await?,
                false => self.read(call, place, &spec, &query).await?,
            };
            let (header, now_ms) = (served.header, served.now_ms);
            let staleness = served.staleness;
            let entry = match served.reply {
                Reply::Get(entry) => entry,
                Reply::GetMany(entries) => entries.into_iter().next().flatten(),
                other => return Err(super::coordination::unexpected("get", &other)),
            };
            let bytes = entry.as_ref().map_or(0, kv::Entry::weight);
            let held = match room.take() {
                Some(room) => Ok(Some(room.keep(bytes))),
                // The cluster's own work does not wait for clients.
                None if call.identity.is_system() => Ok(None),
                None => self.hold_read(bytes),
            };
            if let Ok(held) = held {
                return Ok(Answer { header, value: Found { entry, now_ms, staleness, held } });
            }
            drop(entry);
            // In a box, because this is rare.
            room = Some(Box::pin(self.read_room(call.deadline)).await?);
            spec.is_admitted = true;
        }
    }

    /// Reads many keys; see [`crate::api::Kv::batch_get`].
    pub fn batch_get<'a>(
        &'a self,
        call: &'a Call,
        request: BatchGet,
    ) -> BoxFuture<'a, Result<Answer<Vec<ItemFound>>, ApiError>> {
        let steps = || Steps::Keys(Class::Read, "get", request.keys.clone());
        let noted = self.note(call, &request.keyspace, steps);
        self.batch_get_unboxed(call, request).recorded(noted, each_found)
    }

    async fn batch_get_unboxed(
        &self,
        call: &Call,
        mut request: BatchGet,
    ) -> Result<Answer<Vec<ItemFound>>, ApiError> {
        self.enter(call, &request.keyspace).await?;
        let keyspace = &request.keyspace;
        let keys = &request.keys;
        at_most("batch keys", self.parts.limits.batch_operations_max, keys.len())?;
        if keys.is_empty() {
            return Err(ApiError::Invalid("batch keys: at least 1, given 0".into()));
        }
        check_options(&request.read)?;
        let mut positions = Vec::with_capacity(keys.len());
        for key in keys {
            self.parts.limits.key(key)?;
            self.allow(call, Verb::Read, keyspace, Keys::One(key))?;
            positions.push(position(key));
        }
        self.known_keyspace(keyspace)?;
        let mut reserved = None::<AnswerRoom>;
        // Read twice at most: nothing is refused once there is room for the largest answer.
        loop {
            let room = match reserved.is_some() || call.identity.is_system() {
                true => Room::default(),
                false => Room::within(self.state.reads.clone()),
            };
            let mut value = self.read_ranges(call, &request, &positions, &room).await;
            if !room.is_refused() {
                let held = match reserved {
                    Some(reserved) => Some(reserved.keep(room.used())),
                    None => room.held(),
                };
                if let Some(first) = value.iter_mut().flatten().next() {
                    first.held = held;
                }
                return Ok(Answer { header: self.plain_header(), value });
            }
            // It holds nothing while it waits, or two batches could wait for each other.
            drop(value);
            reserved = Some(self.read_room(call.deadline).await?);
            request.read.is_admitted = true;
        }
    }

    /// Reads the keys of a batch, which are at `positions`, from all their ranges at the same time.
    async fn read_ranges(
        &self,
        call: &Call,
        request: &BatchGet,
        positions: &[u64],
        room: &Room,
    ) -> Vec<ItemFound> {
        let BatchGet { keyspace, keys, read } = request;
        let all: Vec<usize> = (0..keys.len()).collect();
        let groups = self.group(keyspace, positions, &all);
        let one = |members: Vec<usize>| {
            let first = members.first().map_or(0, |index| positions[*index]);
            let place = Place::Position { keyspace, position: first };
            let spec = ReadSpec { room: room.clone(), ..self.spec(place, read, None) };
            let query = Query::GetMany(members.iter().map(|index| keys[*index].clone()).collect());
            async move {
                let result = self.read(call, place, &spec, &query).await;
                (members, result)
            }
        };
        let mut results: Vec<_> = (0..keys.len()).map(|_| None).collect();
        for (members, result) in join_all(groups.into_values().map(one)).await {
            for (slot, found) in members.iter().zip(found_of(result, members.len())) {
                results[*slot] = Some(found);
            }
        }
        let lost = || Err(ApiError::Internal("a key of a batch has no result".into()));
        results.into_iter().map(|result| result.unwrap_or_else(lost)).collect()
    }

    pub(super) async fn history_unboxed(
        &self,
        call: &Call,
        request: History,
    ) -> Result<Answer<kv::Versions>, ApiError> {
        self.enter(call, &request.keyspace).await?;
        let History { keyspace, key, limit, read } = request;
        self.parts.limits.key(&key)?;
        at_most("versions of a key", VERSIONS_LISTED_MAX, limit)?;
        check_options(&read)?;
        self.allow(call, Verb::Read, &keyspace, Keys::One(&key))?;
        let place = Place::Position { keyspace: &keyspace, position: position(&key) };
        let spec = self.spec(place, &read, None);
        let served = self.read(call, place, &spec, &Query::Versions { key, limit }).await;
        let served = served.map_err(|error| of_later_release("the history of a key", error))?;
        match served.reply {
            Reply::Versions(value) => {
                // The clock of a read point stands still while nothing is written.
                let clock_ms = served.now_ms.max(served.header.clock_ms);
                Ok(Answer { header: Header { clock_ms, ..served.header }, value })
            }
            other => Err(super::coordination::unexpected("history", &other)),
        }
    }

    /// Returns the requirements of a read at `place`.
    pub(super) fn spec(&self, place: Place<'_>, read: &ReadOptions, at: Option<Point>) -> ReadSpec {
        let min = match read.min_points.is_empty() {
            true => None,
            false => self.resolve(place).ok().and_then(|target| read.min_point(target.range)),
        };
        let level = match read.level {
            ReadLevel::Follower if self.may_be_of_successor(place, read) => ReadLevel::Linearizable,
            level => level,
        };
        let max_staleness = read.max_staleness.filter(|_| level == ReadLevel::Follower);
        let is_admitted = read.is_admitted;
        ReadSpec { level, max_staleness, min, at, room: Room::default(), is_admitted }
    }

    /// Whether a read may be meant for a keyspace that has taken the name of a dropped one, whose
    /// replicas must not answer: it has a point of a range that is newer than all in this node's
    /// map, and none of the keyspace that has the name there.
    fn may_be_of_successor(&self, place: Place<'_>, read: &ReadOptions) -> bool {
        let given = || read.min_points.iter().map(|(range, _)| *range);
        let Some(newest) = given().max() else { return false };
        let (Place::Position { keyspace, .. } | Place::Range { keyspace, .. }) = place;
        let map = self.parts.map.peek();
        let named = map.keyspace(keyspace).ok().map(|keyspace| keyspace.id);
        let mut known = given().filter_map(|range| map.ranges.get(&range));
        map.ranges.range(newest..).next().is_none()
            && !known.any(|range| Some(range.keyspace) == named)
    }

    /// Refuses a keyspace that does not exist before a request is split by range.
    pub(super) fn known_keyspace(&self, keyspace: &str) -> Result<(), ApiError> {
        super::keyspace_of(&self.parts.map.peek(), keyspace).map(|_| ())
    }
}

/// Explains the error of a node of an earlier release, which does not know the query.
pub(super) fn of_later_release(what: &str, error: ApiError) -> ApiError {
    match error.info().code() {
        ErrorCode::Malformed => {
            let text = format!("{what} (it is on a node of an earlier release)");
            ApiError::Unimplemented(text)
        }
        _ => error,
    }
}

/// Refuses more points than a request may carry.
pub(super) fn check_options(read: &ReadOptions) -> Result<(), ApiError> {
    at_most("read points", MIN_POINTS_MAX, read.min_points.len())
}

/// Splits the answer of a range into one result per key.
fn found_of(result: Result<super::serve::ReadAnswer, ApiError>, count: usize) -> Vec<ItemFound> {
    let served = match result {
        Ok(served) => served,
        Err(error) => return vec![Err(error); count],
    };
    let (now_ms, staleness) = (served.now_ms, served.staleness);
    match served.reply {
        Reply::GetMany(entries) if entries.len() == count => {
            let found = |entry| Ok(Found { entry, now_ms, staleness, held: None });
            entries.into_iter().map(found).collect()
        }
        other => vec![Err(super::coordination::unexpected("batch", &other)); count],
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use bytes::Bytes;
    use futures_util::future::join;
    use holdfast_runtime::timeout;

    use super::*;
    use crate::router::elsewhere::Elsewhere;
    use crate::router::large::SMALL_BYTES_MAX;
    use crate::router::tests::{call, gateway_beside};

    /// A time that is short for a call.
    const SOON: Duration = Duration::from_millis(200);

    /// Returns a gateway with room for one large answer, beside a node with these values.
    fn gateway(values: &[(&'static str, usize)]) -> Gateway {
        let entries = values.iter().map(|(key, bytes)| {
            let value = Bytes::from(vec![0; *bytes]);
            (Bytes::from(*key), value)
        });
        let entries = entries.collect();
        gateway_beside(Arc::new(Elsewhere { entries, ..Elsewhere::default() }), 4)
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_value_waits_until_another_one_was_sent_and_a_short_one_does_not() {
        let gateway = gateway(&[("long", 2 * SMALL_BYTES_MAX), ("short", SMALL_BYTES_MAX / 2)]);
        let (call, of) = (call(), |key: &'static str| Get { key: key.into(), ..Get::default() });
        let first = gateway.get(&call, of("long")).await.unwrap();
        let mut second = gateway.get(&call, of("long"));
        assert!(timeout(SOON, &mut second).await.is_err());
        assert!(gateway.get(&call, of("short")).await.is_ok());
        drop(first);
        assert!(second.await.unwrap().value.entry.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn the_time_of_a_range_on_other_nodes_is_the_one_that_they_tell() {
        const HOURS_AGO_MS: u64 = 60_000;
        let elsewhere = Elsewhere { now_ms: HOURS_AGO_MS, ..Elsewhere::default() };
        let gateway = gateway_beside(Arc::new(elsewhere), 1);
        let found = gateway.get(&call(), Get { key: "k".into(), ..Get::default() }).await.unwrap();
        let time_ms = gateway.range_time_ms(&found.header, found.value.now_ms);
        assert_eq!(time_ms, HOURS_AGO_MS);
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_batch_waits_for_others_and_holds_nothing_meanwhile() {
        let names = ["a", "b", "c", "d", "e", "f", "g", "h"];
        let gateway = gateway(&names.map(|name| (name, SMALL_BYTES_MAX / 2)));
        let keys: Vec<Bytes> = names.map(Bytes::from).into();
        let call = call();
        let read = || gateway.batch_get(&call, BatchGet { keys: keys.clone(), ..<_>::default() });
        let first = read().await.unwrap();
        let mut second = read();
        assert!(timeout(SOON, &mut second).await.is_err());
        drop(first);
        let second = second.await.unwrap().value;
        assert!(second.iter().all(|item| item.as_ref().is_ok_and(|found| found.entry.is_some())));
        drop(second);
        let whole =
            async || read().await.is_ok_and(|answer| answer.value.iter().all(Result::is_ok));
        assert_eq!(join(whole(), whole()).await, (true, true));
    }
}
