//! The audit log: a record of each request that the settings select, and of each that was rejected
//! because of its caller.
//!
//! The gateway (the request router) describes a request as [`Steps`] before it runs, such as one
//! step for each key of a batch. It pushes one record per step when the request has finished. The
//! records wait in a buffer until the node takes them and writes them to a file. With
//! [`WhenFull::Refuse`], a request first reserves buffer space ([`Audit::reserve`]).
//!
//! Owns: the selection of requests, the text of their records, the buffer.
//! Must never know: files.
//! Invariants:
//! * No record holds a value, a password or a token.
//! * At most 16 MiB of records wait or are being written. Those that do not fit are counted, and
//!   the log says how many there were.

mod record;
mod steps;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_model::{DEFAULT_KEYSPACE, NodeId};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::errors::ApiError;

pub use record::{AuditedCaller, CommonFields, Records};
pub use steps::{Class, RequestOutcome, Steps};

/// Maximum number of bytes of records that wait or are being written.
const BUFFER_BYTES_MAX: usize = 16 << 20;
/// The retry delay for a request that was rejected because the buffer is full.
const FULL_RETRY: Duration = Duration::from_secs(1);

/// The requests that are recorded. Each level includes the ones before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// None.
    #[default]
    Off,
    /// Changes of the cluster, of keyspaces and of users; logins; requests that were rejected
    /// because of their caller.
    Admin,
    /// Changes of keys, leases and locks.
    Writes,
    /// Reads.
    All,
}

impl Level {
    /// Whether steps of this kind are recorded even if their caller is not rejected. A mere
    /// permission check (`Class::Check`) is recorded only if it fails.
    pub fn records(self, class: Class) -> bool {
        match class {
            Class::Admin => self >= Self::Admin,
            Class::Write => self >= Self::Writes,
            Class::Read => self >= Self::All,
            Class::Check => false,
        }
    }
}

/// The way in which records show keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ShownKeys {
    /// As they are.
    #[default]
    Full,
    /// As their SHA-256.
    Hash,
    /// Not at all.
    None,
}

/// The policy for requests that must be recorded while the buffer is full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WhenFull {
    /// They are served without a record.
    #[default]
    Drop,
    /// They are rejected.
    Refuse,
}

/// Settings of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    pub level: Level,
    /// The keyspaces that override `level`.
    pub keyspaces: BTreeMap<String, Level>,
    pub keys: ShownKeys,
    pub when_full: WhenFull,
}

impl Settings {
    /// Whether anything is recorded.
    pub fn is_on(&self) -> bool {
        let mut levels = self.keyspaces.values().chain([&self.level]);
        levels.any(|level| *level > Level::Off)
    }

    /// The level of a keyspace, or of the cluster as a whole.
    fn level_of(&self, keyspace: Option<&str>) -> Level {
        let own = keyspace.and_then(|keyspace| self.keyspaces.get(keyspace));
        own.copied().unwrap_or(self.level)
    }
}

/// Numbers of records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Records that were created.
    pub made: u64,
    /// Records that were lost because the buffer was full.
    pub lost: u64,
}

/// A request that may have to be recorded.
pub struct AuditedRequest {
    /// Its keyspace; `None` if it is about the cluster as a whole.
    pub keyspace: Option<String>,
    /// The level of that keyspace.
    pub level: Level,
    pub steps: Steps,
}

impl AuditedRequest {
    /// Whether it is recorded whatever its outcome.
    pub fn is_recorded(&self) -> bool {
        let mut is_recorded = false;
        // With an unknown outcome, every possible step is visited.
        self.steps.each(&RequestOutcome::Unknown, &mut |step, _| {
            is_recorded |= self.level.records(step.class);
        });
        is_recorded
    }
}

/// The audit log of a node.
pub struct Audit {
    settings: Settings,
    /// Held to add or take text, never while anything is written.
    buffer: Mutex<Buffer>,
    /// Notified when records wait.
    arrived: Notify,
}

#[derive(Default)]
struct Buffer {
    text: Vec<u8>,
    /// Bytes that are being written.
    taken: usize,
    /// Bytes that are reserved for the records of requests in flight.
    reserved: usize,
    counts: Counts,
    /// Lost records that the log does not mention yet.
    unreported: u64,
}

impl Buffer {
    fn fits(&self, bytes: usize) -> bool {
        self.text.len() + self.taken + self.reserved + bytes <= BUFFER_BYTES_MAX
    }
}

impl Audit {
    /// A log with these settings; `None` if they ask for no records.
    pub fn new(settings: Settings) -> Option<Arc<Self>> {
        let (buffer, arrived) = (Mutex::default(), Notify::new());
        settings.is_on().then(|| Arc::new(Self { settings, buffer, arrived }))
    }

    /// Returns the numbers of records so far.
    pub fn counts(&self) -> Counts {
        self.buffer.lock().counts
    }

    /// Waits until there are records to take. Cancel safe.
    pub async fn arrived(&self) {
        self.arrived.notified().await;
    }

    /// Takes the buffered records, one per line; `None` if there are none. They count against the
    /// limit until [`Audit::written`]. If records were lost, a line with `node` and the time `wall`
    /// says how many.
    pub fn take(&self, node: NodeId, wall: Duration) -> Option<Vec<u8>> {
        let mut buffer = self.buffer.lock();
        let mut text = std::mem::take(&mut buffer.text);
        if buffer.unreported > 0 {
            let lost = std::mem::take(&mut buffer.unreported);
            text.extend_from_slice(record::of_lost(lost, node, wall).as_bytes());
        }
        buffer.taken = text.len();
        (!text.is_empty()).then_some(text)
    }

    /// Releases the buffer space of the records that were taken last.
    pub fn written(&self) {
        self.buffer.lock().taken = 0;
    }

    /// Describes a request; `None` if nothing is recorded in its keyspace.
    pub fn audited(
        &self,
        keyspace: Option<&str>,
        describe: impl FnOnce() -> Steps,
    ) -> Option<AuditedRequest> {
        let keyspace = keyspace.map(|name| if name.is_empty() { DEFAULT_KEYSPACE } else { name });
        let level = self.settings.level_of(keyspace);
        let audited =
            || AuditedRequest { keyspace: keyspace.map(str::to_owned), level, steps: describe() };
        (level > Level::Off).then(audited)
    }

    /// Reserves buffer space for the records of a request that begins, if the settings require it.
    /// Returns the reserved bytes, for [`Audit::push`].
    ///
    /// # Errors
    /// [`ApiError::Overloaded`]: the buffer is full.
    pub fn reserve(&self, audited: &AuditedRequest) -> Result<usize, ApiError> {
        if self.settings.when_full == WhenFull::Drop {
            return Ok(0);
        }
        // Even the largest request fits if the buffer is empty.
        let bytes = record::bytes_of(&audited.steps).min(BUFFER_BYTES_MAX / 2);
        let mut buffer = self.buffer.lock();
        if !buffer.fits(bytes) {
            let what = "the audit log of this node cannot be written".to_owned();
            return Err(ApiError::Overloaded { what, retry_after: FULL_RETRY });
        }
        buffer.reserved += bytes;
        Ok(bytes)
    }

    /// Starts the records of a request.
    pub fn records(&self, common: &CommonFields<'_>) -> Records {
        Records::new(common, self.settings.keys)
    }

    /// Adds the records of a request, if it has any, and releases the space that was reserved for
    /// them.
    pub fn push(&self, records: Option<Records>, reserved: usize) {
        if records.is_none() && reserved == 0 {
            return;
        }
        let mut buffer = self.buffer.lock();
        assert!(reserved <= buffer.reserved, "a reservation is released once");
        buffer.reserved -= reserved;
        let Some(Records { text, made, mut lost, .. }) = records else { return };
        if reserved > 0 || buffer.fits(text.len()) {
            buffer.text.extend_from_slice(text.as_bytes());
            buffer.counts.made += made;
        } else {
            lost += made;
        }
        buffer.counts.lost += lost;
        buffer.unreported += lost;
        drop(buffer);
        self.arrived.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use holdfast_runtime::request::RequestId;

    use super::*;

    fn log(when_full: WhenFull) -> Arc<Audit> {
        Audit::new(Settings { level: Level::Writes, when_full, ..Settings::default() }).unwrap()
    }

    /// A put of one key of a thousand bytes.
    fn put(log: &Audit) -> AuditedRequest {
        let steps = || Steps::Keys(Class::Write, "put", vec![vec![b'k'; 1_000].into()]);
        log.audited(Some(""), steps).unwrap()
    }

    fn records(log: &Audit, audited: &AuditedRequest) -> Records {
        let common = CommonFields {
            wall: Duration::ZERO,
            request: RequestId::current_or_new(),
            node: NodeId(1),
            address: None,
            who: &AuditedCaller::default(),
            keyspace: audited.keyspace.as_deref(),
        };
        let mut records = log.records(&common);
        audited.steps.each(&RequestOutcome::Unknown, &mut |step, step_outcome| {
            records.add(step, step_outcome)
        });
        records
    }

    #[test]
    fn a_keyspace_may_have_a_level_of_its_own() {
        let keyspaces = [("orders", Level::All), ("cache", Level::Off)];
        let keyspaces = keyspaces.map(|(name, level)| (name.to_owned(), level)).into();
        let settings = Settings { level: Level::Admin, keyspaces, ..Settings::default() };
        let log = Audit::new(settings).unwrap();
        let steps = || Steps::Keys(Class::Read, "get", vec!["k".into()]);
        let level = |keyspace| log.audited(keyspace, steps).map(|audited| audited.level);
        assert_eq!(level(Some("orders")), Some(Level::All));
        assert_eq!(level(Some("cache")), None);
        assert_eq!([level(Some("")), level(None)], [Some(Level::Admin); 2]);
        assert!(Audit::new(Settings::default()).is_none(), "nothing is recorded");
    }

    #[test]
    fn records_without_room_are_lost_and_the_log_tells_how_many() {
        let log = log(WhenFull::Drop);
        let audited = put(&log);
        let mut pushed = 0;
        while log.counts().lost < 3 {
            assert_eq!(log.reserve(&audited), Ok(0), "callers never wait for the log");
            log.push(Some(records(&log, &audited)), 0);
            pushed += 1;
        }
        let text = log.take(NodeId(7), Duration::ZERO).unwrap();
        assert!(text.len() <= BUFFER_BYTES_MAX + 100);
        let text = String::from_utf8(text).unwrap();
        assert_eq!(text.lines().count(), pushed - 3 + 1);
        let last = r#"{"time":"1970-01-01T00:00:00.000Z","node":7,"lost":3}"#;
        assert_eq!(text.lines().last(), Some(last));
        assert_eq!(log.counts(), Counts { made: pushed as u64 - 3, lost: 3 });
        // Records take room until they have been written.
        log.push(Some(records(&log, &audited)), 0);
        assert_eq!(log.counts().lost, 4);
        log.written();
        log.push(Some(records(&log, &audited)), 0);
        assert_eq!(log.counts().lost, 4);
    }

    #[test]
    fn a_call_is_refused_if_its_record_must_not_be_lost_and_may_not_fit() {
        let log = log(WhenFull::Refuse);
        let audited = put(&log);
        let mut reserved = Vec::new();
        let refused = loop {
            match log.reserve(&audited) {
                Ok(bytes) => reserved.push(bytes),
                Err(error) => break error,
            }
        };
        assert!(refused.is_retryable(), "{refused}");
        for bytes in reserved {
            log.push(Some(records(&log, &audited)), bytes);
        }
        assert_eq!(log.counts().lost, 0);
        let text = log.take(NodeId(1), Duration::ZERO).unwrap();
        assert!(text.len() <= BUFFER_BYTES_MAX, "{} bytes", text.len());
        log.written();
        let bytes = log.reserve(&audited).unwrap();
        log.push(None, bytes);
        assert_eq!(log.buffer.lock().reserved, 0);
    }
}
