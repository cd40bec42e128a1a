//! The figures and charts of `docs/benchmarks.md`, generated from the results of one run.
//!
//! The prose of the page is written by hand and contains no figures. Each generated section stands
//! between the lines `<!-- begin NAME -->` and `<!-- end NAME -->`. `make bench-report` measures,
//! and then runs the example `update`.
//!
//! Owns: the choice of rows, their labels, the charts.
//! Must never know: how anything is measured.
//! Invariants:
//! * A run with a failed or missing measurement changes nothing.

mod chart;
mod results;
mod sections;

use anyhow::{Context, Result};

pub use results::Results;

/// Returns `page` with all generated sections replaced.
///
/// # Errors
/// A measurement is missing, or the page lacks the marks of a section.
pub fn page(page: &str, results: &Results) -> Result<String> {
    let sections = sections::all(results)?;
    sections.iter().try_fold(page.to_owned(), |page, (name, text)| replace(&page, name, text))
}

/// Returns the file name and the SVG text of each chart.
///
/// # Errors
/// A measurement is missing.
pub fn charts(results: &Results) -> Result<[(&'static str, String); 2]> {
    Ok([("etcd.svg", chart::etcd(results)?), ("ranges.svg", chart::ranges(results)?)])
}

fn replace(page: &str, name: &str, text: &str) -> Result<String> {
    let (begin, end) = (format!("<!-- begin {name} -->\n"), format!("<!-- end {name} -->"));
    let (before, rest) = page.split_once(&begin).with_context(|| format!("no {begin:?}"))?;
    let (_, after) = rest.split_once(&end).with_context(|| format!("no {end:?}"))?;
    Ok(format!("{before}{begin}{text}\n{end}{after}"))
}

#[cfg(test)]
mod tests;
