//! The generated sections of the page, as Markdown.

use anyhow::Result;

use crate::results::{Comparison, RANGES, Results, WORKLOADS};

const MIB: f64 = 1024.0 * 1024.0;

/// Returns the name and the text of each section.
pub(crate) fn all(results: &Results) -> Result<[(&'static str, String); 6]> {
    Ok([
        ("machine", machine(&results.comparison)),
        ("etcd", workloads(results)?),
        ("resources", resources(results)?),
        ("failover", failover(results)?),
        ("ranges", ranges(results)?),
        ("idle", idle(results)?),
    ])
}

/// Formats a measurement with up to three significant digits, at most two decimals, and thousands
/// separators.
pub(crate) fn number(value: f64) -> String {
    if value < 9.995 {
        return format!("{value:.2}");
    } else if value < 99.95 {
        return format!("{value:.1}");
    }
    let unit = 10f64.powf(value.log10().floor() - 2.0).max(1.0);
    let mut digits = format!("{:.0}", (value / unit).round() * unit);
    for at in (1..digits.len().saturating_sub(2)).rev().step_by(3) {
        digits.insert(at, ',');
    }
    digits
}

/// Formats a time in microseconds, or in milliseconds if it is long.
pub(crate) fn time(micros: f64) -> String {
    match micros < 999.5 {
        true => format!("{} µs", number(micros)),
        false => format!("{} ms", number(micros / 1e3)),
    }
}

/// Returns a table whose first column holds labels and whose other columns hold figures.
fn table(heads: &[&str], rows: &[Vec<String>]) -> String {
    let rule = format!("|---|{}", "--:|".repeat(heads.len() - 1));
    let rows = rows.iter().map(|row| format!("\n| {} |", row.join(" | ")));
    format!("| {} |\n{rule}{}", heads.join(" | "), rows.collect::<String>())
}

fn machine(run: &Comparison) -> String {
    format!(
        "* Holdfast {}, built with `--profile dist`, and {}.\n\
         * Default settings, except that the storage quota of etcd is raised.\n\
         * One machine with {} cores ({}), shared by all nodes and the client.\n\
         * Each workload is the median of {} rounds of {} s, in which the systems alternate.",
        run.holdfast_version, run.etcd_version, run.cores, run.processor, run.rounds, run.seconds,
    )
}

fn workloads(results: &Results) -> Result<String> {
    let mut rows = Vec::new();
    for (label, workload, clients) in WORKLOADS {
        let cell = results.cell(workload, clients)?;
        let [low, median, high] = cell.cpu_ratio.map(number);
        let (ours, etcd) = (&cell.holdfast, &cell.etcd);
        rows.push(vec![
            label.to_owned(),
            format!("{} / {}", time(ours.cpu_us), time(etcd.cpu_us)),
            format!("{median} ({low}–{high})"),
            format!("{} / {}", number(ours.per_second), number(etcd.per_second)),
            format!("{} / {}", number(ours.p99_ms), number(etcd.p99_ms)),
        ]);
    }
    let heads = ["Workload", "CPU time", "Ratio", "Operations per second", "p99 latency (ms)"];
    Ok(table(&heads, &rows))
}

fn resources(results: &Results) -> Result<String> {
    let puts = results.cell("put", 64)?;
    let row = |label: &str, ours: f64, etcd: f64| {
        let size = |bytes: f64| format!("{} MiB", number(bytes / MIB));
        vec![label.to_owned(), size(ours), size(etcd)]
    };
    let rows = [
        row("Memory during puts", puts.holdfast.memory_bytes, puts.etcd.memory_bytes),
        row("Disk space after puts", puts.holdfast.disk_bytes, puts.etcd.disk_bytes),
    ];
    Ok(table(&["Sum of three nodes", "Holdfast", "etcd"], &rows))
}

fn failover(results: &Results) -> Result<String> {
    let row = |label: &str, fault: &str| -> Result<Vec<String>> {
        let outage = |system| results.outage(fault, system).map(|s| format!("{} s", number(s)));
        Ok(vec![label.to_owned(), outage("Holdfast")?, outage("etcd")?])
    };
    let rows = [
        row("The leader is killed", "leader killed")?,
        row("All nodes are killed and restarted", "all killed and started again")?,
    ];
    Ok(table(&["Failure", "Holdfast", "etcd"], &rows))
}

fn ranges(results: &Results) -> Result<String> {
    let mut rows = Vec::new();
    for ranges in RANGES {
        rows.push(vec![
            ranges.to_string(),
            time(results.figure("CPU per put", ranges)?),
            number(results.figure("puts", ranges)?),
            number(results.figure("records loaded", ranges)?),
        ]);
    }
    let heads = ["Ranges", "CPU time per put", "Puts per second", "Records loaded per second"];
    Ok(table(&heads, &rows))
}

fn idle(results: &Results) -> Result<String> {
    let figures = [
        ("CPU usage with 10 ranges", "idle node", 10, "% of a core"),
        ("CPU usage with 266 ranges", "idle node", 266, "% of a core"),
        ("Memory with 10 ranges", "memory of a new node", 10, "MB"),
        ("Memory per additional empty range", "memory of another empty range", 266, "KB"),
        ("Slowest first read of an idle range", "first read of a range", 266, "ms"),
        ("Slowest first write to an idle range", "first write to a range", 266, "ms"),
    ];
    let mut rows = Vec::new();
    for (label, what, ranges, unit) in figures {
        let value = number(results.figure(what, ranges)?);
        rows.push(vec![label.to_owned(), format!("{value} {unit}")]);
    }
    Ok(table(&["Idle node", "Result"], &rows))
}
