//! Serves the reads of one scan on many replicas of this node together.
//!
//! Each range (shard) passes the checks of a [single read](super::read), but all ranges share one
//! wait for their confirmations, and a few jobs on the disk threads. Nothing is retried here: the
//! caller repeats a failed read alone.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_kv as kv;
use holdfast_replica::{ReadView, Replica, ReplicationState};
use holdfast_runtime::Deadline;

use super::Executor;
use super::claims::respects_claims;
use super::read::{Confirmed, read_at_one_point, read_engine, request_of};
use crate::auth::Identity;
use crate::disk::engine_error;
use crate::permissions::is_outdated;
use crate::query::{Query, ReadAt, ReadResponse, ReadSpec};
use crate::types::ApiError;

/// Longest wait of a range for its confirmation. One that takes longer probably needs another
/// replica, so it also leaves three quarters of the request's time for that.
const CONFIRMATION_MAX: Duration = Duration::from_millis(500);

/// The read of a scan in one range.
pub(crate) struct LocalScan<'a> {
    pub replica: Replica,
    pub spec: Cow<'a, ReadSpec>,
    /// A [`Query::Scan`].
    pub query: &'a Query,
}

/// A read that has passed the checks that precede it.
struct Admitted {
    confirmed: Confirmed,
    /// The users and roles that have permitted it.
    auth: Arc<kv::AuthStore>,
    at: ReadAt,
    /// Whether the range has claims, which the read may have to wait for.
    has_claims: bool,
}

impl Executor {
    /// Serves `scans`, and returns their results in order. It serves none that this node would have
    /// to charge to a rate limit.
    pub(crate) async fn scan_all(
        &self,
        who: &Identity,
        scans: &[LocalScan<'_>],
        deadline: Deadline,
    ) -> Vec<Result<ReadResponse, ApiError>> {
        let limit = Deadline::after(CONFIRMATION_MAX.min(deadline.remaining() / 4));
        let request = |LocalScan { replica, spec, .. }: &LocalScan<'_>| {
            let keeps_up = replica.replication_state() == ReplicationState::Current;
            request_of(spec, if keeps_up { limit } else { Deadline::after(Duration::ZERO) })
        };
        let reads: Vec<_> = scans.iter().map(|scan| (&scan.replica, request(scan))).collect();
        let mut admitted = Vec::with_capacity(scans.len());
        for (scan, view) in scans.iter().zip(Replica::read_all(&reads).await) {
            admitted.push(self.admit_scan(who, scan, view, deadline).await);
        }
        let claimed = scans.iter().zip(&mut admitted);
        let claimed = claimed.filter(|(_, read)| read.as_ref().is_ok_and(|read| read.has_claims));
        join_all(claimed.map(|(scan, read)| async {
            match (self.await_claims(&scan.replica, &scan.spec, scan.query, deadline).await, read) {
                (Ok(point), Ok(read)) => read.at = ReadAt::Unclaimed(point),
                (Err(error), read) => *read = Err(error),
                (Ok(_), Err(_)) => {}
            }
        }))
        .await;
        // The other ranges have no time left either, but only this error has the reason.
        let mut errors = admitted.iter().filter_map(|read| read.as_ref().err());
        if let Some(error) = errors.find(|error| error.is_late()) {
            return scans.iter().map(|_| Err(error.clone())).collect();
        }
        let reads = scans.iter().zip(&admitted).filter_map(|(scan, read)| {
            Some((scan.replica.reader().clone(), (read.as_ref().ok()?.at, scan.query.clone())))
        });
        let read = |reader: &kv::Reader, (at, query): (ReadAt, Query)| {
            read_at_one_point(reader, at, |at| read_engine(reader, at, &query))
        };
        let mut pages = self.disk.scan_each(deadline, reads.collect(), read).await;
        let finish = |(scan, read): (&LocalScan<'_>, Result<Admitted, ApiError>)| {
            let Admitted { confirmed, auth, .. } = read?;
            let page = pages.next().expect("every admitted read has a page");
            let now = confirmed.view.reader.auth().map_err(engine_error)?;
            if is_outdated(&auth, &now) {
                return Err(ApiError::Auth(kv::AuthRefusal::AuthOldRevision));
            }
            self.respond(&scan.replica, who, (&scan.spec, scan.query), &confirmed, page)
        };
        scans.iter().zip(admitted).map(finish).collect()
    }

    async fn admit_scan(
        &self,
        who: &Identity,
        LocalScan { replica, spec, query }: &LocalScan<'_>,
        view: Option<ReadView>,
        deadline: Deadline,
    ) -> Result<Admitted, ApiError> {
        let (range, reader) = (replica.options().range, replica.reader());
        let is_free = spec.is_charged || self.rates.budget(range, who).is_none();
        let Some(view) = view.filter(|_| is_free) else {
            return Err(ApiError::NotReady(format!("range {} must be read alone", range.0)));
        };
        let confirmed = self.check_confirmed(replica, spec, query, view)?;
        let auth = reader.auth().map_err(engine_error)?;
        if !who.is_system() {
            self.authorizer.allow_query(range, reader, &auth, who, query, deadline).await?;
        }
        let (at, has_claims) = if respects_claims(spec, query) {
            let (point, parts) = reader.point_with_parts().map_err(engine_error)?;
            (ReadAt::Unclaimed(point), parts.is_some())
        } else {
            (spec.at.map_or(ReadAt::Newest, ReadAt::Requested), false)
        };
        Ok(Admitted { confirmed, auth, at, has_claims })
    }
}
