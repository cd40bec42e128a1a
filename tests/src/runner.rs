//! The command line that the runners share: their options and their exit codes.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};

/// Runs `command` with the arguments of this process. The exit code is 0 if it returns `true`, 1 if
/// it returns `false`, and 2 if it fails.
pub fn main(command: impl AsyncFnOnce(&[String]) -> Result<bool>) -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(2).enable_all().build().expect("a runtime can be built");
    match runtime.block_on(command(&arguments)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error:?}");
            ExitCode::from(2)
        }
    }
}

/// Command line options of the form `--name value`.
pub struct Flags(BTreeMap<String, String>);

impl Flags {
    /// Parses `arguments`, which may contain `--json` and the `known` options and no others.
    pub fn parse(arguments: &[String], known: &[&str]) -> Result<Self> {
        let known = [known, &["json"]].concat();
        let mut options = BTreeMap::new();
        for pair in arguments.chunks(2) {
            let [name, value] = pair else { bail!("{} needs a value", pair[0]) };
            let name = name.strip_prefix("--").filter(|name| known.contains(name));
            let name = name.with_context(|| {
                format!("{} is not an option; the options are {known:?}", pair[0])
            })?;
            options.insert(name.to_owned(), value.clone());
        }
        Ok(Self(options))
    }

    /// Returns the value of the option `name` as a path.
    pub fn path(&self, name: &str) -> Option<&Path> {
        self.0.get(name).map(Path::new)
    }

    /// Returns the value of the option `name`, or `default`; fails if it is not a number.
    pub fn number(&self, name: &str, default: u64) -> Result<u64> {
        match self.0.get(name) {
            Some(text) => text.parse().with_context(|| format!("--{name} {text}: not a number")),
            None => Ok(default),
        }
    }

    /// Returns the elements of `all` that `--only` names, or all of them without that option.
    pub fn only<T: Copy + Display>(&self, all: &[T]) -> Result<Vec<T>> {
        let named = self.named("only", all)?;
        Ok(if named.is_empty() { all.to_vec() } else { named })
    }

    /// Returns the elements of `all` that `option` names; none without it.
    pub fn named<T: Copy + Display>(&self, option: &str, all: &[T]) -> Result<Vec<T>> {
        let Some(text) = self.0.get(option) else { return Ok(Vec::new()) };
        let one = |name: &str| {
            let mut found = all.iter().copied().filter(|one| one.to_string() == name);
            found.next().with_context(|| format!("--{option} {name}: unknown name"))
        };
        text.split(',').map(one).collect()
    }
}
