//! Writes the output of commands: exact bytes for programs, and tables and escaped text for
//! terminals. A closed pipe is not an error.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::io::{self, IsTerminal, Write};

use anyhow::Result;
use bytes::Bytes;
use clap::ValueEnum;
use serde_json::Value;

use crate::exit::refused;

/// The format in which answers are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// Human-readable text and tables.
    Table,
    /// One JSON document, or one per line for streams. Errors are printed as JSON on standard
    /// error.
    Json,
    /// The exact bytes of values and nothing else.
    Raw,
}

/// Writes `bytes` to standard output. If the reader has closed it, the program exits with success.
pub fn emit(bytes: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => std::process::exit(0),
        other => other,
    }
}

/// Writes whole lines of text or JSON to standard output. A file or a pipe gets the exact bytes; a
/// terminal gets escapes for the characters that it would act on.
pub fn emit_text(bytes: &[u8]) -> io::Result<()> {
    if is_terminal() { emit(terminal_safe(bytes).as_bytes()) } else { emit(bytes) }
}

/// Writes a line to standard output, like [`emit_text`].
pub fn line(text: &str) -> io::Result<()> {
    emit_text(format!("{text}\n").as_bytes())
}

/// Reports a negative result or a failure on standard error, because standard output has only
/// results. With JSON output it prints `document`, otherwise `text`.
pub fn verdict(form: Output, document: &Value, text: &str) {
    match form {
        Output::Json => note(&document.to_string()),
        Output::Table | Output::Raw => note(text),
    }
}

/// Writes a line to standard error in a single write, because other processes may share it.
pub fn note(text: &str) {
    let text =
        if is_stderr_terminal() { Cow::Owned(terminal_safe(text.as_bytes())) } else { text.into() };
    // There is no other place to report a failure.
    let _ = io::stderr().write_all(format!("{text}\n").as_bytes());
}

/// Whether standard error is a terminal, so that progress is worth reporting.
pub fn is_stderr_terminal() -> bool {
    io::stderr().is_terminal()
}

/// Whether progress bars and colours may be shown on standard error.
pub fn decorated() -> bool {
    is_stderr_terminal() && !forbids_colour(std::env::var_os("NO_COLOR").as_deref())
}

/// Whether `NO_COLOR` forbids colour: an empty value does not (no-color.org).
fn forbids_colour(no_color: Option<&OsStr>) -> bool {
    no_color.is_some_and(|value| !value.is_empty())
}

/// Whether standard output is a terminal, and so read by people.
pub fn is_terminal() -> bool {
    io::stdout().is_terminal()
}

/// Whether a terminal acts on a character instead of showing it: a control character, a line or
/// paragraph separator, or a bidirectional control, which reorders the text around it.
fn is_active(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
        )
}

/// Returns lines that are safe to show on a terminal. Active characters (see [`is_active`]) other
/// than tabs and line feeds become JSON escapes, so that a JSON document keeps its value.
fn terminal_safe(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            if is_active(character) && !matches!(character, '\t' | '\n') {
                text.push_str(&format!("\\u{:04x}", u32::from(character)));
            } else {
                text.push(character);
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

/// Formats bytes on one line: escaped on a terminal. Elsewhere printable text stays unchanged,
/// backslashes included, because programs read it.
pub fn readable(bytes: &[u8]) -> String {
    if is_terminal() {
        return escaped(bytes);
    }
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.chars().any(char::is_control) => text.to_owned(),
        _ => bytes.escape_ascii().to_string(),
    }
}

/// Returns the function that formats bytes on one line.
pub fn form(always_escaped: bool) -> fn(&[u8]) -> String {
    if always_escaped { escaped } else { readable }
}

/// Formats bytes on one line so that every text stands for exactly one sequence of bytes:
/// backslashes and everything that is not printable UTF-8 are escaped.
pub fn escaped(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            if character == '\\' || is_active(character) {
                let mut bytes = [0; 4];
                let bytes = character.encode_utf8(&mut bytes).as_bytes();
                text.extend(bytes.escape_ascii().map(char::from));
            } else {
                text.push(character);
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

/// Returns `text` as one shell word, quoted if necessary, for a suggested command.
pub fn word(text: impl std::fmt::Display) -> String {
    let text = text.to_string();
    let is_plain = |c: char| c.is_alphanumeric() || "-_./:@%+=,".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        text
    } else {
        format!("'{}'", text.replace('\'', "'\\''"))
    }
}

/// Returns the bytes of a key given on the command line.
///
/// # Errors
/// `is_escaped` is set, and `text` has an invalid escape sequence.
pub fn parse_key(text: &str, is_escaped: bool) -> Result<Bytes> {
    if !is_escaped {
        return Ok(Bytes::copy_from_slice(text.as_bytes()));
    }
    unescaped(text).map(Bytes::from).ok_or_else(|| {
        refused(format!(
            "{text}: invalid escape; a backslash must be followed by \\ n r t \" ' or by x and \
             two hex digits"
        ))
    })
}

fn unescaped(text: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        if byte != b'\\' {
            bytes.push(byte);
            continue;
        }
        bytes.push(match rest.next()? {
            b'n' => b'\n',
            b'r' => b'\r',
            b't' => b'\t',
            b'x' => {
                let mut digit = || char::from(rest.next()?).to_digit(16);
                u8::try_from(digit()? * 16 + digit()?).ok()?
            }
            same @ (b'\\' | b'"' | b'\'') => same,
            _ => return None,
        });
    }
    Some(bytes)
}

/// A table with aligned columns; columns of numbers are aligned right.
#[derive(Debug, Default)]
pub struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    /// Creates a table with these column heads.
    pub fn new<const N: usize>(heads: [&str; N]) -> Self {
        Self::of(&heads)
    }

    /// As [`Table::new`], for any number of heads.
    pub fn of(heads: &[&str]) -> Self {
        Self { rows: vec![heads.iter().map(|h| (*h).to_owned()).collect()] }
    }

    /// Adds a row. On a terminal, active characters are escaped before the columns are measured.
    pub fn row(&mut self, mut cells: Vec<String>) {
        if is_terminal() {
            cells = cells.iter().map(|cell| terminal_safe(cell.as_bytes())).collect();
        }
        self.rows.push(cells);
    }

    /// Returns the table as lines.
    pub fn render(&self) -> String {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        let width = |c: usize| {
            self.rows.iter().filter_map(|r| r.get(c)).map(|s| s.chars().count()).max().unwrap_or(0)
        };
        let widths: Vec<usize> = (0..columns).map(width).collect();
        let numeric = |cell: &str| cell.starts_with(|c: char| c.is_ascii_digit());
        let mut text = String::new();
        for row in &self.rows {
            let mut line = String::new();
            for (c, (cell, width)) in row.iter().zip(&widths).enumerate() {
                let right = self.rows.get(1).and_then(|r| r.get(c)).is_some_and(|s| numeric(s));
                let pad = " ".repeat(width.saturating_sub(cell.chars().count()));
                let separator = if c == 0 { "" } else { "  " };
                let (before, after) =
                    if right { (pad, String::new()) } else { (String::new(), pad) };
                line.push_str(separator);
                line.push_str(&before);
                line.push_str(cell);
                line.push_str(&after);
            }
            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_no_color_forbids_nothing() {
        assert!(!forbids_colour(None));
        assert!(!forbids_colour(Some(OsStr::new(""))));
        assert!(forbids_colour(Some(OsStr::new("1"))));
    }

    #[test]
    fn a_word_of_a_command_is_quoted_if_a_shell_would_change_it() {
        for (text, typed) in [
            ("certs/n-1/node.key", "certs/n-1/node.key"),
            ("ann lee", "'ann lee'"),
            ("*.example.org", "'*.example.org'"),
            ("it's", "'it'\\''s'"),
            ("", "''"),
        ] {
            assert_eq!(word(text), typed);
        }
    }

    #[test]
    fn columns_line_up_and_numbers_stand_right() {
        let mut table = Table::new(["name", "n"]);
        table.row(vec!["a".into(), "5".into()]);
        table.row(vec!["long".into(), "123".into()]);
        assert_eq!(table.render(), "name    n\na       5\nlong  123\n");
    }

    #[test]
    fn json_for_a_terminal_keeps_its_value_without_active_characters() {
        let value = Value::from(('\0'..='\u{2100}').collect::<String>());
        let shown = terminal_safe(value.to_string().as_bytes());
        assert!(!shown.contains(is_active));
        assert_eq!(serde_json::from_str::<Value>(&shown).unwrap(), value);
        assert_eq!(terminal_safe(b"k\t\x1b[2J\xff\n"), "k\t\\u001b[2J\\xff\n");
    }

    #[test]
    fn bytes_that_are_not_text_are_escaped() {
        assert_eq!(readable("grün".as_bytes()), "grün");
        assert_eq!(readable(b"a\n\xff"), "a\\n\\xff");
    }

    #[test]
    fn escaped_bytes_can_be_told_apart_and_given_back() {
        let all: Vec<u8> = (0..=255).collect();
        for (bytes, text) in [
            (&b"C:\\new"[..], "C:\\\\new"),
            (b"C:\new", "C:\\new"),
            ("grün\u{85}\"".as_bytes(), "grün\\xc2\\x85\""),
            (b"lat\xe9", "lat\\xe9"),
            ("a\u{202e}b".as_bytes(), "a\\xe2\\x80\\xaeb"),
            (&all, &escaped(&all)),
        ] {
            assert_eq!(escaped(bytes), text);
            assert_eq!(parse_key(text, true).unwrap(), bytes);
            assert_eq!(parse_key(text, false).unwrap(), text);
        }
        for wrong in ["\\", "\\q", "\\x", "\\x4", "\\xzz"] {
            assert!(parse_key(wrong, true).is_err(), "{wrong}");
        }
    }
}
