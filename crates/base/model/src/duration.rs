//! Durations as users write them, on the command line, in the configuration and in the REST API.

use std::time::Duration;

/// The spellings of each unit, with its length in milliseconds.
const UNITS: [(&[&str], u32); 5] = [
    (&["ms", "msec", "millisecond", "milliseconds"], 1),
    (&["s", "sec", "secs", "second", "seconds"], 1_000),
    (&["m", "min", "mins", "minute", "minutes"], 60_000),
    (&["h", "hr", "hrs", "hour", "hours"], 3_600_000),
    (&["d", "day", "days"], 86_400_000),
];

/// The reason why a text is not a duration. It borrows the text, which may be as long as a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DurationError<'a> {
    /// The text lacks a number where one belongs.
    #[error("{0:?} is not a duration like 30s or 1h30m")]
    NoNumber(&'a str),
    /// The last number of the text has no unit.
    #[error("{0:?} needs a unit: ms, s, m, h or d")]
    NoUnit(&'a str),
    /// This unit does not exist.
    #[error("unit {0:?} is unknown; use ms, s, m, h or d")]
    UnknownUnit(&'a str),
    /// The text stands for more than [`Duration::MAX`].
    #[error("{0:?} is too long: the limit is {limit} seconds", limit = u64::MAX)]
    TooLong(&'a str),
}

/// Returns `duration` in whole milliseconds, rounded down; `u64::MAX` if it is longer than that.
#[inline]
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Parses `1500ms`, `2s`, `5m`, `1h`, `7d`, `1.5s` or `1h30m`. A whole number alone is in seconds.
/// Units may be spelled out and set off by spaces, as in `1 hour 30 min`.
///
/// # Errors
/// The text has another form; the message says which forms are accepted.
pub fn parse_duration(text: &str) -> Result<Duration, DurationError<'_>> {
    if let Ok(seconds) = text.trim().parse() {
        return Ok(Duration::from_secs(seconds));
    }
    let is_number = |c: char| c.is_ascii_digit() || c == '.';
    let mut rest = text.trim();
    let mut sum = Duration::ZERO;
    loop {
        let (number, after) = rest.split_at(rest.find(|c| !is_number(c)).unwrap_or(rest.len()));
        let (unit, after) = after.split_at(after.find(is_number).unwrap_or(after.len()));
        let count: f64 = number.parse().map_err(|_| DurationError::NoNumber(text))?;
        let unit = unit.trim();
        // `M` stands for months in systemd and elsewhere.
        let is_unit = |name: &&str| name.eq_ignore_ascii_case(unit) && unit != "M";
        let unit_ms = match UNITS.iter().find(|(names, _)| names.iter().any(is_unit)) {
            Some((_, ms)) => *ms,
            None if unit.is_empty() => return Err(DurationError::NoUnit(text)),
            None => return Err(DurationError::UnknownUnit(unit)),
        };
        let part = match number.parse() {
            // Floating point would round large whole numbers.
            Ok(whole) => Duration::from_millis(whole).checked_mul(unit_ms),
            Err(_) => Duration::try_from_secs_f64(count * (f64::from(unit_ms) / 1_000.0)).ok(),
        };
        sum = part.and_then(|part| sum.checked_add(part)).ok_or(DurationError::TooLong(text))?;
        if after.is_empty() {
            return Ok(sum);
        }
        rest = after;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn milliseconds_are_rounded_down_and_saturate() {
        assert_eq!([Duration::from_micros(1_999), Duration::MAX].map(millis), [1, u64::MAX]);
    }

    #[test]
    fn durations_are_read_as_people_write_them() {
        for (text, ms) in [
            ("0", 0),
            ("30", 30_000),
            ("150ms", 150),
            ("2s", 2_000),
            ("1.5s", 1_500),
            ("2h", 7_200_000),
            ("1h30m", 5_400_000),
            (" 1 Hour 30min\r\n", 5_400_000),
            ("2d", 172_800_000),
            ("18446744073709551615ms", u64::MAX),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        assert_eq!(parse_duration("18446744073709551615"), Ok(Duration::from_secs(u64::MAX)));
    }

    #[test]
    fn an_invalid_duration_is_refused_with_what_is_accepted() {
        for (texts, accepted) in [
            (&["", "s", "-1s", "1.2.3s"][..], "is not a duration like 30s or 1h30m"),
            (&["1h30", "1 30s", "1.5", "99999999999999999999"], "needs a unit: ms, s, m, h or d"),
            (&["2x", "1e99s", "1M", "1h-30m"], "is unknown; use ms, s, m, h or d"),
            (
                &["999999999999999d", "99999999999999999999s", "18446744073709551615s1s"],
                "is too long: the limit is 18446744073709551615 seconds",
            ),
        ] {
            for text in texts {
                let message = parse_duration(text).unwrap_err().to_string();
                assert!(message.ends_with(accepted), "{text}: {message}");
            }
        }
    }
}
