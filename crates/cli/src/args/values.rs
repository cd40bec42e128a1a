//! Parsers of the values of arguments. Each error says what is accepted.

use std::time::Duration;

use holdfast_model::History;

/// Parses a duration. clap needs an error that does not borrow the text.
pub fn duration(text: &str) -> Result<Duration, String> {
    holdfast_model::parse_duration(text).map_err(|error| error.to_string())
}

/// Parses the time limit of a command. It is capped so that adding it to a time cannot overflow.
pub fn time_limit(text: &str) -> Result<Duration, String> {
    const CENTURY: Duration = Duration::from_secs(100 * 365 * 86_400);
    duration(text).map(|limit| limit.min(CENTURY))
}

/// Parses a size like `2GiB`.
pub fn size(text: &str) -> Result<u64, String> {
    holdfast_model::parse_size(text).map_err(|error| error.to_string())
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
    /// Back up the keyspace.
    pub backup: bool,
    /// Change the keyspace itself.
    pub admin: bool,
}

/// Parses kinds of access, separated by commas.
pub fn verbs(text: &str) -> Result<Verbs, String> {
    let mut verbs = Verbs::default();
    for verb in text.split(',').map(str::trim) {
        match verb {
            "read" => verbs.read = true,
            "write" => verbs.write = true,
            "watch" => verbs.watch = true,
            "lock" => verbs.lock = true,
            "backup" => verbs.backup = true,
            "admin" => verbs.admin = true,
            "all" => {
                verbs = Verbs { read: true, write: true, watch: true, lock: true, ..verbs };
            }
            other => {
                return Err(format!(
                    "unknown permission {other:?}; expected read, write, watch, lock, backup, \
                     admin or all"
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
        assert_eq!(verbs("admin, write"), some(false, true, true));
        let most = Verbs { read: true, write: true, watch: true, lock: true, ..Verbs::default() };
        assert_eq!(verbs("backup"), Ok(Verbs { backup: true, ..Verbs::default() }));
        assert_eq!(verbs("all"), Ok(most));
        assert_eq!(verbs("admin,all"), Ok(Verbs { admin: true, ..most }));
        assert!(verbs("").is_err() && verbs("read,").is_err() && verbs("delete").is_err());
    }
}
