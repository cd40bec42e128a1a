//! The arguments that select a backup store (a directory or a bucket) and its encryption keys, and
//! the mapping from backup errors to exit codes.
//!
//! An *archive* is a store together with its keys. A *catalog* lists one cluster's backups in it.

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::{Args, ValueHint};
use holdfast_backup::catalog::Catalog;
use holdfast_backup::format::Key;
use holdfast_backup::store::StoreError;
use holdfast_backup::{Archive, Error};
use holdfast_stores::{Access, StoreArgs};

use crate::exit::{self, Exit, refused};

/// The number of bytes that are read from a key file. A key in any notation is shorter.
const KEY_FILE_BYTES_MAX: u64 = 4096;

/// A store, and the means to use it.
#[derive(Clone, Debug, Args)]
pub struct ArchiveArgs {
    /// Location of the backups: a directory, or an s3://, gs:// or az:// URL.
    #[arg(value_name = "STORE", value_hint = ValueHint::DirPath)]
    pub store: String,
    /// The keys and credentials.
    #[command(flatten)]
    pub options: ArchiveOptions,
}

/// The keys of backups, and the credentials of their store.
#[derive(Clone, Debug, Args)]
pub struct ArchiveOptions {
    /// File with the encryption key of the backups: 32 random bytes, raw, in hex or in base64.
    /// Repeat the option to also read backups that have earlier keys; the first key encrypts.
    #[arg(long, alias = "key-file", value_name = "FILE", env = "HOLDFAST_BACKUP_KEY")]
    #[arg(value_hint = ValueHint::FilePath, hide_env_values = true)]
    pub backup_key: Vec<PathBuf>,
    /// The credentials.
    #[command(flatten)]
    pub access: StoreArgs,
}

/// The choice among the clusters that share a store.
#[derive(Clone, Debug, Args)]
pub struct ClusterChoice {
    /// Use the backups of the cluster whose ID starts with this; required if the store has backups
    /// of several clusters, unless the command defaults to the connected one.
    #[arg(long, value_name = "ID")]
    pub cluster: Option<String>,
}

impl ArchiveArgs {
    /// Reads the keys and opens the store. It sends no request.
    pub fn open(&self, access: Access) -> Result<Archive> {
        self.options.open(&self.store, access)
    }

    /// Opens the store and lists the backups of the chosen cluster.
    pub async fn catalog(&self, choice: &ClusterChoice) -> Result<Catalog> {
        choice.catalog(&self.open(Access::Read)?).await
    }
}

impl ArchiveOptions {
    /// Reads the keys and opens the store at `location`. It sends no request.
    pub fn open(&self, location: &str, access: Access) -> Result<Archive> {
        let keys = self.backup_key.iter().map(|path| read_key(path)).collect::<Result<_>>()?;
        let store = holdfast_stores::open(location, &self.access, access);
        Ok(Archive::new(store.map_err(|error| refused(error.to_string()))?, keys))
    }
}

impl ClusterChoice {
    /// Lists the backups of the chosen cluster.
    pub async fn catalog(&self, archive: &Archive) -> Result<Catalog> {
        let cluster = archive.choose_cluster(self.cluster.as_deref()).await.map_err(failure)?;
        Catalog::load(archive, &cluster).await.map_err(failure)
    }
}

/// Converts an error, so that it has its exit code and its name in JSON.
pub fn failure(error: Error) -> anyhow::Error {
    let (name, exit) = match &error {
        Error::Cluster(error) => return error.clone().into(),
        Error::Invalid(_) => ("Invalid", Exit::Usage),
        Error::WrongKey { .. } => ("WrongKey", Exit::Usage),
        Error::TooNew { .. } => ("Unimplemented", Exit::Usage),
        Error::Busy { .. } => ("Busy", Exit::No),
        Error::Unknown(_) => ("Unknown", Exit::Unknown),
        Error::Store(StoreError::Full { .. }) => ("DiskFull", Exit::Failed),
        error if error.is_damage() => ("Corrupt", Exit::Failed),
        _ => ("Failed", Exit::Failed),
    };
    exit::failure(name, exit, error.to_string())
}

fn read_key(path: &Path) -> Result<Key> {
    let content =
        holdfast_terminal::files::read_exactly(path, KEY_FILE_BYTES_MAX).map_err(|error| {
            // A key that is given in place of its file must not reach a log.
            refused(match Key::parse(path.as_os_str().as_encoded_bytes()) {
                Ok(_) => format!("cannot read the key file: {error}; give its path, not the key"),
                Err(_) => format!("cannot read the key file {}: {error}", path.display()),
            })
        })?;
    Key::parse(&content).map_err(|error| refused(format!("{}: {error}", path.display())))
}
