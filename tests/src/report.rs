//! The result of a campaign: its figures, printed for people and stored as JSON.

use std::fmt;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::json;

use crate::figure::{Figure, Verdict};

/// The figures of one run of a command. Displays as the summary line.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Report {
    runner: String,
    /// Facts about the whole run, such as its seed.
    pub(crate) notes: Vec<String>,
    #[serde(serialize_with = "with_verdicts")]
    pub(crate) figures: Vec<Figure>,
}

/// Adds the verdict to each figure. Readers derive it again, so it cannot contradict the value.
fn with_verdicts<S: Serializer>(figures: &[Figure], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(figures.iter().map(|figure| {
        let mut object = json!(figure);
        object["verdict"] = json!(figure.verdict());
        object
    }))
}

impl Report {
    pub(crate) fn new(runner: &str) -> Self {
        Self { runner: runner.to_owned(), ..Self::default() }
    }

    /// Prints `figures`, and returns their report.
    pub(crate) fn of(runner: &str, figures: Vec<Figure>) -> Self {
        let mut report = Self::new(runner);
        report.record(figures);
        report
    }

    /// Adds `figures` and prints them at once, because a run can take hours.
    pub(crate) fn record(&mut self, figures: impl IntoIterator<Item = Figure>) {
        for figure in figures {
            println!("  {figure}");
            self.figures.push(figure);
        }
    }

    fn count(&self, verdict: Verdict) -> usize {
        self.figures.iter().filter(|figure| figure.verdict() == verdict).count()
    }

    /// Prints the summary line and writes the report to the file `json`, if one is given. Returns
    /// whether at least one figure is met and none is missed.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn finish(&self, json: Option<&Path>) -> Result<bool> {
        println!("{self}");
        if let Some(path) = json {
            let text = serde_json::to_string_pretty(self)?;
            fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(self.count(Verdict::Met) > 0 && self.count(Verdict::Missed) == 0)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let met = self.count(Verdict::Met);
        write!(f, "{}: {met} of {} figures met", self.runner, met + self.count(Verdict::Missed))?;
        self.notes.iter().try_for_each(|note| write!(f, "; {note}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report<const N: usize>(figures: [Figure; N]) -> Report {
        Report { runner: "r".into(), notes: vec!["seed 7".into()], figures: figures.into() }
    }

    #[test]
    fn a_report_passes_only_if_a_figure_is_met_and_none_is_missed() {
        let (met, count) = (Figure::at_least("a", 1.0, 1.0), Figure::count("b", 3));
        let failed = report([met.clone(), count.clone(), Figure::measured("c", None, "")]);
        assert_eq!(failed.to_string(), "r: 1 of 2 figures met; seed 7");
        let reports = [report([met, count.clone()]), failed, report([count]), report([])];
        assert_eq!(reports.map(|report| report.finish(None).unwrap()), [true, false, false, false]);
    }

    #[test]
    fn json_has_the_documented_fields_and_is_read_back_unchanged() {
        let report = report([
            Figure::at_most("a", 1.3, 1.3, "×"),
            Figure::at_least("b", f64::NAN, 1.0).with_note("why"),
            Figure::count("c", 3),
        ]);
        let figures = json!([
            {"name": "a", "value": 1.3, "unit": "×", "limit": {"at_most": 1.3}, "note": null,
             "verdict": "met"},
            {"name": "b", "value": null, "unit": "", "limit": {"at_least": 1.0}, "note": "why",
             "verdict": "missed"},
            {"name": "c", "value": 3.0, "unit": "", "limit": null, "note": null,
             "verdict": "no_limit"},
        ]);
        let expected = json!({"runner": "r", "notes": ["seed 7"], "figures": figures});
        assert_eq!(json!(report), expected);
        assert_eq!(serde_json::from_str::<Report>(&expected.to_string()).unwrap(), report);
    }
}
