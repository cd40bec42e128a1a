//! The Prometheus text format 0.0.4, the only one that can express all of etcd's names: OpenMetrics
//! reserves the suffix `_total` for counters.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};

use holdfast_gateway::monitoring::Distribution;

/// The content type of a page.
pub(crate) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// A page whose samples can be added in any order.
#[derive(Debug, Default)]
pub(super) struct Page(BTreeMap<&'static str, Family>);

/// The lines of one metric.
#[derive(Debug)]
pub(super) struct Family {
    name: &'static str,
    text: String,
}

/// The labels of a series. Their values are numbers and validated names, which need no escaping.
#[derive(Debug)]
pub(super) struct Labels(String);

impl Labels {
    pub(super) const NONE: Self = Self(String::new());

    /// Returns these labels with one more.
    pub(super) fn and(&self, name: &str, value: impl Display) -> Self {
        let separator = if self.0.is_empty() { "" } else { "," };
        Self(format!("{}{separator}{name}=\"{value}\"", self.0))
    }
}

impl Page {
    pub(super) fn gauge(&mut self, name: &'static str, help: &str) -> &mut Family {
        self.family(name, "gauge", help)
    }

    pub(super) fn counter(&mut self, name: &'static str, help: &str) -> &mut Family {
        self.family(name, "counter", help)
    }

    pub(super) fn histogram(&mut self, name: &'static str, help: &str) -> &mut Family {
        self.family(name, "histogram", help)
    }

    fn family(&mut self, name: &'static str, kind: &str, help: &str) -> &mut Family {
        let head = || format!("# HELP {name} {help}.\n# TYPE {name} {kind}\n");
        self.0.entry(name).or_insert_with(|| Family { name, text: head() })
    }

    pub(super) fn finish(self) -> String {
        self.0.into_values().map(|family| family.text).collect()
    }
}

impl Family {
    /// Adds a series of a gauge or a counter.
    pub(super) fn set(&mut self, labels: &Labels, value: u64) {
        self.sample("", labels, value);
    }

    /// Adds the series of a histogram.
    pub(super) fn observed(&mut self, labels: &Labels, distribution: &Distribution) {
        let mut below = 0;
        for (bound, count) in distribution.bounds.iter().zip(&distribution.counts) {
            below += count;
            // `as_secs_f64` rounds twice, which can add digits.
            self.sample("_bucket", &labels.and("le", bound.as_micros() as f64 / 1e6), below);
        }
        let all: u64 = distribution.counts.iter().sum();
        self.sample("_bucket", &labels.and("le", "+Inf"), all);
        self.sample("_sum", labels, distribution.total.as_secs_f64());
        self.sample("_count", labels, all);
    }

    fn sample(&mut self, suffix: &str, Labels(labels): &Labels, value: impl Display) {
        let (open, close) = if labels.is_empty() { ("", "") } else { ("{", "}") };
        let _ = writeln!(self.text, "{}{suffix}{open}{labels}{close} {value}", self.name);
    }
}
