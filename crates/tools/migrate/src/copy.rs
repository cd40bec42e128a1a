//! The *copy*: the keyspace that a migration from etcd fills. Reads its state, creates it, and
//! imports into it.
//!
//! The copy is *suspended*, so it rejects clients, until it is *resumed*. Its only range (shard)
//! stores a *cursor* with the state of the migration. An *import* is a request that writes a batch
//! of etcd's data, with a compare-and-swap on that cursor.
//!
//! Filling needs an unused keyspace. So one that is empty but has revisions, or whose copy must
//! start over, is *recreated*. A suspended keyspace `migration-<hash>-<ID>` is created with the
//! same settings, unless a crash has left an unused one. The request `ReplaceKeyspace` with
//! `discard_id` then swaps the names and starts to drop the old keyspace, in one transaction.
//! `holdfast etcd abort` does the same, and resumes the new keyspace only if the copy was imported
//! from a snapshot file.
//!
//! Suspension is recorded twice: in the range, and as a flag (the *mark*) in the cluster map (the
//! list of keyspaces). Backups leave out a marked keyspace. The request `Backup.Suspend` sets the
//! mark of an empty etcd keyspace, or of a copy that has lost it. `Backup.Resume` clears the mark
//! first, so no keyspace serves clients while backups leave it out.
//!
//! `Destination` is the client of the cluster. `probe` reads the status of the range, a
//! `FillResponse`. `Error::TakenOver` means that another process has changed the copy.

use std::time::Duration;

use bytes::Bytes;
use holdfast_client::Error as ClusterError;
use holdfast_runtime::timeout;
use holdfast_wire::v1::{self, FillResponse, ImportRequest};

use crate::cursor::{CopySource, Cursor, Stage};
use crate::destination::{self, Destination, KeyspaceRef, Pages};
use crate::retry::{RETRY_LIMIT, with_retries};
use crate::{Error, Result};

/// The number of records, and the size, at which an import request is sent. One more value of the
/// maximum size still fits into the request.
pub const BATCH_RECORDS_MAX: usize = 5_000;
pub const BATCH_BYTES_MAX: usize = 2 << 20;
/// The time limit of one attempt to suspend or resume the keyspace.
pub const ATTEMPT_MAX: Duration = Duration::from_secs(10);
/// The number of attempts to swap a cursor that another process keeps changing.
const SWAPS_MAX: usize = 100;

/// The state of the keyspace, for the plan of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Existing {
    /// It does not exist.
    None,
    /// It has no keys, leases or users.
    Empty,
    /// It has an unfinished copy.
    Copy,
    /// It has data of its own.
    Data,
}

/// The state of the keyspace.
pub enum KeyspaceState<'a, D> {
    Missing,
    /// It has no cursor of a migration. The response has the status of its range.
    NoCursor(KeyspaceRef, FillResponse),
    Copy(KeyspaceCopy<'a, D>),
}

/// A keyspace with the cursor of a migration.
pub struct KeyspaceCopy<'a, D> {
    /// The client of the Holdfast cluster.
    pub destination: &'a D,
    pub keyspace_ref: KeyspaceRef,
    pub cursor: Cursor,
}

/// Returns the state of the keyspace without changing it.
///
/// # Errors
/// A request fails, or the keyspace is not an etcd keyspace.
pub async fn existing(destination: &impl Destination) -> Result<Existing> {
    KeyspaceState::of(destination).await?.existing(destination).await
}

impl<'a, D: Destination> KeyspaceState<'a, D> {
    pub async fn of(destination: &'a D) -> Result<Self> {
        let Some(mut keyspace_ref) = destination.find().await? else { return Ok(Self::Missing) };
        for _ in 0..SWAPS_MAX {
            let error = match probe(destination, &keyspace_ref).await {
                Ok(status) => {
                    return Ok(match Cursor::decode(&status.cursor) {
                        Some(cursor) => {
                            Self::Copy(KeyspaceCopy { destination, keyspace_ref, cursor })
                        }
                        None => Self::NoCursor(keyspace_ref, status),
                    });
                }
                Err(error) if error.is_transient() => return Err(error),
                Err(error) => error,
            };
            // Another process may have recreated the keyspace.
            let is_other = |now: &KeyspaceRef| now.keyspace.id != keyspace_ref.keyspace.id;
            keyspace_ref = destination.find().await?.filter(is_other).ok_or(error)?;
        }
        Err(Error::TakenOver)
    }

    pub fn settings(&self) -> v1::Keyspace {
        match self {
            Self::Missing => v1::Keyspace::default(),
            Self::NoCursor(keyspace_ref, _) | Self::Copy(KeyspaceCopy { keyspace_ref, .. }) => {
                keyspace_ref.keyspace.clone()
            }
        }
    }

    /// Classifies the keyspace. It checks for emptiness by reading, because suspending would end
    /// the watches of a keyspace that is in use.
    async fn existing(&self, destination: &D) -> Result<Existing> {
        let (keyspace_ref, status) = match self {
            Self::Missing => return Ok(Existing::None),
            Self::Copy(_) => return Ok(Existing::Copy),
            Self::NoCursor(keyspace_ref, status) => (keyspace_ref, status),
        };
        // A cursor that no migration wrote belongs to a restore from a backup.
        if !status.cursor.is_empty() {
            return Ok(Existing::Data);
        }
        let found = match is_empty(destination, keyspace_ref).await {
            Ok(true) => return Ok(Existing::Empty),
            found => found,
        };
        // Another process may have started a copy since the state was read.
        if Cursor::decode(&probe(destination, keyspace_ref).await?.cursor).is_some() {
            return Ok(Existing::Copy);
        }
        found.map(|_| Existing::Data)
    }

    /// Returns the keyspace if it is suspended and has never been used, as after it was recreated.
    pub async fn unused(&self, destination: &D) -> Result<Option<KeyspaceRef>> {
        let Self::NoCursor(keyspace_ref, status) = self else { return Ok(None) };
        // Only a keyspace that has been renamed has an `original_name`.
        let is_new = revision_of(status) <= 1 && keyspace_ref.keyspace.original_name.is_empty();
        let is_unused =
            status.suspended && is_new && self.existing(destination).await? == Existing::Empty;
        Ok(is_unused.then(|| keyspace_ref.clone()))
    }

    /// Returns the keyspace and its status, unless it is missing or its data is incomplete.
    pub async fn complete(self, destination: &D) -> Result<(KeyspaceRef, FillResponse)> {
        let problem = match &self {
            Self::Missing => "does not exist",
            Self::Copy(_) => {
                "has an unfinished migration; complete it, or run `holdfast etcd abort`"
            }
            Self::NoCursor(_, status) if !status.cursor.is_empty() => {
                "belongs to a restore; use `holdfast restore` or `holdfast keyspace replace`"
            }
            Self::NoCursor(keyspace_ref, status)
                if may_be_recreated(keyspace_ref, status)
                    && self.existing(destination).await? == Existing::Empty =>
            {
                "has lost its data in a recovery, and awaits its restore; complete `holdfast \
                 cluster recover`"
            }
            Self::NoCursor(keyspace_ref, status) => {
                return Ok((keyspace_ref.clone(), status.clone()));
            }
        };
        Err(Error::Invalid(format!("keyspace {:?} {problem}", destination.name())))
    }

    /// Refuses a keyspace that has data, or a copy of another source than `origin`.
    pub async fn check_usable(&self, destination: &D, origin: CopySource) -> Result<Existing> {
        if let Self::Copy(copy) = self {
            copy.check_origin(origin)?;
        }
        let is_exported = |status: &FillResponse| status.suspended && status.cursor.is_empty();
        match self.existing(destination).await? {
            Existing::Data => Err(match self {
                Self::NoCursor(_, status) if is_exported(status) => left_behind(destination.name()),
                _ => not_empty(destination.name()),
            }),
            existing => Ok(existing),
        }
    }

    /// Returns an unused, suspended keyspace with the cursor `first`. Any copy is discarded.
    pub async fn start(self, destination: &'a D, first: Cursor) -> Result<KeyspaceCopy<'a, D>> {
        match self {
            Self::Missing => match destination.create(&v1::Keyspace::default(), true).await {
                Err(Error::Cluster(ClusterError::AlreadyExists(_))) => {
                    return Err(Error::TakenOver);
                }
                created => created?,
            },
            Self::Copy(mut copy) => {
                // The cursor changes first, so that no process resumes the copy meanwhile.
                copy.set(Cursor { owner: first.owner, ..copy.cursor.at(Stage::Discarded) }).await?;
                copy.recreate().await?;
            }
            Self::NoCursor(keyspace_ref, before) => {
                let (copy, is_used) =
                    store_first_cursor(destination, keyspace_ref, before.suspended, &first).await?;
                if !is_used {
                    return Ok(copy);
                }
                copy.recreate().await?;
            }
        }
        let keyspace_ref = destination.find().await?.ok_or(Error::TakenOver)?;
        match store_first_cursor(destination, keyspace_ref, true, &first).await? {
            (copy, false) => Ok(copy),
            (_, true) => Err(Error::TakenOver),
        }
    }
}

impl<D: Destination> KeyspaceCopy<'_, D> {
    pub fn check_origin(&self, origin: CopySource) -> Result<()> {
        let source = match (self.cursor.origin, origin) {
            (stored, given) if stored == given || self.cursor.stage == Stage::Discarded => {
                return Ok(());
            }
            (CopySource::File(_), CopySource::File(_)) => {
                "another file or with other options".to_owned()
            }
            (CopySource::File(_), CopySource::Etcd(_)) => "a file".to_owned(),
            (CopySource::Etcd(id), _) => format!("another source, etcd cluster {id:x}"),
        };
        Err(Error::Invalid(format!(
            "keyspace {:?} has an unfinished migration from {source}; complete that one, or \
             discard it with `holdfast etcd abort`",
            self.destination.name()
        )))
    }

    /// Stores the records of `request` together with the cursor `next`.
    ///
    /// # Errors
    /// [`Error::TakenOver`] if another process has changed the cursor. After any error but a
    /// refusal, the state must be read again.
    pub async fn store(&mut self, next: Cursor, request: ImportRequest) -> Result<()> {
        let next = Cursor { sequence: self.cursor.sequence + 1, ..next };
        swap(self.destination, &self.keyspace_ref, self.cursor.encode(), &next, request).await?;
        self.cursor = next;
        Ok(())
    }

    /// Returns whether no other process has changed the cursor.
    pub async fn is_current(&self) -> Result<bool> {
        Ok(probe(self.destination, &self.keyspace_ref).await?.cursor == self.cursor.encode())
    }

    /// Stores records without changing the state.
    pub async fn add(&mut self, request: ImportRequest) -> Result<()> {
        self.store(self.cursor.clone(), request).await
    }

    /// Changes the state without storing records.
    pub async fn set(&mut self, next: Cursor) -> Result<()> {
        self.store(next, ImportRequest::default()).await
    }

    /// Changes the state although another process may be adding to the copy.
    ///
    /// # Errors
    /// [`Error::TakenOver`] if `change` returns `None`, or the keyspace is no longer a copy.
    pub async fn update(&mut self, change: impl Fn(&Cursor) -> Option<Cursor>) -> Result<()> {
        for _ in 0..SWAPS_MAX {
            let status = probe(self.destination, &self.keyspace_ref).await?;
            self.cursor = Cursor::decode(&status.cursor).ok_or(Error::TakenOver)?;
            match self.set(change(&self.cursor).ok_or(Error::TakenOver)?).await {
                Err(Error::TakenOver) => {}
                result => return result,
            }
        }
        Err(Error::TakenOver)
    }

    /// Replaces a discarded copy with an unused, suspended keyspace.
    pub async fn recreate(&self) -> Result<()> {
        assert_eq!(self.cursor.stage, Stage::Discarded);
        let Self { destination, keyspace_ref, .. } = self;
        // This restores the mark of the keyspace if a resume has failed after clearing it.
        let status =
            with_retries(RETRY_LIMIT, async || destination.suspend(keyspace_ref).await).await?;
        if status.cursor.is_empty() {
            with_retries(RETRY_LIMIT, async || destination.resume(keyspace_ref).await).await?;
            return Err(Error::TakenOver);
        }
        destination.recreate(keyspace_ref).await
    }

    /// Puts the keyspace into service. `command` is the one that can complete the step. No attempt
    /// starts after another process has changed the cursor.
    pub async fn resume(&self, command: &str) -> Result<()> {
        let attempt = async || {
            let status = self.destination.import(probe_of(&self.keyspace_ref)).await?;
            if status.suspended && status.cursor != self.cursor.encode() {
                return Err(Error::TakenOver);
            }
            self.destination.resume(&self.keyspace_ref).await
        };
        let resumed =
            with_retries(RETRY_LIMIT, async || with_attempt_timeout(attempt()).await).await;
        resumed.map(drop).map_err(|error| {
            Error::Unknown(format!(
                "only the last step is left: keyspace {:?} may still be suspended; if `holdfast \
                 keyspace list` shows that, run `holdfast etcd {command}` again. The cause: \
                 {error}",
                self.destination.name()
            ))
        })
    }
}

/// Returns whether the keyspace has no keys, users, roles or leases.
async fn is_empty(destination: &impl Destination, keyspace_ref: &KeyspaceRef) -> Result<bool> {
    let mut pages = Pages::live(destination, keyspace_ref, None);
    while let Some(page) = pages.next().await? {
        if !page.is_empty() {
            return Ok(false);
        }
    }
    let auth = destination::auth(destination, keyspace_ref).await?;
    Ok(auth.users.is_empty()
        && auth.roles.is_empty()
        && destination::leases(destination, keyspace_ref).await?.is_empty())
}

/// Runs a check and the request that depends on it, for at most [`ATTEMPT_MAX`]. The SDK would
/// retry the request until its own deadline, long after the check.
async fn with_attempt_timeout<T>(attempt: impl Future<Output = Result<T>>) -> Result<T> {
    let timed_out = |_| ClusterError::Unknown("the request has timed out".into());
    timeout(ATTEMPT_MAX, attempt).await.map_err(timed_out)?
}

/// Returns the revision in the status of a range.
pub fn revision_of(status: &FillResponse) -> u64 {
    status.header.as_ref().map_or(0, |header| header.revision)
}

/// Suspends an empty keyspace and gives it a cursor. Also returns whether it has revisions of its
/// own, in which case it is marked as discarded.
pub async fn store_first_cursor<'a, D: Destination>(
    destination: &'a D,
    keyspace_ref: KeyspaceRef,
    was_suspended: bool,
    first: &Cursor,
) -> Result<(KeyspaceCopy<'a, D>, bool)> {
    let suspend = async || {
        // Another process may have put the keyspace into service since the caller saw it.
        if was_suspended && !destination.import(probe_of(&keyspace_ref)).await?.suspended {
            return Err(Error::TakenOver);
        }
        destination.suspend(&keyspace_ref).await
    };
    let status = with_retries(RETRY_LIMIT, async || with_attempt_timeout(suspend()).await).await?;
    if !status.cursor.is_empty() {
        return Err(Error::TakenOver);
    }
    if !status.empty {
        if !was_suspended {
            with_retries(RETRY_LIMIT, async || destination.resume(&keyspace_ref).await).await?;
        }
        return Err(not_empty(destination.name()));
    }
    let is_used = revision_of(&status) > 1;
    let cursor = first.at(if is_used { Stage::Discarded } else { first.stage });
    swap(destination, &keyspace_ref, Bytes::new(), &cursor, ImportRequest::default()).await?;
    Ok((KeyspaceCopy { destination, keyspace_ref, cursor }, is_used))
}

async fn swap(
    destination: &impl Destination,
    keyspace_ref: &KeyspaceRef,
    after: Bytes,
    next: &Cursor,
    request: ImportRequest,
) -> Result<()> {
    let cursor = next.encode();
    let request = ImportRequest { range_id: keyspace_ref.range_id, after, cursor, ..request };
    let status =
        with_retries(RETRY_LIMIT, async || destination.import(request.clone()).await).await?;
    if status.cursor == request.cursor { Ok(()) } else { Err(Error::TakenOver) }
}

/// Returns the status of the range.
pub async fn probe(
    destination: &impl Destination,
    keyspace_ref: &KeyspaceRef,
) -> Result<FillResponse> {
    with_retries(RETRY_LIMIT, async || destination.import(probe_of(keyspace_ref)).await).await
}

/// Returns an import that expects a cursor which no range has, so it only returns the status.
fn probe_of(keyspace_ref: &KeyspaceRef) -> ImportRequest {
    let (after, cursor) = (Bytes::from_static(b"\xff"), Bytes::from_static(b"\xff\xff"));
    ImportRequest { range_id: keyspace_ref.range_id, after, cursor, ..<_>::default() }
}

/// Returns whether an empty range looks as a recovery creates it: suspended and advanced, in a
/// keyspace without the mark. An export of an empty keyspace sets the mark.
fn may_be_recreated(keyspace_ref: &KeyspaceRef, status: &FillResponse) -> bool {
    let is_advanced =
        status.compact_revision > 1 && status.compact_revision + 1 >= revision_of(status);
    status.suspended && !keyspace_ref.keyspace.suspended && is_advanced
}

/// Refuses a suspended keyspace with data, which clients cannot delete.
fn left_behind(name: &str) -> Error {
    Error::Invalid(format!(
        "keyspace {name:?} is suspended and not empty, as after going back to etcd, and was left \
         unchanged; to set its data aside, run `holdfast keyspace create {name}-old --kind etcd` \
         and `holdfast keyspace replace {name} --with {name}-old`"
    ))
}

fn not_empty(name: &str) -> Error {
    Error::Invalid(format!(
        "keyspace {name:?} is not empty, and was left unchanged; unless it has the result of this \
         migration already, choose another one with --keyspace, or delete its data"
    ))
}
