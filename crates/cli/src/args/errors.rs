//! Rewords clap's errors about invalid command lines, as text and as JSON. The *grammar* is the
//! clap definition of all commands.

use std::error::Error;
use std::ffi::OsString;
use std::num::{IntErrorKind, ParseIntError};

use clap::error::{ContextKind, ErrorKind};
use holdfast_model::setting::unquoted;

use crate::args::grammar;

/// Lets options take any value that begins with a minus. Use this only to explain a command line
/// that is already rejected: if a value was forgotten, the next option would be taken for it.
fn lenient(command: clap::Command) -> clap::Command {
    let command = command.mut_args(|argument| {
        let takes_values = argument.get_action().takes_values() && !argument.is_positional();
        argument.allow_hyphen_values(takes_values)
    });
    command.mut_subcommands(lenient)
}

/// Returns a clearer error if `error` is about a number or a misplaced `--guarded` in the command
/// line `line`.
pub fn explained(
    error: &clap::Error,
    line: impl IntoIterator<Item = OsString>,
) -> Option<clap::Error> {
    if error.kind() != ErrorKind::UnknownArgument {
        return explained_number(error);
    }
    let argument = error.get(ContextKind::InvalidArg)?.to_string();
    if argument == "--guarded" {
        let message = "--guarded must follow put, del, cas, incr, decr or txn; to guard several \
                       writes, use `holdfast txn --guarded`\n";
        return Some(clap::Error::raw(error.kind(), message).with_cmd(&grammar()));
    }
    // clap takes `-5s` for an unknown option, not for a negative value.
    let digits = argument.strip_prefix('-')?;
    if !digits.starts_with(|c: char| c.is_ascii_digit()) {
        return None;
    }
    let line: Vec<OsString> = line.into_iter().collect();
    let of_option = lenient(grammar()).try_get_matches_from(&line).err()?;
    let error = match of_option.kind() {
        ErrorKind::ValueValidation => of_option,
        _ => positional_error(line, &argument)?,
    };
    Some(explained_number(&error).unwrap_or(error))
}

/// Returns the validation error of a positional argument that clap mistook for the option
/// `taken_for`. It parses the line again, up to that argument and with `--` before it, so that
/// earlier options keep their meaning.
fn positional_error(mut line: Vec<OsString>, taken_for: &str) -> Option<clap::Error> {
    let is_taken = |word: &OsString| {
        let word = word.to_string_lossy();
        word.starts_with(taken_for) && word.parse::<f64>().is_err()
    };
    let at = line.iter().position(is_taken)?;
    line.truncate(at + 1);
    line.insert(at, "--".into());
    let error = grammar().try_get_matches_from(line).err()?;
    (error.kind() == ErrorKind::ValueValidation).then_some(error)
}

/// Says which numbers are accepted, instead of "invalid digit found in string".
fn explained_number(error: &clap::Error) -> Option<clap::Error> {
    let reason = error.source()?.downcast_ref::<ParseIntError>()?;
    let argument = error.get(ContextKind::InvalidArg)?;
    let value = error.get(ContextKind::InvalidValue)?;
    if *reason.kind() != IntErrorKind::InvalidDigit {
        return None;
    }
    let refused = format!("invalid value '{value}' for '{argument}'");
    let accepted = format!("{value} is not a whole number like 10");
    let message = format!("{refused}: {accepted}\n\nFor more information, try '--help'.\n");
    Some(clap::Error::raw(error.kind(), message).with_cmd(&grammar()))
}

/// Whether an invalid command line requests JSON output. The value from the environment applies if
/// the line has no `--output`.
pub fn asks_for_json(
    line: impl IntoIterator<Item = OsString>,
    environment: Option<OsString>,
) -> bool {
    let mut form = environment.map(|form| form.to_string_lossy().into_owned());
    let words = line.into_iter().map(|word| word.to_string_lossy().into_owned());
    let mut words = words.take_while(|word| word != "--");
    while let Some(word) = words.next() {
        let value = word.strip_prefix("--output").or_else(|| word.strip_prefix("-o"));
        match value {
            Some("") => form = words.next(),
            Some(value) => form = Some(value.trim_start_matches('=').to_owned()),
            None => {}
        }
    }
    form.is_some_and(|form| unquoted(&form).eq_ignore_ascii_case("json"))
}

/// Returns the reason of an error of the grammar in one line, without the usage.
pub fn reason(error: &clap::Error) -> String {
    if matches!(
        error.kind(),
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand | ErrorKind::MissingSubcommand
    ) {
        return "no command was given; --help lists them".to_owned();
    }
    let text = error.to_string();
    let reason = text.split("\n\n").next().unwrap_or_default();
    let reason: Vec<&str> = reason.trim_start_matches("error: ").split_whitespace().collect();
    reason.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_asked_for_even_in_a_line_with_a_mistake() {
        let asks = |line: &str, environment: Option<&str>| {
            asks_for_json(line.split(' ').map(OsString::from), environment.map(OsString::from))
        };
        for line in
            ["-o json put", "put --output json", "-ojson put", "put --output=json", "-o=json"]
        {
            assert!(asks(line, None) && asks(line, Some("raw")), "{line}");
        }
        assert!(asks("put", Some("json")) && !asks("put", None));
        assert!(!asks("-o table put", Some("json")) && !asks("lock a -- ls -o json", None));
    }

    #[test]
    fn the_reason_of_a_mistake_is_one_line() {
        let reason =
            |line: &str| reason(&grammar().try_get_matches_from(line.split(' ')).unwrap_err());
        let missing = "the following required arguments were not provided: <VALUE>";
        assert_eq!(reason("holdfast put a"), missing);
        assert_eq!(reason("holdfast conjure"), "unrecognized subcommand 'conjure'");
        for line in ["holdfast cluster", "holdfast -o json"] {
            assert_eq!(reason(line), "no command was given; --help lists them");
        }
    }

    #[test]
    fn a_value_with_a_minus_is_refused_with_what_is_accepted() {
        for (line, accepted) in [
            ("put a b --ttl -5", "'-5' for '--ttl <TTL>': \"-5\" is not a duration like 30s"),
            ("put a b --ttl -5s", "\"-5s\" is not a duration like 30s"),
            ("--timeout -1s get a", "\"-1s\" is not a duration like 30s"),
            ("cluster maintain 3 -5", "\"-5\" is not a duration like 30s"),
            ("cluster maintain 3 -5s", "'-5s' for '<TIME>': \"-5s\" is not a duration like 30s"),
            ("cluster maintain -5 -5s", "-5 is not a whole number like 10"),
            ("cluster maintain 3 -ojson -5s", "\"-5s\" is not a duration like 30s"),
            ("incr -5 -5k", "-5k is not a whole number like 10"),
            ("cluster drain -5k", "-5k is not a whole number like 10"),
            ("put a b --if-revision -5", "'-5' for '--if-revision <N>': -5 is not a whole number"),
            ("scan --limit -5", "-5 is not a whole number like 10"),
            ("cluster drain -5", "-5 is not a whole number like 10"),
            ("cluster hot --limit many", "many is not a whole number like 10"),
            ("lock a --permits -5 -- ls", "-5 is not in 1..=1000"),
            ("keyspace create a --quota -5GiB", "\"-5GiB\" is not a size like 2GiB"),
            ("keyspace create a --history -5", "also accepted: latest, manual or a number of"),
            ("scan --limit -5k", "-5k is not a whole number like 10"),
            ("put a b --ttl --if-absent", "a value is required for '--ttl <TTL>' but none was"),
            ("scan a --limit -o json", "a value is required for '--limit <N>' but none was"),
            ("lock a --ttl -- ls", "a value is required for '--ttl <TTL>' but none was"),
        ] {
            let words = ["holdfast"].into_iter().chain(line.split(' '));
            let words: Vec<OsString> = words.map(OsString::from).collect();
            let error = grammar().try_get_matches_from(&words).unwrap_err();
            let error = explained(&error, words).unwrap_or(error);
            assert_eq!(error.exit_code(), 2, "{line}");
            assert!(reason(&error).contains(accepted), "{line}: {error}");
            assert!(error.to_string().ends_with("\n\nFor more information, try '--help'.\n"));
        }
        let json = ["holdfast", "cluster", "maintain", "3", "-ojson", "1h"];
        assert!(grammar().try_get_matches_from(json).is_ok());
    }
}
