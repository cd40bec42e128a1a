//! A measured value with its unit and its limit, and the verdict that follows from them.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// One result of a campaign.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Figure {
    /// The name by which the scorecard finds the figure.
    pub name: String,
    /// The value; `None` if it was not measured.
    pub value: Option<f64>,
    /// The unit of the value and the limit; empty for a count.
    pub unit: String,
    pub limit: Option<Limit>,
    /// Details for people, such as the reason for a missing value.
    pub note: Option<String>,
}

/// An inclusive bound on a value.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Limit {
    AtMost(f64),
    AtLeast(f64),
}

/// The comparison of a value with its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Verdict {
    Met,
    /// The value is outside its limit, or was not measured.
    Missed,
    /// The value was measured and has no limit.
    NoLimit,
}

impl Limit {
    /// Sets the limit of the figure `name`. If there is none, it is added as not measured.
    pub fn apply(self, name: &str, figures: &mut Vec<Figure>) {
        match figures.iter_mut().find(|figure| figure.name == name) {
            Some(figure) => figure.limit = Some(self),
            None => figures.push(Figure { limit: Some(self), ..Figure::measured(name, None, "") }),
        }
    }
}

impl Figure {
    /// Returns a figure without a limit. A value that is not finite counts as not measured.
    pub fn measured(name: impl Into<String>, value: impl Into<Option<f64>>, unit: &str) -> Self {
        let value = value.into().filter(|value| value.is_finite());
        Self { name: name.into(), value, unit: unit.to_owned(), ..Self::default() }
    }

    /// Returns a count without a limit.
    pub fn count(name: impl Into<String>, count: usize) -> Self {
        Self::measured(name, count as f64, "")
    }

    /// Returns a count that must be 0.
    pub fn zero(name: &str, count: usize) -> Self {
        Self::at_most(name, count as f64, 0.0, "")
    }

    pub fn at_most(
        name: impl Into<String>,
        value: impl Into<Option<f64>>,
        limit: f64,
        unit: &str,
    ) -> Self {
        Self { limit: Some(Limit::AtMost(limit)), ..Self::measured(name, value, unit) }
    }

    /// Returns a count with a lower limit.
    pub fn at_least(name: &str, count: impl Into<Option<f64>>, limit: f64) -> Self {
        Self { limit: Some(Limit::AtLeast(limit)), ..Self::measured(name, count, "") }
    }

    /// Returns a duration with an upper limit.
    pub fn seconds(name: impl Into<String>, value: Duration, limit: Duration) -> Self {
        Self::at_most(name, value.as_secs_f64(), limit.as_secs_f64(), "s")
    }

    /// Returns the p50, p99 and maximum of `times` in milliseconds; the first two may have limits.
    pub fn percentiles(
        name: &str,
        mut times: Vec<Duration>,
        p50_max_ms: Option<f64>,
        p99_max_ms: Option<f64>,
    ) -> [Self; 3] {
        times.sort_unstable();
        let ranks = [("p50", 500, p50_max_ms), ("p99", 990, p99_max_ms), ("max", 1_000, None)];
        ranks.map(|(label, rank, limit)| {
            let ms = (!times.is_empty()).then(|| permille(&times, rank).as_nanos() as f64 / 1e6);
            let figure = Self::measured(format!("{name}, {label}"), ms, "ms");
            Self { limit: limit.map(Limit::AtMost), ..figure }
        })
    }

    pub fn with_note(self, note: impl Into<String>) -> Self {
        Self { note: Some(note.into()), ..self }
    }

    pub fn verdict(&self) -> Verdict {
        match (self.value, self.limit) {
            (Some(_), None) => Verdict::NoLimit,
            (Some(value), Some(Limit::AtMost(limit))) if value <= limit => Verdict::Met,
            (Some(value), Some(Limit::AtLeast(limit))) if value >= limit => Verdict::Met,
            _ => Verdict::Missed,
        }
    }

    /// Formats `number` with at most two decimals, followed by the unit.
    pub fn with_unit(&self, number: f64) -> String {
        format!("{} {}", (number * 100.0).round() / 100.0, self.unit).trim_end().to_owned()
    }

    /// Formats the value and the note.
    pub fn value_text(&self) -> String {
        let value = self.value.map_or("no figure".to_owned(), |value| self.with_unit(value));
        self.note.iter().fold(value, |value, note| format!("{value}; {note}"))
    }
}

impl fmt::Display for Figure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.name, self.value_text())?;
        match self.limit {
            Some(Limit::AtMost(limit)) => write!(f, ", at most {}", self.with_unit(limit))?,
            Some(Limit::AtLeast(limit)) => write!(f, ", at least {}", self.with_unit(limit))?,
            None => {}
        }
        match self.verdict() {
            Verdict::Met => write!(f, ": met"),
            Verdict::Missed => write!(f, ": MISSED"),
            Verdict::NoLimit => Ok(()),
        }
    }
}

/// Returns the given permille of `sorted` durations, by the nearest rank.
pub(crate) fn permille(sorted: &[Duration], permille: usize) -> Duration {
    let rank = (sorted.len() * permille).div_ceil(1_000).max(1);
    sorted.get(rank - 1).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Met, Missed, NoLimit};
    use super::*;

    #[test]
    fn a_value_at_its_limit_is_met_and_the_next_one_is_missed() {
        let values = [2.0_f64.next_down(), 2.0, 2.0_f64.next_up()];
        assert_eq!(values.map(|v| Figure::at_most("a", v, 2.0, "s").verdict()), [Met, Met, Missed]);
        assert_eq!(values.map(|v| Figure::at_least("a", v, 2.0).verdict()), [Missed, Met, Met]);
        assert_eq!(Figure::count("a", 2).verdict(), NoLimit);
    }

    #[test]
    fn a_figure_that_was_not_measured_is_missed_with_any_limit() {
        for value in [None, Some(f64::NAN), Some(f64::INFINITY), Some(f64::NEG_INFINITY)] {
            assert_eq!(Figure::at_most("a", value, 2.0, "s").verdict(), Missed);
            assert_eq!(Figure::at_least("a", value, 0.0).verdict(), Missed);
            assert_eq!(Figure::measured("a", value, "s").verdict(), Missed);
        }
    }

    #[test]
    fn percentiles_use_the_nearest_rank_and_need_a_sample() {
        let lines =
            |times| Figure::percentiles("a", times, None, Some(30.0)).map(|f| f.to_string());
        assert_eq!(
            lines((1..=30).rev().map(Duration::from_millis).collect()),
            ["a, p50: 15 ms", "a, p99: 30 ms, at most 30 ms: met", "a, max: 30 ms"]
        );
        assert_eq!(lines(Vec::new())[1], "a, p99: no figure, at most 30 ms: MISSED");
    }
}
