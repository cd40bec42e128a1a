//! Checks that the server binary `holdfastd` exists, and suggests how to build or install it.

use std::path::Path;

use anyhow::{Result, ensure};

/// Checks that the binary `server` exists.
///
/// # Errors
/// It is missing. The text has the command that puts it beside `holdfast`.
pub fn require(server: &Path) -> Result<()> {
    ensure!(
        server.exists(),
        "the server {} is missing; {}",
        server.display(),
        server.parent().and_then(remedy).unwrap_or_else(|| {
            "copy `holdfastd` of the same release into the directory of `holdfast`".to_owned()
        })
    );
    Ok(())
}

/// Returns the remedy if cargo has built or installed `holdfast` into `directory`.
fn remedy(directory: &Path) -> Option<String> {
    if directory.join(".cargo-lock").exists() {
        let profile = match directory.file_name()?.to_str()? {
            "debug" => String::new(),
            "release" => " --release".to_owned(),
            other => format!(" --profile {other}"),
        };
        return Some(format!("run `cargo build{profile} -p holdfast-cli -p holdfast-server`"));
    }
    let root = directory.parent()?;
    let source = source(&std::fs::read_to_string(root.join(".crates.toml")).ok()?)?;
    Some(format!("run `cargo install --locked --profile dist --root {root:?} {source}`"))
}

/// Returns the arguments of `cargo install` that select the server of the installed CLI. Cargo
/// lists each `installed` package as `"NAME VERSION (SOURCE)"`.
fn source(installed: &str) -> Option<String> {
    let (_, entry) = installed.split_once("\"holdfast-cli ")?;
    let (source, _) = entry.split_once('(')?.1.split_once(")\"")?;
    if let Some(path) = source.strip_prefix("path+file://") {
        let path = Path::new(&path.replace("%20", " ")).with_file_name("server");
        return Some(format!("--path {path:?}"));
    }
    let (url, commit) = source.strip_prefix("git+")?.split_once('#')?;
    Some(format!("--git {} --rev {commit} holdfast-server", url.split('?').next()?))
}
