//! Parses the point in time that a user gives to `--at`: an absolute time, or an age.

use std::str::FromStr;
use std::time::Duration;

use holdfast_model::{millis, parse_duration};
use time::{Date, Month, PrimitiveDateTime, Time};

const FORMS: &str = "write a time with its zone, such as 2026-05-04T12:30:00Z or \
                     \"2026-05-04 14:30 +02:00\", or an age, such as 10m";

/// A point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeSpec {
    /// Milliseconds since the Unix epoch.
    At(u64),
    /// A duration before now.
    Ago(Duration),
}

impl TimeSpec {
    /// Returns the milliseconds since the Unix epoch, if the wall time is `now`.
    pub fn wall_ms(self, now: Duration) -> u64 {
        match self {
            Self::At(wall_ms) => wall_ms,
            Self::Ago(age) => millis(now.saturating_sub(age)),
        }
    }
}

impl FromStr for TimeSpec {
    type Err = String;

    /// Parses RFC 3339, also with spaces, without seconds or with `UTC` as the zone, or an age like
    /// `10m` and `2 hours ago`. It also reads `@SECONDS`, and what `date` and Go print.
    ///
    /// A time without a zone is rejected: a wrong guess would restore a state that is hours off,
    /// which might go unnoticed.
    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        if let Some(seconds) = text.strip_prefix('@') {
            return unix_time(seconds).ok_or_else(|| format!("{text:?} is not a time; {FORMS}"));
        }
        let lower = text.to_ascii_lowercase();
        let lower = compact(&lower).or_else(|| in_words(&lower)).unwrap_or(lower);
        let mut rest = Scanner(&lower);
        let Some(date) = rest.date() else { return age(text) };
        let invalid = |what| format!("{text:?} has an invalid {what}; {FORMS}");
        let date = date.ok_or_else(|| invalid("date"))?;
        if rest.0.is_empty() {
            return Err(format!("{text:?} has no time of day; {FORMS}"));
        }
        let time = rest.time().ok_or_else(|| invalid("time of day"))?;
        if rest.0.is_empty() {
            return Err(format!(
                "{text:?} has no time zone; append Z for UTC, or an offset such as +02:00"
            ));
        }
        let offset_seconds = rest.zone().ok_or_else(|| invalid("time zone"))?;
        let seconds = PrimitiveDateTime::new(date, time).assume_utc().unix_timestamp();
        let wall_ms = (seconds - offset_seconds) * 1_000 + i64::from(time.millisecond());
        wall_ms.try_into().map(Self::At).map_err(|_| format!("{text:?} is before 1970"))
    }
}

/// Parses seconds since the Unix epoch, with an optional fraction.
fn unix_time(text: &str) -> Option<TimeSpec> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, "0"));
    fraction.bytes().all(|digit| digit.is_ascii_digit()).then_some(())?;
    seconds.parse::<u64>().ok()?;
    format!("{seconds}{fraction:0<3.3}").parse().ok().map(TimeSpec::At)
}

/// Rewrites `20260504t123000z` as RFC 3339.
fn compact(text: &str) -> Option<String> {
    let mut rest = Scanner(text);
    let date: u32 = rest.number(8)?;
    rest.skip("t").then_some(())?;
    let time: u32 = rest.number(6)?;
    let parts = |number: u32| (number / 10_000, number / 100 % 100, number % 100);
    let ((year, month, day), (hour, minute, second)) = (parts(date), parts(time));
    Some(format!("{year:04}-{month:02}-{day:02}t{hour:02}:{minute:02}:{second:02}{}", rest.0))
}

/// Rewrites the forms of `date`, `date -R` and systemd, which begin with the weekday, as RFC 3339.
fn in_words(text: &str) -> Option<String> {
    let index = |names: &str, name: &str| names.split(' ').position(|one| one == name);
    let mut words: Vec<&str> = text.split([' ', ',']).filter(|word| !word.is_empty()).collect();
    index("mon tue wed thu fri sat sun", words.first()?)?;
    words.remove(0);
    let month = |word: &str| index("jan feb mar apr may jun jul aug sep oct nov dec", word);
    if words.iter().all(|word| month(word).is_none()) {
        return Some(words.join(" "));
    }
    let mut take = |is_it: &dyn Fn(&str) -> bool| {
        words.iter().position(|word| is_it(word)).map(|at| words.remove(at))
    };
    let is_number = |word: &str| word.bytes().all(|digit| digit.is_ascii_digit());
    let month = month(take(&|word| month(word).is_some())?)? + 1;
    let (day, year) = (take(&is_number)?, take(&is_number)?);
    let (hour, minutes) = take(&|word| word.contains(':'))?.split_once(':')?;
    let hour = match (hour.parse::<u8>().ok()?, take(&|word| ["am", "pm"].contains(&word))) {
        (hour, None) => hour,
        (hour @ 1..=12, Some(half)) => hour % 12 + if half == "pm" { 12 } else { 0 },
        _ => return None,
    };
    Some(format!("{year}-{month:02}-{day:0>2} {hour:02}:{minutes} {}", words.join(" ")))
}

fn age(text: &str) -> Result<TimeSpec, String> {
    let age = text.strip_suffix("ago").or_else(|| text.strip_prefix('-')).unwrap_or(text).trim();
    // A bare number could be seconds, a year, a revision or a Unix time.
    let has_unit = age.ends_with(|last: char| last.is_ascii_alphabetic());
    let age = parse_duration(age).ok().filter(|_| has_unit);
    age.map(TimeSpec::Ago).ok_or_else(|| format!("{text:?} is not a time; {FORMS}"))
}

/// The unparsed remainder of a lowercase text.
struct Scanner<'a>(&'a str);

impl Scanner<'_> {
    /// Returns `None` if the text does not look like a date, and `Some(None)` if there is no such
    /// day.
    fn date(&mut self) -> Option<Option<Date>> {
        let year = self.number(4)?;
        self.skip("-").then_some(())?;
        let month: u8 = self.number(2)?;
        self.skip("-").then_some(())?;
        let day = self.number(2)?;
        let month = Month::try_from(month).ok();
        Some(month.and_then(|month| Date::from_calendar_date(year, month, day).ok()))
    }

    fn time(&mut self) -> Option<Time> {
        if !self.skip("t") {
            self.0 = self.0.strip_prefix(' ')?.trim_start();
        }
        let hour = self.number(2).or_else(|| self.number(1))?;
        self.skip(":").then_some(())?;
        let minute = self.number(2)?;
        let second = if self.skip(":") { self.number(2)? } else { 0 };
        let mut millisecond = 0;
        if self.skip(".") || self.skip(",") {
            let rest = self.0.trim_start_matches(|digit: char| digit.is_ascii_digit());
            let digits = self.0.strip_suffix(rest).filter(|digits| !digits.is_empty())?;
            millisecond = format!("{digits:0<3.3}").parse().ok()?;
            self.0 = rest;
        }
        self.0 = self.0.trim_start();
        Time::from_hms_milli(hour, minute, second, millisecond).ok()
    }

    /// Returns the offset from UTC in seconds, if it is all that is left.
    fn zone(&mut self) -> Option<i64> {
        if ["z", "utc", "gmt"].contains(&self.0) {
            return Some(0);
        }
        // Go prints the name of the zone after its offset.
        if let Some((offset, name)) = self.0.split_once(' ') {
            let is_name = name.len() > 2 && name.bytes().all(|byte| byte.is_ascii_alphabetic());
            (is_name || offset.starts_with(name)).then_some(())?;
            self.0 = offset;
        }
        let sign = if self.skip("+") { 1 } else { self.skip("-").then_some(-1)? };
        let hours: i64 = self.number(2)?;
        let has_minutes = self.skip(":") || !self.0.is_empty();
        let minutes: i64 = if has_minutes { self.number(2)? } else { 0 };
        let is_valid = hours < 24 && minutes < 60 && self.0.is_empty();
        is_valid.then_some(sign * (hours * 60 + minutes) * 60)
    }

    fn number<T: FromStr>(&mut self, digits: usize) -> Option<T> {
        let (number, rest) = self.0.split_at_checked(digits)?;
        number.bytes().all(|digit| digit.is_ascii_digit()).then_some(())?;
        self.0 = rest;
        number.parse().ok()
    }

    fn skip(&mut self, text: &str) -> bool {
        self.0.strip_prefix(text).map(|rest| self.0 = rest).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 2026-05-04T12:30:00Z.
    const NOON_MS: u64 = 1_777_897_800_000;

    #[test]
    fn times_are_read_as_people_type_them() {
        for (text, after_ms) in [
            ("2026-05-04T12:30:00Z", 0),
            ("2026-05-04t12:30z", 0),
            (" 2026-05-04  12:30:07 UTC\n", 7_000),
            ("2026-05-04 12:30:00.25 GMT", 250),
            ("2026-05-04T12:30:00,123456789+00:00", 123),
            ("2026-05-04 14:30:00+02", 0),
            ("2026-05-04 18:00:00 +0530", 0),
            ("2026-05-04 5:30-07:00", 0),
            ("2026-05-05T01:30:00+13:00", 0),
            ("@1777897800", 0),
            ("@1777897800.25", 250),
            ("20260504T123000Z", 0),
            ("20260504T143000.118+0200", 118),
            ("2026-05-04 12:30:00.5 +0000 UTC", 500),
            ("2026-05-04 14:30:00 +0200 CEST", 0),
            ("Mon May  4 12:30:00 UTC 2026", 0),
            ("Mon May  4 12:30:00 PM UTC 2026", 0),
            ("Mon 04 May 2026 03:30:00 PM +03", 0),
            ("Mon, 04 May 2026 14:30:00 +0200", 0),
            ("Mon 2026-05-04 12:30:00 UTC", 0),
        ] {
            assert_eq!(text.parse(), Ok(TimeSpec::At(NOON_MS + after_ms)), "{text}");
        }
    }

    #[test]
    fn ages_count_back_from_now() {
        for text in ["90m", "1h30m", "-90m", "90m ago", "1 hour 30 minutes ago"] {
            let when: TimeSpec = text.parse().unwrap();
            assert_eq!(when.wall_ms(Duration::from_millis(NOON_MS)), NOON_MS - 5_400_000);
        }
    }

    #[test]
    fn nothing_is_guessed() {
        for (text, reason) in [
            ("2026-05-04 12:30:00", "has no time zone"),
            ("2026-05-04T12:30", "has no time zone"),
            ("2026-05-04", "has no time of day"),
            ("2026-05-04 12:30 CST", "invalid time zone"),
            ("2026-05-04 12:30+2", "invalid time zone"),
            ("2026-05-04 12:30+02:", "invalid time zone"),
            ("2026-05-04 12:30 pm +02:00", "invalid time zone"),
            ("2026-02-30T12:30Z", "invalid date"),
            ("2026-05-04T24:30Z", "invalid time of day"),
            ("1969-05-04T12:30Z", "before 1970"),
            ("1777897800", "is not a time"),
            ("@", "is not a time"),
            ("20260504T123000", "has no time zone"),
            ("Mon May  4 12:30:00 2026", "has no time zone"),
            ("Mon May  4 12:30:00 CST 2026", "invalid time zone"),
            ("2026-05-04 2:30 +02:00 pm", "invalid time zone"),
            ("12:30", "is not a time"),
            ("04/05/2026", "is not a time"),
            ("202é-05-04", "is not a time"),
            ("", "is not a time"),
        ] {
            let error = text.parse::<TimeSpec>().unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
