//! Parsers of the values of arguments. Each error says what is accepted.

use std::time::Duration;

use holdfast_model::History;

/// Parses a duration. clap needs an error that does not borrow the text.
pub fn duration(text: &str) -> Result<Duration, String> {
    holdfast_model::parse_duration(text).map_err(|error| error.to_string())
}

/// Parses the time limit of a command. No clock can be asked for the time after the longest ones.
pub fn time_limit(text: &str) -> Result<Duration, String> {
    const CENTURY: Duration = Duration::from_secs(100 * 365 * 86_400);
    duration(text).map(|limit| limit.min(CENTURY))
}

/// Units of sizes with their number of bytes; a number without a unit is in bytes.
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

/// Parses a size like `2GiB`.
pub fn size(text: &str) -> Result<u64, String> {
    let wrong = || format!("{text:?} is not a size like 2GiB, 500MB or 1000000");
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let number: u64 = number.parse().map_err(|_| wrong())?;
    let unit = unit.trim_start();
    let bytes = match SIZE_UNITS.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit)) {
        Some((_, bytes)) => *bytes,
        None if unit.is_empty() => 1,
        None => return Err(wrong()),
    };
    number.checked_mul(bytes).ok_or_else(|| format!("{text:?} is too large"))
}

/// Parses the history that a keyspace keeps.
pub fn history(text: &str) -> Result<History, String> {
    match text {
        "latest" => Ok(History::Latest),
        "manual" => Ok(History::Manual),
        _ => match text.parse::<u64>() {
            Ok(revisions) if revisions > 0 => Ok(History::Revisions(revisions)),
            Ok(_) => {
                Err("the number of revisions must be at least 1; use `latest` to keep no history"
                    .into())
            }
            Err(_) => duration(text).map(History::Duration).map_err(|wrong| {
                format!("{wrong}; also accepted: latest, manual or a number of revisions")
            }),
        },
    }
}

/// The kinds of access that a role allows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Verbs {
    /// Read keys, their history and leases.
    pub read: bool,
    /// Write keys and leases.
    pub write: bool,
    /// Watch keys.
    pub watch: bool,
    /// Use locks.
    pub lock: bool,
    /// Change the keyspace itself.
    pub admin: bool,
}

/// Parses kinds of access, separated by commas.
pub fn verbs(text: &str) -> Result<Verbs, String> {
    let mut verbs = Verbs::default();
    for verb in text.split(',') {
        match verb {
            "read" => verbs.read = true,
            "write" => verbs.write = true,
            "watch" => verbs.watch = true,
            "lock" => verbs.lock = true,
            "admin" => verbs.admin = true,
            "all" => {
                verbs = Verbs { read: true, write: true, watch: true, lock: true, ..verbs };
            }
            other => {
                return Err(format!(
                    "unknown permission {other:?}; expected read, write, watch, lock, admin or all"
                ));
            }
        }
    }
    Ok(verbs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_verbs_of_a_role_are_told_apart() {
        let some = |read, write, admin| Ok(Verbs { read, write, admin, ..Verbs::default() });
        assert_eq!(verbs("read"), some(true, false, false));
        assert_eq!(verbs("admin,write"), some(false, true, true));
        let most = Verbs { read: true, write: true, watch: true, lock: true, admin: false };
        assert_eq!(verbs("all"), Ok(most));
        assert_eq!(verbs("admin,all"), Ok(Verbs { admin: true, ..most }));
        assert!(verbs("").is_err() && verbs("read,").is_err() && verbs("delete").is_err());
    }

    #[test]
    fn sizes_are_read_as_people_write_them() {
        let sizes =
            [("2GiB", 2 << 30), ("500MB", 500_000_000), ("7", 7), ("0", 0), ("1 kib", 1024)];
        for (text, bytes) in sizes {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for bad in ["", "GiB", "2G", "2.5GiB", "-1", "20000000TiB", "2GiBs"] {
            assert!(size(bad).is_err(), "{bad}");
        }
    }
}
