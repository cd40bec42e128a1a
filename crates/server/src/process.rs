//! Adds the metrics of the process (CPU time, memory, file descriptors) to the node's `/metrics`
//! page, under the names that Prometheus's own clients use.
//!
//! [`Source`] is the interface from which the HTTP port reads metrics and health checks. An
//! [`Audience`] says whether the caller may see all metrics, or only the public ones.

use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use holdfast_console::{Arrival, Audience, Check, Parts, Source, to_text};
use holdfast_runtime::net::BoxFuture;
use rustix::param::{clock_ticks_per_second, page_size};
use rustix::process::{Resource, getrlimit};

/// The end of every page of metrics.
const END: &str = "# EOF\n";

/// Wraps the node's source of metrics and health, and appends the metrics of the process.
pub(crate) struct ProcessMetrics {
    /// The node's `Source`. `Arrival` is a placeholder that also responds while the node starts.
    node: Arc<Arrival>,
    /// The wall clock at the start.
    started: Duration,
}

impl ProcessMetrics {
    /// Wraps `node`, whose process began when the wall clock showed `started`.
    pub(crate) fn new(node: Arc<Arrival>, started: Duration) -> Self {
        Self { node, started }
    }

    /// Returns the metrics of the process alone, in the text format.
    pub(crate) fn text(started: Duration) -> String {
        to_text(&Self::figures(started).unwrap_or_default())
    }

    fn figures(started: Duration) -> Option<String> {
        let own = Stat::read()?;
        let files = std::fs::read_dir("/proc/self/fd").ok()?.count();
        let files_max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let figures = [
            ("cpu_seconds", "counter", "CPU time used", format!("{:.2}", own.cpu_seconds)),
            ("resident_memory_bytes", "gauge", "Resident memory", own.resident_bytes.to_string()),
            ("virtual_memory_bytes", "gauge", "Virtual memory", own.virtual_bytes.to_string()),
            ("threads", "gauge", "Number of threads", own.threads.to_string()),
            ("open_fds", "gauge", "Open file descriptors", files.to_string()),
            ("max_fds", "gauge", "Limit on open file descriptors", files_max.to_string()),
            (
                "start_time_seconds",
                "gauge",
                "Process start time in seconds since the Unix epoch",
                format!("{:.2}", started.as_secs_f64()),
            ),
        ];
        let mut text = String::new();
        for (name, kind, help, value) in figures {
            let sample = if kind == "counter" { "_total" } else { "" };
            let help = format!("# HELP process_{name} {help}.");
            let kind = format!("{name} {kind}");
            writeln!(text, "{help}\n# TYPE process_{kind}\nprocess_{name}{sample} {value}").ok()?;
        }
        Some(text)
    }
}

impl Source for ProcessMetrics {
    /// Classifies the caller by the credentials in the HTTP request `head`.
    fn audience(&self, head: &Parts) -> Audience {
        self.node.audience(head)
    }

    fn metrics(&self, audience: Audience) -> Result<String, String> {
        let page = self.node.metrics(audience)?;
        let own = page
            .strip_suffix(END)
            .and_then(|page| Some(format!("{page}{}{END}", Self::figures(self.started)?)));
        Ok(own.unwrap_or(page))
    }

    fn checks(&self) -> Vec<Check> {
        self.node.checks()
    }

    fn problems(&self) -> Vec<String> {
        self.node.problems()
    }

    fn liveness(&self) -> BoxFuture<'static, Result<(), String>> {
        self.node.liveness()
    }
}

/// The fields of `/proc/self/stat` that are used here.
#[derive(Debug, PartialEq)]
struct Stat {
    cpu_seconds: f64,
    threads: u64,
    virtual_bytes: u64,
    resident_bytes: u64,
}

impl Stat {
    fn read() -> Option<Self> {
        let text = std::fs::read_to_string("/proc/self/stat").ok()?;
        Self::parse(&text, clock_ticks_per_second(), page_size() as u64)
    }

    /// Parses the file. The name of the program, in parentheses, may contain anything; the fields
    /// after it are numbers, except the first one, which is the third of all.
    fn parse(text: &str, ticks: u64, page_bytes: u64) -> Option<Self> {
        let fields: Vec<&str> = text.rsplit_once(')')?.1.split_whitespace().collect();
        let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
        Some(Self {
            cpu_seconds: (field(14)? + field(15)?) as f64 / ticks as f64,
            threads: field(20)?,
            virtual_bytes: field(23)?,
            resident_bytes: field(24)? * page_bytes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_counted_from_the_end_of_the_name() {
        let text = "7 (a ) b) S 1 7 7 0 -1 4194560 9 0 0 0 250 50 0 0 20 0 9 0 33 4096000 25 184";
        let stat = Stat::parse(text, 100, 4_096);
        let expected = Stat {
            cpu_seconds: 3.0,
            threads: 9,
            virtual_bytes: 4_096_000,
            resident_bytes: 102_400,
        };
        assert_eq!(stat, Some(expected));
        assert_eq!(Stat::parse("7 (a) S 1", 100, 4_096), None);
    }
}
