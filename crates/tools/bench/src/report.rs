//! Benchmark results, as a table for the terminal, as JSON and as an HTML page.
//!
//! A report has three kinds of results. A `Row` is the throughput and latency of one workload. A
//! `Figure` is a row of a second table: one measured value, possibly with its ratio to a baseline.
//! A `Finding` is a value that is printed as a line of text. A *range* is a shard of the measured
//! data.

use holdfast_terminal::exit::Exit;
use holdfast_terminal::output::Table;
use serde_json::{Value, json};

use crate::figure::{self, Figure};

/// One row of the table.
#[derive(Clone, Debug)]
pub struct Row {
    pub workload: String,
    /// Number of ranges; 0 = does not apply.
    pub ranges: u32,
    /// Successful operations per second.
    pub rate: f64,
    /// Median latency in milliseconds.
    pub p50_ms: f64,
    /// 99th percentile of the latency in milliseconds.
    pub p99_ms: f64,
    /// 99.9th percentile of the latency in milliseconds.
    pub p999_ms: f64,
    /// CPU time of all server processes per operation, in microseconds.
    pub cpu_us: Option<f64>,
    /// The same as a multiple of that of the *echo server*, a gRPC server that does no work.
    pub times_echo: Option<f64>,
    /// Target for `times_echo`, an upper limit.
    pub target: Option<f64>,
    /// Resident memory of the largest server process, in bytes.
    pub resident_bytes: Option<u64>,
    /// Number of failed operations.
    pub errors: u64,
}

impl Row {
    /// Whether the row meets its target; `None` if it has none. A failed operation misses it, as
    /// does a missing measurement.
    pub fn meets_target(&self) -> Option<bool> {
        let target = self.target?;
        Some(self.errors == 0 && self.times_echo.is_some_and(|times| times <= target))
    }

    fn json(&self) -> Value {
        json!({
            "workload": self.workload, "ranges": self.ranges, "operations_per_second": self.rate,
            "p50_ms": self.p50_ms, "p99_ms": self.p99_ms, "p999_ms": self.p999_ms,
            "cpu_us_per_operation": self.cpu_us, "times_echo": self.times_echo,
            "aim": self.target, "met": self.meets_target(),
            "resident_bytes": self.resident_bytes, "errors": self.errors,
        })
    }

    /// Returns the row of the page; bars are scaled to `most_ms`.
    fn html(&self, most_ms: f64) -> String {
        let percent = |ms: f64| 100.0 * ms / most_ms.max(1e-9);
        let begin = percent(self.p50_ms);
        let length = percent(self.p99_ms - self.p50_ms);
        let bar = format!("<i style=\"margin-left:{begin:.1}%;width:{length:.1}%\"></i>");
        format!("<tr>{}<td class=bar>{bar}</td></tr>\n", cells_html(&self.cells()))
    }

    fn cells(&self) -> Vec<String> {
        let optional = |value: Option<String>| value.unwrap_or_else(|| "-".into());
        let target = match (self.target, self.meets_target()) {
            (Some(target), Some(true)) => format!("{target:.1} met"),
            (Some(target), Some(false)) => format!("{target:.1} missed"),
            (target, _) => optional(target.map(|a| format!("{a:.1}"))),
        };
        vec![
            self.workload.clone(),
            if self.ranges == 0 { "-".into() } else { self.ranges.to_string() },
            format!("{:.0}", self.rate),
            format!("{:.2}", self.p50_ms),
            format!("{:.2}", self.p99_ms),
            format!("{:.2}", self.p999_ms),
            optional(self.cpu_us.map(|us| format!("{us:.1}"))),
            optional(self.times_echo.map(|x| format!("{x:.2}"))),
            target,
            optional(self.resident_bytes.map(|b| format!("{}", b >> 20))),
            self.errors.to_string(),
        ]
    }
}

const HEADINGS: [&str; 11] = [
    "workload",
    "ranges",
    "ops/s",
    "p50 ms",
    "p99 ms",
    "p999 ms",
    "cpu us/op",
    "x echo",
    "target",
    "rss MiB",
    "errors",
];

/// All results of a benchmark.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// One row per measurement.
    pub rows: Vec<Row>,
    /// The parameters, as a sentence.
    pub setting: String,
    /// The machine, as a sentence.
    pub machine: String,
    /// CPU time of the idle nodes; `None` if it was not measured.
    pub idle: Option<Idle>,
    /// Single figures, some with a target.
    pub findings: Vec<Finding>,
    /// The table of figures that are compared with each other or with a target.
    pub figures: Vec<Figure>,
    /// The parts that could not be measured to their end, each with the reason.
    pub unfinished: Vec<String>,
}

/// A single figure.
#[derive(Clone, Debug)]
pub struct Finding {
    /// Name of the figure.
    pub what: String,
    pub value: f64,
    pub unit: &'static str,
    /// The target, an upper limit; `None` if it has none.
    pub most: Option<f64>,
    /// Lowest and highest value, if it is the median of several.
    pub spread: Option<(f64, f64)>,
}

/// Returns a figure without a target.
pub fn observed(what: &str, value: f64, unit: &'static str) -> Finding {
    Finding { what: what.into(), value, unit, most: None, spread: None }
}

/// Returns a figure that should be at most `most`.
pub fn bound(what: &str, value: f64, unit: &'static str, most: f64) -> Finding {
    Finding { most: Some(most), ..observed(what, value, unit) }
}

impl Finding {
    /// Whether it meets its target; `None` if it has none.
    pub fn meets_target(&self) -> Option<bool> {
        Some(self.value <= self.most?)
    }

    /// Returns the figure and its verdict as one line.
    pub fn sentence(&self) -> String {
        let Self { what, value, unit, .. } = self;
        let spread = self.spread.map(|(low, high)| format!(", {low:.2} to {high:.2}"));
        let spread = spread.unwrap_or_default();
        let target = match (self.most, self.meets_target()) {
            (Some(most), Some(true)) => format!(" (target ≤ {most}: met)"),
            (Some(most), _) => format!(" (target ≤ {most}: missed)"),
            (None, _) => String::new(),
        };
        format!("{what}: {value:.2} {unit}{spread}{target}")
    }

    fn json(&self) -> Value {
        json!({
            "what": self.what, "value": self.value, "unit": self.unit,
            "aim": self.most, "met": self.meets_target(), "spread": self.spread,
        })
    }
}

/// CPU usage of idle nodes.
#[derive(Clone, Debug)]
pub struct Idle {
    /// Per cent of one core, by node.
    pub percent: Vec<f64>,
    /// Number of ranges of the idle keyspace.
    pub ranges: u32,
    /// Duration of the measurement.
    pub seconds: u64,
    /// Target for each node, an upper limit.
    pub percent_max: f64,
}

impl Idle {
    /// Whether every node meets the target.
    pub fn meets_target(&self) -> bool {
        self.percent.iter().all(|percent| *percent <= self.percent_max)
    }

    fn sentence(&self) -> String {
        let percent: Vec<String> = self.percent.iter().map(|p| format!("{p:.1} %")).collect();
        let verdict = if self.meets_target() { "met" } else { "missed" };
        format!(
            "idle for {} s, {} additional ranges: {} of one core per node (target ≤ {} %: \
             {verdict})",
            self.seconds,
            self.ranges,
            percent.join(", "),
            self.percent_max,
        )
    }
}

impl Report {
    /// Creates an empty report for this machine.
    pub fn new() -> Self {
        Self { machine: machine(), ..Self::default() }
    }

    /// Returns the number of targets that were met, and of all targets.
    pub fn targets(&self) -> (usize, usize) {
        let idle = self.idle.iter().map(Idle::meets_target);
        let rows = self.rows.iter().filter_map(Row::meets_target);
        let findings = self.findings.iter().filter_map(Finding::meets_target);
        let figures = self.figures.iter().filter_map(Figure::meets_target);
        let targets: Vec<bool> = rows.chain(idle).chain(findings).chain(figures).collect();
        (targets.iter().filter(|met| **met).count(), targets.len())
    }

    /// Returns the exit code: done if everything was measured and every target was met.
    pub fn exit(&self) -> Exit {
        let (met, total) = self.targets();
        let is_measured = self.unfinished.is_empty()
            && self.rows.iter().all(|row| row.rate > 0.0)
            && self.figures.iter().all(Figure::is_measured);
        match (is_measured, met == total) {
            (false, _) => Exit::Failed,
            (true, false) => Exit::No,
            (true, true) => Exit::Done,
        }
    }

    /// Returns the summary, which is one line.
    pub fn summary(&self) -> String {
        let (met, total) = self.targets();
        let errors: u64 = self.rows.iter().map(|row| row.errors).sum();
        format!("bench: {met} of {total} targets met, {errors} errors; {}", self.setting)
    }

    /// Returns the report for the terminal; its last line is the summary if there are targets.
    pub fn text(&self) -> String {
        let mut text = String::new();
        if !self.rows.is_empty() {
            let mut table = Table::new(HEADINGS);
            self.rows.iter().for_each(|row| table.row(row.cells()));
            text = table.render();
        }
        if !self.figures.is_empty() {
            text.push_str(if text.is_empty() { "" } else { "\n" });
            let mut table = Table::new(figure::HEADINGS);
            self.figures.iter().for_each(|figure| table.row(figure.cells()));
            text.push_str(&table.render());
        }
        for finding in &self.findings {
            text.push_str(&format!("{}\n", finding.sentence()));
        }
        if let Some(idle) = &self.idle {
            text.push_str(&format!("{}\n", idle.sentence()));
        }
        for part in &self.unfinished {
            text.push_str(&format!("not finished: {part}\n"));
        }
        if self.targets().1 > 0 {
            text.push_str(&format!("{}\n", self.summary()));
        }
        text
    }

    /// Returns the report as one JSON document.
    pub fn json(&self) -> Value {
        let (met, total) = self.targets();
        let idle = self.idle.as_ref().map(|idle| {
            json!({
                "percent_of_core": idle.percent, "ranges": idle.ranges,
                "seconds": idle.seconds, "aim": idle.percent_max, "met": idle.meets_target(),
            })
        });
        json!({
            "setting": self.setting, "machine": self.machine, "idle": idle,
            "rows": self.rows.iter().map(Row::json).collect::<Vec<_>>(),
            "findings": self.findings.iter().map(Finding::json).collect::<Vec<_>>(),
            "figures": self.figures.iter().map(Figure::json).collect::<Vec<_>>(),
            "unfinished": self.unfinished,
            "aims_met": met, "aims": total,
        })
    }

    /// Returns the report as a standalone page, with bars that compare the latencies.
    pub fn html(&self) -> String {
        let most = self.rows.iter().map(|row| row.p99_ms).fold(0.0, f64::max);
        let rows: String = self.rows.iter().map(|row| row.html(most)).collect();
        let figures = self.figures.iter().map(|figure| cells_html(&figure.cells()));
        let figures: String = figures.map(|cells| format!("<tr>{cells}</tr>\n")).collect();
        let findings = self.findings.iter().map(Finding::sentence);
        let unfinished = self.unfinished.iter().map(|part| format!("not finished: {part}"));
        let sentences = findings.chain(self.idle.iter().map(Idle::sentence)).chain(unfinished);
        let sentences: Vec<String> = sentences.map(|text| escape(&text)).collect();
        let summary = if self.targets().1 > 0 { self.summary() } else { self.setting.clone() };
        format!(
            "<!doctype html>\n<html lang=en><meta charset=utf-8>\n\
             <title>Holdfast benchmark</title>\n\
             <style>{STYLE}</style>\n<h1>Holdfast benchmark</h1>\n<p>{}<br>{}</p>\n\
             {}{}<p>{}</p>\n{LEGEND}\n",
            escape(&summary),
            escape(&self.machine),
            table_html(HEADINGS.iter().chain(&["p50 to p99"]), &rows),
            table_html(figure::HEADINGS.iter(), &figures),
            sentences.join("<br>"),
        )
    }
}

/// Style sheet of the page.
const STYLE: &str = ":root{color-scheme:light dark}body{font:15px system-ui,sans-serif;margin:2em}\
    table{border-collapse:collapse;margin:1em 0}td,th{padding:.3em .8em;text-align:right;\
    border-bottom:1px solid #8884}td:first-child,th:first-child{text-align:left}\
    .met{color:#2a8}.missed{color:#d43}.bar{width:14em;text-align:left}\
    .bar i{display:inline-block;height:.7em;background:#48c}";

/// Explanation of the columns.
const LEGEND: &str = "<p>Closed loop: each client has one operation in flight. <b>cpu us/op</b>: \
                      total CPU time of all server processes per operation. <b>x echo</b>: that \
                      CPU time as a multiple of the CPU time of a gRPC echo server, which \
                      exchanges messages of the same sizes and is measured in the same run. \
                      <b>rss</b>: resident memory of the largest server process. <b>ratio</b>: \
                      the result relative to one range, measured in alternating rounds; the \
                      median of all rounds is shown. <b>spread</b>: the minimum and maximum over \
                      all rounds, nodes or ranges.</p>";

/// Returns a table of the page; nothing if it has no rows.
fn table_html<'a>(heads: impl Iterator<Item = &'a &'a str>, rows: &str) -> String {
    if rows.is_empty() {
        return String::new();
    }
    let heads: String = heads.map(|head| format!("<th>{head}</th>")).collect();
    format!("<table>\n<tr>{heads}</tr>\n{rows}</table>\n")
}

/// Returns the cells of a row of the page; a verdict at the end of a cell gives it a colour.
fn cells_html(cells: &[String]) -> String {
    let cell = |cell: &String| match cell.rsplit_once(' ') {
        Some((_, verdict @ ("met" | "missed"))) => {
            format!("<td class={verdict}>{}</td>", escape(cell))
        }
        _ => format!("<td>{}</td>", escape(cell)),
    };
    cells.iter().map(cell).collect()
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

/// Returns a description of this machine.
pub fn machine() -> String {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let text = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = text.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let model = model.map_or("unknown CPU", |(_, model)| model);
    format!("{cores} cores, {model}; clients and servers on the same machine")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::figure::Threshold;

    fn row() -> Row {
        Row {
            workload: "put".into(),
            ranges: 1,
            rate: 1000.0,
            p50_ms: 1.0,
            p99_ms: 2.0,
            p999_ms: 3.0,
            cpu_us: Some(100.0),
            times_echo: Some(4.0),
            target: Some(4.5),
            resident_bytes: Some(64 << 20),
            errors: 0,
        }
    }

    fn report(row: Row, percent: f64) -> Report {
        let idle = Idle { percent: vec![1.0, percent], ranges: 64, seconds: 60, percent_max: 7.0 };
        Report {
            rows: vec![row],
            setting: "s".into(),
            machine: "m".into(),
            idle: Some(idle),
            findings: vec![bound("restart", 2.5, "s", 3.0)],
            ..Report::default()
        }
    }

    /// Returns the CPU time of a put, as a multiple of that with one range.
    fn figure(ratio: Option<f64>) -> Figure {
        Figure {
            what: "CPU per put".into(),
            ranges: 8,
            value: Some(236.0),
            unit: "us",
            ratio,
            spread: ratio.map(|ratio| (ratio - 0.05, ratio + 0.05)),
            target: Some(Threshold::RatioMost(1.3)),
            errors: 0,
        }
    }

    #[test]
    fn a_missed_aim_is_said_and_counted() {
        let good = report(row(), 2.0);
        assert!(good.text().contains("4.5 met") && good.text().contains("%: met"));
        assert!(good.text().ends_with("bench: 3 of 3 targets met, 0 errors; s\n"));
        let slow = report(Row { times_echo: Some(5.0), ..row() }, 9.0);
        assert!(slow.text().contains("4.5 missed") && slow.text().contains("%: missed"));
        assert_eq!(slow.targets(), (1, 3));
        assert_eq!(slow.json()["aims_met"], 1);
    }

    #[test]
    fn a_finding_above_its_bound_is_missed_and_one_without_is_only_told() {
        let finding = bound("w", 3.5, "s", 3.0);
        assert_eq!(finding.sentence(), "w: 3.50 s (target ≤ 3: missed)");
        let of_rounds = Finding { spread: Some((2.0, 4.25)), ..finding.clone() };
        assert_eq!(of_rounds.sentence(), "w: 3.50 s, 2.00 to 4.25 (target ≤ 3: missed)");
        let observed = Finding { most: None, ..finding };
        assert_eq!((observed.meets_target(), observed.sentence().as_str()), (None, "w: 3.50 s"));
    }

    #[test]
    fn a_figure_that_rests_on_failed_operations_misses_its_aim() {
        let failing = Row { errors: 1, ..row() };
        assert_eq!(failing.meets_target(), Some(false));
        let missing = Row { times_echo: None, ..row() };
        assert_eq!(missing.meets_target(), Some(false));
    }

    #[test]
    fn the_exit_code_tells_a_missed_aim_from_a_missing_measurement() {
        for (ratio, exit, met) in
            [(Some(1.25), Exit::Done, 4), (Some(1.97), Exit::No, 3), (None, Exit::Failed, 3)]
        {
            let report = Report { figures: vec![figure(ratio)], ..report(row(), 2.0) };
            assert_eq!((report.exit(), report.targets()), (exit, (met, 4)));
        }
        let still = Row { rate: 0.0, ..row() };
        assert_eq!(report(still, 2.0).exit(), Exit::Failed);
    }

    #[test]
    fn a_part_that_was_not_finished_fails_the_suite_and_is_named() {
        let unfinished = vec!["ranges: node 2 is down".to_owned()];
        let report = Report { unfinished, ..report(row(), 2.0) };
        assert_eq!(report.exit(), Exit::Failed);
        assert!(report.text().contains("\nnot finished: ranges: node 2 is down\n"));
        assert!(report.html().contains("not finished: ranges: node 2 is down"));
        assert_eq!(report.json()["unfinished"][0], "ranges: node 2 is down");
    }

    #[test]
    fn figures_are_a_table_with_their_ratios_and_verdicts() {
        let figures = vec![figure(Some(1.97)), figure(None)];
        let report = Report { figures, ..Report::default() };
        let text = report.text();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(
            lines[..3],
            [
                "figure       ranges  measured  unit  ratio        spread  target",
                "CPU per put       8       236  us     1.97  1.92 to 2.02  ≤ 1.3 missed",
                "CPU per put       8       236  us        -             -  ≤ 1.3 missed",
            ]
        );
        let page = report.html();
        assert!(page.contains("<td>1.97</td><td>1.92 to 2.02</td><td class=missed>≤ 1.3 missed"));
        assert!(page.contains("<td>-</td><td>-</td><td class=missed>≤ 1.3 missed"));
        assert!(!page.contains("<th>workload</th>"), "a table without rows is left out");
        let json = report.json();
        let shown = &json["figures"][0];
        assert_eq!((shown["ratio"].as_f64(), shown["met"].as_bool()), (Some(1.97), Some(false)));
    }

    #[test]
    fn every_field_of_a_report_is_documented() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/json.md");
        let page = std::fs::read_to_string(page).unwrap();
        let report = Report { figures: vec![figure(Some(1.97))], ..report(row(), 2.0) };
        let text = report.json().to_string();
        let fields: Vec<&str> = text.split_inclusive("\":").collect();
        let (_, fields) = fields.split_last().unwrap();
        for field in fields {
            let name = field.trim_end_matches("\":").rsplit('"').next().unwrap();
            assert!(page.contains(&format!("\"{name}\":")), "{name} is not documented");
        }
        assert!(fields.len() > 30, "{text}");
    }

    #[test]
    fn the_page_shows_every_figure_and_escapes_what_it_is_given() {
        let mut report = report(Row { workload: "a<b".into(), ..row() }, 2.0);
        report.machine = "x & y".into();
        let page = report.html();
        for part in [
            "<td>a&lt;b</td>",
            "x &amp; y",
            "<td>1000</td>",
            "class=met",
            "idle for 60 s",
            "restart: 2.50 s",
        ] {
            assert!(page.contains(part), "{part} is not in {page}");
        }
    }
}
