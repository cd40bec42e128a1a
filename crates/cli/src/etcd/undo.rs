//! `holdfast etcd abort`, which discards an unfinished migration, and `holdfast etcd resume`, which
//! makes a suspended keyspace serve clients again.
//!
//! A *suspended* keyspace rejects all clients. A *cut-over*, the last step of a migration, blocks
//! etcd's writers by raising an etcd alarm, which remains if that command is killed.
//!
//! A *migration* fills a suspended keyspace, the *copy*, with etcd's data. To *disarm* an alarm is
//! to clear it. Each command first shows a `Plan` for the user to confirm, as text or as a JSON
//! `document`.

use anyhow::Result;
use holdfast_migrate::{self as migrate, ClusterKeyspace, Etcd, Existing};
use serde_json::json;

use super::{count, existing_words, failure, report, with_warnings};
use crate::args::Cli;
use crate::confirm::{Confirmation, Plan};

/// Runs `holdfast etcd abort`.
pub async fn abort(
    cli: &Cli,
    keyspace: &ClusterKeyspace,
    etcd: Option<&impl Etcd>,
    confirmation: Confirmation,
) -> Result<()> {
    let name = &cli.keyspace;
    let existing = migrate::existing(keyspace).await.map_err(failure)?;
    let mut text = match existing {
        Existing::Copy => format!("Delete the unfinished copy in keyspace {name}."),
        _ => format!("Keyspace {name} has no unfinished copy, and stays as it is."),
    };
    text += match etcd {
        Some(_) => "\nDisarm the alarms that cut-overs to this keyspace have left in etcd.",
        None => "\nIf a cut-over was killed, pass etcd's URLs to disarm its alarm too.",
    };
    let mut document = json!({"keyspace": name, "existing": existing_words(existing).0});
    if !confirmation.ask(cli.output, &Plan { text, document: document.clone() })? {
        return Ok(());
    }
    let aborted = migrate::abort(keyspace, etcd).await.map_err(failure)?;
    document["discarded"] = aborted.has_discarded.into();
    document["disarmed"] = aborted.alarms.into();
    let mut text = if aborted.has_discarded {
        format!("discarded the copy; keyspace {name} is empty")
    } else {
        format!("keyspace {name} had no unfinished copy")
    };
    if etcd.is_some() {
        text += &format!("; disarmed {}", count(aborted.alarms as u64, "alarm"));
    }
    document["suspended"] = aborted.is_suspended.into();
    if aborted.is_suspended {
        text += "\nThe keyspace stays suspended. To use it without a migration, make sure that no \
                 client of etcd has its addresses, and run `holdfast etcd resume`.";
    }
    document["foreign_alarms"] = aborted.foreign_alarms.into();
    let warning = (aborted.foreign_alarms > 0).then(|| {
        format!(
            "etcd still rejects writes: it has {} from a cut-over to another keyspace or cluster; \
             check --keyspace and the endpoints",
            count(aborted.foreign_alarms as u64, "alarm")
        )
    });
    report(cli, &document, &with_warnings(text, warning.as_slice()))
}

/// Runs `holdfast etcd resume`.
pub async fn resume(
    cli: &Cli,
    keyspace: &ClusterKeyspace,
    confirmation: Confirmation,
) -> Result<()> {
    let name = &cli.keyspace;
    let text = format!(
        "Make keyspace {name} serve clients again. It lacks all writes that an etcd has accepted \
         while it was suspended, so no client must use both."
    );
    let mut document = json!({"keyspace": name});
    if !confirmation.ask(cli.output, &Plan { text, document: document.clone() })? {
        return Ok(());
    }
    let was_suspended = migrate::resume(keyspace).await.map_err(failure)?;
    document["resumed"] = was_suspended.into();
    let state = if was_suspended { "serves clients again" } else { "was not suspended" };
    report(cli, &document, &format!("keyspace {name} {state}"))
}
