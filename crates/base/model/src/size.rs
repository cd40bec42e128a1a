//! Sizes as users write them, on the command line and in the configuration.

/// The units of sizes with their number of bytes, the binary ones first and each kind descending.
pub const SIZE_UNITS: [(&str, u64); 8] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("TB", 1_000_000_000_000),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("KB", 1_000),
];
/// Maximum number of digits after the decimal point.
const DECIMALS_MAX: u32 = 12;

/// The reason why a text is not a size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SizeError<'a> {
    /// The text has another form.
    #[error("{0:?} is not a size like 2GiB, 500MB or 1000000")]
    Malformed(&'a str),
    /// The unit is one letter, which is binary in Docker and systemd but decimal in Kubernetes.
    #[error("the unit is ambiguous; write {number}{letter}iB or {number}{letter}B")]
    Ambiguous {
        /// The number before the unit.
        number: &'a str,
        /// The unit, in upper case.
        letter: char,
    },
    /// The text stands for more than [`u64::MAX`] bytes.
    #[error("{0:?} is too large")]
    TooLarge(&'a str),
}

/// Parses `512MiB`, `512Mi`, `1.5 GB`, `100B` or a number of bytes. The case of the unit does not
/// matter, and a fraction of a byte is dropped.
///
/// # Errors
/// The text has another form; the message says which forms are accepted.
pub fn parse_size(text: &str) -> Result<u64, SizeError<'_>> {
    let trimmed = text.trim();
    let end = trimmed.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(trimmed.len());
    let (number, unit) = trimmed.split_at(end);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 =
        format!("{whole}{fraction}").parse().map_err(|_| SizeError::Malformed(text))?;
    let unit = unit.trim_start().to_ascii_uppercase();
    let is_unit = |name: &str| {
        name.eq_ignore_ascii_case(&unit)
            || unit.ends_with('I') && name.eq_ignore_ascii_case(&format!("{unit}B"))
    };
    let unit_bytes = match (SIZE_UNITS.iter().find(|(name, _)| is_unit(name)), unit.parse::<char>())
    {
        (Some((_, bytes)), _) => *bytes,
        (None, Ok(letter @ ('K' | 'M' | 'G' | 'T'))) => {
            return Err(SizeError::Ambiguous { number, letter });
        }
        // The point in `1.000` may separate thousands.
        (None, _) if matches!(unit.as_str(), "" | "B") && whole == number => 1,
        (None, _) => return Err(SizeError::Malformed(text)),
    };
    let decimals = u32::try_from(fraction.len()).ok().filter(|count| *count <= DECIMALS_MAX);
    let divisor = 10_u128.pow(decimals.ok_or(SizeError::Malformed(text))?);
    let bytes = digits.checked_mul(unit_bytes.into()).map(|product| product / divisor);
    bytes.and_then(|bytes| bytes.try_into().ok()).ok_or(SizeError::TooLarge(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_as_people_write_them() {
        for (text, bytes) in [
            ("0", 0),
            ("7", 7),
            ("100B", 100),
            ("1 kib", 1024),
            ("500MB", 500_000_000),
            (" 512Mi\r\n", 512 << 20),
            ("2GiB", 2 << 30),
            ("2.5GiB", 5 << 29),
            ("0.1KiB", 102),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn an_invalid_size_is_refused_with_what_is_accepted() {
        for (texts, accepted) in [
            (&["", "GiB", "-1", "2GiBs", "1.000", "1,5GiB", "1.2.3MB", "1i"][..], "like 2GiB"),
            (&["2G", "2 g"], "write 2GiB or 2GB"),
            (&["20000000TiB", "18446744073709551616"], "too large"),
        ] {
            for text in texts {
                let message = parse_size(text).unwrap_err().to_string();
                assert!(message.contains(accepted), "{text}: {message}");
            }
        }
    }
}
