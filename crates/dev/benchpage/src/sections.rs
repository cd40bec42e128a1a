//! The generated sections of the benchmarks page, as Markdown.

use anyhow::Result;

use crate::format::{bold_if, figure, number, ratio, table, target, time};
use crate::results::{
    APPLICATIONS, Comparison, DISTANT, EQUAL_RATES, LOADS, RANGES, RATES, Results, WORKLOADS,
    put_on,
};

const MIB: f64 = 1024.0 * 1024.0;

/// Returns the name and the text of each section.
pub(crate) fn all(results: &Results) -> Result<[(&'static str, String); 13]> {
    Ok([
        ("machine", machine(&results.comparison)),
        ("headline", headline(results)?),
        ("etcd", workloads(results)?),
        ("rates", rates(results)?),
        ("distance", distance(results)?),
        ("applications", applications(results)?),
        ("capacity", capacity(results)?),
        ("overheads", overheads(results)?),
        ("large", large(results)?),
        ("resources", resources(results)?),
        ("failover", failover(results)?),
        ("ranges", ranges(results)?),
        ("idle", idle(results)?),
    ])
}

fn machine(run: &Comparison) -> String {
    format!(
        "* Holdfast {} ({}) and {}.\n\
         * One machine with {} cores ({}), shared by all nodes and clients.",
        run.holdfast_version, run.built, run.etcd_version, run.cores, run.processor,
    )
}

/// Compares puts under full load, at which the rates differ, and at equal rates.
pub(crate) fn headline(results: &Results) -> Result<String> {
    let full = results.cell("put", 64)?;
    let mut equal = Vec::new();
    for workload in EQUAL_RATES {
        equal.push(results.cell(workload, 512)?.cpu_ratio[1]);
    }
    equal.sort_by(f64::total_cmp);
    Ok(format!(
        "With 64 clients, Holdfast serves {} times etcd's puts per second, for {} of its CPU time \
         per put.\nAt equal rates, a put takes {} to {} of etcd's CPU time.",
        number(full.holdfast.per_second / full.etcd.per_second),
        number(full.cpu_ratio[1]),
        number(equal[0]),
        number(equal[equal.len() - 1]),
    ))
}

fn rates(results: &Results) -> Result<String> {
    let mut rows = Vec::new();
    for name in RATES {
        let gain = results.measured(&format!("{name} / etcd"))?.value;
        let mut row = row_of(results, name, name, &["", ": etcd"])?;
        row.push(bold_if(gain < 1.0, number(gain)));
        rows.push(row);
    }
    Ok(table(&["Per second", "Holdfast", "etcd", "Ratio"], &rows))
}

fn distance(results: &Results) -> Result<String> {
    let mut rows = Vec::new();
    for label in DISTANT {
        let name = format!("{label}, median in round trips");
        let (ours, etcd) = (results.measured(&name)?, results.measured(&format!("{name}: etcd"))?);
        let is_loss = ours.value > etcd.value || ours.verdict.as_deref() == Some("missed");
        let ours = bold_if(is_loss, number(ours.value));
        rows.push(vec![label.to_owned(), ours, number(etcd.value)]);
    }
    Ok(table(&["Median latency in round trips", "Holdfast", "etcd"], &rows))
}

fn workloads(results: &Results) -> Result<String> {
    let mut rows = Vec::new();
    for (label, workload, clients) in WORKLOADS {
        let cell = results.cell(workload, clients)?;
        let (ours, etcd) = (&cell.holdfast, &cell.etcd);
        rows.push(vec![
            label.to_owned(),
            format!("{} / {}", time(ours.cpu_us), time(etcd.cpu_us)),
            ratio(cell.cpu_ratio),
            format!("{} / {}", number(ours.per_second), number(etcd.per_second)),
            format!("{} / {}", number(ours.p99_ms), number(etcd.p99_ms)),
        ]);
    }
    let heads = ["Workload", "CPU time", "Ratio", "Operations per second", "p99 latency (ms)"];
    Ok(table(&heads, &rows))
}

fn applications(results: &Results) -> Result<String> {
    let mut rows = Vec::new();
    for name in APPLICATIONS {
        let to_etcd = results.measured(&format!("{name} / etcd"))?;
        rows.push(vec![
            name.to_owned(),
            figure(results.measured(name)?),
            figure(results.measured(&format!("{name}: etcd"))?),
            ratio([to_etcd.low, to_etcd.value, to_etcd.high]),
        ]);
    }
    Ok(table(&["CPU time", "Holdfast", "etcd", "Ratio"], &rows))
}

/// Returns a row with the figures whose names consist of `stem` and each of the `endings`.
fn row_of(results: &Results, label: &str, stem: &str, endings: &[&str]) -> Result<Vec<String>> {
    let mut row = vec![label.to_owned()];
    for ending in endings {
        row.push(figure(results.measured(&format!("{stem}{ending}"))?));
    }
    Ok(row)
}

fn capacity(results: &Results) -> Result<String> {
    let endings = [", 3 nodes", ", 12 nodes", ", 12 nodes / 3 nodes", ", 12 nodes, busiest node"];
    let rows = LOADS.iter().map(|load| row_of(results, load, load, &endings));
    let heads = ["Capacity", "3 nodes", "12 nodes", "Ratio", "Share of the busiest of 12"];
    Ok(table(&heads, &rows.collect::<Result<Vec<_>>>()?))
}

fn overheads(results: &Results) -> Result<String> {
    let names = [
        "Put beside 10,000 key watches / no watches",
        "Put beside 10,000 prefix watches / no watches",
        "Peak memory with 100,000 key watches",
        "Peak memory with 5,000 prefix watches",
        "Latency of a lone renewal / a put",
        "Renewals on one stream / etcd",
        "Full scan, 256 ranges / 1 range",
        "Batched get of cold keys / cached",
        "Forwarded get / direct",
        "Idle node among 12 / among 3",
        "Put p99 during a backup / no backup",
    ];
    let mut rows = Vec::new();
    for name in names {
        let measured = results.measured(name)?;
        rows.push(vec![name.replace('/', "÷"), figure(measured), target(measured)]);
    }
    Ok(table(&["Measurement", "Result", "Target"], &rows))
}

fn large(results: &Results) -> Result<String> {
    let phases = [
        ("Batched load", "load"),
        ("Batched overwrite", "batch put"),
        ("Single overwrite", "put"),
        ("Batched get", "batch get"),
        ("Single get", "get"),
    ];
    let endings = [": a million keys", "", " / a million keys"];
    let mut rows = Vec::new();
    for (label, phase) in phases {
        rows.push(row_of(results, label, &format!("Large node, {phase}"), &endings)?);
    }
    let of = |name: &str| results.measured(&format!("Large node, {name}")).map(figure);
    let keys = format!("{} keys", of("keys")?);
    Ok(format!(
        "{}\n\nMemory peaks at {}. A restart takes {}, or {} after `SIGKILL`.",
        table(&["CPU time per key", "1,000,000 keys", &keys, "Ratio"], &rows),
        of("peak memory")?,
        of("restart after a graceful stop")?,
        of("restart after SIGKILL")?,
    ))
}

/// Returns a row with the costs of both systems.
fn costs(label: &str, ours: f64, etcd: f64, unit: &str) -> Vec<String> {
    let cell = |value| format!("{} {unit}", number(value));
    vec![label.to_owned(), bold_if(ours > etcd, cell(ours)), cell(etcd)]
}

fn resources(results: &Results) -> Result<String> {
    let puts = results.cell("put", 64)?;
    let (ours, etcd) = (&puts.holdfast, &puts.etcd);
    let watch = "Memory per key watch";
    let etcd_watch = results.measured(&format!("{watch}: etcd"))?.value;
    let rows = [
        costs("Memory during puts", ours.memory_bytes / MIB, etcd.memory_bytes / MIB, "MiB"),
        costs("Disk space after puts", ours.disk_bytes / MIB, etcd.disk_bytes / MIB, "MiB"),
        costs(watch, results.measured(watch)?.value, etcd_watch, "KiB"),
    ];
    Ok(table(&["Sum of all nodes", "Holdfast", "etcd"], &rows))
}

fn failover(results: &Results) -> Result<String> {
    let row = |label: &str, fault: &str| -> Result<Vec<String>> {
        Ok(costs(label, results.outage(fault, "Holdfast")?, results.outage(fault, "etcd")?, "s"))
    };
    let rows = [
        row("The leader is killed", "leader killed")?,
        row("All nodes are killed and restarted", "all killed and started again")?,
    ];
    Ok(table(&["Failure", "Holdfast", "etcd"], &rows))
}

fn ranges(results: &Results) -> Result<String> {
    let mut rows = Vec::new();
    for (ranges, clients) in RANGES {
        let endings = ["", ": rate", ": per entry", ": per sync"];
        let mut row = row_of(results, &ranges.to_string(), &put_on(ranges, clients), &endings)?;
        row.insert(1, clients.to_string());
        rows.push(row);
    }
    let heads = ["Ranges", "Clients", "CPU time", "Puts per second", "Per entry", "Per sync"];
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
