//! The text formats of `load` and `dump`.
//!
//! TSV: the first TAB separates key and value, LF ends the record, nothing is escaped. JSON
//! Lines: one object per line, `{"key": …, "value": …}` with text, or `key_base64` /
//! `value_base64` for other bytes; `expires_at_ms` (wall time) if the record expires, `lease`
//! if it belongs to a lease.
//!
//! Without a format `dump` writes TSV, but uses JSON for records that a TSV line could not restore:
//! bytes that are not printable text, records that expire, and keys and values that `load` could
//! mistake for something else. So every line can be parsed on its own, and no dump is ambiguous.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use holdfast_model::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use holdfast_terminal::output;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::quotes::is_ambiguous;

/// Error message for JSON that is not UTF-8. Its real encoding cannot be determined.
pub const JSON_NOT_UTF8: &str = "is JSON but not valid UTF-8; convert the file first, for example \
                              with `iconv -f WINDOWS-1252 -t UTF-8 FILE | holdfast load -`";

/// Maximum number of bytes of a file that a message quotes.
const SHOWN_BYTES_MAX: usize = 300;

/// A format with one record per line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// One record per line: the key, a tab, and the value.
    Tsv,
    /// One JSON object per line.
    Jsonl,
}

/// A record of a file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Record {
    pub key: Bytes,
    pub value: Bytes,
    /// Wall time at which it expires, in milliseconds since the Unix epoch.
    pub expires_at_ms: Option<u64>,
    /// The lease that the key was attached to.
    pub lease: Option<String>,
}

/// A line of JSON as `dump` writes it.
#[derive(Serialize, Default)]
struct JsonOutput<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<&'a str>,
}

/// A parsed line; the output of `scan -o json` and `get -o json` is accepted as well.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Line<'a> {
    #[serde(borrow)]
    key: Option<&'a RawValue>,
    key_base64: Option<String>,
    #[serde(borrow)]
    value: Option<&'a RawValue>,
    value_base64: Option<String>,
    expires_at_ms: Option<u64>,
    lease: Option<String>,
    #[serde(rename = "revision")]
    _revision: Option<IgnoredAny>,
    #[serde(rename = "create_revision")]
    _create_revision: Option<IgnoredAny>,
    #[serde(rename = "version")]
    _version: Option<IgnoredAny>,
    #[serde(rename = "staleness_ms")]
    _staleness_ms: Option<IgnoredAny>,
    #[serde(rename = "staleness_clock_based")]
    _staleness_clock_based: Option<IgnoredAny>,
}

/// Parses one line without its LF. If `format` is `None`, it is detected from the line.
///
/// # Errors
/// The reason, as a clause for the report of rejected lines.
pub fn parse(format: Option<Format>, line: &[u8]) -> Result<Record, String> {
    let record = match format {
        Some(Format::Jsonl) => parse_json(line)?,
        // `dump` writes records in this form if TSV cannot hold them.
        Some(Format::Tsv) if begins_json(line) && !line.contains(&b'\t') => parse_json(line)?,
        None if begins_json(line) => parse_json(line)
            .or_else(|why| if has_json_key(line) { parse_tsv(line) } else { Err(why) })?,
        _ => parse_tsv(line)?,
    };
    checked(record)
}

/// Validates a record against the size limits, and returns it.
///
/// # Errors
/// Its key is empty, or its key or value too long.
pub fn checked(record: Record) -> Result<Record, String> {
    if record.key.is_empty() {
        return Err("the key is empty".into());
    }
    check("key", record.key.len(), KEY_BYTES_MAX)?;
    check("value", record.value.len(), VALUE_BYTES_MAX)?;
    Ok(record)
}

/// Whether a line is empty: no bytes, white space, or an empty row of a spreadsheet.
pub fn is_blank(line: &[u8]) -> bool {
    let is_row = line.iter().all(|b| matches!(b, b'\t' | b'\r'));
    is_row || (!line.contains(&b'\t') && line.trim_ascii().is_empty())
}

/// Returns a line without its trailing CRs. There are two if a program writes CR LF to a file that
/// also translates LF to CR LF.
pub fn without_cr(mut line: &[u8]) -> &[u8] {
    while let Some(rest) = line.strip_suffix(b"\r") {
        line = rest;
    }
    line
}

/// Common names of the key column and of the value column. For example, MySQL lists its variables
/// under `Variable_name` and `Value`, and PostgreSQL its settings under `name` and `setting`.
const COLUMNS: [&[&str]; 2] = [
    &["key", "keys", "name", "id", "variable_name", "variable", "parameter", "property", "option"],
    &["value", "values", "setting"],
];

/// Whether a cell has one of these `names`.
fn is_named(cell: &[u8], names: &[&str]) -> bool {
    let cell = cell.trim_ascii();
    let cell = cell.strip_prefix(b"\"").and_then(|c| c.strip_suffix(b"\"")).unwrap_or(cell);
    names.iter().any(|name| cell.eq_ignore_ascii_case(name.as_bytes()))
}

/// Whether a TSV line contains column names instead of a record.
pub fn is_header(line: &[u8]) -> bool {
    let mut cells = line.split(|b| *b == b'\t');
    COLUMNS.iter().all(|names| is_named(cells.next().unwrap_or_default(), names))
}

/// Whether the first cell of a TSV line is a name for either column.
pub fn begins_with_name(line: &[u8]) -> bool {
    let cell = line.split(|b| *b == b'\t').next().unwrap_or_default();
    COLUMNS.iter().any(|names| is_named(cell, names))
}

/// Whether the second cell of a TSV line is a name for the value column.
pub fn names_values(line: &[u8]) -> bool {
    let [_, values] = COLUMNS;
    line.split(|b| *b == b'\t').nth(1).is_some_and(|cell| is_named(cell, values))
}

/// Returns the indexes of the cells that could name the key column, and of those that could name
/// the value column; `None` unless there are both. `key` and `value` exclude other names.
pub fn column_names<'a>(cells: impl Iterator<Item = &'a [u8]> + Clone) -> Option<[Vec<usize>; 2]> {
    let find = |choices: &[&[&str]]| {
        let named = |names: &&[&str]| -> Vec<usize> {
            let cells = cells.clone().enumerate();
            cells.filter(|(_, cell)| is_named(cell, names)).map(|(index, _)| index).collect()
        };
        choices.iter().map(named).find(|found| !found.is_empty())
    };
    let [keys, values] = COLUMNS;
    let keys = find(&[&["key"], keys, &["setting"]])?;
    let values = find(&[&["value"], values])?;
    (keys != values).then_some([keys, values])
}

/// Returns bytes of a file for a message: escaped, so that they cannot control a terminal, and
/// shortened.
pub fn shown(bytes: &[u8]) -> String {
    match bytes.get(..SHOWN_BYTES_MAX) {
        Some(beginning) => output::escaped(beginning) + "…",
        None => output::escaped(bytes),
    }
}

/// Returns the text of a JSON error without its position, which is not that in the file. The text
/// may quote the file, such as the name of an unknown field.
pub fn json_reason(error: &serde_json::Error) -> String {
    let text = error.to_string();
    let position = format!(" at line {} column {}", error.line(), error.column());
    shown(text.strip_suffix(&position).unwrap_or(&text).as_bytes())
}

/// Whether the key of a TSV line is in quotes, as spreadsheets write text.
pub fn is_quoted(line: &[u8]) -> bool {
    let key = line.split(|b| *b == b'\t').next().unwrap_or_default();
    key.len() > 1 && key.starts_with(b"\"") && key.ends_with(b"\"")
}

/// Whether a line begins like a JSON object. Keys such as `{tag}/name` do not.
pub fn begins_json(line: &[u8]) -> bool {
    let rest = line.trim_ascii_start().strip_prefix(b"{").map(<[u8]>::trim_ascii_start);
    rest.is_some_and(|rest| matches!(rest.first(), None | Some(b'"' | b'}')))
}

/// Whether a line that begins like JSON is really TSV with a JSON-like key, not truncated JSON.
pub fn has_json_key(line: &[u8]) -> bool {
    let Some(tab) = line.iter().position(|b| *b == b'\t') else { return false };
    let key = serde_json::from_slice::<IgnoredAny>(line.get(..tab).unwrap_or_default());
    !key.is_err_and(|error| error.is_eof())
}

fn check(what: &str, given: usize, limit: usize) -> Result<(), String> {
    if given <= limit {
        return Ok(());
    }
    Err(format!("{what} of {given} bytes exceeds the limit of {limit} bytes"))
}

fn parse_tsv(line: &[u8]) -> Result<Record, String> {
    let tab = line.iter().position(|b| *b == b'\t').ok_or("no TAB between key and value")?;
    let (key, rest) = line.split_at(tab);
    let value = rest.get(1..).unwrap_or_default();
    let key = Bytes::copy_from_slice(key);
    let value = Bytes::copy_from_slice(value);
    Ok(Record { key, value, ..Record::default() })
}

/// Whether a line is refused because it is JSON in an encoding other than UTF-8.
pub fn is_non_utf8_json(format: Option<Format>, line: &[u8]) -> bool {
    std::str::from_utf8(line).is_err() && parse(format, line).is_err_and(|why| why == JSON_NOT_UTF8)
}

fn parse_json(line: &[u8]) -> Result<Record, String> {
    let line = std::str::from_utf8(line).map_err(|_| JSON_NOT_UTF8.to_owned())?;
    let line: Line<'_> = serde_json::from_str(line).map_err(|error| match error.is_data() {
        true => format!("invalid JSON record: {}", json_reason(&error)),
        false => {
            format!("invalid JSON record: {} at column {}", json_reason(&error), error.column())
        }
    })?;
    Ok(Record {
        key: field("key", line.key, line.key_base64)?,
        value: field("value", line.value, line.value_base64)?,
        expires_at_ms: line.expires_at_ms,
        lease: line.lease,
    })
}

fn field(name: &str, text: Option<&RawValue>, base64: Option<String>) -> Result<Bytes, String> {
    match (text, base64) {
        (Some(text), None) => plain(name, text.get()),
        (None, Some(code)) => BASE64
            .decode(code)
            .map(Bytes::from)
            .map_err(|e| format!("{name}_base64 is not valid Base64: {e}")),
        (None, None) => Err(format!("the record has neither {name} nor {name}_base64")),
        (Some(_), Some(_)) => {
            Err(format!("the record has both {name} and {name}_base64; use only one"))
        }
    }
}

/// Returns the text of a JSON value: the content of a string, or a number or boolean as written.
fn plain(name: &str, json: &str) -> Result<Bytes, String> {
    match json.as_bytes().first() {
        Some(b'"') => {
            let text: String = serde_json::from_str(json)
                .map_err(|e| format!("{name} is not a valid JSON string: {e}"))?;
            Ok(text.into())
        }
        Some(b'{' | b'[') => {
            Err(format!("{name} is a JSON object or array; encode it as a string"))
        }
        _ => Ok(Bytes::copy_from_slice(json.as_bytes())),
    }
}

/// Writes one record as a line with its LF; without `format`, in the format that can hold it.
///
/// # Errors
/// For TSV only: it cannot hold the record. Nothing is written then.
pub fn write(format: Option<Format>, record: &Record, out: &mut Vec<u8>) -> Result<(), String> {
    let key = &record.key;
    let value = &record.value;
    let is_tsv = match format {
        Some(format) => format == Format::Tsv,
        None => is_plain(record),
    };
    if !is_tsv {
        write_json(record, out).map_err(|e| e.to_string())?;
    } else if key.iter().any(|b| matches!(b, b'\t' | b'\n'))
        || value.contains(&b'\n')
        || value.ends_with(b"\r")
    {
        let key = String::from_utf8_lossy(key);
        return Err(format!(
            "key {key:?} or its value contains a TAB, LF or CR that TSV cannot hold"
        ));
    } else {
        out.extend_from_slice(key);
        out.push(b'\t');
        out.extend_from_slice(value);
    }
    out.push(b'\n');
    Ok(())
}

/// Whether a TSV line restores the record, even after other programs have saved the file.
fn is_plain(record: &Record) -> bool {
    let text = |bytes| std::str::from_utf8(bytes).ok();
    let (Some(key), Some(value)) = (text(&record.key), text(&record.value)) else { return false };
    let is_text = !key.contains(char::is_control)
        && !value.contains(|c: char| c.is_control() && c != '\t')
        && !key.starts_with('\u{feff}')
        && !key.trim().is_empty();
    let ends = record.expires_at_ms.is_some() || record.lease.is_some();
    // No column name is longer, including quotes and some white space.
    let is_header = key.len() <= 16 && is_header(format!("{key}\t{value}").as_bytes());
    let is_array =
        key.trim_start().starts_with('[') && [key, value].iter().any(|s| s.contains("\"key\""));
    let is_taken =
        begins_json(key.as_bytes()) || is_quoted(key.as_bytes()) || is_header || is_array;
    is_text && !ends && !is_taken && !is_ambiguous(key, value)
}

fn write_json(record: &Record, out: &mut Vec<u8>) -> serde_json::Result<()> {
    let mut line = JsonOutput {
        expires_at_ms: record.expires_at_ms,
        lease: record.lease.as_deref(),
        ..JsonOutput::default()
    };
    match short_text(&record.key) {
        Some(text) => line.key = Some(text),
        None => line.key_base64 = Some(BASE64.encode(&record.key)),
    }
    match short_text(&record.value) {
        Some(text) => line.value = Some(text),
        None => line.value_base64 = Some(BASE64.encode(&record.value)),
    }
    let text = serde_json::to_string(&line)?;
    // JSON allows DEL and the C1 controls unescaped, but a terminal would obey them.
    if memchr::memchr2(0x7f, 0xc2, text.as_bytes()).is_none() {
        out.extend_from_slice(text.as_bytes());
        return Ok(());
    }
    for character in text.chars() {
        match character.is_control() {
            true => out.extend(format!("\\u{:04x}", u32::from(character)).bytes()),
            false => out.extend(character.encode_utf8(&mut [0; 4]).bytes()),
        }
    }
    Ok(())
}

/// Returns the bytes as text, or `None` if they are not UTF-8 or their JSON string would average
/// more than two bytes per byte. An escaped control character takes six.
fn short_text(bytes: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(bytes).ok()?;
    let long = |b: &u8| *b < 0x20 && !matches!(b, b'\t' | b'\n' | b'\r' | 8 | 12);
    (5 * bytes.iter().filter(|b| long(b)).count() <= bytes.len()).then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(key: &[u8], value: &[u8]) -> Record {
        let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        Record { key, value, ..Record::default() }
    }

    fn line(format: Option<Format>, record: &Record) -> Result<Vec<u8>, String> {
        let mut out = Vec::new();
        write(format, record, &mut out)?;
        assert_eq!(out.pop(), Some(b'\n'));
        Ok(out)
    }

    #[test]
    fn both_formats_give_back_what_was_written() {
        for (key, value) in
            [(&b"k"[..], &b"v"[..]), (b"k k", b""), (b"k", b"a\tb"), (b"\xff", b"\x00\xfe")]
        {
            for format in [Format::Tsv, Format::Jsonl] {
                let record = record(key, value);
                let line = line(Some(format), &record).unwrap();
                assert_eq!(parse(Some(format), &line).unwrap(), record);
            }
        }
        assert!(line(Some(Format::Tsv), &record(b"k", b"a\nb")).unwrap_err().contains("LF"));
        assert!(line(Some(Format::Tsv), &record(b"k\tx", b"a")).unwrap_err().contains("TAB"));
    }

    #[test]
    fn without_a_format_every_record_is_held_and_plain_ones_stand_as_tsv() {
        let plain = [
            (&b"k"[..], &b"a\tb"[..]),
            (b"{tag}/k", b"C:\\x"),
            ("grün".as_bytes(), b""),
            (b"k", b"\"text, in quotes\""),
        ];
        for (key, value) in plain {
            let line = line(None, &record(key, value)).unwrap();
            assert_eq!(line, [key, b"\t", value].concat());
        }
        let mut others: Vec<Record> = [
            (&b"k"[..], &b"a\nb"[..]),
            (b"k\tx", b"v"),
            (b"k\n", b"v\r"),
            (b" ", b""),
            (b"\xff\xfea", b"\0\x01"),
            (b"\xef\xbb\xbfk", b"v"),
            (b"key", b"value"),
            (b"\"k\"", b"v"),
            (b"k", b"\"a \"\"b\"\"\""),
            (b"k", b"\"a\tb\""),
            (b"{\"key\":", b"\"a\",\"value\":\"b\"}"),
            (b"{\"a\"", b"v"),
            (b"{}", b"v"),
            (b"{", b"v"),
        ]
        .map(|(key, value)| record(key, value))
        .into();
        others.push(Record { expires_at_ms: Some(7), ..record(b"k", b"v") });
        others.push(Record { lease: Some("9".to_owned()), ..record(b"k", b"v") });
        for record in others {
            let line = line(None, &record).unwrap();
            assert!(line.starts_with(b"{\"key"), "{record:?}");
            for format in [None, Some(Format::Tsv), Some(Format::Jsonl)] {
                assert_eq!(parse(format, &line).as_ref(), Ok(&record));
            }
        }
    }

    #[test]
    fn the_longest_value_of_zeros_stays_below_the_bound_of_a_line() {
        let value = vec![0; VALUE_BYTES_MAX];
        let line = line(None, &record(b"z", &value)).unwrap();
        assert!(line.len() < 2 * VALUE_BYTES_MAX, "{}", line.len());
        assert_eq!(parse(None, &line).unwrap().value, value);
        assert_eq!(short_text(b"{\"a\":\"b\"}\n"), Some("{\"a\":\"b\"}\n"));
    }

    #[test]
    fn what_other_programs_and_scans_write_is_taken() {
        for (line, value) in [
            (&br#"{"key":"a","value":42}"#[..], &b"42"[..]),
            (br#"{"key":"a","value":1.10}"#, b"1.10"),
            (br#"{"key":"a","value":true}"#, b"true"),
            (b"{\"key\":\t\"a\",\t\"value\": \"\\u00fc\"}\r", "ü".as_bytes()),
            (br#"{"create_revision":1,"key":"a","revision":7,"value":"v","version":2}"#, b"v"),
        ] {
            assert_eq!(parse(None, line), Ok(record(b"a", value)));
        }
        // Keys that are JSON themselves, which TSV has always allowed.
        assert_eq!(parse(None, b"{\"id\":7}\tv"), Ok(record(b"{\"id\":7}", b"v")));
        assert_eq!(parse(None, b"{\"id\":7}/x\tv"), Ok(record(b"{\"id\":7}/x", b"v")));
    }

    #[test]
    fn neither_messages_nor_dumps_contain_control_characters() {
        let why = parse(None, br#"{"key":"a","\u001b[2J\u009b\n":1}"#).unwrap_err();
        assert!(
            why.contains("unknown field `\\x1b[2J") && !why.contains(char::is_control),
            "{why}"
        );
        let long = format!("{{\"{}\":1}}", "x".repeat(100_000));
        assert!(parse(None, long.as_bytes()).unwrap_err().len() < 2 * SHOWN_BYTES_MAX);
        let record = record(b"k", "°\u{9b}2J\u{7f}".as_bytes());
        let line = line(None, &record).unwrap();
        assert_eq!(line, r#"{"key":"k","value":"°\u009b2J\u007f"}"#.as_bytes());
        assert_eq!(parse(None, &line), Ok(record));
    }

    #[test]
    fn a_bad_line_says_what_is_wrong() {
        for (format, line, clause) in [
            (Some(Format::Tsv), &b"no tab"[..], "no TAB"),
            (None, b"no tab", "no TAB"),
            (None, b"\tvalue", "empty"),
            (Some(Format::Jsonl), b"{", "JSON"),
            (None, b"{\"key\":\"a\tb\",\"value\":\"\"}", "JSON"),
            (None, b"{\"key\":\"a\"}", "value"),
            (None, b"{\"key\":\"a\",\"value\":null}", "value"),
            (None, b"{\"key\":\"a\",\"value\":{\"b\":1}}", "encode it as a string"),
            (None, b"{\"key\":\"a\",\"key_base64\":\"YQ==\",\"value\":\"\"}", "both"),
            (None, b"{\"key\":\"a\",\"value_base64\":\"?\"}", "base64"),
            (None, b"{\"key\":\"a\",\"value\":\"\",\"extra\":1}", "JSON"),
        ] {
            let clause_found = parse(format, line).unwrap_err();
            assert!(clause_found.contains(clause), "{clause_found} / {clause}");
        }
        let long = [vec![b'k'; KEY_BYTES_MAX + 1], b"\tv".to_vec()].concat();
        assert_eq!(
            parse(None, &long).unwrap_err(),
            "key of 4097 bytes exceeds the limit of 4096 bytes"
        );
    }
}
