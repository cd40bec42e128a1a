//! The user's directories, by the XDG Base Directory Specification.

use std::path::PathBuf;

/// Returns `HOME`, or else the user's home directory in the password database.
pub fn home() -> Option<PathBuf> {
    std::env::home_dir().filter(|home| !home.as_os_str().is_empty())
}

/// Returns the directory of the user's configuration file; `None` if the user has no home
/// directory.
pub fn config_directory() -> Option<PathBuf> {
    directory("XDG_CONFIG_HOME", ".config")
}

/// Returns the directory in which commands save state for later runs; `None` if the user has no
/// home directory.
pub fn state_directory() -> Option<PathBuf> {
    directory("XDG_STATE_HOME", ".local/state")
}

fn directory(variable: &str, in_home: &str) -> Option<PathBuf> {
    let given = std::env::var_os(variable).filter(|value| !value.is_empty()).map(PathBuf::from);
    Some(given.or_else(|| Some(home()?.join(in_home)))?.join("holdfast"))
}
