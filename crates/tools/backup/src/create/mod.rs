//! Creates backups: once, on a schedule, or as a salvage (a backup without a quorum).
//!
//! Terms:
//! * A *store* is a directory or bucket that holds backups.
//! * A *schedule* is the cluster's record of a series of backups. The process that holds its
//!   *claim*, an expiring lock, is its *runner*.
//! * A *cut* is one revision of each range, which together form a consistent state.
//! * A *mark* makes a range retain its versions from a cut on, so that a backup can read them.
//! * The *parent* is the backup that an increment builds on. A *chain* is a full backup with its
//!   increments.
//!
//! The steps of a backup, in `steps.rs`, are ordered so that after a crash at any of them the last
//! recorded backup and its marks are still valid:
//! 1. Claim the schedule. The cluster responds with the last success, which becomes the parent.
//! 2. Take a cut that keeps its marks, and retains those of the parent.
//! 3. Write the objects, and then the manifest.
//! 4. Record the success, and then release the marks of the parent.
//!
//! For example, the parent has revision 40 of a range, and the new cut has 55. The range has marks
//! at both while versions 41 to 55 are copied. Only step 4 releases the mark at 40.

mod claim;
mod condition;
mod copy;
mod cut;
mod destination;
mod event;
mod maintenance;
mod parent;
mod plan;
mod request;
mod salvage;
mod schedule;
mod source;
mod steps;

use std::sync::Arc;
use std::time::Duration;

use holdfast_env::{Clock, Entropy};
use holdfast_model::SYSTEM_KEYSPACE;
use holdfast_wire::v1::{BackupSchedule, MapResponse};
use xxhash_rust::xxh3::xxh3_64;

pub use condition::{expect_backups, report_store};
pub use event::{Created, Event, Observer, Progress};
pub use schedule::Timetable;
pub use source::{ResponseFuture, Source};

use self::claim::ScheduleClaim;
use self::destination::Destination;
use crate::format::{OBJECT_BYTES, Scope, cluster_name};
use crate::{Archive, Error, Result};

/// The size of the pages that are read. A node's reactor thread serves no other request while it
/// encodes a page. A value of 10 MiB extends a page, and each of four readers holds it up to three
/// times: received, decoded and compressed.
const PAGE_BYTES: u32 = 256 * 1024;
const SCHEDULE_NAME_BYTES_MAX: usize = 64;

/// The source, scope and target of backups. [`Job::new`] sets defaults, which can be changed.
#[derive(Clone)]
pub struct Job {
    /// The cluster.
    pub source: Arc<dyn Source>,
    /// The store and the encryption key.
    pub archive: Archive,
    /// The keys to back up.
    pub scope: Scope,
    /// The name of the schedule. If it is left at the default, the job looks up the name that
    /// earlier backups have recorded in the store.
    pub schedule: String,
    /// The description of this process for operators, up to 255 bytes.
    pub runner: String,
    pub clock: Arc<dyn Clock>,
    /// The source of salts and IDs. It must be unpredictable if backups are encrypted.
    pub entropy: Arc<dyn Entropy>,
    /// The receiver of events and progress.
    pub observer: Arc<dyn Observer>,
    /// The size of the pages that are read.
    pub page_bytes: u32,
    /// The size of the objects that are written, up to [`OBJECT_BYTES`].
    pub object_bytes: usize,
    /// The time that a schedule has for a last backup when it is stopped. 0 creates none.
    pub last_backup_limit: Duration,
}

/// The options of a single backup.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// Whether to begin a new chain even if an increment is possible.
    pub full: bool,
    /// The age of a chain at which a new one begins.
    pub full_every: Option<Duration>,
    /// Whether the store may be empty although the last backup was written to it.
    pub new_store: bool,
    /// Whether to back up a cluster that has lost changes which earlier backups have. The new
    /// backup then counts as newer than those.
    pub allow_partial: bool,
    /// The time after which the cluster expects the next backup. `None` leaves it unchanged.
    pub interval: Option<Duration>,
}

impl Job {
    /// Returns a job with the default schedule name and sizes, and without an observer.
    pub fn new(
        source: Arc<dyn Source>,
        archive: Archive,
        mut scope: Scope,
        clock: Arc<dyn Clock>,
        entropy: Arc<dyn Entropy>,
    ) -> Self {
        scope.keyspaces.sort();
        scope.keyspaces.dedup();
        Self {
            schedule: default_schedule(&archive.store().location(), &scope),
            runner: "holdfast backup".into(),
            observer: Arc::new(()),
            page_bytes: PAGE_BYTES,
            object_bytes: OBJECT_BYTES,
            last_backup_limit: Duration::ZERO,
            source,
            archive,
            scope,
            clock,
            entropy,
        }
    }

    /// Creates one backup, which is an increment if it can be. When `stop` completes, the backup is
    /// abandoned and its objects are deleted, unless it is almost done. If another process runs the
    /// schedule, the backup is requested from that process, and `stop` does not cancel the request.
    ///
    /// # Errors
    /// After [`Error::Unknown`] the backup may exist. After any other error it does not. Earlier
    /// backups are never affected.
    pub async fn create(
        &self,
        options: Options,
        stop: impl Future<Output = ()> + Send,
    ) -> Result<Created> {
        let mut stop = std::pin::pin!(stop);
        let (job, destination) = claim::unless_stopped(&mut stop, self.locate(None)).await?;
        let created = job.create_at(&destination, options, &mut stop).await;
        if !matches!(created, Err(Error::Busy { .. })) {
            return created;
        }
        // Another process runs the schedule. This store may be a copy of that process's store,
        // which needs a schedule of its own. That shows only once the original has received another
        // backup, so look the name up again.
        let (own, destination) = self.locate(None).await?;
        if own.schedule == job.schedule {
            created
        } else {
            own.create_at(&destination, options, stop).await
        }
    }

    async fn create_at(
        &self,
        destination: &Destination,
        options: Options,
        mut stop: impl Future<Output = ()> + Send + Unpin,
    ) -> Result<Created> {
        let claim = ScheduleClaim::new(self, options.interval);
        let requested = claim::unless_stopped(
            &mut stop,
            self.acquire_or_request(&claim, destination, options.full),
        );
        if let Some(created) = requested.await? {
            return Ok(created);
        }
        let work = async {
            let schedule = claim.guard(claim.renew()).await?;
            self.warn_of_siblings(destination, &schedule).await;
            let options =
                Options { full: options.full || request::wants_full(&schedule), ..options };
            let done = self.back_up(&claim, destination, &schedule, options, None).await;
            let created = done.map(|done| done.created);
            self.report_outcome(destination, &schedule, &created).await;
            created
        };
        let created = claim.renew_during(stop, Box::pin(work)).await;
        claim.release().await;
        created
    }

    /// Warns if the job seems to use a new location for each run. Every location would leave a
    /// schedule behind that expects further backups.
    async fn warn_of_siblings(&self, destination: &Destination, own: &BackupSchedule) {
        if own.last.is_some() || own.interval_ms == 0 || self.schedule != destination.address {
            return;
        }
        let all = self.source.list_schedules().await.unwrap_or_default().schedules;
        let idle =
            all.iter().filter(|one| one.runner.is_empty() && one.interval_ms == own.interval_ms);
        if let Some(other) = idle.min_by_key(|one| one.age_ms) {
            self.warn(format!(
                "the cluster still expects backups of schedule {} too; if this job uses another \
                 location each time, give it a --name",
                other.name
            ));
        }
    }

    /// Validates the job against the cluster before a schedule is created. Returns the cluster ID.
    async fn cluster(&self) -> Result<String> {
        check_schedule_name(&self.schedule)?;
        self.check_scope(&self.source.current_map().await?)
    }

    fn check_scope(&self, map: &MapResponse) -> Result<String> {
        if map.partial && self.scope.keyspaces.is_empty() {
            let text = "a backup of the whole cluster requires the permission `backup` on `*`; \
                        back up a single keyspace with --keyspace";
            return Err(holdfast_client::Error::PermissionDenied(text.to_owned()).into());
        }
        for name in &self.scope.keyspaces {
            if name == SYSTEM_KEYSPACE {
                return Err(Error::Invalid(format!(
                    "keyspace {name} cannot be backed up by itself; omit --keyspace to back up all \
                     keyspaces with their settings and the users"
                )));
            }
            if !map.keyspaces.iter().any(|keyspace| keyspace.name == *name) {
                let text = format!("{name:?}; `holdfast keyspace list` lists the keyspaces");
                return Err(holdfast_client::Error::UnknownKeyspace(text).into());
            }
        }
        if map.cluster_id.len() != 16 {
            return Err(malformed("the cluster map has no cluster ID"));
        }
        Ok(cluster_name(&map.cluster_id))
    }

    fn wall_ms(&self) -> u64 {
        self.clock.wall().as_millis() as u64
    }

    fn warn(&self, text: String) {
        self.observer.event(Event::Warning(text));
    }
}

fn malformed(problem: &str) -> Error {
    holdfast_client::Error::Malformed(problem.to_owned()).into()
}

fn is_name_character(character: char) -> bool {
    matches!(character, 'a'..='z' | '0'..='9' | '.' | '_' | '-')
}

fn check_schedule_name(name: &str) -> Result<()> {
    if (1..=SCHEDULE_NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_name_character) {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "schedule name {name:?} is invalid; use 1 to {SCHEDULE_NAME_BYTES_MAX} characters from \
         a-z, 0-9, '.', '_' and '-'"
    )))
}

/// Returns a name made of the last component of `location`, for readability, and a hash of the
/// whole location and `scope`.
fn default_schedule(location: &str, scope: &Scope) -> String {
    let location = location.trim_end_matches('/');
    let last = location.rsplit('/').next().unwrap_or_default().to_ascii_lowercase();
    let readable = last.chars().filter(|character| is_name_character(*character));
    let readable: String = readable.skip_while(|c| !c.is_alphanumeric()).take(24).collect();
    let readable = if readable.is_empty() { "backup" } else { &readable };
    let identity = format!("{location}\0{}\0", scope.keyspaces.join("\0"));
    let hash = xxh3_64(&[identity.as_bytes(), &scope.prefix].concat());
    format!("{readable}-{:08x}", hash as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_schedule_is_valid_and_depends_on_store_and_scope() {
        let shop = Scope { keyspaces: vec!["shop".into()], ..Scope::default() };
        let carts = Scope { prefix: "cart/".into(), ..shop.clone() };
        let all = Scope::default();
        let mut names = vec![
            default_schedule("/mnt/Backups", &all),
            default_schedule("/mnt/Backups", &shop),
            default_schedule("/mnt/Backups", &carts),
            default_schedule("s3://bucket/backups", &all),
            default_schedule("/mnt/備份", &all),
            default_schedule(&format!("/-{}", "x".repeat(200)), &all),
        ];
        assert_eq!(names[0], default_schedule("/mnt/Backups/", &all));
        assert!(names[0].starts_with("backups-") && names[5].starts_with('x'), "{names:?}");
        assert!(names.iter().all(|name| check_schedule_name(name).is_ok()), "{names:?}");
        names.sort();
        names.dedup();
        assert_eq!(names.len(), 6);
    }
}
