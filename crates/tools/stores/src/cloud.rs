//! A backup store in a bucket of an object store: its requests, their timeouts and their retries.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_backup::store::{Listing, ObjectInfo, Store, StoreError, StoreFuture};
use holdfast_runtime::Backoff;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use tokio::time::Instant;

use crate::connection::{Client, Connection};
use crate::failure::{Failure, cause, first_of, is_archived, may_lack_checksums};
use crate::location::Bucket;
use crate::proxy;

/// The timeout of one attempt, to which the transfer time of its bytes is added.
const ATTEMPT_TIME: Duration = Duration::from_secs(60);
/// The transfer rate that the timeout of an attempt assumes.
const BYTES_PER_SECOND_MIN: u64 = 64 << 10;
/// The time for retries while the store has never responded: its address is probably wrong.
const FIRST_CONTACT_TIME: Duration = Duration::from_secs(3);
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// A directory in a bucket.
pub(crate) struct Cloud {
    connection: Connection,
    bucket: Bucket,
    retry_for: Duration,
    has_responded: AtomicBool,
}

impl Cloud {
    pub(crate) fn new(connection: Connection, bucket: Bucket, retry_for: Duration) -> Self {
        Self { connection, bucket, retry_for, has_responded: AtomicBool::new(false) }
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

    /// Repeats a request that transfers up to `bytes` until it succeeds or fails permanently.
    async fn retry<T, F: Future<Output = object_store::Result<T>>>(
        &self,
        action: &'static str,
        name: &str,
        bytes: u64,
        attempt: impl Fn(Arc<Client>) -> F,
    ) -> Result<T, StoreError> {
        let limit = ATTEMPT_TIME + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN);
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        let mut failing_since = None;
        let mut may_renew = true;
        loop {
            let client = self.connection.client();
            let request = tokio::time::timeout(limit, attempt(client.clone()));
            // `route` describes the proxy, if the request used one.
            let (result, route) = proxy::traced(request).await;
            let (failure, mut cause) = match result {
                Ok(Ok(result)) => {
                    self.has_responded.store(true, Ordering::Relaxed);
                    return Ok(result);
                }
                Ok(Err(error)) => (Failure::of(&error), cause(&error)),
                Err(_) => (Failure::Unreachable, format!("no response within {limit:?}")),
            };
            self.has_responded.fetch_or(failure != Failure::Unreachable, Ordering::Relaxed);
            let failing_for = failing_since.get_or_insert_with(Instant::now).elapsed();
            let object = self.object(name);
            match failure {
                Failure::Missing => return Err(StoreError::Missing { object }),
                Failure::Full => return Err(StoreError::Full { object }),
                _ if failure.is_temporary() && failing_for < self.patience() => {
                    backoff.sleep().await;
                    continue;
                }
                _ if failure.is_temporary() => {
                    cause += &format!("; gave up after {} s", failing_for.as_secs());
                }
                // Stores differ in how they refuse outdated credentials.
                _ if std::mem::take(&mut may_renew) => match self.connection.renew(&client) {
                    Ok(true) => continue,
                    Ok(false) => {}
                    Err(error) => cause += &format!("; cannot reload the credentials ({error})"),
                },
                _ => {}
            }
            let reason = failure.explain(&cause, route.as_ref());
            // The object is in an archival storage class, from which it cannot be read directly.
            if is_archived(&cause) {
                return Err(StoreError::Archived { action, object, reason });
            }
            return Err(StoreError::Failed { action, object, reason });
        }
    }

    /// Uploads an object, and again without a checksum if the server does not support checksums.
    async fn upload(
        &self,
        client: Arc<Client>,
        path: &Path,
        content: &Bytes,
    ) -> object_store::Result<()> {
        let error = match client.objects.put(path, content.clone().into()).await {
            Err(error) if may_lack_checksums(&error) => error,
            result => return result.map(drop),
        };
        let Some(plain) = client.without_checksums() else { return Err(error) };
        let uploaded = plain.objects.put(path, content.clone().into()).await;
        // Reports the first error, unless the second one is temporary.
        uploaded.map_err(|second| first_of(error, second))?;
        // Later requests also use the client without checksums.
        self.connection.replace(&client, plain);
        Ok(())
    }

    /// Returns the time for which a request is retried.
    fn patience(&self) -> Duration {
        let has_responded = self.has_responded.load(Ordering::Relaxed);
        if has_responded { self.retry_for } else { self.retry_for.min(FIRST_CONTACT_TIME) }
    }
}

impl Store for Cloud {
    fn location(&self) -> String {
        self.bucket.to_string()
    }

    fn server(&self) -> Option<String> {
        self.connection.client().server.clone()
    }

    fn put<'a>(&'a self, name: &'a str, content: Bytes) -> StoreFuture<'a, ()> {
        Box::pin(async move {
            let path = self.path("write", name)?;
            let put = |client| self.upload(client, &path, &content);
            match self.retry("write", name, content.len() as u64, put).await {
                Err(StoreError::Missing { object }) => {
                    let reason = "the bucket does not exist; create it first".into();
                    Err(StoreError::Failed { action: "write", object, reason })
                }
                result => result,
            }
        })
    }

    fn get<'a>(&'a self, name: &'a str, range: Range<u64>) -> StoreFuture<'a, Bytes> {
        Box::pin(async move {
            let path = self.path("read", name)?;
            let bytes = range.end.saturating_sub(range.start);
            self.retry("read", name, bytes, |client| download(client, &path, &range)).await
        })
    }

    fn list<'a>(&'a self, directory: &'a str) -> StoreFuture<'a, Listing> {
        Box::pin(async move {
            let path = &self.path("list", directory)?;
            let list = |client: Arc<Client>| async move {
                client.objects.list_with_delimiter(Some(path)).await
            };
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

    fn delete<'a>(&'a self, name: &'a str) -> StoreFuture<'a, ()> {
        Box::pin(async move {
            let path = &self.path("delete", name)?;
            let delete = |client: Arc<Client>| async move { client.objects.delete(path).await };
            match self.retry("delete", name, 0, delete).await {
                Err(StoreError::Missing { .. }) => Ok(()),
                result => result,
            }
        })
    }
}

async fn download(
    client: Arc<Client>,
    path: &Path,
    range: &Range<u64>,
) -> object_store::Result<Bytes> {
    let error = match client.objects.get_range(path, range.clone()).await {
        Err(error) if Failure::of(&error) == Failure::Other => error,
        result => return result,
    };
    // Stores differ in how they refuse a range that begins after the end.
    match client.objects.head(path).await {
        Ok(found) if found.size <= range.start => Ok(Bytes::new()),
        Ok(_) => Err(error),
        Err(second) => Err(first_of(error, second)),
    }
}
