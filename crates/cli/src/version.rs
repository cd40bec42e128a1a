//! `holdfast version`: the versions of this binary, of the servers, and of their data formats.

use anyhow::Result;
use futures_util::future::join_all;
use holdfast_admin as admin;
use serde_json::json;

use crate::args::{Cli, Output};
use crate::exit::Exit;
use crate::output::{self, Table};

/// Version of the package.
const SHORT: &str = env!("CARGO_PKG_VERSION");

/// Prints the versions. Unreachable servers are listed too.
///
/// # Errors
/// Standard output is closed.
pub async fn run(cli: &Cli) -> Result<Exit> {
    let mut table = Table::new(["component", "version", "data format"]);
    table.row(vec!["holdfast".into(), SHORT.into(), "-".into()]);
    let mut servers = Vec::new();
    let requests = cli.endpoints.iter().map(|address| admin::status(address, cli.timeout()));
    for (address, response) in cli.endpoints.iter().zip(join_all(requests).await) {
        let is_reachable = response.is_ok();
        let (version, format) = match response {
            Ok(status) => (status.version, status.format_version.to_string()),
            Err(_) => ("no answer".into(), "-".into()),
        };
        servers.push(json!({"endpoint": address, "version": version, "format": format}));
        let shown = if is_reachable { version } else { "unreachable".to_owned() };
        table.row(vec![format!("server {address}"), shown, format]);
    }
    match cli.output {
        Output::Json => output::line(&json!({"client": SHORT, "servers": servers}).to_string())?,
        _ => output::emit(table.render().as_bytes())?,
    }
    Ok(Exit::Done)
}
