//! A keyspace in memory, which enforces the rules of `Backup.Import`. Like the built-in keyspace
//! `etcd`, it cannot be dropped.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_client::Error as ClusterError;
use holdfast_wire::v1::{
    BackupPart, BackupReadRequest, BackupReadResponse, EtcdAuth, EtcdPort, FillResponse, Header,
    ImportRequest, KeyVersion, Keyspace,
};

use super::{Wire, live};
use crate::load::lease;
use crate::{ClusterInfo, Destination, Error, KeyspaceRef, Result};

pub const FLOOR: u64 = 1 << 50;
/// The number of pages that a read has at most.
const PAGES: usize = 3;

#[derive(Default)]
pub struct FakeKeyspace {
    pub state: RefCell<Option<Range>>,
    pub wire: Wire,
    pub cluster: RefCell<ClusterInfo>,
    /// The keyspace of the only port, if it is another one.
    pub served: Cell<Option<&'static str>>,
    pub tenant_endpoints: RefCell<Option<crate::TenantEndpoints>>,
    created: Cell<u64>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Range {
    pub settings: Keyspace,
    pub is_suspended: bool,
    pub cursor: Bytes,
    pub revision: u64,
    pub compacted: u64,
    pub versions: Vec<KeyVersion>,
    pub leases: BTreeMap<u64, u64>,
    pub auth: EtcdAuth,
    pub marks: usize,
}

impl Range {
    fn status(&self) -> FillResponse {
        FillResponse {
            header: Some(Header { revision: self.revision, ..Header::default() }),
            suspended: self.is_suspended,
            cursor: self.cursor.clone(),
            compact_revision: self.compacted,
            empty: live(&self.versions, u64::MAX).is_empty() && self.leases.is_empty(),
            ..FillResponse::default()
        }
    }

    fn import(&mut self, request: ImportRequest) -> Result<FillResponse> {
        if request.after != self.cursor {
            return Ok(self.status());
        }
        if !self.is_suspended {
            return Err(ClusterError::Invalid("the range is not suspended".into()).into());
        }
        assert!(request.cursor > request.after);
        assert!(request.versions.len() + request.leases.len() <= 10_000);
        let keys = live(&self.versions, u64::MAX);
        if keys.values().any(|key| request.removed_lease_ids.contains(&key.lease_id)) {
            return Err(ClusterError::Invalid("a lease to remove still has keys".into()).into());
        }
        self.leases.extend(request.leases.iter().map(|lease| (lease.id, lease.ttl_ms)));
        let mut newest = BTreeMap::new();
        newest.extend(self.versions.iter().map(|version| (version.key.clone(), version.revision)));
        for version in request.versions {
            assert!(version.lease_id == 0 || self.leases.contains_key(&version.lease_id));
            assert!(newest.insert(version.key.clone(), version.revision) < Some(version.revision));
            self.revision = self.revision.max(version.revision);
            self.versions.push(version);
        }
        self.leases.retain(|id, _| !request.removed_lease_ids.contains(id));
        self.auth = request.etcd_auth.unwrap_or(self.auth.clone());
        self.revision = self.revision.max(request.revision);
        self.compacted = self.compacted.max(request.compact_revision);
        assert!(self.compacted <= self.revision);
        self.cursor = request.cursor;
        Ok(self.status())
    }

    fn read(&self, request: &BackupReadRequest) -> Result<BackupReadResponse> {
        let upto = request.upto.unwrap_or(self.revision);
        let since = request.since.unwrap_or(upto);
        assert!(upto <= self.revision);
        if since < self.compacted {
            return Err(ClusterError::Compacted {
                oldest: holdfast_client::Revision(self.compacted),
            }
            .into());
        }
        let mut page = BackupReadResponse { since, upto, ..BackupReadResponse::default() };
        match request.part() {
            BackupPart::Leases => {
                page.leases = self.leases.iter().map(|(id, ttl_ms)| lease(*id, *ttl_ms)).collect();
            }
            BackupPart::EtcdAuth => page.etcd_auth = Some(self.auth.clone()),
            _ => {
                let is_change = |v: &&KeyVersion| v.revision > since && v.revision <= upto;
                let mut all: Vec<_> = self.versions.iter().filter(is_change).cloned().collect();
                all.extend(live(&self.versions, since).into_values().filter(|_| request.with_base));
                all.sort_by_key(|version| (version.key.clone(), version.revision));
                let number = request.cursor.len();
                let part = all.chunks(all.len().div_ceil(PAGES).max(1)).nth(number);
                page.versions = part.unwrap_or_default().to_vec();
                page.next = vec![0; (number + 1) % PAGES].into();
            }
        }
        Ok(page)
    }
}

impl FakeKeyspace {
    pub fn range(&self) -> Range {
        self.state.borrow().clone().unwrap()
    }

    pub fn change(&self, change: impl FnOnce(&mut Range)) {
        change(self.state.borrow_mut().as_mut().unwrap());
    }

    pub fn is_serving(&self) -> bool {
        self.state.borrow().as_ref().is_some_and(|range| !range.is_suspended)
    }

    async fn serve<T>(&self, execute: impl FnOnce(&mut Option<Range>) -> Result<T>) -> Result<T> {
        let response = self.wire.carry(|| execute(&mut self.state.borrow_mut())).await;
        response.ok_or(Error::Cluster(ClusterError::Unknown("injected".into())))?
    }

    async fn at<T>(&self, id: u64, execute: impl FnOnce(&mut Range) -> Result<T>) -> Result<T> {
        self.serve(|state| match state.as_mut().filter(|range| range.settings.id == id) {
            Some(range) => execute(range),
            None => Err(ClusterError::UnknownKeyspace("dropped".into()).into()),
        })
        .await
    }
}

impl Destination for FakeKeyspace {
    fn name(&self) -> &str {
        "etcd"
    }

    async fn find(&self) -> Result<Option<KeyspaceRef>> {
        let keyspace_ref = |range: &Range| KeyspaceRef {
            keyspace: range.settings.clone(),
            range_id: range.settings.id,
        };
        self.serve(|state| Ok(state.as_ref().map(keyspace_ref))).await
    }

    async fn create(&self, like: &Keyspace, is_suspended: bool) -> Result<()> {
        self.serve(|state| {
            if state.is_some() {
                return Err(ClusterError::AlreadyExists("etcd".into()).into());
            }
            self.created.update(|count| count + 1);
            let settings =
                Keyspace { id: self.created.get(), suspended: is_suspended, ..like.clone() };
            *state = Some(Range { settings, is_suspended, revision: 1, ..Range::default() });
            Ok(())
        })
        .await
    }

    async fn recreate(&self, keyspace_ref: &KeyspaceRef) -> Result<()> {
        self.serve(|state| {
            let old = state.as_mut().filter(|range| range.settings.id == keyspace_ref.keyspace.id);
            let old = old.ok_or(Error::TakenOver)?;
            assert!(old.settings.suspended && old.is_suspended);
            self.created.update(|count| count + 1);
            let settings = Keyspace { id: self.created.get(), ..old.settings.clone() };
            *old = Range { settings, is_suspended: true, revision: 1, ..Range::default() };
            Ok(())
        })
        .await
    }

    async fn cluster(&self) -> Result<ClusterInfo> {
        self.serve(|_| Ok(self.cluster.borrow().clone())).await
    }

    async fn suspend(&self, keyspace_ref: &KeyspaceRef) -> Result<FillResponse> {
        self.at(keyspace_ref.range_id, |range| {
            range.is_suspended = true;
            range.settings.suspended |= range.status().empty || range.cursor.starts_with(b"etcd");
            Ok(range.status())
        })
        .await
    }

    async fn resume(&self, keyspace_ref: &KeyspaceRef) -> Result<FillResponse> {
        self.at(keyspace_ref.range_id, |range| {
            (range.is_suspended, range.cursor) = (false, Bytes::new());
            range.settings.suspended = false;
            Ok(range.status())
        })
        .await
    }

    async fn advance(&self, keyspace_ref: &KeyspaceRef, _: u64) -> Result<FillResponse> {
        self.at(keyspace_ref.range_id, |range| {
            (range.revision, range.compacted) = (FLOOR, FLOOR);
            Ok(range.status())
        })
        .await
    }

    async fn import(&self, request: ImportRequest) -> Result<FillResponse> {
        self.at(request.range_id, |range| range.import(request)).await
    }

    async fn read(&self, request: BackupReadRequest) -> Result<BackupReadResponse> {
        self.at(request.keyspace_id, |range| range.read(&request)).await
    }

    async fn retain_revision(&self, _: &str) -> Result<u64> {
        self.at(self.created.get(), |range| {
            range.marks = 1;
            Ok(range.revision)
        })
        .await
    }

    async fn release(&self, _: &str) -> Result<()> {
        self.at(self.created.get(), |range| {
            range.marks = 0;
            Ok(())
        })
        .await
    }

    async fn version(&self) -> Result<u32> {
        Ok(6)
    }

    async fn tenant_endpoints(&self) -> Result<Option<crate::TenantEndpoints>> {
        Ok(self.tenant_endpoints.borrow().clone())
    }

    async fn ports(&self) -> Result<Vec<Vec<EtcdPort>>> {
        let keyspace = self.served.get().unwrap_or(self.name()).to_owned();
        Ok(vec![vec![EtcdPort { address: "node:7401".into(), keyspace }]])
    }

    async fn free_bytes(&self) -> Result<Vec<Option<u64>>> {
        self.serve(|_| Ok(vec![Some(1 << 30)])).await
    }
}
