//! Reads the keys, leases and users of an etcd snapshot file.
//!
//! The file is either a bbolt database, as `etcdctl snapshot save` writes it, or an archive of an
//! earlier release of Holdfast. Either can be followed by its SHA-256.

use std::fmt;
use std::sync::Arc;

use holdfast_bolt::{Cursor, Database, Record};
use holdfast_wire::etcd::etcdserverpb::AlarmMember;
use holdfast_wire::v1::{EtcdAuth, KeyVersion, SavedLease};
use prost::Message;
use sha2::{Digest, Sha256};

use crate::archive::{Archive, Entries};
use crate::schema::{self, HASH_BYTES, Lease, Position, Role, User};
use crate::{Error, Source};

/// The size of a snapshot without its hash is a multiple of this.
const ALIGNMENT_BYTES: u64 = 512;
/// Size of the reads that compute the hash.
const HASHED_BYTES_MAX: u64 = 1 << 20;
/// Maximum length of an etcd version string that is reported.
const VERSION_BYTES_MAX: usize = 32;

/// The format of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// A bbolt file, as etcd and Holdfast write it.
    Bolt,
    /// An archive of an earlier release of Holdfast. It has no history, users or alarms.
    Archive,
}

/// An open snapshot. Clones share the source.
#[derive(Clone)]
pub struct Snapshot {
    content: Content,
    has_hash: bool,
    revision: u64,
    compacted: u64,
}

#[derive(Clone)]
enum Content {
    Bolt(Database),
    Archive(Archive),
}

impl Snapshot {
    /// Opens a snapshot, and verifies its SHA-256 if it has one, which reads the whole file. Most
    /// records are checked only when they are read.
    ///
    /// # Errors
    /// [`Error`]. A file that lacks any part of its data or a part of its hash is
    /// [`Error::Truncated`].
    pub fn open(source: impl Source + 'static) -> Result<Self, Error> {
        let source: Arc<dyn Source> = Arc::new(source);
        let content = match Archive::open(source.clone())? {
            Some(archive) => Content::Archive(archive),
            None => Content::Bolt(Database::open(source.clone())?),
        };
        let has_hash = verify_hash(&*source)?;
        let (revision, compacted) = match &content {
            Content::Bolt(database) => revisions(database)?,
            Content::Archive(archive) => (archive.revision, archive.revision),
        };
        Ok(Self { content, has_hash, revision, compacted })
    }

    /// Checks the beginning of a file, so that a stream in another format is not read to its end.
    ///
    /// # Errors
    /// [`Error::NotSnapshot`]. All other errors are left to [`Snapshot::open`].
    pub fn recognize(head: &[u8]) -> Result<(), Error> {
        match Self::open(head.to_vec()) {
            Err(Error::NotSnapshot) => Err(Error::NotSnapshot),
            _ => Ok(()),
        }
    }

    pub fn format(&self) -> Format {
        match self.content {
            Content::Bolt(_) => Format::Bolt,
            Content::Archive(_) => Format::Archive,
        }
    }

    /// Whether the file ends with a SHA-256, which has been verified. `member/snap/db` of a stopped
    /// etcd has none, so a changed value in it goes unnoticed. It can also lack the last writes,
    /// which are only in the log if etcd has crashed.
    pub fn has_hash(&self) -> bool {
        self.has_hash
    }

    /// The revision at which etcd would continue: the highest of the last change, the compacted
    /// revision, and 1.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The oldest revision that can be read, or 0 if the history is complete. A compaction that was
    /// in progress counts, because it has already removed some versions.
    pub fn compacted(&self) -> u64 {
        self.compacted
    }

    /// Returns all versions of all keys, ordered by revision and `ordinal` (etcd's sub revision).
    /// An archive has only one version of each key, and returns them ordered by key, with `ordinal`
    /// 0.
    ///
    /// * At or below [`Self::compacted`], a key can have several versions, and a deletion can have
    ///   no version before it. The newest one is always the state at that revision.
    /// * One revision can change a key more than once.
    /// * `lease_id` has the bits of etcd's signed ID. [`Self::leases`] can lack the lease, even
    ///   for the newest version of a key. etcd never expires such a key.
    pub fn versions(&self) -> Versions {
        self.versions_from(0)
    }

    /// Like [`Self::versions`], but without those before `revision`. It seeks in a bbolt file.
    pub fn versions_from(&self, revision: u64) -> Versions {
        let state = match &self.content {
            Content::Bolt(database) => State::Unopened(database.clone()),
            Content::Archive(archive) => State::Archive(archive.entries()),
        };
        Versions { state, from: revision }
    }

    /// Returns all leases with their full TTL, ordered by unsigned ID. They have no owner.
    ///
    /// # Errors
    /// [`Error`]: the file is corrupt or cannot be read.
    pub fn leases(&self) -> Result<Vec<SavedLease>, Error> {
        if let Content::Archive(archive) = &self.content {
            return Ok(archive.leases.to_vec());
        }
        self.all(schema::LEASE, |record| {
            let lease: Lease = decode(schema::LEASE, &record.value)?;
            let is_valid = lease.id != 0 && record.key == lease.id.to_be_bytes();
            is_valid.then(|| lease.saved()).ok_or_else(|| malformed(schema::LEASE))
        })
    }

    /// Returns the users and roles, each ordered by name. A user can refer to a missing role, and
    /// the role `root` need not exist.
    ///
    /// # Errors
    /// [`Error`]: the file is corrupt or cannot be read, or a name is not UTF-8.
    pub fn auth(&self) -> Result<EtcdAuth, Error> {
        let enabled = match self.get(schema::AUTH, schema::AUTH_ENABLED)?.as_deref() {
            None | Some([0]) => false,
            Some([1]) => true,
            Some(_) => return Err(malformed(schema::AUTH)),
        };
        let revision = self.get(schema::AUTH, schema::AUTH_REVISION)?;
        let revision = revision.map_or(Ok([0; 8]), <[u8; 8]>::try_from);
        let revision = u64::from_be_bytes(revision.map_err(|_| malformed(schema::AUTH))?);
        let user = |record: Record| decode::<User>(schema::USERS, &record.value)?.saved();
        let role = |record: Record| decode::<Role>(schema::ROLES, &record.value)?.saved();
        let (users, roles) = (self.all(schema::USERS, user)?, self.all(schema::ROLES, role)?);
        Ok(EtcdAuth { enabled, revision, users, roles })
    }

    /// Returns the version of the cluster, such as `3.4.0`, if the file states one. It is safe to
    /// print. Files that Holdfast has written state none.
    ///
    /// # Errors
    /// [`Error`]: the file is corrupt or cannot be read.
    pub fn etcd_version(&self) -> Result<Option<String>, Error> {
        let stated = match self.get(schema::CLUSTER, schema::CLUSTER_VERSION)? {
            Some(version) => Some(version),
            None => self.get(schema::META, schema::STORAGE_VERSION)?,
        };
        let is_plain = |text: &Vec<u8>| {
            text.len() <= VERSION_BYTES_MAX && text.iter().all(u8::is_ascii_graphic)
        };
        Ok(stated.filter(is_plain).and_then(|text| String::from_utf8(text).ok()))
    }

    /// Returns the alarms that were raised.
    ///
    /// # Errors
    /// [`Error`]: the file is corrupt or cannot be read.
    pub fn alarms(&self) -> Result<Vec<AlarmMember>, Error> {
        self.all(schema::ALARM, |record| decode(schema::ALARM, &record.key))
    }

    fn get(&self, bucket: &str, key: &str) -> Result<Option<Vec<u8>>, Error> {
        match &self.content {
            Content::Bolt(database) => get(database, bucket, key),
            Content::Archive(_) => Ok(None),
        }
    }

    /// Converts all records of a bucket, which may be missing.
    fn all<T>(
        &self,
        bucket: &str,
        convert: impl Fn(Record) -> Result<T, Error>,
    ) -> Result<Vec<T>, Error> {
        let Content::Bolt(database) = &self.content else { return Ok(Vec::new()) };
        let Some(bucket) = database.bucket(bucket.as_bytes())? else { return Ok(Vec::new()) };
        bucket.records(&[]).map(|record| convert(record?)).collect()
    }
}

/// The versions of a snapshot, which are read as they are needed. An error is the last item.
pub struct Versions {
    state: State,
    from: u64,
}

enum State {
    Unopened(Database),
    Bolt(Cursor),
    Archive(Entries),
    Finished,
}

impl Versions {
    /// Each iteration consumes a record of the file, so the loop terminates.
    fn read(&mut self) -> Result<Option<KeyVersion>, Error> {
        loop {
            match &mut self.state {
                State::Unopened(database) => {
                    let keys = database.bucket(schema::KEY.as_bytes())?;
                    // Seek by revision only: a full position could skip a malformed key before it.
                    let from = self.from.to_be_bytes();
                    self.state = State::Bolt(keys.ok_or(Error::NotSnapshot)?.records(&from));
                }
                State::Bolt(cursor) => {
                    let Some(record) = cursor.next().transpose()? else { return Ok(None) };
                    if let Some(version) = schema::version(&record.key, record.value)? {
                        return Ok(Some(version));
                    }
                }
                State::Archive(entries) => match entries.read()? {
                    Some(version) if version.revision < self.from => {}
                    version => return Ok(version),
                },
                State::Finished => return Ok(None),
            }
        }
    }
}

impl Iterator for Versions {
    type Item = Result<KeyVersion, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let item = self.read().transpose();
        if !matches!(item, Some(Ok(_))) {
            self.state = State::Finished;
        }
        item
    }
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Snapshot").field("revision", &self.revision).finish_non_exhaustive()
    }
}

impl fmt::Debug for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Versions").field("from", &self.from).finish_non_exhaustive()
    }
}

/// Returns whether the file ends with a hash, after verifying it.
fn verify_hash(source: &dyn Source) -> Result<bool, Error> {
    let size_bytes = source.size_bytes()?;
    let content_bytes = match size_bytes % ALIGNMENT_BYTES {
        0 => return Ok(false),
        HASH_BYTES => size_bytes - HASH_BYTES,
        _ => return Err(Error::Truncated(size_bytes)),
    };
    let (mut digest, mut buffer) = (Sha256::new(), Vec::new());
    for at in (0..content_bytes).step_by(HASHED_BYTES_MAX as usize) {
        buffer.resize((content_bytes - at).min(HASHED_BYTES_MAX) as usize, 0);
        source.read_into(&mut buffer, at)?;
        digest.update(&buffer);
    }
    let mut stated = [0; HASH_BYTES as usize];
    source.read_into(&mut stated, content_bytes)?;
    if digest.finalize()[..] == stated { Ok(true) } else { Err(Error::HashMismatch) }
}

/// Returns the current and the compacted revision.
fn revisions(database: &Database) -> Result<(u64, u64), Error> {
    let revision_of = |position: Option<Vec<u8>>| {
        position.map_or(Ok(0), |bytes| Position::decode(&bytes).map(|at| at.revision))
    };
    let keys = database.bucket(schema::KEY.as_bytes())?.ok_or(Error::NotSnapshot)?;
    let last = revision_of(keys.last()?.map(|record| record.key))?;
    let scheduled = revision_of(get(database, schema::META, schema::SCHEDULED_COMPACTION)?)?;
    let finished = revision_of(get(database, schema::META, schema::FINISHED_COMPACTION)?)?;
    let compacted = scheduled.max(finished);
    Ok((last.max(compacted).max(1), compacted))
}

fn get(database: &Database, bucket: &str, key: &str) -> Result<Option<Vec<u8>>, Error> {
    let Some(bucket) = database.bucket(bucket.as_bytes())? else { return Ok(None) };
    Ok(bucket.get(key.as_bytes())?)
}

fn decode<T: Message + Default>(bucket: &str, bytes: &[u8]) -> Result<T, Error> {
    T::decode(bytes).map_err(|_| malformed(bucket))
}

fn malformed(bucket: &str) -> Error {
    Error::Corrupt(format!("a record of the bucket {bucket:?} is malformed"))
}
