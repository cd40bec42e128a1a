//! Sessions, leases and locks.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use holdfast_model::limits::KEY_BYTES_MAX;
use holdfast_model::position;
use holdfast_runtime::sleep;
use holdfast_wire::v1;
use holdfast_wire::v1::lease_client::LeaseClient;
use holdfast_wire::v1::lock_client::LockClient;
use holdfast_wire::v1::session_client::SessionClient;
use holdfast_wire::v1::txn_operation::Operation as Step;
use tonic::Response;

use super::names::{LEASES, Names};
use super::program::Program;
use super::requests::HOUR_MS;
use crate::splits::SECOND;

/// A TTL that outlasts a few requests.
const SHORT_TTL_MS: u64 = 4_000;

impl Program {
    /// Opens a new session at `key` for half of the writes.
    pub async fn session(&mut self, key: &Bytes) -> Option<v1::SessionTag> {
        if self.random.chance(50) || !(1..=KEY_BYTES_MAX).contains(&key.len()) {
            return None;
        }
        // The simulation's checker requires that the programs have different IDs.
        let halves = [self.random.u64(), position(self.keyspace.as_bytes())];
        let client_id = Bytes::from(halves.map(u64::to_be_bytes).concat());
        let tag = v1::SessionTag { client_id: client_id.clone(), seq: 1, watermark: 0 };
        let (keyspace, key) = (self.keyspace.into(), key.clone());
        let open = v1::SessionOpenRequest { keyspace, client_id, key, ..Default::default() };
        let response = SessionClient::new(self.node()).open(open.clone()).await;
        self.record(open, response, |_, opened| opened.header = None);
        Some(tag)
    }

    pub async fn lease(&mut self) {
        let slot = self.pick(&[0, 1]);
        let lease_id = self.leases[slot];
        match if lease_id == 0 { 0 } else { self.random.below(6) } {
            0 | 1 => self.leases[slot] = self.grant(HOUR_MS).await,
            2 => self.revoke(lease_id).await,
            3 => self.renew(lease_id).await,
            _ => self.time_to_live(lease_id).await,
        }
    }

    /// Attaches keys to a lease and overwrites some. Then revokes it, or lets it expire.
    pub async fn lease_end(&mut self) {
        let expires = self.random.chance(30);
        let lease_id = self.grant(if expires { SHORT_TTL_MS } else { HOUR_MS }).await;
        let keys = self.distinct_keys(8);
        let put = |key| Step::Put(v1::TxnPut { key, lease_id, ..Default::default() });
        self.write_all(keys.iter().cloned().map(put).collect()).await;
        let overwritten = self.pick(&keys);
        let overwrite = self.put_step(overwritten);
        self.write_all(vec![overwrite]).await;
        self.write_one().await;
        self.time_to_live(lease_id).await;
        if expires {
            sleep(Duration::from_millis(SHORT_TTL_MS) + SECOND).await;
        } else {
            self.revoke(lease_id).await;
        }
        self.get_all(keys, None).await;
        self.time_to_live(lease_id).await;
    }

    /// Grants a lease in the range of any key, and returns its ID.
    async fn grant(&mut self, ttl_ms: u64) -> u64 {
        let (keyspace, key, mut lease_id) = (self.keyspace.into(), self.valid_key(), 0);
        let grant = v1::LeaseGrantRequest { keyspace, key, ttl_ms, ..Default::default() };
        let response = LeaseClient::new(self.node()).grant(grant.clone()).await;
        self.record(grant, response, |program, granted| {
            (granted.header, lease_id) = (None, granted.lease_id);
            program.names.rename(LEASES, &mut granted.lease_id);
        });
        lease_id
    }

    async fn revoke(&mut self, lease_id: u64) {
        let keyspace = self.keyspace.into();
        let revoke = v1::LeaseRevokeRequest { keyspace, lease_id, session: None };
        let response = LeaseClient::new(self.node()).revoke(revoke.clone()).await;
        self.record(revoke, response, |_, revoked| revoked.header = None);
    }

    async fn renew(&mut self, lease_id: u64) {
        let renew = v1::LeaseKeepAliveRequest { keyspace: self.keyspace.into(), lease_id };
        let mut leases = LeaseClient::new(self.node());
        let responses = leases.keep_alive(stream::iter([renew.clone()])).await.unwrap();
        let response = responses.into_inner().message().await.transpose().unwrap();
        self.record(renew, response.map(Response::new), |program, renewed| {
            (renewed.header, renewed.ttl_ms) = (None, renewed.ttl_ms.min(1));
            program.names.rename(LEASES, &mut renewed.lease_id);
        });
    }

    async fn time_to_live(&mut self, lease_id: u64) {
        let keyspace = self.keyspace.into();
        let read = v1::LeaseTimeToLiveRequest { keyspace, lease_id, keys: true };
        let response = LeaseClient::new(self.node()).time_to_live(read.clone()).await;
        self.record(read, response, |_, found| {
            (found.header, found.remaining_ttl_ms) = (None, found.remaining_ttl_ms.min(1));
        });
    }

    pub async fn lock(&mut self) {
        let (mut locks, keyspace) = (LockClient::new(self.node()), self.keyspace.into());
        let lock = self.pick(&["deploy", "cron"]).as_bytes();
        let (name, owner) = (lock.into(), vec![self.pick(&[1_u8, 1, 2]); 16].into());
        let fencing_token = self.revision(lock);
        let normalize = |names: &mut Names, state: &mut Option<v1::LockState>| {
            if let Some(state) = state {
                names.rename(lock, &mut state.fencing_token);
                state.remaining_ttl_ms = state.remaining_ttl_ms.min(1);
            }
        };
        match self.random.below(5) {
            0 | 1 => {
                let (ttl_ms, wait, value) = (HOUR_MS, false, self.value());
                let take = v1::LockAcquireRequest { keyspace, name, owner, ttl_ms, wait, value };
                self.record(&take, locks.acquire(take.clone()).await, |program, taken| {
                    taken.header = None;
                    program.names.rename(lock, &mut taken.fencing_token);
                    normalize(&mut program.names, &mut taken.state);
                });
            }
            2 => {
                let renew = v1::LockKeepAliveRequest { keyspace, name, owner, fencing_token };
                let response = locks.keep_alive(renew.clone()).await;
                self.record(renew, response, |_, renewed| {
                    (renewed.header, renewed.ttl_ms) = (None, renewed.ttl_ms.min(1));
                });
            }
            3 => {
                let release = v1::LockReleaseRequest { keyspace, name, owner, fencing_token };
                let response = locks.release(release.clone()).await;
                self.record(release, response, |_, released| released.header = None);
            }
            _ => {
                let read = v1::LockInspectRequest { keyspace, name, read: self.read() };
                self.record(&read, locks.inspect(read.clone()).await, |program, found| {
                    found.header = None;
                    normalize(&mut program.names, &mut found.state);
                });
            }
        }
    }
}
