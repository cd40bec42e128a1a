//! The scorecard as a Markdown page.

use super::{PARTS, Record};
use crate::figure::{Figure, Limit, Verdict};

pub(super) fn render(records: &[Record]) -> String {
    let mut figures = String::new();
    let mut runs = String::new();
    for name in PARTS.iter().map(|part| part.name) {
        let Some(record) = records.iter().find(|record| record.part == name) else {
            figures += &format!("| {name} | – | – | – | **not run** |\n");
            continue;
        };
        let Record { arguments, build, machine, seconds, notes, rows, .. } = record;
        figures.extend(rows.iter().map(|figure| row(name, figure)));
        let notes = notes.join("; ");
        runs +=
            &format!("| {name} | `{arguments}` | {seconds} | {build} | {machine} | {notes} |\n");
    }
    format!(
        "# Reliability scorecard\n\n\
         `make score` generates this page from the results of the \
         [test campaigns](../../docs/testing.md).\n\n\
         | Part | Figure | Target | Measured | Verdict |\n|---|---|---|---|---|\n{figures}\n\
         ## Runs\n\n\
         | Part | Campaign | Seconds | Build | Machine | Notes |\n|---|---|--:|---|---|---|\n{runs}"
    )
}

fn row(part: &str, figure: &Figure) -> String {
    let target = match figure.limit {
        Some(Limit::AtMost(0.0)) => "0".to_owned(),
        Some(Limit::AtMost(limit)) => format!("≤ {}", figure.with_unit(limit)),
        Some(Limit::AtLeast(limit)) => format!("≥ {limit}"),
        None => "–".to_owned(),
    };
    // The note can be any error message.
    let measured = figure.value_text().replace(['\n', '|'], " ");
    let verdict = if figure.verdict() == Verdict::Met { "met" } else { "**missed**" };
    format!("| {part} | {} | {target} | {measured} | {verdict} |\n", figure.name)
}
