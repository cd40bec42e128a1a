//! Detects arguments that clap mistakes for `-h` or `-V`. The program would otherwise print its
//! help or version and exit with success, although no command has run.

use std::ffi::OsString;

use clap::error::ErrorKind;

/// Returns a usage error if `error` shows the help or the version for an argument of `line` that
/// only begins with `-h` or `-V`. clap reads `-hostname` as a group of short options, and stops at
/// the first. If the binary `has_positionals`, the error says how to pass such a value.
pub fn mistaken_help(
    error: &clap::Error,
    line: impl IntoIterator<Item = OsString>,
    has_positionals: bool,
) -> Option<clap::Error> {
    let flag = match error.kind() {
        ErrorKind::DisplayHelp => "-h",
        ErrorKind::DisplayVersion => "-V",
        _ => return None,
    };
    let words = line.into_iter().skip(1).take_while(|word| word != "--");
    let mut words = words.map(|word| word.to_string_lossy().into_owned());
    let word = words.find(|word| word.starts_with(flag) && word != flag)?;
    let word = crate::output::escaped(word.as_bytes());
    let mut message = format!("unexpected argument '{word}' found\n\n");
    if has_positionals {
        message += &format!("  tip: to pass '{word}' as a value, use '-- {word}'\n\n");
    }
    message += "For more information, try '--help'.\n";
    Some(clap::Error::raw(ErrorKind::UnknownArgument, message))
}
