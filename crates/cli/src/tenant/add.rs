//! `holdfast tenant add`.
//!
//! The credentials are saved before the cluster changes, and the keyspace has its limits before the
//! tenant gets access. A repeated command recognizes the results of both steps.

use std::path::Path;

use anyhow::Result;
use holdfast_admin::cert::tenant::Directory;
use holdfast_runtime::tls::date;
use holdfast_wire::v1::{KeyspaceKind, Tenant};

use super::flags::Flags;
use super::{Survey, access, incomplete, report, storage, store, validate};
use crate::args::{AddTenant, Cli};
use crate::cluster::say;
use crate::exit::{Exit, refused};
use crate::output::{self, word};

pub async fn run(cli: &Cli, survey: Survey, arguments: &AddTenant) -> Result<Exit> {
    let name = &arguments.name;
    let directory = directory(arguments)?;
    let mut tenant = Tenant { name: name.clone(), ..Tenant::default() };
    let signer = directory.as_ref().map(|directory| &directory.signer);
    let client_ca = access::apply(&mut tenant, &arguments.access, signer)?;
    let is_new = survey.tenant(name).is_none();
    if let Some(stored) = survey.tenant(name) {
        check_repetition(&survey, stored, &tenant, arguments)?;
    } else {
        validate(cli, &tenant).await?;
        check_keyspace(&survey, arguments).await?;
    }
    if let Some(directory) = &directory {
        directory.save()?;
        if is_new && directory.had_ca() {
            let [ca, ..] = directory.client_files();
            let ca = ca.display();
            output::note(&format!("using the existing CA {ca}; all its certificates get access"));
        }
    }
    if survey.keyspace(name).is_none() {
        storage::create(cli, name, arguments.storage).await?;
    } else if is_new && arguments.existing_keyspace {
        storage::alter(cli, name, arguments.storage, false).await?;
    }
    if is_new {
        let state = "the keyspace exists, but the tenant may not";
        store(cli, tenant).await.map_err(|error| incomplete(state, &error))?;
    }
    let survey = survey.after_change().await?;
    let tenant = survey.required(name)?;
    let flags = Flags::new(cli, &survey.map, tenant, directory.as_ref(), client_ca)?;
    let mut document = report::document(&survey, tenant);
    document["created"] = is_new.into();
    flags.add_to(&mut document);
    let state = if is_new { "added" } else { "already exists" };
    let mut settings = report::summary(&survey, tenant);
    if let Some(end_s) = directory.and_then(|directory| directory.client_end_s()) {
        settings += &format!("\nThe client certificate is valid until {}.", date(end_s));
    }
    say(cli, &format!("tenant {name} {state}: {settings}\n{}", flags.text()), &document)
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
    survey: &Survey,
    stored: &Tenant,
    wanted: &Tenant,
    arguments: &AddTenant,
) -> Result<()> {
    let AddTenant { name, access, storage: given, .. } = arguments;
    let keyspace = survey.keyspace(name);
    let has_other_certificate = stored.certificate != wanted.certificate;
    let differences = [
        (stored.client_ca != wanted.client_ca, "another CA"),
        (stored.server_names != wanted.server_names, "other server names"),
        (access.server_cert.is_some() && has_other_certificate, "another server certificate"),
        (stored.lacks_private_key, "a server certificate that lacks its key"),
        (access.revoked.is_some() && stored.revoked != wanted.revoked, "other revocation lists"),
        (access.connections.is_some_and(|max| max != stored.connections_max), "other limits"),
        (keyspace.is_some_and(|one| !storage::has_settings(one, *given)), "other limits"),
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
async fn check_keyspace(survey: &Survey, arguments: &AddTenant) -> Result<()> {
    let AddTenant { name, existing_keyspace, storage: given, .. } = arguments;
    let problem = match survey.keyspace(name) {
        None if *existing_keyspace => "does not exist; omit --existing-keyspace to create it",
        None => return Ok(()),
        Some(one) if one.kind() != KeyspaceKind::Etcd => {
            "exists, and is not an etcd keyspace; choose another name"
        }
        Some(_) if *existing_keyspace => return Ok(()),
        Some(one) if storage::is_as_created(&survey.requests, one, *given).await? => return Ok(()),
        Some(_) => {
            "already exists; add --existing-keyspace to give the tenant all its data, or choose \
             another name"
        }
    };
    Err(refused(format!("keyspace {name:?} {problem}")))
}
