//! Updates `docs/benchmarks.md` and its charts from `etcd.json` and `suite.json` in the directory
//! that is given as the argument. Runs in the root of the repository.
#![allow(clippy::disallowed_methods)]

use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context, Result};
use holdfast_benchpage::{Results, charts, page};

const PAGE: &str = "docs/benchmarks.md";

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

fn main() -> Result<()> {
    let directory = PathBuf::from(env::args_os().nth(1).context("usage: update DIRECTORY")?);
    let (comparison, suite) = (directory.join("etcd.json"), directory.join("suite.json"));
    let results = Results::parse(&read(&comparison)?, &read(&suite)?)?;
    let (page, charts) = (page(&read(Path::new(PAGE))?, &results)?, charts(&results)?);
    fs::write(PAGE, page)?;
    for (name, chart) in charts {
        fs::write(Path::new("docs/images").join(name), chart)?;
    }
    Ok(())
}
