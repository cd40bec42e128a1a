//! An etcd in memory. Like etcd 3.4, it omits the deletions of the compacted revision from watches.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use holdfast_etcdfile::{Batch, Index, Snapshot, Step};
use holdfast_runtime::sleep;
use holdfast_wire::etcd::etcdserverpb::WatchResponse;
use holdfast_wire::etcd::mvccpb::{Event, KeyValue};
use holdfast_wire::v1::{EtcdAuth, KeyVersion, Permission, WhoamiResponse};

use super::{Wire, live};
use crate::load::lease;
use crate::{
    AuthState, ConnectionTest, Error, Etcd, Identity, ProbeOutcome, Result, SourceSettings,
    WatchStream,
};

/// The number of events in a fragment.
const FRAGMENT: usize = 2;

#[derive(Default)]
pub struct FakeEtcd {
    pub state: Rc<RefCell<EtcdState>>,
    pub wire: Wire,
}

#[derive(Default)]
pub struct EtcdState {
    pub cluster_id: u64,
    pub log: Vec<KeyVersion>,
    pub compacted: u64,
    pub leases: BTreeMap<u64, u64>,
    pub auth: EtcdAuth,
    pub alarms: BTreeSet<u64>,
    /// The result of probes once etcd is down.
    pub down: Option<ProbeOutcome>,
    /// A revision that watches leave out.
    pub hidden: u64,
    pub snapshots: usize,
    pub settings: SourceSettings,
    /// Whether a watch with fragments delivers nothing, as during a revision with many events.
    pub fragments_stall: bool,
    /// Whether it is down, but has not exited.
    pub is_draining: bool,
    pub is_monitored: bool,
    pub knows_peers: bool,
    /// The results of probes that differ from the others.
    pub addresses: BTreeMap<&'static str, ProbeOutcome>,
    /// The result of connection tests, unless everything is allowed.
    pub test_result: Option<ConnectionTest>,
}

impl EtcdState {
    pub fn revision(&self) -> u64 {
        self.log.last().map_or(1, |last| last.revision)
    }

    pub fn file(&self) -> Vec<u8> {
        let keys = live(&self.log, u64::MAX);
        let mut index = Index::new(self.revision());
        keys.values().for_each(|key| index.add(key).unwrap());
        let leases: Vec<_> = self.leases.iter().map(|(id, ttl_ms)| lease(*id, *ttl_ms)).collect();
        let (mut writer, mut file) = (index.finish(&leases, &self.auth).unwrap(), Vec::new());
        loop {
            match writer.step(Batch { keys_max: 128, bytes_max: 1 << 20 }) {
                Step::Fetch(wanted) => {
                    writer.supply(wanted.iter().map(|one| keys[&one.key].value.clone())).unwrap();
                }
                Step::Write(bytes) => file.extend_from_slice(&bytes),
                Step::Done => return file,
            }
        }
    }

    fn responses(&self, from: u64) -> Vec<Result<WatchResponse>> {
        if self.down.is_some() {
            return vec![Err(Error::Unavailable("down".into()))];
        }
        if from < self.compacted {
            let compact_revision = self.compacted as i64;
            return vec![Ok(WatchResponse { canceled: true, compact_revision, ..<_>::default() })];
        }
        let is_shown = |v: &&KeyVersion| {
            let is_dropped = v.revision == self.compacted && v.version == 0;
            v.revision >= from && v.revision != self.hidden && !is_dropped
        };
        let events: Vec<Event> = self.log.iter().filter(is_shown).map(event).collect();
        let count = events.len().div_ceil(FRAGMENT);
        let response = |(number, events): (usize, &[Event])| {
            Ok(WatchResponse {
                events: events.to_vec(),
                fragment: number < count,
                ..<_>::default()
            })
        };
        (1..).zip(events.chunks(FRAGMENT)).map(response).collect()
    }
}

fn event(version: &KeyVersion) -> Event {
    let kv = KeyValue {
        key: version.key.clone(),
        value: version.value.clone(),
        create_revision: version.create_revision as i64,
        mod_revision: version.revision as i64,
        version: version.version as i64,
        lease: version.lease_id as i64,
    };
    Event { r#type: (version.version == 0).into(), kv: Some(kv), prev_kv: None }
}

impl FakeEtcd {
    pub fn accepts_writes(&self) -> bool {
        let state = self.state.borrow();
        state.alarms.is_empty() && state.down.is_none()
    }

    /// Puts and deletes keys in one revision, unless writes are blocked.
    pub fn write(&self, changes: &[(&str, Option<&str>)], lease_id: u64) {
        if !self.accepts_writes() {
            return;
        }
        let mut state = self.state.borrow_mut();
        let revision = state.revision() + 1;
        let mut keys = live(&state.log, u64::MAX);
        for (key, value) in changes {
            let key = Bytes::copy_from_slice(key.as_bytes());
            let old = keys.remove(&key);
            let mut new = KeyVersion { key: key.clone(), revision, ..KeyVersion::default() };
            if let Some(value) = value {
                (new.value, new.lease_id) = (Bytes::copy_from_slice(value.as_bytes()), lease_id);
                (new.create_revision, new.version) =
                    old.map_or((revision, 1), |old| (old.create_revision, old.version + 1));
                keys.insert(key, new.clone());
            }
            state.log.push(new);
        }
    }

    pub fn grant(&self, id: u64, seconds: u64) {
        if self.accepts_writes() {
            self.state.borrow_mut().leases.insert(id, seconds * 1_000);
        }
    }

    pub fn revoke(&self, id: u64) {
        if self.accepts_writes() {
            let keys = live(&self.state.borrow().log, u64::MAX);
            let keys = keys.values().filter(|key| key.lease_id == id);
            let keys = keys.map(|key| (str::from_utf8(&key.key).unwrap(), None));
            self.write(&keys.collect::<Vec<_>>(), 0);
            self.state.borrow_mut().leases.remove(&id);
        }
    }

    pub fn compact(&self) {
        let mut state = self.state.borrow_mut();
        state.compacted = state.revision();
    }

    async fn serve<T>(&self, execute: impl FnOnce(&mut EtcdState) -> T) -> Result<T> {
        let execute = || {
            let mut state = self.state.borrow_mut();
            state.down.is_none().then(|| execute(&mut state))
        };
        self.wire.carry(execute).await.flatten().ok_or(Error::Unavailable("injected".into()))
    }
}

impl Etcd for FakeEtcd {
    async fn identify(&self) -> Result<Identity> {
        let urls = vec!["http://one:2379".into(), "http://two:2379".into()];
        let peers = vec!["http://one:2380".into()];
        self.serve(|state| Identity { cluster_id: state.cluster_id, urls, peers }).await
    }

    fn expect_server_name(&self, _: &str) {}

    fn pin(&self, identity: &Identity) {
        self.state.borrow_mut().knows_peers = !identity.peers.is_empty();
    }

    fn rotate(&self) {}

    async fn revision(&self) -> Result<u64> {
        self.serve(|state| state.revision()).await
    }

    async fn snapshot(&self) -> Result<Snapshot> {
        self.state.borrow_mut().snapshots += 1;
        Ok(Snapshot::open(self.serve(|state| state.file()).await?)?)
    }

    async fn watch(&self, revision: u64, fragment: bool) -> Result<WatchStream> {
        if self.serve(|state| state.fragments_stall).await? && fragment {
            return Ok(stream::pending().boxed_local());
        }
        let poll = async |(state, from): (Rc<RefCell<EtcdState>>, u64)| {
            sleep(Duration::from_millis(5)).await;
            let (responses, next) = (state.borrow().responses(from), state.borrow().revision() + 1);
            Some((stream::iter(responses), (state, next)))
        };
        Ok(stream::unfold((self.state.clone(), revision), poll).flatten().boxed_local())
    }

    async fn range(
        &self,
        start: &Bytes,
        end: &Bytes,
        revision: u64,
        limit: usize,
    ) -> Result<Vec<KeyVersion>> {
        let is_selected = |version: &KeyVersion| match &end[..] {
            [] => version.key == start,
            [0] => version.key >= start,
            _ => version.key >= start && version.key < end,
        };
        self.serve(|state| {
            let keys = live(&state.log, revision).into_values().filter(is_selected).take(limit);
            if revision < state.compacted { Err(Error::Compacted) } else { Ok(keys.collect()) }
        })
        .await?
    }

    async fn leases(&self) -> Result<Vec<u64>> {
        self.serve(|state| state.leases.keys().copied().collect()).await
    }

    async fn lease_ttl_ms(&self, id: u64) -> Result<Option<u64>> {
        self.serve(|state| state.leases.get(&id).copied()).await
    }

    async fn auth_state(&self) -> Result<AuthState> {
        let is_empty = self.serve(|state| state.auth.users.is_empty()).await?;
        Ok(if is_empty { AuthState::Empty } else { AuthState::Unversioned })
    }

    async fn alarms(&self) -> Result<Vec<u64>> {
        self.serve(|state| state.alarms.iter().copied().collect()).await
    }

    async fn set_alarm(&self, id: u64, is_raised: bool) -> Result<()> {
        let set = |state: &mut EtcdState| match is_raised {
            true => state.alarms.insert(id),
            false => state.alarms.remove(&id),
        };
        self.serve(set).await.map(drop)
    }

    async fn probe(&self, url: &str) -> ProbeOutcome {
        sleep(Duration::from_millis(1)).await;
        let state = self.state.borrow();
        let found = state.addresses.get(url).or(state.down.as_ref());
        found.cloned().unwrap_or(ProbeOutcome::Member(state.revision()))
    }

    async fn settings(&self) -> Result<SourceSettings> {
        Ok(self.state.borrow().settings)
    }

    async fn version(&self) -> Result<String> {
        self.serve(|_| "3.6.0".into()).await
    }

    async fn reaches_peers(&self) -> bool {
        true
    }

    async fn monitor(&self, _: &[String]) {
        let mut state = self.state.borrow_mut();
        state.is_monitored = state.down.is_none() || state.knows_peers;
    }

    async fn running(&self, _: Duration) -> Vec<String> {
        let state = self.state.borrow();
        Vec::from_iter((state.is_monitored && state.is_draining).then(|| "http://one:2379".into()))
    }

    async fn test_connection(&self, _: &str, _: &str, _: &str) -> Result<ConnectionTest> {
        Ok(self.state.borrow().test_result.clone().unwrap_or_else(|| accepted(true, true)))
    }
}

/// Returns the test result for a user who may read and watch.
pub fn accepted(write: bool, admin: bool) -> ConnectionTest {
    let permission = Some(Permission { read: true, watch: true, write, admin, ..<_>::default() });
    ConnectionTest::Accepted(WhoamiResponse { user: "app".into(), permission, ..<_>::default() })
}
