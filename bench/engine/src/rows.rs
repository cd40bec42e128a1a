//! Figures of all engines, turn by turn, and the ratios between those of the same turn.

/// The unit of a figure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    Nanos,
    Micros,
    Millis,
    PerSecond,
    Megabytes,
    Bytes,
    /// A multiple of the data's own size.
    Times,
}

impl Unit {
    /// Returns a value in this unit as text.
    pub fn show(self, value: f64) -> String {
        let digits = match value.abs() {
            0.0 => 0,
            value if value >= 100.0 => 0,
            value if value >= 10.0 => 1,
            _ => 2,
        };
        let suffix = match self {
            Self::Nanos => " ns",
            Self::Micros => " µs",
            Self::Millis => " ms",
            Self::PerSecond => " /s",
            Self::Megabytes => " MiB",
            Self::Bytes => " B",
            Self::Times => " ×",
        };
        format!("{value:.digits$}{suffix}")
    }
}

/// One figure of all engines.
#[derive(Clone, Debug)]
pub struct Row {
    pub name: String,
    pub unit: Unit,
    /// For each engine one value per turn; empty if the engine does not report this figure.
    pub values: Vec<Vec<f64>>,
}

impl Row {
    /// Returns a row without values for as many engines.
    pub fn new(name: &str, unit: Unit, engines: usize) -> Self {
        Self { name: name.to_owned(), unit, values: vec![Vec::new(); engines] }
    }

    /// Adds the values of a turn, in the order of the engines. NaN stands for a figure that an
    /// engine does not report.
    pub fn add(&mut self, turn: impl IntoIterator<Item = f64>) {
        for (values, value) in self.values.iter_mut().zip(turn) {
            if !value.is_nan() {
                values.push(value);
            }
        }
    }

    /// Returns a figure of one engine over all turns.
    pub fn spread(&self, engine: usize) -> Option<Spread> {
        Spread::of(self.values.get(engine)?)
    }

    /// Returns how many times as much an engine's figure is as that of the first engine, in the
    /// same turn.
    pub fn ratio(&self, engine: usize) -> Option<Spread> {
        let (ours, theirs) = (self.values.first()?, self.values.get(engine)?);
        let pairs = ours.iter().zip(theirs).filter(|(ours, _)| **ours > 0.0);
        Spread::of(&pairs.map(|(ours, theirs)| theirs / ours).collect::<Vec<_>>())
    }
}

/// Some figures of the same engines.
#[derive(Clone, Debug)]
pub struct Section {
    pub title: String,
    /// Everything that a reader has to know before the table.
    pub text: String,
    pub engines: Vec<String>,
    pub rows: Vec<Row>,
}

impl Section {
    /// Returns a section without figures.
    pub fn new(title: &str, text: &str, engines: Vec<String>) -> Self {
        Self { title: title.to_owned(), text: text.to_owned(), engines, rows: Vec::new() }
    }

    /// Adds the values of a turn to the row with this name, which begins with the first ones.
    pub fn add(&mut self, name: &str, unit: Unit, turn: impl IntoIterator<Item = f64>) {
        let at = self.rows.iter().position(|row| row.name == name).unwrap_or_else(|| {
            self.rows.push(Row::new(name, unit, self.engines.len()));
            self.rows.len() - 1
        });
        self.rows[at].add(turn);
    }
}

/// The median and the quartiles of some values.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Spread {
    pub low: f64,
    pub median: f64,
    pub high: f64,
}

impl Spread {
    /// Returns `None` if there are no values.
    pub fn of(values: &[f64]) -> Option<Self> {
        let mut sorted = values.to_vec();
        sorted.sort_by(f64::total_cmp);
        let quantile = |share: f64| {
            let place = share * (sorted.len().checked_sub(1)?) as f64;
            let (below, above) = (sorted.get(place as usize)?, sorted.get(place.ceil() as usize)?);
            Some(below + (above - below) * place.fract())
        };
        Some(Self { low: quantile(0.25)?, median: quantile(0.5)?, high: quantile(0.75)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spread_lies_between_the_values_next_to_it() {
        let spread = Spread::of(&[4.0, 1.0, 3.0, 2.0]).expect("there are values");
        assert_eq!(spread, Spread { low: 1.75, median: 2.5, high: 3.25 });
        assert_eq!(Spread::of(&[7.0]), Some(Spread { low: 7.0, median: 7.0, high: 7.0 }));
        assert_eq!(Spread::of(&[]), None);
    }

    #[test]
    fn a_ratio_compares_values_of_the_same_turn() {
        let mut row = Row::new("get", Unit::Nanos, 3);
        // The machine was twice as slow in the second turn, and ten times in the third.
        for (ours, theirs) in [(100.0, 150.0), (200.0, 300.0), (1_000.0, 1_500.0)] {
            row.add([ours, theirs]);
        }
        assert_eq!(row.ratio(1), Some(Spread { low: 1.5, median: 1.5, high: 1.5 }));
        assert_eq!(row.ratio(2), None, "an engine without values has no ratio");
    }

    #[test]
    fn large_values_are_shown_without_digits_that_mean_nothing() {
        let shown = [0.0, 1.234, 12.34, 1234.4].map(|value| Unit::Nanos.show(value));
        assert_eq!(shown, ["0 ns", "1.23 ns", "12.3 ns", "1234 ns"]);
    }
}
