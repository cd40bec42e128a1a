//! Copies the data of one backup from the cluster to the store, page by page.
//!
//! The unit of work is a *span*, the arc of the hash ring that one range owns. Its key versions,
//! leases and authentication records are each written as a *run*, a sorted sequence of records. A
//! *base* copies all current keys, and an *increment* the versions since the previous backup. A
//! *salvage* reads from one given node without a quorum.
//!
//! The *store* is a directory or bucket, and a *range* is a shard. A span's `since` is its revision
//! in the previous backup, and `upto` its revision in this one. The `Job` has the backup's
//! settings, the client of the cluster (`source`) and the store (`archive`).

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use holdfast_client::Error as ClientError;
use holdfast_model::NodeId;
use holdfast_wire::v1::{BackupPart, BackupReadRequest, BackupReadResponse, KeyspaceKind};
use parking_lot::Mutex;

use super::{Job, Progress, malformed};
use crate::format::{KeyspaceBackup, SpanBackup, Writer};
use crate::{Error, Result};

/// Maximum number of spans that are read concurrently.
pub const SPANS_IN_FLIGHT: usize = 4;
/// Maximum number of requests for one page. For each of them, the SDK tries all replicas.
const READ_ATTEMPTS_MAX: u32 = 4;
const READ_PAUSE: Duration = Duration::from_secs(1);

/// Copies the spans of one backup, and tracks the progress.
pub struct Copier<'a> {
    pub job: &'a Job,
    pub writer: Writer,
    /// Locked because the readers of all spans add to it.
    progress: Mutex<Progress>,
}

/// The fields that all requests for one span have in common.
#[derive(Clone, Copy)]
pub struct ReadParams {
    pub keyspace_id: u64,
    /// Whether all current keys are copied, and not the versions since the previous backup.
    pub is_base: bool,
    /// Whether the keyspace has etcd's users and roles.
    pub has_auth: bool,
    /// The node to salvage the span from, or 0.
    pub salvage_node_id: u64,
}

/// A span, and how far it has been read.
#[derive(Clone)]
struct SpanRead {
    span: SpanBackup,
    /// The kinds of records that remain to be read, in reverse order.
    parts: Vec<BackupPart>,
    /// The position of the next page; empty for the first page of a kind of records.
    cursor: Bytes,
}

impl ReadParams {
    pub fn of(keyspace: &KeyspaceBackup) -> Self {
        Self {
            keyspace_id: keyspace.settings.id,
            is_base: keyspace.is_base,
            has_auth: keyspace.settings.kind() == KeyspaceKind::Etcd,
            salvage_node_id: 0,
        }
    }
}

impl<'a> Copier<'a> {
    pub fn new(job: &'a Job, directory: String) -> Self {
        let writer = Writer::new(&job.archive, directory, job.entropy.clone());
        Self { job, writer: writer.with_object_bytes(job.object_bytes), progress: Mutex::default() }
    }

    /// Copies the records of `keyspaces` to the store, and notes their locations in each span.
    /// Returns the IDs of the keyspaces whose history since the previous backup was compacted. The
    /// caller must copy those again as bases.
    pub async fn keyspaces(
        &self,
        mut keyspaces: Vec<&mut KeyspaceBackup>,
    ) -> Result<BTreeSet<u64>> {
        // Shared by all copies, which skip the remaining spans of a keyspace whose history was
        // compacted.
        let compacted = Mutex::new(BTreeSet::new());
        let mut copies = Vec::new();
        for (at, keyspace) in keyspaces.iter_mut().enumerate() {
            let (params, compacted) = (ReadParams::of(keyspace), &compacted);
            for span in std::mem::take(&mut keyspace.spans) {
                copies.push(async move {
                    (at, self.span_unless_compacted(params, span, compacted).await)
                });
            }
        }
        self.report(|progress| progress.spans += copies.len() as u64);
        let mut copies = stream::iter(copies).buffer_unordered(SPANS_IN_FLIGHT);
        while let Some((at, spans)) = copies.next().await {
            keyspaces[at].spans.extend(spans?);
            self.report(|progress| progress.spans_done += 1);
        }
        for keyspace in keyspaces {
            keyspace.spans.sort_by_key(|span| span.start);
        }
        Ok(std::mem::take(&mut *compacted.lock()))
    }

    /// Copies the records of `span`. It is returned in several pieces if its range has split.
    pub async fn span(&self, params: ReadParams, span: SpanBackup) -> Result<Vec<SpanBackup>> {
        let parts = [
            (BackupPart::Auth, params.has_auth),
            (BackupPart::Leases, true),
            (BackupPart::Versions, params.is_base || span.since < span.upto),
        ];
        let parts = parts.into_iter().filter(|part| part.1).map(|part| part.0).collect();
        let mut pending = vec![SpanRead { span, parts, cursor: Bytes::new() }];
        let mut done = Vec::new();
        while let Some(mut reading) = pending.pop() {
            while let Some(&part) = reading.parts.last() {
                let page = self.next_page(params, &mut reading, part).await?;
                // After a split, the page covers only the start of the span. The rest is read
                // later.
                pending.extend(reading.split_at(page.end));
                self.store(&mut reading, part, page).await?;
            }
            done.push(reading.span);
        }
        Ok(done)
    }

    /// Reads a page, with retries across elections, replica moves and restarts of nodes.
    pub async fn read(&self, request: BackupReadRequest) -> Result<BackupReadResponse> {
        // A salvage tries another node instead.
        let mut attempts = if request.salvage_node_id == 0 { READ_ATTEMPTS_MAX } else { 1 };
        loop {
            attempts -= 1;
            match self.job.source.read(request.clone()).await {
                Err(error) if attempts > 0 && is_replica_failure(&error) => {
                    holdfast_runtime::sleep(READ_PAUSE).await;
                }
                page => return Ok(page?),
            }
        }
    }

    /// Returns the cluster version, with the same retries.
    pub async fn cluster_version(&self) -> Result<u32> {
        let mut attempts = READ_ATTEMPTS_MAX;
        loop {
            attempts -= 1;
            match self.job.source.status(NodeId(0)).await {
                Err(error) if attempts > 0 && is_replica_failure(&error) => {
                    holdfast_runtime::sleep(READ_PAUSE).await;
                }
                status => return Ok(status?.cluster_version),
            }
        }
    }

    pub fn report(&self, change: impl FnOnce(&mut Progress)) {
        let mut progress = self.progress.lock();
        change(&mut progress);
        self.job.observer.progress(*progress);
    }

    async fn span_unless_compacted(
        &self,
        params: ReadParams,
        span: SpanBackup,
        compacted: &Mutex<BTreeSet<u64>>,
    ) -> Result<Vec<SpanBackup>> {
        if compacted.lock().contains(&params.keyspace_id) {
            return Ok(Vec::new());
        }
        // Boxed, so that the futures of thousands of waiting spans are small.
        match Box::pin(self.span(params, span)).await {
            Err(Error::Cluster(ClientError::Compacted { .. })) if !params.is_base => {
                compacted.lock().insert(params.keyspace_id);
                Ok(Vec::new())
            }
            copied => copied,
        }
    }

    async fn next_page(
        &self,
        params: ReadParams,
        reading: &mut SpanRead,
        part: BackupPart,
    ) -> Result<BackupReadResponse> {
        let request = self.request(params, reading, part);
        match self.read(request.clone()).await {
            // A salvage does not make the range retain versions, so a range that still has its
            // quorum can compact them. The remaining keys at a later revision are better than none.
            Err(Error::Cluster(ClientError::Compacted { .. })) if params.salvage_node_id != 0 => {
                let page =
                    self.read(BackupReadRequest { since: None, upto: None, ..request }).await?;
                (reading.span.since, reading.span.upto) = (page.upto, page.upto);
                Ok(page)
            }
            page => page,
        }
    }

    fn request(
        &self,
        params: ReadParams,
        reading: &SpanRead,
        part: BackupPart,
    ) -> BackupReadRequest {
        let is_versions = part == BackupPart::Versions;
        BackupReadRequest {
            keyspace_id: params.keyspace_id,
            start: reading.span.start,
            end: reading.span.end,
            part: part.into(),
            prefix: if is_versions { self.job.scope.prefix.clone() } else { Bytes::new() },
            since: Some(if is_versions { reading.span.since } else { reading.span.upto }),
            upto: Some(reading.span.upto),
            with_base: is_versions && params.is_base,
            cursor: reading.cursor.clone(),
            bytes_max: self.job.page_bytes,
            since_age_ms: 0,
            salvage_node_id: params.salvage_node_id,
        }
    }

    async fn store(
        &self,
        reading: &mut SpanRead,
        part: BackupPart,
        page: BackupReadResponse,
    ) -> Result<()> {
        if !page.next.is_empty() && page.next == reading.cursor {
            return Err(malformed("the cursor of a backup's page does not advance"));
        }
        // A copy, because the cursor would keep the memory of the whole page.
        reading.cursor = Bytes::copy_from_slice(&page.next);
        if reading.cursor.is_empty() {
            reading.parts.pop();
        }
        let BackupReadResponse { versions, leases, auth, .. } = page;
        let span = &mut reading.span;
        match part {
            BackupPart::Leases => self.writer.append(&mut span.leases, leases).await,
            BackupPart::Auth => self.writer.append(&mut span.auth, auth).await,
            BackupPart::EtcdAuth => unreachable!("a backup reads users as records"),
            BackupPart::Versions | BackupPart::Unspecified => {
                let (count, before) = (versions.len() as u64, span.versions.bytes);
                self.writer.append(&mut span.versions, versions).await?;
                self.report(|progress| {
                    progress.versions += count;
                    progress.bytes += span.versions.bytes - before;
                });
                Ok(())
            }
        }
    }
}

impl SpanRead {
    /// Truncates the span at `end` and returns the remainder, if `end` lies inside the span.
    fn split_at(&mut self, end: u64) -> Option<Self> {
        if end == self.span.start || !self.span.span().contains(end) {
            return None;
        }
        for run in [&mut self.span.versions, &mut self.span.leases, &mut self.span.auth] {
            run.shared_records = run.records;
        }
        let mut rest = self.clone();
        (self.span.end, rest.span.start) = (end, end);
        Some(rest)
    }
}

/// Returns whether another replica, or the same one later, may be able to respond.
fn is_replica_failure(error: &ClientError) -> bool {
    error.is_retryable() || matches!(error, ClientError::Internal(_))
}
