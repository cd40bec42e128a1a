//! Updates the pages and charts from the results that `bench/report` has left in the directory that
//! is given as the argument. Runs in the root of the repository.
#![allow(clippy::disallowed_methods)]

use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context, Result};
use holdfast_benchpage::{Results, files};

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

fn main() -> Result<()> {
    let directory = PathBuf::from(env::args_os().nth(1).context("usage: update DIRECTORY")?);
    let results = Results::read(|part| read(&directory.join(format!("{part}.json"))))?;
    for (path, text) in files(&results, |page| read(Path::new(page)))? {
        fs::write(path, text)?;
    }
    Ok(())
}
