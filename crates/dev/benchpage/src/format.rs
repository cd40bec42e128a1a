//! Numbers and tables, as Markdown.

use crate::results::Measured;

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
pub(crate) fn table(heads: &[&str], rows: &[Vec<String>]) -> String {
    let rule = format!("|---|{}", "--:|".repeat(heads.len() - 1));
    let rows = rows.iter().map(|row| format!("\n| {} |", row.join(" | ")));
    format!("| {} |\n{rule}{}", heads.join(" | "), rows.collect::<String>())
}

/// Formats a figure with its unit, in bold if it misses its target.
pub(crate) fn figure(measured: &Measured) -> String {
    let text = match measured.unit.as_str() {
        "µs" => time(measured.value),
        "×" | "/s" | "" => number(measured.value),
        unit => format!("{} {unit}", number(measured.value)),
    };
    bold_if(measured.verdict.as_deref() == Some("missed"), text)
}

/// Formats the target of a figure, if it has one.
pub(crate) fn target(measured: &Measured) -> String {
    let (sign, limit) = match (measured.at_most, measured.at_least) {
        (Some(limit), _) => ('≤', limit),
        (None, Some(limit)) => ('≥', limit),
        (None, None) => return String::new(),
    };
    format!("{sign}{}", if limit < 1e3 { limit.to_string() } else { number(limit) })
}

/// Formats a ratio to etcd with its spread, in bold if etcd wins.
pub(crate) fn ratio([low, median, high]: [f64; 3]) -> String {
    format!("{} ({}–{})", bold_if(median > 1.0, number(median)), number(low), number(high))
}

/// Emphasizes a loss.
pub(crate) fn bold_if(is_loss: bool, text: String) -> String {
    if is_loss { format!("**{text}**") } else { text }
}
