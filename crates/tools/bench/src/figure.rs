//! Benchmark figures: measured values or ratios, with the targets that decide whether a suite
//! passes.

use serde_json::{Value, json};

/// Columns of the table of figures.
pub const HEADINGS: [&str; 7] =
    ["figure", "ranges", "measured", "unit", "ratio", "spread", "target"];

/// The minimum, median and maximum of several measurements.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Spread {
    pub low: f64,
    pub median: f64,
    pub high: f64,
}

impl Spread {
    /// Returns the spread of `values`; `None` if there are none.
    pub fn of(values: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut values: Vec<f64> = values.into_iter().collect();
        values.sort_by(f64::total_cmp);
        let low = *values.first()?;
        let high = *values.last()?;
        let lower = values.get((values.len() - 1) / 2)?;
        let upper = values.get(values.len() / 2)?;
        Some(Self { low, median: (lower + upper) / 2.0, high })
    }
}

/// Returns `a / b`; `None` if one of them is missing or `b` is 0.
pub fn ratio(a: Option<f64>, b: Option<f64>) -> Option<f64> {
    Some(a? / b.filter(|b| *b > 0.0)?)
}

/// The target of a figure.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Threshold {
    /// The value is at most this.
    Most(f64),
    /// The ratio is at most this.
    RatioMost(f64),
    /// The ratio is at least this.
    RatioLeast(f64),
}

/// A row of the table.
#[derive(Clone, Debug, Default)]
pub struct Figure {
    pub what: String,
    /// Number of ranges; 0 = does not apply.
    pub ranges: u32,
    /// Measured value; `None` if it is missing.
    pub value: Option<f64>,
    pub unit: &'static str,
    /// The value as a multiple of a baseline that was measured in alternating rounds with it.
    pub ratio: Option<f64>,
    /// Lowest and highest ratio, or value if there is no ratio.
    pub spread: Option<(f64, f64)>,
    pub target: Option<Threshold>,
    /// Number of failed operations and missing rounds in its measurement.
    pub errors: u64,
}

impl Figure {
    /// Returns a figure of several nodes or ranges, all of which should stay below `most`.
    pub fn highest(
        what: &str,
        ranges: u32,
        values: Vec<f64>,
        unit: &'static str,
        most: f64,
    ) -> Self {
        let spread = Spread::of(values);
        Self {
            what: what.into(),
            ranges,
            value: spread.map(|spread| spread.high),
            unit,
            spread: spread.map(|spread| (spread.low, spread.high)),
            target: Some(Threshold::Most(most)),
            ..Self::default()
        }
    }

    /// Whether it meets its target; `None` if it has none. Errors and missing measurements miss it.
    pub fn meets_target(&self) -> Option<bool> {
        let is_within = match self.target? {
            Threshold::Most(most) => self.value.is_some_and(|value| value <= most),
            Threshold::RatioMost(most) => self.ratio.is_some_and(|ratio| ratio <= most),
            Threshold::RatioLeast(least) => self.ratio.is_some_and(|ratio| ratio >= least),
        };
        Some(is_within && self.errors == 0)
    }

    /// Whether there is a measurement.
    pub fn is_measured(&self) -> bool {
        match self.target {
            Some(Threshold::RatioMost(_) | Threshold::RatioLeast(_)) => self.ratio.is_some(),
            Some(Threshold::Most(_)) | None => self.value.is_some(),
        }
    }

    /// Returns the cells of its row, in the order of [`HEADINGS`].
    pub fn cells(&self) -> Vec<String> {
        let optional = |value: Option<String>| value.unwrap_or_else(|| "-".into());
        let target = self.target.map(|target| {
            let verdict = if self.meets_target() == Some(true) { "met" } else { "missed" };
            match target {
                Threshold::Most(bound) | Threshold::RatioMost(bound) => {
                    format!("≤ {bound} {verdict}")
                }
                Threshold::RatioLeast(bound) => format!("≥ {bound} {verdict}"),
            }
        });
        vec![
            self.what.clone(),
            if self.ranges == 0 { "-".into() } else { self.ranges.to_string() },
            optional(self.value.map(digits)),
            self.unit.to_owned(),
            optional(self.ratio.map(digits)),
            optional(self.spread.map(|(low, high)| format!("{} to {}", digits(low), digits(high)))),
            optional(target),
        ]
    }

    /// Returns the figure as JSON.
    pub fn json(&self) -> Value {
        let (bound, is) = match self.target {
            Some(Threshold::Most(bound) | Threshold::RatioMost(bound)) => {
                (Some(bound), Some("at most"))
            }
            Some(Threshold::RatioLeast(bound)) => (Some(bound), Some("at least")),
            None => (None, None),
        };
        json!({
            "what": self.what, "ranges": self.ranges, "value": self.value, "unit": self.unit,
            "ratio": self.ratio, "spread": self.spread, "aim": bound, "aim_is": is,
            "met": self.meets_target(), "errors": self.errors,
        })
    }
}

/// Formats a number with two decimals below 10, one below 100, and none otherwise.
fn digits(value: f64) -> String {
    let places = match value.abs() {
        small if small < 9.995 => 2,
        medium if medium < 99.95 => 1,
        _ => 0,
    };
    format!("{value:.places$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_is_in_the_middle_whatever_the_order() {
        let of = |values: &[f64]| Spread::of(values.iter().copied());
        assert_eq!(of(&[]), None);
        assert_eq!(of(&[3.0]), Some(Spread { low: 3.0, median: 3.0, high: 3.0 }));
        assert_eq!(of(&[9.0, 1.0, 2.0]), Some(Spread { low: 1.0, median: 2.0, high: 9.0 }));
        assert_eq!(of(&[4.0, 1.0, 2.0, 9.0]), Some(Spread { low: 1.0, median: 3.0, high: 9.0 }));
    }

    #[test]
    fn a_ratio_needs_both_sides() {
        assert_eq!(ratio(Some(3.0), Some(2.0)), Some(1.5));
        for (a, b) in [(None, Some(2.0)), (Some(3.0), None), (Some(3.0), Some(0.0))] {
            assert_eq!(ratio(a, b), None);
        }
    }

    #[test]
    fn each_kind_of_aim_is_met_up_to_its_bound_and_missed_beyond() {
        for (target, value, ratio, is_met) in [
            (Threshold::Most(50.0), 50.0, 9.0, true),
            (Threshold::Most(50.0), 50.1, 0.1, false),
            (Threshold::RatioMost(1.3), 236.0, 1.3, true),
            (Threshold::RatioMost(1.3), 0.1, 1.31, false),
            (Threshold::RatioLeast(0.7), 0.1, 0.7, true),
            (Threshold::RatioLeast(0.7), 5_000.0, 0.69, false),
        ] {
            let (value, ratio, target) = (Some(value), Some(ratio), Some(target));
            let figure = Figure { value, ratio, target, ..Figure::default() };
            assert_eq!(figure.meets_target(), Some(is_met), "{figure:?}");
            let failing = Figure { errors: 1, ..figure };
            assert_eq!(failing.meets_target(), Some(false), "{failing:?}");
        }
    }

    #[test]
    fn a_missing_measurement_misses_its_aim_and_is_shown_as_missing() {
        for target in [Threshold::Most(1.0), Threshold::RatioMost(1.0), Threshold::RatioLeast(0.0)]
        {
            let missing = Figure { target: Some(target), ..Figure::default() };
            assert_eq!((missing.meets_target(), missing.is_measured()), (Some(false), false));
            let cells = missing.cells();
            assert_eq!((cells[2].as_str(), cells[4].as_str()), ("-", "-"));
            assert!(cells[6].ends_with(" missed"), "{cells:?}");
        }
        // A value alone says nothing about a ratio.
        let target = Some(Threshold::RatioLeast(0.7));
        let half = Figure { value: Some(5_000.0), target, ..Figure::default() };
        assert_eq!((half.meets_target(), half.is_measured()), (Some(false), false));
    }

    #[test]
    fn figures_have_three_digits() {
        let shown = [0.876, 9.996, 47.26, 99.96, 7_069.7].map(digits);
        assert_eq!(shown, ["0.88", "10.0", "47.3", "100", "7070"]);
    }
}
