//! Sessions, leases and locks.

use bytes::Bytes;
use futures_util::stream;
use holdfast_model::limits::KEY_BYTES_MAX;
use holdfast_model::position;
use holdfast_wire::v1;
use holdfast_wire::v1::lease_client::LeaseClient;
use holdfast_wire::v1::lock_client::LockClient;
use holdfast_wire::v1::session_client::SessionClient;
use tonic::Response;

use super::names::{LEASES, Names};
use super::program::Program;
use super::requests::{HOUR_MS, TAGS};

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
        let (mut leases, tag) = (LeaseClient::new(self.node()), self.pick(&[0, 1]));
        let (keyspace, lease_id) = (self.keyspace.into(), self.leases[tag]);
        match if lease_id == 0 { 0 } else { self.random.below(6) } {
            0 | 1 => {
                let (key, ttl_ms) = (format!("{{{}}}", TAGS[tag]).into(), HOUR_MS);
                let grant = v1::LeaseGrantRequest { keyspace, key, ttl_ms, ..Default::default() };
                self.record(&grant, leases.grant(grant.clone()).await, |program, granted| {
                    (granted.header, program.leases[tag]) = (None, granted.lease_id);
                    program.names.rename(LEASES, &mut granted.lease_id);
                });
            }
            2 => {
                let revoke = v1::LeaseRevokeRequest { keyspace, lease_id, session: None };
                let response = leases.revoke(revoke.clone()).await;
                self.record(revoke, response, |_, revoked| revoked.header = None);
            }
            3 => {
                let renew = v1::LeaseKeepAliveRequest { keyspace, lease_id };
                let responses = leases.keep_alive(stream::iter([renew.clone()])).await.unwrap();
                let response = responses.into_inner().message().await.transpose().unwrap();
                self.record(renew, response.map(Response::new), |program, renewed| {
                    (renewed.header, renewed.ttl_ms) = (None, renewed.ttl_ms.min(1));
                    program.names.rename(LEASES, &mut renewed.lease_id);
                });
            }
            _ => {
                let read = v1::LeaseTimeToLiveRequest { keyspace, lease_id, keys: true };
                self.record(&read, leases.time_to_live(read.clone()).await, |_, found| {
                    (found.header, found.remaining_ttl_ms) = (None, found.remaining_ttl_ms.min(1));
                });
            }
        }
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
