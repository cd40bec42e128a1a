//! `holdfast tenant add`: creates an etcd keyspace, and a CA whose clients can access only that.
//!
//! The keyspace comes first, because the cluster may refuse its limits. Then the credentials are
//! saved, and then the tenant gets access. A repeated command recognizes the results of each step.
//!
//! A [`ClusterState`] lists the existing tenants and keyspaces. A [`Directory`] holds the CA and
//! the client certificate that the command creates, unless the tenant brings its own CA.
//!
//! A *tenant* is such a keyspace with its CA. `access` handles the options for certificates and
//! server names, and `storage` those of the keyspace. `validate` is a dry run of `store`, which
//! saves the tenant in the cluster.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use holdfast_admin::cert::tenant::Directory;
use holdfast_runtime::tls::date;
use holdfast_wire::v1::{KeyspaceKind, Tenant};

use super::flags::Flags;
use super::{ClusterState, access, incomplete, report, storage, store, validate, warnings};
use crate::args::{AddTenant, Cli};
use crate::cluster::{CREATE_LIMIT, say};
use crate::exit::{Exit, refused};
use crate::output::{self, word};

/// Interval for polling the result of a concurrent command.
const PAUSE: Duration = Duration::from_millis(100);

pub async fn run(cli: &Cli, mut cluster: ClusterState, arguments: &AddTenant) -> Result<Exit> {
    let name = &arguments.name;
    let mut directory = directory(arguments)?;
    let mut tenant = Tenant { name: name.clone(), ..Tenant::default() };
    let signer = directory.as_ref().map(|directory| &directory.signer);
    let client_ca = access::apply(&mut tenant, &arguments.access, signer)?;
    let began = Instant::now();
    // The request of an interrupted command can take effect after the state was read.
    while let Err(error) = complete(cli, &cluster, arguments, &tenant, directory.as_mut()).await {
        if !already_exists(&error) {
            return Err(error);
        }
        if began.elapsed() >= cli.given_timeout.unwrap_or(CREATE_LIMIT) {
            return Err(incomplete("the keyspace is still being created", &error));
        }
        tokio::time::sleep(PAUSE).await;
        cluster = ClusterState::take(cli, cluster.requests).await?;
    }
    let is_new = cluster.tenant(name).is_none();
    let cluster = cluster.after_change(cli).await?;
    let tenant = cluster.required(name)?;
    if is_new {
        let before = arguments.existing_keyspace.then(Tenant::default);
        warnings::print_for_change(&cluster, before.as_ref(), tenant).await;
    }
    // The connection settings for the tenant's clients.
    let flags = Flags::new(cli, &cluster.map, tenant, directory.as_ref(), client_ca)?;
    let mut document = report::document(&cluster, tenant);
    document["created"] = is_new.into();
    flags.add_to(&mut document);
    let state = if is_new { "added" } else { "already exists" };
    let mut settings = report::summary(&cluster, tenant);
    if directory.as_ref().is_some_and(|directory| directory.is_client_revoked(&tenant.revoked)) {
        settings += "\nThe client certificate is revoked; issue one with `holdfast cert client`.";
    } else if let Some(end_s) = directory.and_then(|directory| directory.client_end_s()) {
        settings += &format!("\nThe client certificate is valid until {}.", date(end_s));
    }
    say(cli, &format!("tenant {name} {state}: {settings}\n{}", flags.text()), &document)
}

/// Runs the steps whose results are missing from `cluster`.
async fn complete(
    cli: &Cli,
    cluster: &ClusterState,
    arguments: &AddTenant,
    tenant: &Tenant,
    directory: Option<&mut Directory>,
) -> Result<()> {
    let name = &arguments.name;
    let stored = cluster.tenant(name);
    if let Some(stored) = stored {
        check_repetition(cluster, stored, tenant, arguments)?;
    } else {
        validate(cli, tenant).await?;
        check_keyspace(cluster, arguments).await?;
    }
    if cluster.keyspace(name).is_none() {
        storage::create(cli, name, arguments.storage).await?;
    } else if stored.is_none() && arguments.existing_keyspace {
        storage::alter(cli, name, arguments.storage, false).await?;
    }
    let halfway = |error| {
        if already_exists(&error) {
            error
        } else {
            incomplete("the keyspace exists, but the tenant may not", &error)
        }
    };
    if let Some(directory) = directory {
        if stored.is_none() && directory.had_ca() {
            let [ca, ..] = directory.client_files();
            let ca = ca.display();
            output::note(&format!("using the existing CA {ca}; all its certificates get access"));
        }
        directory.save().map_err(halfway)?;
    }
    if stored.is_none() {
        store(cli, tenant.clone()).await.map_err(halfway)?;
    }
    Ok(())
}

/// Whether another command has created the keyspace or the tenant, or is creating it.
fn already_exists(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(holdfast_client::Error::AlreadyExists(_)))
}

/// Prepares the credentials of a tenant that brings no CA.
fn directory(arguments: &AddTenant) -> Result<Option<Directory>> {
    let AddTenant { name, dir, access, .. } = arguments;
    if access.client_ca.is_some() {
        return Ok(None);
    }
    if access.ca_key.is_some() {
        return Err(refused("--ca-key requires the certificate of that CA as --client-ca"));
    }
    if dir.is_none() && (name.starts_with('.') || name.contains('/')) {
        return Err(refused(format!("{name:?} cannot name a directory; choose another name")));
    }
    let path = dir.clone().unwrap_or_else(|| Path::new("tenants").join(name));
    Directory::prepare(&path, access.days).map(Some)
}

/// Accepts an existing tenant only if the command asks for nothing else.
fn check_repetition(
    cluster: &ClusterState,
    stored: &Tenant,
    wanted: &Tenant,
    arguments: &AddTenant,
) -> Result<()> {
    let AddTenant { name, access, storage: given, .. } = arguments;
    let Some(keyspace) = cluster.keyspace(name) else {
        return Err(refused(format!(
            "tenant {name:?} already exists, but its keyspace is missing; restore it with \
             `holdfast restore --keyspace`, or start empty after `holdfast tenant remove`"
        )));
    };
    let has_other_certificate = stored.certificate != wanted.certificate;
    let differences = [
        (stored.client_ca != wanted.client_ca, "another CA"),
        (stored.server_names != wanted.server_names, "other server names"),
        (access.server_cert.is_some() && has_other_certificate, "another server certificate"),
        (stored.lacks_private_key, "a server certificate that lacks its key"),
        (access.revoked.is_some() && stored.revoked != wanted.revoked, "other revocation lists"),
        (access.connections.is_some_and(|max| max != stored.connections_max), "other limits"),
        (!storage::has_settings(keyspace, *given), "other limits"),
    ];
    match differences.iter().find(|(differs, _)| *differs) {
        None => Ok(()),
        Some((_, difference)) => Err(refused(format!(
            "tenant {name:?} already exists, with {difference}; change it with `holdfast tenant \
             alter {}`, or choose another name",
            word(name)
        ))),
    }
}

/// Makes sure that a new tenant gets existing data only on request.
async fn check_keyspace(cluster: &ClusterState, arguments: &AddTenant) -> Result<()> {
    let AddTenant { name, existing_keyspace, storage: given, .. } = arguments;
    let problem = match cluster.keyspace(name) {
        None if *existing_keyspace => "does not exist; omit --existing-keyspace to create it",
        None => return Ok(()),
        Some(one) if one.kind() != KeyspaceKind::Etcd => {
            "exists, and is not an etcd keyspace; choose another name"
        }
        Some(_) if *existing_keyspace => return Ok(()),
        Some(one) if storage::is_as_created(&cluster.requests, one, *given).await? => return Ok(()),
        Some(_) => {
            "already exists; add --existing-keyspace to give the tenant all its data, or choose \
             another name"
        }
    };
    Err(refused(format!("keyspace {name:?} {problem}")))
}
