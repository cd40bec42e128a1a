//! A store in a bucket of an object store: its requests, their time limits and their retries.

use std::error::Error as _;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_backup::store::{Listing, ObjectInfo, Store, StoreError, Stored};
use object_store::client::HttpError;
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt};
use tokio::time::Instant;

use crate::location::Bucket;

/// The time limit of one attempt, besides the time for its bytes.
const ATTEMPT_TIME: Duration = Duration::from_secs(60);
/// The lowest transfer rate that an attempt is given the time for.
const BYTES_PER_SECOND_MIN: u64 = 64 << 10;
/// The time for retries while the store has never responded: its address is probably wrong.
const FIRST_CONTACT_TIME: Duration = Duration::from_secs(3);
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The length at which the description of a failure is cut. It can contain a page from a proxy.
const CAUSE_CHARS_MAX: usize = 700;

/// A directory in a bucket.
pub(crate) struct Cloud {
    objects: Arc<dyn ObjectStore>,
    bucket: Bucket,
    retry_for: Duration,
    has_responded: AtomicBool,
}

/// The kind of a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failure {
    Missing,
    Full,
    /// There was no complete response.
    Unreachable,
    /// The store responded that it cannot serve the request now.
    Unavailable,
    /// Retrying does not help. The text is a remedy, or empty.
    Permanent(&'static str),
}

impl Failure {
    /// The library has types for only a few failures, so others are recognized by their text.
    fn of(error: &Error, cause: &str) -> Self {
        const FULL: [&str; 3] = ["status code: 507", "StorageFull", "QuotaExceeded"];
        const BUSY: [&str; 4] =
            ["status code: 5", "status code: 408", "status code: 429", "RequestTimeout<"];
        const NO_BUCKET: [&str; 2] = ["NoSuchBucket", "ContainerNotFound"];
        let says = |texts: &[&str]| texts.iter().any(|text| cause.contains(text));
        let mut sources = std::iter::successors(error.source(), |source| (*source).source());
        match error {
            _ if says(&FULL) => Self::Full,
            _ if says(&NO_BUCKET) => Self::Permanent("create the bucket first"),
            Error::NotFound { .. } => Self::Missing,
            _ if says(&BUSY) => Self::Unavailable,
            _ if says(&["status code: 401", "status code: 403"]) => {
                Self::Permanent("check the credentials and their permissions")
            }
            _ if says(&["invalid peer certificate"]) => {
                Self::Permanent("check the endpoint, or give the store's CA with --store-ca")
            }
            _ if sources.any(|source| source.is::<HttpError>()) => Self::Unreachable,
            _ => Self::Permanent(""),
        }
    }
}

/// Describes an error with all its sources, in one line of bounded length.
pub(crate) fn cause(error: &Error) -> String {
    let mut text = error.to_string();
    for source in std::iter::successors(error.source(), |source| (*source).source()) {
        let more = source.to_string();
        // The text of this one has the URL, with a signature if there is one.
        if !text.contains(&more) && !source.is::<reqwest::Error>() {
            text = format!("{text}: {more}");
        }
    }
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(CAUSE_CHARS_MAX).collect()
}

impl Cloud {
    pub(crate) fn new(objects: Arc<dyn ObjectStore>, bucket: Bucket, retry_for: Duration) -> Self {
        Self { objects, bucket, retry_for, has_responded: AtomicBool::new(false) }
    }

    fn object(&self, name: &str) -> String {
        format!("{}/{}", self.bucket, name.escape_debug())
    }

    fn path(&self, action: &'static str, name: &str) -> Result<Path, StoreError> {
        let directory = self.bucket.directory.iter().map(String::as_str);
        let parts: Vec<&str> = directory.chain(crate::parts(action, name)?).collect();
        Path::parse(parts.join("/")).map_err(|error| StoreError::Failed {
            action,
            object: self.object(name),
            reason: error.to_string(),
        })
    }

    /// Repeats a request that transfers up to `bytes` until it succeeds or fails for good.
    async fn retry<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        action: &'static str,
        name: &str,
        bytes: u64,
        attempt: impl Fn() -> F,
    ) -> Result<T, StoreError> {
        let limit = ATTEMPT_TIME + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN);
        let mut pause = PAUSE_MIN;
        let mut failing_since = None;
        loop {
            let (failure, cause) = match tokio::time::timeout(limit, attempt()).await {
                Ok(Ok(result)) => {
                    self.has_responded.store(true, Ordering::Relaxed);
                    return Ok(result);
                }
                Ok(Err(error)) => {
                    let cause = cause(&error);
                    (Failure::of(&error, &cause), cause)
                }
                Err(_) => (Failure::Unreachable, format!("no response within {limit:?}")),
            };
            self.has_responded.fetch_or(failure != Failure::Unreachable, Ordering::Relaxed);
            let failing_for = failing_since.get_or_insert_with(Instant::now).elapsed();
            let object = self.object(name);
            let reason = match failure {
                Failure::Missing => return Err(StoreError::Missing { object }),
                Failure::Full => return Err(StoreError::Full { object }),
                Failure::Permanent("") => cause,
                Failure::Permanent(remedy) => format!("{cause}; {remedy}"),
                _ if failing_for >= self.patience() => {
                    format!("{cause}; gave up after {} s", failing_for.as_secs())
                }
                _ => {
                    tokio::time::sleep(pause).await;
                    pause = (pause * 2).min(PAUSE_MAX);
                    continue;
                }
            };
            return Err(StoreError::Failed { action, object, reason });
        }
    }

    fn patience(&self) -> Duration {
        let has_responded = self.has_responded.load(Ordering::Relaxed);
        if has_responded { self.retry_for } else { self.retry_for.min(FIRST_CONTACT_TIME) }
    }
}

impl Store for Cloud {
    fn location(&self) -> String {
        self.bucket.to_string()
    }

    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> Stored<'a, ()> {
        Box::pin(async move {
            let path = self.path("write", name)?;
            let put = || self.objects.put(&path, content.clone().into());
            match self.retry("write", name, content.len() as u64, put).await {
                Err(StoreError::Missing { object }) => {
                    let reason = "the bucket does not exist; create it first".into();
                    Err(StoreError::Failed { action: "write", object, reason })
                }
                result => result.map(drop),
            }
        })
    }

    fn get<'a>(&'a self, name: &'a str, range: Range<u64>) -> Stored<'a, Bytes> {
        Box::pin(async move {
            let path = self.path("read", name)?;
            let bytes = range.end.saturating_sub(range.start);
            let get = || async {
                match self.objects.get_range(&path, range.clone()).await {
                    // Stores differ in how they refuse a range that begins after the end.
                    Err(error) if Failure::of(&error, &cause(&error)) == Failure::Permanent("") => {
                        let size = self.objects.head(&path).await?.size;
                        if size <= range.start { Ok(Bytes::new()) } else { Err(error) }
                    }
                    result => result,
                }
            };
            self.retry("read", name, bytes, get).await
        })
    }

    fn list<'a>(&'a self, directory: &'a str) -> Stored<'a, Listing> {
        Box::pin(async move {
            let path = self.path("list", directory)?;
            let list = || self.objects.list_with_delimiter(Some(&path));
            let found = self.retry("list", directory, 0, list).await?;
            let name = |path: &Path| path.filename().map(String::from);
            let objects = found.objects.iter().filter_map(|object| {
                Some(ObjectInfo { name: name(&object.location)?, bytes: object.size })
            });
            let directories = found.common_prefixes.iter().filter_map(name);
            let mut listing =
                Listing { directories: directories.collect(), objects: objects.collect() };
            listing.directories.sort();
            listing.objects.sort_by(|a, b| a.name.cmp(&b.name));
            Ok(listing)
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> Stored<'a, ()> {
        Box::pin(async move {
            let path = self.path("delete", name)?;
            match self.retry("delete", name, 0, || self.objects.delete(&path)).await {
                Err(StoreError::Missing { .. }) => Ok(()),
                result => result,
            }
        })
    }
}
