//! The export of a keyspace as a snapshot that `etcdutl snapshot restore` accepts.
//!
//! A range returns its keys in key order, whereas the file has them in the order of revisions. So
//! the values are read once into a spool file, and fetched from there.
//!
//! The `source` is the Holdfast keyspace, behind the trait `Destination` that migrations also use.
//! It has one *range* (shard), whose status `probe` reads. `Error::TakenOver` means that another
//! process has changed the keyspace.

use std::io::{BufWriter, Read, Seek, SeekFrom, Write};

use bytes::Bytes;
use futures_util::future::{Either, select};
use holdfast_etcdfile::{Batch, Index, Step as WriteStep, Wanted};
use holdfast_runtime::yield_now;
use xxhash_rust::xxh3::xxh3_128;

use crate::copy::{KeyspaceState, probe, revision_of};
use crate::destination::{self, Destination, KeyspaceRef, Pages};
use crate::retry::{RETRY_LIMIT, with_retries};
use crate::{Error, Observer, Result, Step};

const BATCH: Batch = Batch { keys_max: 1_024, bytes_max: 4 << 20 };

/// The options of an export.
#[derive(Clone, Copy, Debug)]
pub struct ExportOptions {
    /// Whether to *suspend* the keyspace first, so that it rejects clients. It stays suspended if
    /// the export succeeds.
    pub suspend: bool,
    /// A random ID of this export. The range retains the exported revision under this ID, so that
    /// concurrent exports do not release each other's.
    pub runner: u64,
}

/// The result of an export.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Exported {
    /// The revision of the snapshot.
    pub revision: u64,
    /// The number of keys.
    pub keys: u64,
    /// The number of leases.
    pub leases: u64,
    /// The number of users.
    pub users: u64,
    /// The size of the file.
    pub bytes: u64,
    /// Whether the keyspace is suspended now.
    pub is_suspended: bool,
}

/// Writes the keyspace to `file`, then calls `commit` to make the file durable. `spool` is an empty
/// temporary file. The export fails as soon as `interrupt` completes.
///
/// # Errors
/// The file is incomplete. A keyspace that this export has suspended serves again, unless the error
/// is [`Error::Unknown`].
pub async fn export<W: Write>(
    source: &impl Destination,
    options: ExportOptions,
    (mut file, spool): (W, impl Read + Write + Seek),
    commit: impl FnOnce(W) -> std::io::Result<()>,
    interrupt: impl Future<Output = ()>,
    observer: &dyn Observer,
) -> Result<Exported> {
    // Reads the keyspace's identity and its status `before` the export. This fails if the keyspace
    // is missing, or if a migration or a restore is still filling it.
    let (keyspace_ref, before) = KeyspaceState::of(source).await?.complete(source).await?;
    let is_suspended = options.suspend || before.suspended;
    let holder = format!("etcd-export-{:016x}", options.runner);
    // Fix the revision to export: either stop all writes, or make the range retain it for `holder`.
    // An interruption must not cancel this request, or it could take effect after the cleanup.
    let revision = if is_suspended {
        source.suspend(&keyspace_ref).await.map(|status| revision_of(&status))
    } else {
        source.retain_revision(&holder).await
    };
    let work = async {
        let exported = write(source, &keyspace_ref, revision?, &mut file, spool, observer).await?;
        if is_suspended {
            let now = probe(source, &keyspace_ref).await?;
            if !now.suspended || revision_of(&now) != exported.revision {
                return Err(Error::TakenOver);
            }
        }
        commit(file)?;
        Ok(Exported { is_suspended, ..exported })
    };
    let result = match select(std::pin::pin!(interrupt), std::pin::pin!(work)).await {
        Either::Left(_) => Err(Error::Interrupted),
        Either::Right((result, _)) => result,
    };
    if !is_suspended && let Err(error) = source.release(&holder).await {
        observer.warn(&format!("the keyspace keeps its history for up to 6 hours: {error}"));
    }
    match result {
        // If the keyspace is suspended again, that is the work of another command.
        Err(Error::TakenOver) => Err(Error::Failed(
            "another command has resumed the keyspace during the export, so no file was written"
                .into(),
        )),
        Err(cause) if is_suspended && !before.suspended => {
            Err(undo(source, &keyspace_ref, cause).await)
        }
        result => result,
    }
}

async fn undo(source: &impl Destination, keyspace_ref: &KeyspaceRef, cause: Error) -> Error {
    match with_retries(RETRY_LIMIT, async || source.resume(keyspace_ref).await).await {
        Ok(_) => cause.with_state("the export has failed, and the keyspace serves clients again"),
        Err(error) => Error::Unknown(format!(
            "the export has failed ({cause}), and the keyspace may still be suspended ({error}); \
             run `holdfast etcd resume`"
        )),
    }
}

async fn write(
    source: &impl Destination,
    keyspace_ref: &KeyspaceRef,
    revision: u64,
    file: &mut impl Write,
    mut spool: impl Read + Write + Seek,
    observer: &dyn Observer,
) -> Result<Exported> {
    observer.step(Step::Read);
    // Leases and users have no history, so they are read as close to the revision as possible.
    let leases = destination::leases(source, keyspace_ref).await?;
    let auth = destination::auth(source, keyspace_ref).await?;
    let mut index = Index::new(revision);
    let (mut offsets, mut offset) = (Vec::new(), 0);
    let mut pages = Pages::live(source, keyspace_ref, Some(revision));
    let mut buffered = BufWriter::new(&mut spool);
    while let Some(page) = pages.next().await? {
        for version in &page {
            index.add(version)?;
            buffered.write_all(&version.value)?;
            offsets.push((xxh3_128(&version.key), offset));
            offset += version.value.len() as u64;
        }
    }
    buffered.flush()?;
    drop(buffered);
    offsets.sort_unstable();
    observer.step(Step::Write);
    let mut writer = index.finish(&leases, &auth)?;
    let bytes = writer.size_bytes();
    loop {
        match writer.step(BATCH) {
            WriteStep::Fetch(wanted) => {
                let values = wanted.iter().map(|wanted| fetch(&mut spool, &offsets, wanted));
                let values = values.collect::<Result<Vec<_>>>()?;
                writer.supply(values)?;
            }
            WriteStep::Write(bytes) => file.write_all(&bytes)?,
            WriteStep::Done => break,
        }
        yield_now().await;
    }
    let (keys, leases, users) =
        (offsets.len() as u64, leases.len() as u64, auth.users.len() as u64);
    Ok(Exported { revision, keys, leases, users, bytes, is_suspended: false })
}

/// Reads a value from the spool. `offsets` is sorted by the hash of the key.
fn fetch(
    spool: &mut (impl Read + Seek),
    offsets: &[(u128, u64)],
    wanted: &Wanted,
) -> Result<Bytes> {
    let found = offsets.binary_search_by_key(&xxh3_128(&wanted.key), |(hash, _)| *hash);
    let (_, offset) = found.ok().and_then(|at| offsets.get(at)).expect("every key was spooled");
    let mut value = vec![0; wanted.value_bytes];
    spool.seek(SeekFrom::Start(*offset))?;
    spool.read_exact(&mut value)?;
    Ok(value.into())
}
