//! Collects the sources of the configuration: the file, the environment and the flags.

use std::ffi::OsString;
use std::path::Path;

use anyhow::Context;
use holdfast_console::Options as ConsoleOptions;
use holdfast_etcd::Options as EtcdOptions;
use holdfast_model::setting::decode;
use holdfast_node::config::{Config, Sources};
use holdfast_terminal::files;

use crate::{Arguments, machine};

/// Returns the configuration, and warnings about settings that are probably mistakes.
///
/// # Errors
/// The file cannot be read, or a key or a value is invalid.
pub(crate) fn load(arguments: &Arguments) -> anyhow::Result<(Config, Vec<String>)> {
    let mut flags = Vec::new();
    if let Some(dir) = &arguments.data_dir {
        files::check_named(Path::new(dir)).map_err(anyhow::Error::msg).context("--data-dir")?;
        flags.push(("--data-dir", format!("node.data_dir={dir}")));
    }
    if arguments.insecure {
        flags.push(("--insecure", "listen.insecure=true".to_owned()));
    }
    // The configuration sections that the node crate does not know, with their defaults.
    let mut others = EtcdOptions::defaults();
    others.extend(ConsoleOptions::defaults());
    let sources = Sources {
        file: arguments.config.as_deref().map(read).transpose()?,
        environment: variables(std::env::vars_os())?,
        flags,
        // The `section.key=value` arguments of `--set`.
        sets: arguments.sets.clone(),
        others,
        // The memory and file limits to which default sizes are scaled.
        machine: machine::machine(),
    };
    let warnings = sources.warnings();
    // A variable that was ignored may be the reason for the error.
    let map_timeout = |error: String| {
        let warnings = warnings.iter().map(|warning| format!("\nholdfastd: warning: {warning}"));
        anyhow::Error::msg(warnings.fold(error, |text, line| text + &line))
    };
    let config = checked(&sources).map_err(map_timeout)?;
    Ok((config, warnings))
}

/// Loads `sources`, and checks the sections of the etcd API and the web console.
fn checked(sources: &Sources) -> Result<Config, String> {
    let config = Config::load(sources).map_err(|error| error.to_string())?;
    EtcdOptions::of(&config.others)
        .map_err(|invalid| sources.refuse(&invalid.key, &invalid.problem).to_string())?;
    ConsoleOptions::of(&config.others)?;
    Ok(config)
}

/// Returns the name and the text of a file.
fn read(path: &Path) -> anyhow::Result<(String, String)> {
    let name = path.display().to_string();
    let bytes = files::read_settings(path, "holdfastd --config -")
        .with_context(|| format!("cannot read {name}"))?;
    let text = decode(&bytes).with_context(|| name.clone())?;
    Ok((name, text))
}

/// Returns the variables of `environment` that begin with `HOLDFAST_`. Only those that are
/// configuration (`HOLDFAST_SECTION__KEY`) have to be text.
///
/// # Errors
/// Fails if the value of a configuration key is not UTF-8.
fn variables(
    environment: impl Iterator<Item = (OsString, OsString)>,
) -> anyhow::Result<Vec<(String, String)>> {
    let named = environment.filter_map(|(name, value)| Some((name.into_string().ok()?, value)));
    let ours = named.filter(|(name, _)| name.starts_with("HOLDFAST_"));
    let text = |(name, value): (String, OsString)| match value.into_string() {
        Ok(value) => Some(Ok((name, value))),
        Err(_) if !name.contains("__") => None,
        Err(value) => Some(Err(anyhow::anyhow!("{name}: value {value:?} is not UTF-8"))),
    };
    ours.filter_map(text).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt;

    use super::*;

    #[test]
    fn only_configuration_has_to_be_text() {
        let pair = |name: &[u8], value: &[u8]| {
            (OsString::from_vec(name.into()), OsString::from_vec(value.into()))
        };
        let foreign = [pair(b"X", b"\xff"), pair(b"\xff", b"x"), pair(b"HOLDFAST_X", b"\xff")];
        let zone = pair(b"HOLDFAST_NODE__ZONE", b"a");
        let taken = variables(foreign.into_iter().chain([zone])).unwrap();
        assert_eq!(taken, [("HOLDFAST_NODE__ZONE".to_owned(), "a".to_owned())]);
        let refused = variables([pair(b"HOLDFAST_NODE__ZONE", b"\xff")].into_iter()).unwrap_err();
        assert!(refused.to_string().starts_with("HOLDFAST_NODE__ZONE: "), "{refused}");
    }
}
