//! Parses the query parameters of a request: percent-encoded bytes, numbers, durations and flags.

use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use holdfast_gateway::excerpt::excerpt;
use holdfast_model::parse_duration;

use crate::problem::Problem;

/// The query of a request, every parameter at most once.
#[derive(Clone, Debug, Default)]
pub(crate) struct Parameters(Vec<(String, Bytes)>);

impl Parameters {
    /// Reads the query of a request whose route has the parameters `known`.
    pub fn of(query: &str, known: &[&str]) -> Result<Self, Problem> {
        let mut found: Vec<(String, Bytes)> = Vec::new();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            if !known.contains(&name) {
                let text =
                    format!("unknown parameter {name:?}; expected one of: {}", known.join(", "));
                return Err(Problem::invalid(text));
            }
            if found.iter().any(|(earlier, _)| earlier == name) {
                return Err(Problem::invalid(format!("{name} must not be repeated")));
            }
            let value = decoded(value, true).ok_or_else(|| not_encoded(name))?;
            found.push((name.to_owned(), value));
        }
        Ok(Self(found))
    }

    /// Returns the bytes of a parameter.
    pub fn bytes(&self, name: &str) -> Option<&Bytes> {
        self.0.iter().find(|(given, _)| given == name).map(|(_, value)| value)
    }

    /// Returns a parameter that is text.
    pub fn text(&self, name: &str) -> Result<Option<&str>, Problem> {
        let text = self.bytes(name).map(|bytes| std::str::from_utf8(bytes));
        text.transpose().map_err(|_| Problem::invalid(format!("{name} must be valid UTF-8")))
    }

    /// Returns a parameter that is a number.
    pub fn number<N: FromStr>(&self, name: &str) -> Result<Option<N>, Problem> {
        let Some(text) = self.text(name)? else { return Ok(None) };
        let wrong = |_| Problem::invalid(format!("{name} must be an integer, got {text:?}"));
        text.parse().map(Some).map_err(wrong)
    }

    /// Returns a parameter that is a duration.
    pub fn duration(&self, name: &str) -> Result<Option<Duration>, Problem> {
        self.text(name)?.map(|text| duration(name, text)).transpose()
    }

    /// Returns whether a parameter is set: `true`, or given without a value.
    pub fn flag(&self, name: &str) -> Result<bool, Problem> {
        match self.text(name)? {
            Some("true" | "") => Ok(true),
            None | Some("false") => Ok(false),
            Some(text) => {
                Err(Problem::invalid(format!("{name} must be true or false, got {text:?}")))
            }
        }
    }
}

/// Parses a duration like `30`, `30s` or `1h30m`. `name` is the parameter, for the error.
pub(crate) fn duration(name: &str, text: &str) -> Result<Duration, Problem> {
    parse_duration(text).map_err(|_| {
        Problem::invalid(format!(
            "{name} must be a duration such as 30s or 1h30m, got {:?}",
            excerpt(text)
        ))
    })
}

/// Returns the bytes that a percent-encoded text stands for; in a query a plus is a space. `None`
/// if a percent sign is not followed by two digits.
pub(crate) fn decoded(text: &str, is_query: bool) -> Option<Bytes> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        bytes.push(match byte {
            b'%' => {
                let mut digit = || char::from(rest.next()?).to_digit(16);
                u8::try_from(digit()? * 16 + digit()?).ok()?
            }
            b'+' if is_query => b' ',
            byte => byte,
        });
    }
    Some(bytes.into())
}

/// Returns the problem for a part of the URL that cannot be decoded.
pub(crate) fn not_encoded(what: &str) -> Problem {
    Problem::invalid(format!("invalid percent-encoding in {what}: expected two hex digits after %"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_can_be_written_in_an_address() {
        let all: Vec<u8> = (0..=255).collect();
        let encoded: String = all.iter().map(|byte| format!("%{byte:02x}")).collect();
        assert_eq!(decoded(&encoded, false).unwrap(), all);
        assert_eq!(decoded("a/b+c", false).unwrap(), "a/b+c");
        assert_eq!(decoded("a+b%2B", true).unwrap(), "a b+");
        for wrong in ["%", "%4", "%zz", "a%"] {
            assert_eq!(decoded(wrong, false), None, "{wrong}");
        }
    }

    #[test]
    fn times_are_read_as_the_command_line_reads_them() {
        assert_eq!(duration("ttl", "1.5s").ok(), Some(Duration::from_millis(1_500)));
        assert!(duration("ttl", "1h30").is_err());
    }

    #[test]
    fn a_misspelt_or_repeated_parameter_is_refused() {
        let of = |query| Parameters::of(query, &["ttl", "keys_only"]);
        let found = of("ttl=3&keys_only").unwrap();
        assert_eq!(found.number::<u64>("ttl").unwrap(), Some(3));
        assert!(found.flag("keys_only").unwrap() && !found.flag("ttl2").unwrap());
        for wrong in ["tll=3", "ttl=3&ttl=3", "ttl=%"] {
            assert!(of(wrong).is_err(), "{wrong}");
        }
    }
}
