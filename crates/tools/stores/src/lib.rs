//! Implementations of the backup `Store` interface: local directories, and buckets of S3, Google
//! Cloud Storage and Azure Blob Storage.
//!
//! Owns: the syntax of a store's location, credentials, proxies, and the retries of requests.
//! Must never know: what an object contains.
//! Invariants:
//! * Credentials are requested from a machine's metadata service only with `--credentials
//!   instance`.
//! * No message contains credentials.
//! * No name of an object leads outside the store.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod args;
mod cloud;
mod connection;
mod directory;
mod failure;
mod location;
mod no_proxy;
mod parents;
mod providers;
mod proxy;
mod secrets;
mod variables;

use std::sync::Arc;

use holdfast_backup::store::{Store, StoreError};

pub use args::{Credentials, StoreArgs};
pub use directory::PARTIAL_SUFFIX;
pub use variables::Variables;

use crate::location::Location;

/// The purpose for which a store is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// To use its backups. A directory must exist.
    Read,
    /// To add backups. A directory is created if necessary.
    Write,
}

/// The reason why a store cannot be opened, with the remedy. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

/// Opens a directory, or an `s3://`, `gs://` or `az://` URL. It sends no request.
///
/// # Errors
/// The location, the options or the credentials are invalid.
pub fn open(location: &str, args: &StoreArgs, access: Access) -> Result<Arc<dyn Store>, Error> {
    open_with(location, args, access, Variables::of_environment())
}

/// Like [`open`], with `variables` in place of the environment of the process.
///
/// # Errors
/// As for [`open`].
pub fn open_with(
    location: &str,
    args: &StoreArgs,
    access: Access,
    variables: Variables,
) -> Result<Arc<dyn Store>, Error> {
    match Location::parse(location)? {
        Location::Directory(path) => {
            if let Some(option) = args.cloud_option() {
                return Err(Error(format!(
                    "{option} applies only to object stores, but {location:?} is a directory; \
                     use a URL such as s3://BUCKET/PATH"
                )));
            }
            Ok(Arc::new(directory::Directory::open(&path, access)?))
        }
        Location::Bucket(bucket) => {
            let connection = connection::Connection::open(&bucket, args, variables)?;
            Ok(Arc::new(cloud::Cloud::new(connection, bucket, args.store_retry_for)))
        }
    }
}

/// Splits the name of an object or directory into path components, and rejects one that would leave
/// the store. Names come from manifests, which anyone with access to the store can change.
fn parts<'a>(action: &'static str, name: &'a str) -> Result<Vec<&'a str>, StoreError> {
    let parts: Vec<&str> = if name.is_empty() { Vec::new() } else { name.split('/').collect() };
    if parts.iter().any(|part| matches!(*part, "" | "." | "..")) {
        let reason = "the name is not a path inside the store".into();
        return Err(StoreError::Failed { action, object: format!("{name:?}"), reason });
    }
    Ok(parts)
}
