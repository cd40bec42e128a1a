//! Runs the backup step of the upgrade guide as it is written.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::run::BACKUPS_VERSION;
use super::users;
use crate::cli::{Cli, Running};

const GUIDE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/how-to/upgrade.md");

/// Runs the guide's commands for cluster `version` in `directory`, with the binary and the
/// credentials of `cli`. Returns a description.
///
/// # Errors
/// If a command fails, or a dump lacks keys.
pub fn back_up_as_documented(cli: &Cli, version: u32, directory: &Path) -> Result<String> {
    let page = fs::read_to_string(GUIDE)?;
    let section = page.split("\n## ").find(|section| section.starts_with("Back up the cluster"));
    let blocks = section.context("the guide has no backup step")?.split("```");
    let blocks: Vec<&str> = blocks.filter_map(|block| block.strip_prefix("sh\n")).collect();
    let [backup, dumps, list_users]: [&str; 3] = blocks[..].try_into().context("three scripts")?;
    if version >= BACKUPS_VERSION {
        run(cli, backup, directory)?;
        return Ok("created and verified a backup, as the guide says".to_owned());
    }
    run(cli, dumps, directory)?;
    if version >= users::FIRST_VERSION {
        run(cli, list_users, directory)?;
    }
    let read = |name: &str| fs::read_to_string(directory.join("before-upgrade").join(name));
    let mut keyspaces: Vec<Value> = serde_json::from_str(&read("keyspaces.json")?)?;
    keyspaces.retain(|keyspace| keyspace["name"] != "sys");
    for keyspace in &keyspaces {
        let name = keyspace["name"].as_str().context("a keyspace has a name")?;
        let scanned = cli.run(&format!("-o json --keyspace {name} scan"))?.expect_code(0)?;
        let keys = scanned.text().lines().count();
        let dumped = read(&format!("{name}.jsonl"))?.lines().count();
        ensure!(dumped == keys, "the dump of {name} has {dumped} of {keys} keys");
    }
    Ok(format!("dumped {} keyspaces, as the guide says", keyspaces.len()))
}

fn run(cli: &Cli, script: &str, directory: &Path) -> Result<()> {
    fs::create_dir_all(directory)?;
    let holdfast = cli.command::<&str>([]);
    let mut shell = Command::new("bash");
    shell.args(["-ec", &format!("holdfast() {{ \"$0\" \"$@\"; }}\n{script}")]);
    shell.arg(holdfast.get_program()).current_dir(directory);
    shell.envs(holdfast.get_envs().filter_map(|(name, value)| Some((name, value?))));
    Running::start(shell, b"")?.finish()?.expect_code(0).context(script.to_owned()).map(drop)
}
