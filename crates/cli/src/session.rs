//! Shared parts of the data commands: the SDK client for the given flags, and the read level.

use anyhow::Result;
use holdfast_admin::network;
use holdfast_client::{Client, Error, ReadLevel};

use crate::args::{Cli, Read, ReadArgs};
use crate::auth;
use crate::exit::{self, Exit, refused};
use crate::output::word;

/// Returns a client with the endpoints, keyspace and deadline of the command line.
///
/// # Errors
/// An endpoint, deadline or token is invalid.
pub fn client(cli: &Cli) -> Result<Client, Error> {
    // With `--direct`, the first endpoint must serve each request itself, without forwarding.
    let first = if cli.direct { 1 } else { cli.endpoints.len() };
    Client::builder(cli.endpoints.iter().take(first).cloned())
        .keyspace(cli.keyspace.clone())
        .deadline(cli.timeout())
        .direct(cli.direct)
        .token(cli.token.clone().unwrap_or_default())
        .environment(network::environment())
        .build()
}

/// Adds advice to an error if the client of a tenant (an etcd keyspace with its own CA) has tried
/// to use another keyspace.
pub async fn explain_denial(cli: &Cli, error: anyhow::Error) -> anyhow::Error {
    const DENIED: &str = "PermissionDenied";
    if !network::is_encrypted() || exit::name(&error) != DENIED {
        return error;
    }
    let tenant = auth::whoami(cli).await.unwrap_or_default().tenant;
    if tenant.is_empty() || tenant == cli.keyspace {
        return error;
    }
    let text = format!(
        "a client of tenant {tenant} has no access to keyspace {:?}; pass --keyspace {}",
        cli.keyspace,
        word(&tenant)
    );
    exit::failure(DENIED, Exit::from(&error), text)
}

/// Converts a read level to that of the SDK.
///
/// # Errors
/// `--max-staleness` without `--read follower`: only follower reads can be stale.
pub fn level(read: &ReadArgs) -> Result<ReadLevel> {
    match read.read {
        Read::Follower => Ok(ReadLevel::Follower),
        _ if read.max_staleness.is_some() => {
            Err(refused("--max-staleness applies only to follower reads; add --read follower"))
        }
        Read::Linearizable => Ok(ReadLevel::Linearizable),
        Read::Lease => Ok(ReadLevel::Lease),
    }
}

/// Checks the read level for the command-line option `flag`, which makes a read atomic.
///
/// # Errors
/// The read is not linearizable.
pub fn require_linearizable(read: &ReadArgs, flag: &str) -> Result<()> {
    match level(read)? {
        ReadLevel::Linearizable => Ok(()),
        _ => Err(refused(format!("{flag} requires a linearizable read; omit --read"))),
    }
}
