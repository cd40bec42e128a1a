//! The command-line options for connecting to an object store that holds backups.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};

/// The default of `--store-retry-for`.
const RETRY_FOR: &str = "2m";

/// The source of the credentials for an object store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Credentials {
    /// The provider's usual environment variables, including those of a workload identity.
    #[default]
    Environment,
    /// The metadata service of this machine or container.
    Instance,
}

/// The options that tell how to reach an object store.
#[derive(Clone, Debug, Args)]
pub struct StoreArgs {
    /// Source of the credentials for an object store.
    #[arg(long, value_enum, value_name = "SOURCE", default_value_t)]
    pub credentials: Credentials,
    /// Read the credentials for an object store from a file: NAME=VALUE lines, an AWS credentials
    /// file, or a Google Cloud key in JSON. The file is read again if the store refuses a request.
    #[arg(long, value_name = "FILE", conflicts_with = "credentials")]
    pub credentials_file: Option<PathBuf>,
    /// URL of an object store other than the provider's own, such as an S3-compatible server.
    #[arg(long, value_name = "URL")]
    pub store_endpoint: Option<String>,
    /// Trust only the CA certificates in this PEM file for the object store, not the system's.
    #[arg(long, value_name = "FILE")]
    pub store_ca: Option<PathBuf>,
    /// Time for which a request to an object store is retried after a temporary failure.
    #[arg(long, value_name = "DURATION", default_value = RETRY_FOR, value_parser = duration)]
    pub store_retry_for: Duration,
}

fn duration(text: &str) -> Result<Duration, String> {
    holdfast_model::parse_duration(text).map_err(|error| error.to_string())
}

impl Default for StoreArgs {
    fn default() -> Self {
        Self {
            credentials: Credentials::default(),
            credentials_file: None,
            store_endpoint: None,
            store_ca: None,
            store_retry_for: duration(RETRY_FOR).expect("the default is a duration"),
        }
    }
}

impl StoreArgs {
    /// Returns an option that was given although it makes sense only for an object store.
    pub(crate) fn cloud_option(&self) -> Option<&'static str> {
        let options = [
            ("--credentials", self.credentials == Credentials::Instance),
            ("--credentials-file", self.credentials_file.is_some()),
            ("--store-endpoint", self.store_endpoint.is_some()),
            ("--store-ca", self.store_ca.is_some()),
        ];
        options.into_iter().find_map(|(name, is_given)| is_given.then_some(name))
    }
}
