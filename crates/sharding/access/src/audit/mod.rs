//! The audit log: a record of each call that the settings ask for, and of each that was refused
//! because of its caller.
//!
//! Owns: the choice of calls, the text of their records, the records that wait to be written.
//! Must never know: files. The node takes the records and writes them.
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

pub use record::{Common, Records, Who};
pub use steps::{Class, Ended, Steps};

/// Maximum number of bytes of records that wait or are being written.
const WAITING_BYTES_MAX: usize = 16 << 20;
/// Time that callers should wait for room in the log.
const FULL_RETRY: Duration = Duration::from_secs(1);

/// The calls that are recorded. Each level records more than the one before.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// None.
    #[default]
    Off,
    /// Changes of the cluster, of keyspaces and of users; logins; calls that were refused because
    /// of their caller.
    Admin,
    /// Changes of keys, leases and locks.
    Writes,
    /// Reads.
    All,
}

impl Level {
    /// Whether steps of this kind are recorded if they are not refused.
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

/// The answer to calls that must be recorded while there is no room for their records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WhenFull {
    /// They are served without a record.
    #[default]
    Drop,
    /// They are refused.
    Refuse,
}

/// Settings of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// The calls that are recorded.
    pub level: Level,
    /// The calls that are recorded in these keyspaces instead.
    pub keyspaces: BTreeMap<String, Level>,
    /// The way in which keys are shown.
    pub keys: ShownKeys,
    /// The answer while there is no room.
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
    /// Records that were made.
    pub made: u64,
    /// Records that were lost because there was no room.
    pub lost: u64,
}

/// A call that may have to be recorded.
pub struct AuditedCall {
    /// Its keyspace; `None` if it is about the cluster as a whole.
    pub keyspace: Option<String>,
    /// The level there.
    pub level: Level,
    /// The things that it does.
    pub steps: Steps,
}

impl AuditedCall {
    /// Whether it is recorded however it ends.
    pub fn is_recorded(&self) -> bool {
        let mut is_recorded = false;
        self.steps.each(&Ended::Left, &mut |step, _| {
            is_recorded |= self.level.records(step.class);
        });
        is_recorded
    }
}

/// The audit log of a node.
pub struct Audit {
    settings: Settings,
    /// Held to add or take text, never while anything is written.
    waiting: Mutex<Waiting>,
    /// Notified when records wait.
    arrived: Notify,
}

#[derive(Default)]
struct Waiting {
    text: Vec<u8>,
    /// Bytes that are being written.
    taken: usize,
    /// Bytes that are kept free for the records of calls under way.
    promised: usize,
    counts: Counts,
    /// Lost records that the log does not mention yet.
    untold: u64,
}

impl Waiting {
    fn has_room(&self, bytes: usize) -> bool {
        self.text.len() + self.taken + self.promised + bytes <= WAITING_BYTES_MAX
    }
}

impl Audit {
    /// A log with these settings; `None` if they ask for no records.
    pub fn new(settings: Settings) -> Option<Arc<Self>> {
        let (waiting, arrived) = (Mutex::default(), Notify::new());
        settings.is_on().then(|| Arc::new(Self { settings, waiting, arrived }))
    }

    /// Returns the numbers of records so far.
    pub fn counts(&self) -> Counts {
        self.waiting.lock().counts
    }

    /// Waits until there are records to take. Cancel safe.
    pub async fn arrived(&self) {
        self.arrived.notified().await;
    }

    /// Takes the records that wait, one in each line; `None` if there are none. They take room
    /// until [`Audit::written`]. If records were lost, a line with `node` and `wall` says how many.
    pub fn take(&self, node: NodeId, wall: Duration) -> Option<Vec<u8>> {
        let mut waiting = self.waiting.lock();
        let mut text = std::mem::take(&mut waiting.text);
        if waiting.untold > 0 {
            let lost = std::mem::take(&mut waiting.untold);
            text.extend_from_slice(record::of_lost(lost, node, wall).as_bytes());
        }
        waiting.taken = text.len();
        (!text.is_empty()).then_some(text)
    }

    /// Gives back the room of the records that were taken last.
    pub fn written(&self) {
        self.waiting.lock().taken = 0;
    }

    /// Describes a call; `None` if nothing is recorded in its keyspace.
    pub fn audited(
        &self,
        keyspace: Option<&str>,
        describe: impl FnOnce() -> Steps,
    ) -> Option<AuditedCall> {
        let keyspace = keyspace.map(|name| if name.is_empty() { DEFAULT_KEYSPACE } else { name });
        let level = self.settings.level_of(keyspace);
        let audited =
            || AuditedCall { keyspace: keyspace.map(str::to_owned), level, steps: describe() };
        (level > Level::Off).then(audited)
    }

    /// Keeps room for the records of a call that begins, if the settings demand it. Returns the
    /// bytes of it, for [`Audit::push`].
    ///
    /// # Errors
    /// [`ApiError::Overloaded`]: there is no room.
    pub fn promise(&self, audited: &AuditedCall) -> Result<usize, ApiError> {
        if self.settings.when_full == WhenFull::Drop {
            return Ok(0);
        }
        // Even the largest call fits if nothing else waits.
        let bytes = record::bytes_of(&audited.steps).min(WAITING_BYTES_MAX / 2);
        let mut waiting = self.waiting.lock();
        if !waiting.has_room(bytes) {
            let what = "the audit log of this node cannot be written".to_owned();
            return Err(ApiError::Overloaded { what, retry_after: FULL_RETRY });
        }
        waiting.promised += bytes;
        Ok(bytes)
    }

    /// Starts the records of a call.
    pub fn records(&self, common: &Common<'_>) -> Records {
        Records::new(common, self.settings.keys)
    }

    /// Adds the records of a call, if it has any, and gives back the room that was kept for them.
    pub fn push(&self, records: Option<Records>, promised: usize) {
        if records.is_none() && promised == 0 {
            return;
        }
        let mut waiting = self.waiting.lock();
        waiting.promised = waiting.promised.saturating_sub(promised);
        let Some(Records { text, made, mut lost, .. }) = records else { return };
        if promised > 0 || waiting.has_room(text.len()) {
            waiting.text.extend_from_slice(text.as_bytes());
            waiting.counts.made += made;
        } else {
            lost += made;
        }
        waiting.counts.lost += lost;
        waiting.untold += lost;
        drop(waiting);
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
    fn put(log: &Audit) -> AuditedCall {
        let steps = || Steps::Keys(Class::Write, "put", vec![vec![b'k'; 1_000].into()]);
        log.audited(Some(""), steps).unwrap()
    }

    fn records(log: &Audit, audited: &AuditedCall) -> Records {
        let common = Common {
            wall: Duration::ZERO,
            request: RequestId::current_or_new(),
            node: NodeId(1),
            address: None,
            who: &Who::default(),
            keyspace: audited.keyspace.as_deref(),
        };
        let mut records = log.records(&common);
        audited.steps.each(&Ended::Left, &mut |step, verdict| records.add(step, verdict));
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
            assert_eq!(log.promise(&audited), Ok(0), "callers never wait for the log");
            log.push(Some(records(&log, &audited)), 0);
            pushed += 1;
        }
        let text = log.take(NodeId(7), Duration::ZERO).unwrap();
        assert!(text.len() <= WAITING_BYTES_MAX + 100);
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
        let mut promised = Vec::new();
        let refused = loop {
            match log.promise(&audited) {
                Ok(bytes) => promised.push(bytes),
                Err(error) => break error,
            }
        };
        assert!(refused.is_retryable(), "{refused}");
        for bytes in promised {
            log.push(Some(records(&log, &audited)), bytes);
        }
        assert_eq!(log.counts().lost, 0);
        let text = log.take(NodeId(1), Duration::ZERO).unwrap();
        assert!(text.len() <= WAITING_BYTES_MAX, "{} bytes", text.len());
        log.written();
        let bytes = log.promise(&audited).unwrap();
        log.push(None, bytes);
        assert_eq!(log.waiting.lock().promised, 0);
    }
}
