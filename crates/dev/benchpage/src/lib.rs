//! The figures and charts of `docs/benchmarks.md` and `docs/how-to/plan-capacity.md`, and the
//! README's headline, generated from the results of one build.
//!
//! The prose of the pages contains no results. Each generated section stands between the lines
//! `<!-- begin NAME -->` and `<!-- end NAME -->`. `make bench-report` measures, and then runs the
//! example `update`.
//!
//! Owns: the choice of rows, their labels, the charts.
//! Must never know: how anything is measured.
//! Invariants:
//! * A run with a failed or missing measurement changes nothing.

mod chart;
mod format;
mod plan;
mod results;
mod sections;

use anyhow::{Context, Result};

pub use results::Results;

/// Returns the path and the new text of each page and chart. `read` returns the text of a page.
///
/// # Errors
/// A measurement is missing, or a page cannot be read or lacks the marks of a section.
pub fn files(
    results: &Results,
    read: impl Fn(&str) -> Result<String>,
) -> Result<[(&'static str, String); 5]> {
    let page = |path: &'static str, sections: &[(&str, String)]| {
        let mut sections = sections.iter();
        let page = sections.try_fold(read(path)?, |page, (name, text)| replace(&page, name, text));
        anyhow::Ok((path, page.context(path)?))
    };
    Ok([
        page("docs/benchmarks.md", &sections::all(results)?)?,
        page("docs/how-to/plan-capacity.md", &plan::all(results)?)?,
        page("README.md", &[("headline", sections::headline(results)?)])?,
        ("docs/images/etcd.svg", chart::etcd(results)?),
        ("docs/images/capacity.svg", chart::capacity(results)?),
    ])
}

fn replace(page: &str, name: &str, text: &str) -> Result<String> {
    let (begin, end) = (format!("<!-- begin {name} -->\n"), format!("<!-- end {name} -->"));
    let (before, rest) = page.split_once(&begin).with_context(|| format!("no {begin:?}"))?;
    let (_, after) = rest.split_once(&end).with_context(|| format!("no {end:?}"))?;
    Ok(format!("{before}{begin}{text}\n{end}{after}"))
}

#[cfg(test)]
mod tests;
