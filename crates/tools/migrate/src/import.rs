//! Imports an etcd snapshot file: checks it, fills a keyspace while that is suspended (rejects
//! clients), reads the data back, and resumes the keyspace.
//!
//! The keyspace is called the *copy* meanwhile. It stores the progress in a *cursor*, so that an
//! interrupted import can continue.
//!
//! The cursor has the copy's *origin* (here a hash that identifies the snapshot's data), the
//! process that owns it, and its *stage*: `Loading` while keys are written, `Verified` once they
//! were read back, and `Discarded` if the copy was abandoned. `Destination` is the client of the
//! keyspace.

use holdfast_etcdfile::Snapshot;

use crate::copy::{Existing, KeyspaceCopy, KeyspaceState, revision_of};
use crate::cursor::{CopySource, Cursor, Stage};
use crate::destination::Destination;
use crate::limits::check_disks;
use crate::load::{load, verify};
use crate::retry::{RETRY_LIMIT, with_retries};
use crate::scan::SnapshotScan;
use crate::{Contents, Observer, Result, Step};

/// A snapshot that has been checked, and can be imported.
pub struct ImportPlan {
    /// The data to import.
    pub contents: Contents,
    /// The keyspace's content: missing, empty, or an unfinished copy.
    pub existing: Existing,
    /// The keyspace's settings that are too low for the way in which the snapshot shows etcd was
    /// used.
    pub warnings: Vec<String>,
    snapshot: Snapshot,
    /// The result of the first pass over the snapshot, which selects the versions to import.
    scan: SnapshotScan,
}

/// Checks all of `snapshot` and the keyspace, and changes nothing. An exact import keeps the
/// revision and the history. Any other one keeps only the live keys, and raises the revision to a
/// value derived from the wall time. That is above all revisions that clients may have seen since
/// the snapshot.
///
/// # Errors
/// The snapshot is damaged or exceeds a limit, or the keyspace has other data.
pub async fn plan_import(
    destination: &impl Destination,
    snapshot: Snapshot,
    is_exact: bool,
    observer: &dyn Observer,
) -> Result<ImportPlan> {
    let free_bytes = destination.free_bytes().await?;
    let state = KeyspaceState::of(destination).await?;
    observer.step(Step::Check);
    let scan = SnapshotScan::of(&snapshot, is_exact, &state.settings()).await?;
    // Refuses a keyspace with data of its own, or with a copy of another source.
    let existing = state.check_usable(destination, CopySource::File(scan.fingerprint)).await?;
    if existing != Existing::Copy {
        check_disks(scan.contents.bytes, &state.settings(), &free_bytes)?;
    }
    let warnings = scan.settings.warnings(destination.name(), &state.settings());
    Ok(ImportPlan { contents: scan.contents, existing, warnings, snapshot, scan })
}

/// Executes the plan, or continues an interrupted import of the same data. Returns the revision at
/// which the keyspace serves. `runner` is a random number other than 0 that identifies this
/// process.
///
/// # Errors
/// The error describes the state of the keyspace. Clients have seen none of the data, unless it is
/// [`crate::Error::Unknown`].
pub async fn import(
    destination: &impl Destination,
    plan: &ImportPlan,
    runner: u64,
    observer: &dyn Observer,
) -> Result<u64> {
    let origin = CopySource::File(plan.scan.fingerprint);
    let state = KeyspaceState::of(destination).await?;
    state.check_usable(destination, origin).await?;
    let mut copy = match state {
        KeyspaceState::Copy(copy) if copy.cursor.stage != Stage::Discarded => copy,
        // `false`: this process is not a cut-over, which replaces a running etcd.
        state => state.start(destination, Cursor::new(origin, runner, false)).await?,
    };
    let revision = fill(&mut copy, plan, runner, observer).await.map_err(|error| {
        let ways = match copy.cursor.stage {
            Stage::Verified => "run the same command to complete it",
            _ => "run the same command to continue, or `holdfast etcd abort` to discard the copy",
        };
        error
            .with_state(format!("the import has stopped, and the keyspace stays suspended; {ways}"))
    })?;
    copy.resume("import").await?;
    Ok(revision)
}

async fn fill<D: Destination>(
    copy: &mut KeyspaceCopy<'_, D>,
    plan: &ImportPlan,
    runner: u64,
    observer: &dyn Observer,
) -> Result<u64> {
    let ImportPlan { snapshot, scan, .. } = plan;
    // Takes the copy over from any earlier process.
    copy.set(copy.cursor.owned_by(runner, false)).await?;
    if copy.cursor.stage == Stage::Loading {
        load(copy, snapshot, scan, observer).await?;
    }
    if copy.cursor.stage != Stage::Verified {
        observer.step(Step::Verify);
        verify(copy, snapshot, scan).await?;
        // It fails if the copy was discarded during the verification, and prevents that afterwards.
        copy.set(copy.cursor.at(Stage::Verified)).await?;
    }
    let revision = copy.cursor.revision;
    // An exact import keeps its revision. Any other one jumps ahead.
    if scan.history.is_some() {
        return Ok(revision);
    }
    let advance = async || copy.destination.advance(&copy.keyspace_ref, revision).await;
    Ok(revision_of(&with_retries(RETRY_LIMIT, advance).await?))
}
