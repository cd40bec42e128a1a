//! `holdfast tenant remove`.
//!
//! The tenant is deleted first, after which its keyspace looks like any other. A note on this
//! machine therefore records the ID of the keyspace until it is dropped. Without that note, the
//! command never drops a keyspace that has no tenant.

use std::fs;
use std::path::PathBuf;

use anyhow::Result;
use holdfast_backup::restore::is_temporary_name;
use holdfast_client::Error;
use holdfast_model::{ClusterId, ETCD_KEYSPACE};
use holdfast_terminal::files::state_directory;
use holdfast_wire::v1::DropKeyspaceRequest;
use holdfast_wire::v1::change_users_request::Change;
use serde_json::json;

use super::{Survey, incomplete};
use crate::args::{Cli, Output};
use crate::cluster::{CREATE_LIMIT, say};
use crate::exit::{Exit, refused};
use crate::output::{self, word};
use crate::{auth, session};

/// The note of an unfinished removal. It is optional: if it cannot be written, a repeated command
/// names the command that drops the keyspace.
struct Note(Option<PathBuf>);

pub async fn run(cli: &Cli, survey: &Survey, name: &str, keeps_data: bool) -> Result<Exit> {
    if name == ETCD_KEYSPACE && !keeps_data {
        survey.required(name)?;
        return Err(refused(format!(
            "keyspace {name:?} is built in and cannot be dropped; add --keep-data to remove only \
             the tenant"
        )));
    }
    let note = Note::of(survey, name);
    let current = survey.keyspace(name).map(|keyspace| keyspace.id);
    let noted = note.read().filter(|id| current.is_none_or(|current| current == *id));
    let doomed = current.or(noted).filter(|_| !keeps_data);
    if survey.tenant(name).is_some() {
        note.set(doomed);
        auth::change(cli, Change::DeleteTenant(name.to_owned())).await?;
    } else if noted.is_none() {
        let remedy = match current {
            Some(_) => {
                format!("`holdfast keyspace drop {} --yes` deletes the keyspace", word(name))
            }
            None => "see `holdfast tenant list`".into(),
        };
        return Err(refused(format!("tenant {name:?} does not exist; {remedy}")));
    }
    if let Some(id) = doomed {
        let state = "the tenant was removed, but its keyspace may still exist";
        drop_keyspace(cli, name, id).await.map_err(|error| incomplete(state, &error))?;
    }
    note.set(None);
    let data = match (doomed, current) {
        (Some(_), _) => ", and its keyspace dropped",
        (None, Some(_)) => "; its keyspace was kept",
        (None, None) => "",
    };
    let copies = copies(survey, name);
    for copy in copies.iter().filter(|_| !keeps_data && cli.output != Output::Json) {
        output::note(&format!(
            "warning: a restore or replacement has left data of {name} in another keyspace; delete \
             it with `holdfast keyspace drop {} --yes`",
            word(copy)
        ));
    }
    let document =
        json!({"tenant": name, "removed": true, "dropped": doomed.is_some(), "copies": copies});
    say(cli, &format!("tenant {name} removed{data}"), &document)
}

/// Returns the suspended keyspaces that have had `name`, or were restored to take it. They are not
/// dropped, because they may be those of an earlier owner of the name.
fn copies<'a>(survey: &'a Survey, name: &str) -> Vec<&'a str> {
    let is_related = |other: &str| other == name || is_temporary_name(other, name);
    let others = survey.map.keyspaces.iter().filter(|one| one.suspended && one.name != name);
    let copies = others.filter(|one| is_related(&one.name) || is_related(&one.original_name));
    copies.map(|one| one.name.as_str()).collect()
}

async fn drop_keyspace(cli: &Cli, name: &str, id: u64) -> Result<()> {
    let client = session::client(cli)?.with_deadline(cli.patience.unwrap_or(CREATE_LIMIT))?;
    let request = DropKeyspaceRequest { name: name.to_owned(), id, force: false };
    match client.backups().drop_keyspace(request).await {
        Ok(()) | Err(Error::UnknownKeyspace(_)) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

impl Note {
    fn of(survey: &Survey, name: &str) -> Self {
        let cluster = ClusterId::from_bytes(&survey.map.cluster_id).unwrap_or_default();
        let directory = state_directory().filter(|_| !name.contains('/'));
        Self(directory.map(|directory| directory.join(format!("removing-{cluster}-{name}"))))
    }

    fn read(&self) -> Option<u64> {
        fs::read_to_string(self.0.as_ref()?).ok()?.parse().ok()
    }

    fn set(&self, keyspace_id: Option<u64>) {
        let Some(path) = &self.0 else { return };
        let _ = match keyspace_id.zip(path.parent()) {
            Some((id, directory)) => {
                fs::create_dir_all(directory).and_then(|()| fs::write(path, id.to_string()))
            }
            None => fs::remove_file(path),
        };
    }
}
