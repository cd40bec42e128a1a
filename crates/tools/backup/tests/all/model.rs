//! A model of a cluster that keeps no history except for its marks.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_backup::create::{ResponseFuture, Source};
use holdfast_client::Error;
use holdfast_env::Clock;
use holdfast_model::{LeaseId, NodeId, Revision, Span, position};
use holdfast_wire::v1::{self, BackupPart, KeyVersion};
use parking_lot::Mutex;

pub const CLUSTER_ID: [u8; 16] = [0xab; 16];
/// The number of records in a page.
const PAGE_RECORDS: usize = 7;

/// The live keys of a keyspace.
pub type Keys = BTreeMap<Bytes, KeyVersion>;
/// Runs before a read, and can fail it.
pub type Hook = Box<dyn FnMut(&mut State, &v1::BackupReadRequest) -> Result<(), Error> + Send>;

pub struct Model {
    pub clock: Arc<dyn Clock>,
    pub state: Mutex<State>,
}

#[derive(Default)]
pub struct State {
    pub keyspaces: BTreeMap<String, Keyspace>,
    pub last_id: u64,
    pub users: u32,
    pub recoveries: u64,
    pub cluster_version: u32,
    /// The keyspaces at each cut, by time.
    pub cuts: BTreeMap<u64, BTreeMap<String, Keys>>,
    pub schedules: BTreeMap<String, Schedule>,
    pub is_down: bool,
    /// The keyspaces that cuts leave out.
    pub unavailable: Vec<String>,
    pub rejects_success: bool,
    pub before_read: Option<Hook>,
    /// The applied index of each range on each reachable node.
    pub nodes: BTreeMap<u64, BTreeMap<u64, u64>>,
}

#[derive(Clone, Default)]
pub struct Keyspace {
    pub id: u64,
    pub ranges: Vec<Range>,
    pub versions: BTreeMap<(Bytes, u64), KeyVersion>,
    pub leases: Vec<u64>,
}

#[derive(Clone)]
pub struct Range {
    pub span: Span,
    pub revision: u64,
    /// The holder, cut and revision of each mark.
    pub marks: Vec<(String, u64, u64)>,
}

#[derive(Default)]
pub struct Schedule {
    pub runner: Option<(Bytes, String, Duration)>,
    pub last: Option<v1::BackupSuccess>,
}

impl State {
    pub fn create(&mut self, name: &str, ranges: u32) {
        self.last_id += 1;
        let range = |span| Range { span, revision: 1, marks: Vec::new() };
        let ranges = Span::split_ring(ranges).into_iter().map(range).collect();
        let keyspace = Keyspace { id: self.last_id, ranges, ..Keyspace::default() };
        self.keyspaces.insert(name.into(), keyspace);
    }

    pub fn keyspace(&mut self, name: &str) -> &mut Keyspace {
        self.keyspaces.get_mut(name).unwrap()
    }

    /// Returns the IDs of the cuts that have marks.
    pub fn marked_cuts(&self) -> Vec<u64> {
        let ranges = self.keyspaces.values().flat_map(|keyspace| &keyspace.ranges);
        let mut ids: Vec<u64> = ranges.flat_map(|range| &range.marks).map(|mark| mark.1).collect();
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    fn read(&mut self, request: &v1::BackupReadRequest) -> Result<v1::BackupReadResponse, Error> {
        if let Some(mut hook) = self.before_read.take() {
            let outcome = hook(self, request);
            self.before_read = Some(hook);
            outcome?;
        }
        let keyspace = self.keyspaces.values().find(|found| found.id == request.keyspace_id);
        let keyspace = keyspace.ok_or(Error::UnknownKeyspace("dropped".into()))?;
        let range =
            keyspace.ranges.iter().find(|range| range.span.contains(request.start)).unwrap();
        let upto = request.upto.unwrap_or(range.revision);
        let since = request.since.unwrap_or(upto);
        if since < range.revision && range.marks.iter().all(|mark| mark.2 > since) {
            return Err(Error::Compacted { oldest: Revision(range.revision) });
        }
        let end = range.span.end.wrapping_sub(1).min(request.end.wrapping_sub(1)).wrapping_add(1);
        let span = Span { start: request.start, end };
        let mut page = v1::BackupReadResponse { since, upto, end, ..Default::default() };
        if request.part() == BackupPart::Leases {
            let ids = keyspace.leases.iter().filter(|id| span.contains(LeaseId(**id).position()));
            page.leases = ids.map(|&id| v1::SavedLease { id, ..Default::default() }).collect();
            return Ok(page);
        }
        let base = keyspace.keys_at(|_| since).into_values().filter(|_| request.with_base);
        let later = keyspace.versions.values().filter(|v| since < v.revision && v.revision <= upto);
        let cursor = |v: &KeyVersion| [&v.key, &[0][..], &v.revision.to_be_bytes()].concat();
        page.versions = base.chain(later.cloned()).collect();
        page.versions.retain(|v| span.contains(position(&v.key)) && cursor(v) > request.cursor);
        page.versions.retain(|version| version.key.starts_with(&request.prefix));
        page.versions.sort_by_key(cursor);
        if page.versions.len() > PAGE_RECORDS {
            page.versions.truncate(PAGE_RECORDS);
            page.next = cursor(&page.versions[PAGE_RECORDS - 1]).into();
        }
        Ok(page)
    }

    fn cut(&mut self, request: &v1::CutRequest, wall_ms: u64) -> v1::CutResponse {
        let wall_ms = wall_ms.max(self.cuts.keys().next_back().map_or(0, |last| last + 2));
        let id = self.cuts.len() as u64 + 1;
        let cluster_id = CLUSTER_ID.to_vec().into();
        let mut cut = v1::CutResponse { cluster_id, id, wall_ms, ..Default::default() };
        cut.recoveries = self.recoveries;
        self.release(&request.holder, request.retain_cut_id);
        let mut keys = BTreeMap::new();
        for (name, keyspace) in &mut self.keyspaces {
            if !request.keyspaces.is_empty() && !request.keyspaces.contains(name) {
                continue;
            }
            if self.unavailable.contains(name) {
                cut.unavailable.push(keyspace.settings(name));
                continue;
            }
            keys.insert(name.clone(), keyspace.keys_at(|_| u64::MAX));
            cut.keyspaces.push(keyspace.settings(name));
            for Range { span, revision, marks } in &mut keyspace.ranges {
                if !request.holder.is_empty() {
                    marks.push((request.holder.clone(), id, *revision));
                }
                let point =
                    Some(v1::ReadPoint { revision: *revision, clock_ms: wall_ms, range_id: 0 });
                let (keyspace_id, start, end) = (keyspace.id, span.start, span.end);
                cut.spans.push(v1::CutSpan { keyspace_id, start, end, point, data_bytes: 0 });
            }
        }
        self.cuts.insert(wall_ms, keys);
        cut
    }

    fn release(&mut self, holder: &str, retain_cut_id: u64) {
        for range in self.keyspaces.values_mut().flat_map(|keyspace| &mut keyspace.ranges) {
            range.marks.retain(|mark| mark.0 != holder || mark.1 == retain_cut_id);
        }
    }

    fn claim(
        &mut self,
        request: v1::ClaimScheduleRequest,
        now: Duration,
    ) -> Result<v1::ClaimScheduleResponse, Error> {
        if self.rejects_success && request.success.is_some() {
            return Err(Error::Unknown("timeout".into()));
        }
        let schedule = self.schedules.entry(request.name).or_default();
        schedule.runner.take_if(|runner| runner.2 <= now || runner.0 == request.runner_id);
        let granted = schedule.runner.is_none();
        if granted {
            let until = now + Duration::from_millis(request.hold_ms);
            schedule.runner = (until > now).then_some((request.runner_id, request.runner, until));
            schedule.last = request.success.or(schedule.last.take());
        }
        let last = schedule.last.clone();
        let age_ms = last.as_ref().map(|last| (now.as_millis() as u64).abs_diff(last.cut_wall_ms));
        let runner = schedule.runner.as_ref().map(|runner| runner.1.clone()).unwrap_or_default();
        let age_ms = age_ms.unwrap_or(0);
        let schedule = Some(v1::BackupSchedule { last, runner, age_ms, ..Default::default() });
        Ok(v1::ClaimScheduleResponse { granted, schedule })
    }

    /// Returns the map. The ranges of keyspace `k` have the IDs `100 k`, `100 k + 1` and so on.
    fn map(&self) -> v1::MapResponse {
        let mut map =
            v1::MapResponse { cluster_id: CLUSTER_ID.to_vec().into(), ..Default::default() };
        map.nodes = (1..=3).map(|id| v1::Node { id, ..Default::default() }).collect();
        for (name, keyspace) in &self.keyspaces {
            map.keyspaces.push(keyspace.settings(name));
            for (id, Range { span, .. }) in (100 * keyspace.id..).zip(&keyspace.ranges) {
                let (keyspace_id, start, end) = (keyspace.id, span.start, span.end);
                map.ranges.push(v1::Range { id, keyspace_id, start, end, ..Default::default() });
            }
        }
        map
    }
}

impl Keyspace {
    /// Writes a key, or deletes it.
    pub fn write(&mut self, key: &str, value: Option<&str>) {
        let key = Bytes::from(key.to_owned());
        let range = self.ranges.iter_mut().find(|range| range.span.contains(position(&key)));
        let range = range.unwrap();
        range.revision += 1;
        let version = KeyVersion {
            key: key.clone(),
            value: value.unwrap_or_default().to_owned().into(),
            revision: range.revision,
            version: value.is_some().into(),
            ..KeyVersion::default()
        };
        self.versions.insert((key, range.revision), version);
    }

    /// Splits the range that owns `position` there.
    pub fn split(&mut self, position: u64) {
        let at = self.ranges.iter().position(|range| range.span.contains(position)).unwrap();
        self.ranges.insert(at, self.ranges[at].clone());
        self.ranges[at].span.end = position;
        self.ranges[at + 1].span.start = position;
    }

    /// Returns the live keys as of the revision that `bound` gives for each key.
    pub fn keys_at(&self, bound: impl Fn(&[u8]) -> u64) -> Keys {
        let versions = self.versions.values().filter(|v| v.revision <= bound(&v.key));
        let mut keys = Keys::new();
        for version in versions {
            keys.insert(version.key.clone(), version.clone());
        }
        keys.retain(|_, version| version.version > 0);
        keys
    }

    fn settings(&self, name: &str) -> v1::Keyspace {
        v1::Keyspace { id: self.id, name: name.into(), ..Default::default() }
    }
}

impl Model {
    /// Responds after 10 ms, unless the cluster is down.
    fn respond<'a, T: Send + 'a>(
        &'a self,
        serve: impl FnOnce(&mut State, Duration) -> Result<T, Error> + Send + 'a,
    ) -> ResponseFuture<'a, T> {
        Box::pin(async move {
            tokio::time::sleep(Duration::from_millis(10)).await;
            let mut state = self.state.lock();
            if state.is_down {
                return Err(Error::Unavailable("no quorum".into()));
            }
            serve(&mut state, self.clock.wall())
        })
    }
}

impl Source for Model {
    fn read(&self, request: v1::BackupReadRequest) -> ResponseFuture<'_, v1::BackupReadResponse> {
        if request.salvage_node_id != 0 {
            return Box::pin(ready(self.state.lock().read(&request)));
        }
        self.respond(move |state, _| state.read(&request))
    }

    fn cut(&self, request: v1::CutRequest) -> ResponseFuture<'_, v1::CutResponse> {
        self.respond(move |state, now| Ok(state.cut(&request, now.as_millis() as u64)))
    }

    fn release_marks(
        &self,
        request: v1::ReleaseMarksRequest,
    ) -> ResponseFuture<'_, v1::ReleaseMarksResponse> {
        self.respond(move |state, _| {
            state.release(&request.holder, request.retain_cut_id);
            Ok(v1::ReleaseMarksResponse {})
        })
    }

    /// Has no effect, as before cluster version 6.
    fn update_schedule(
        &self,
        _: v1::UpdateScheduleRequest,
    ) -> ResponseFuture<'_, v1::UpdateScheduleResponse> {
        Box::pin(ready(Ok(Default::default())))
    }

    fn list_schedules(&self) -> ResponseFuture<'_, v1::ListSchedulesResponse> {
        self.respond(|state, _| {
            let schedules = state.schedules.iter().map(|(name, one)| v1::BackupSchedule {
                name: name.clone(),
                last: one.last.clone(),
                ..Default::default()
            });
            Ok(v1::ListSchedulesResponse { schedules: schedules.collect(), ..Default::default() })
        })
    }

    fn claim_schedule(
        &self,
        request: v1::ClaimScheduleRequest,
    ) -> ResponseFuture<'_, v1::ClaimScheduleResponse> {
        self.respond(move |state, now| state.claim(request, now))
    }

    fn export_users(
        &self,
        _: v1::ExportUsersRequest,
    ) -> ResponseFuture<'_, v1::ExportUsersResponse> {
        let users = self.state.lock().users;
        Box::pin(ready(Ok(v1::ExportUsersResponse { users, ..Default::default() })))
    }

    fn current_map(&self) -> ResponseFuture<'_, v1::MapResponse> {
        self.respond(|state, _| Ok(state.map()))
    }

    fn map(&self) -> ResponseFuture<'_, v1::MapResponse> {
        Box::pin(ready(Ok(self.state.lock().map())))
    }

    fn status(&self, node: NodeId) -> ResponseFuture<'_, v1::StatusResponse> {
        let replica = |(&range_id, &applied_index): (&u64, &u64)| v1::ReplicaStatus {
            range_id,
            applied_index,
            ..Default::default()
        };
        let (state, none) = (self.state.lock(), BTreeMap::new());
        // Node 0 is whichever receives the request.
        let replicas = state.nodes.get(&node.0).or((node.0 == 0).then_some(&none));
        let status = replicas.map(|replicas| v1::StatusResponse {
            cluster_version: state.cluster_version,
            cluster_id: CLUSTER_ID.to_vec().into(),
            node_id: node.0,
            replicas: replicas.iter().map(replica).collect(),
            ..Default::default()
        });
        Box::pin(ready(status.ok_or(Error::Unavailable("unreachable".into()))))
    }
}
