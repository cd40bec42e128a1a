//! `holdfast backup forget`: deletes a backup schedule from the cluster, but keeps its backups.
//!
//! A *schedule* is the name under which the cluster tracks a series of backups. Its *runner* is the
//! process that is taking them, if any.

use anyhow::Result;
use holdfast_wire::v1::ForgetScheduleRequest;
use serde_json::json;

use crate::args::{Cli, Output};
use crate::confirm::{Confirmation, Plan};
use crate::exit::{self, Exit};
use crate::{output, session};

/// Deletes a schedule from the cluster.
pub async fn run(cli: &Cli, name: &str, confirmation: Confirmation) -> Result<Exit> {
    let backups = session::client(cli)?.backups();
    let schedules = backups.list_schedules().await?.schedules;
    let Some(schedule) = schedules.iter().find(|schedule| schedule.name == name) else {
        let names: Vec<&str> = schedules.iter().map(|schedule| schedule.name.as_str()).collect();
        let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        let text = format!("there is no schedule {name:?}; the cluster has {names}");
        return Err(exit::failure("FailedPrecondition", Exit::No, text));
    };
    if !schedule.runner.is_empty() {
        let text =
            format!("schedule {name} is run by {}; stop that process first", schedule.runner);
        return Err(exit::failure("Busy", Exit::No, text));
    }
    let text = format!(
        "The cluster will no longer expect backups of schedule {name}, or retain old versions for \
         it.\nIts backups stay in their store. A later backup under this name is a full one."
    );
    let document = json!({"forgotten": name});
    if confirmation.ask(cli.output, &Plan { text, document: document.clone() })? {
        backups.forget_schedule(ForgetScheduleRequest { name: name.to_owned() }).await?;
        let is_json = cli.output == Output::Json;
        output::line(&if is_json { document.to_string() } else { format!("forgot {name}") })?;
    }
    Ok(Exit::Done)
}
