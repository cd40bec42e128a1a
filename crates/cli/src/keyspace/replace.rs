//! `holdfast keyspace replace`: gives one keyspace the name, and so the clients, of another.
//!
//! The replaced keyspace keeps its data, and is suspended: it rejects all clients.
//!
//! The *successor* is the keyspace that takes the name. A `Plan` is the description that the user
//! confirms, as text and as JSON. `cells` returns a keyspace's row of a table whose headings are
//! `CELLS`, and `say` prints the result.

use anyhow::Result;
use holdfast_backup::restore::is_partial;
use holdfast_model::{ClusterMap, DEFAULT_KEYSPACE, ETCD_KEYSPACE, KeyspaceDescriptor};
use holdfast_wire::v1::ReplaceKeyspaceRequest;
use serde_json::json;

use super::{CELLS, cells, kind_text};
use crate::args::Cli;
use crate::backup::store;
use crate::cluster::{CREATE_LIMIT, keyspace_of, say};
use crate::confirm::{Confirmation, Plan};
use crate::exit::{Exit, failure, refused};
use crate::output::{Table, word};
use crate::session;

/// Gives the keyspace `with` the name `name`.
///
/// # Errors
/// The plan is not confirmed, or the cluster refuses it.
pub async fn run(cli: &Cli, name: &str, with: &str, confirmation: Confirmation) -> Result<Exit> {
    let client = session::client(cli)?;
    let map = ClusterMap::try_from(client.backups().current_map().await?)?;
    if name.is_empty() || with.is_empty() {
        return Err(refused(
            "the keyspace name is empty, perhaps because a shell variable is unset",
        ));
    }
    let successor = keyspace_of(&map, with)?;
    let replaced = map.keyspace(name).ok();
    check(name, replaced, successor)?;
    if is_partial(&client.backups(), with).await.map_err(store::failure)? {
        return Err(refused(format!(
            "keyspace {with:?} belongs to an unfinished restore, and may lack keys; run the same \
             `holdfast restore` command again to complete it, or drop the keyspace"
        )));
    }
    if !confirmation.ask(cli.output, &plan(&map, name, replaced, successor))? {
        return Ok(Exit::Done);
    }
    let id = successor.id.0;
    let request = ReplaceKeyspaceRequest {
        name: name.into(),
        with: with.into(),
        with_id: id,
        ..<_>::default()
    };
    let backups = client.with_deadline(cli.given_timeout.unwrap_or(CREATE_LIMIT))?.backups();
    let response = match backups.replace_keyspace(request).await {
        Err(error) if error.is_unknown() => {
            let text = format!(
                "{error}; the replacement is complete once `holdfast keyspace list` shows ID {id} \
                 for {name}, and repeating the command after that would swap the keyspaces back"
            );
            return Err(failure("Unknown", Exit::Unknown, text));
        }
        response => response?,
    };
    let kept = Some(response.replaced).filter(|kept| !kept.is_empty());
    let sentence = match &kept {
        None => format!("keyspace {with} renamed to {name}"),
        Some(kept) => format!(
            "keyspace {name} replaced; its previous data is in the suspended keyspace {kept} until \
             you run `holdfast keyspace drop {} --yes`",
            word(kept)
        ),
    };
    say(cli, &sentence, &json!({"keyspace": name, "id": id, "replaced": kept}))
}

/// Rejects a request that the cluster would reject, before the user is asked to confirm it.
fn check(
    name: &str,
    replaced: Option<&KeyspaceDescriptor>,
    successor: &KeyspaceDescriptor,
) -> Result<()> {
    match replaced {
        Some(replaced) if replaced.id == successor.id => {
            Err(refused(format!("keyspace {name:?} cannot be replaced with itself")))
        }
        _ if [DEFAULT_KEYSPACE, ETCD_KEYSPACE].contains(&successor.name.as_str()) => {
            Err(refused(format!(
                "keyspace {:?} is built in and cannot take the place of another keyspace",
                successor.name
            )))
        }
        Some(replaced) if replaced.kind != successor.kind => Err(refused(format!(
            "keyspace {name:?} is of kind {}, but {:?} is of kind {}; the kinds must be equal",
            kind_text(replaced.kind),
            successor.name,
            kind_text(successor.kind)
        ))),
        _ => Ok(()),
    }
}

fn plan(
    map: &ClusterMap,
    name: &str,
    replaced: Option<&KeyspaceDescriptor>,
    successor: &KeyspaceDescriptor,
) -> Plan {
    let with = &successor.name;
    let heads: Vec<_> = CELLS.into_iter().chain(["becomes"]).collect();
    let mut table = Table::of(&heads);
    table.row(cells(map, successor).into_iter().chain([name.to_owned()]).collect());
    let effects = match replaced {
        Some(replaced) => {
            table.row(
                cells(map, replaced).into_iter().chain([format!("{with} (suspended)")]).collect(),
            );
            format!(
                "Clients of {name} will see the keys, leases, locks and settings of {with}.\n\
                 Writes pause briefly, and watches have to start over."
            )
        }
        None => format!("No keyspace is called {name}, so {with} is only renamed."),
    };
    let history = format!("The history of {with} is discarded, and its next backup is a full one.");
    Plan {
        text: format!("{}{effects}\n{history}", table.render()),
        document: json!({
            "keyspace": name, "id": successor.id.0, "replaced": replaced.map(|_| with),
        }),
    }
}
