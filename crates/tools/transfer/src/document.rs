//! Reads the records of JSON documents: an array of records, the output of `consul kv export` or of
//! `etcdctl get -w json`, or single records over several lines. A file may contain several
//! documents.
//!
//! The fields of a record identify the tool that exported it, and so whether its strings are
//! Base64: only Consul writes `flags`, and only etcd writes `mod_revision`.
//!
//! `Scanner` reads JSON text piece by piece. An `Item` is a record, the rejection of one, or the
//! end of the file.

use std::collections::VecDeque;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::args::InputFormat;
use crate::format::{Format, JSON_NOT_UTF8, Record, checked, json_reason, parse};
use crate::scanner::Scanner;
use crate::source::{FormatOptions, Item, ReadError, RecordReader, TOO_LONG};
use crate::text::Reader;
use crate::unsupported::OBJECT;

/// The members of a response of etcd, with their quotes.
pub const RESPONSE_MEMBERS: [&[u8]; 4] = [b"\"header\"", b"\"kvs\"", b"\"more\"", b"\"count\""];
/// Maximum number of etcd records that are buffered while none of them has a value.
const BUFFERED_MAX: usize = 10_000;

/// The fields that identify the tool that exported a record.
#[derive(Default, Deserialize)]
struct ExporterFields {
    key: Option<IgnoredAny>,
    key_base64: Option<IgnoredAny>,
    flags: Option<IgnoredAny>,
    mod_revision: Option<IgnoredAny>,
}

/// A record of Consul or of etcd, which omits empty values. Other fields are not stored.
#[derive(Deserialize)]
struct Exported {
    key: String,
    value: Option<String>,
    flags: Option<Value>,
    lease: Option<Value>,
}

/// The part of a document that the scanner is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Section {
    Outside,
    Array,
    Response,
    /// The array of records in a response.
    Kvs,
}

/// The properties of the last response of etcd.
#[derive(Default)]
struct Response {
    /// Whether it has `kvs` or a header with a revision, which other JSON objects rarely have.
    is_genuine: bool,
    has_more: bool,
}

/// A file of JSON documents that is being read.
pub struct Document {
    scanner: Scanner,
    options: FormatOptions,
    section: Section,
    /// Whether the current array has no element yet.
    is_first: bool,
    response: Response,
    /// Items that have been read but not returned.
    buffered: VecDeque<Item>,
    /// `Some(false)` while all etcd keys so far lack a value. The output of `--keys-only` looks
    /// like keys with empty values, and loading it would erase the stored values.
    has_value: Option<bool>,
    /// Whether a record of Consul had flags, which are not stored.
    has_flags: bool,
    /// Number of the record last returned.
    number: u64,
    warnings: Vec<String>,
}

impl Document {
    pub fn new(reader: Reader, options: FormatOptions) -> Self {
        Self {
            scanner: Scanner::new(reader),
            options,
            section: Section::Outside,
            is_first: true,
            response: Response::default(),
            buffered: VecDeque::new(),
            has_value: options.has_empty_values.then_some(true),
            has_flags: false,
            number: 0,
            warnings: Vec::new(),
        }
    }

    /// Reads a record, or the punctuation or other member before one.
    fn step(&mut self) -> Result<Option<Item>, ReadError> {
        match self.section {
            Section::Outside => self.begin_document(),
            Section::Array | Section::Kvs => self.element(),
            Section::Response if self.scanner.take(b'}')? => {
                self.section = Section::Outside;
                if self.response.is_genuine { Ok(None) } else { Err(other_object()) }
            }
            Section::Response => {
                self.expect(b',', "a comma or `}`")?;
                let name = self.name()?;
                self.member(&name).map(|()| None)
            }
        }
    }

    fn begin_document(&mut self) -> Result<Option<Item>, ReadError> {
        if self.scanner.peek()?.is_none() {
            self.conclude();
            return Ok(Some(Item::End));
        }
        if self.scanner.take(b'[')? {
            (self.section, self.is_first) = (Section::Array, true);
            return Ok(None);
        }
        self.expect(b'{', "`[`, `{` or the end of the file")?;
        if self.scanner.take(b'}')? {
            return Err(other_object());
        }
        let name = self.name()?;
        if RESPONSE_MEMBERS.contains(&name.as_slice()) {
            (self.section, self.response) = (Section::Response, Response::default());
            return self.member(&name).map(|()| None);
        }
        let line = self.scanner.line;
        let text = self.scanner.value([b"{", name.as_slice()].concat())?;
        self.item(&text.ok_or_else(other_object)?, line).map(Some)
    }

    fn element(&mut self) -> Result<Option<Item>, ReadError> {
        if self.scanner.take(b']')? {
            self.section =
                if self.section == Section::Kvs { Section::Response } else { Section::Outside };
            return Ok(None);
        }
        if !std::mem::take(&mut self.is_first) {
            self.expect(b',', "a comma or `]`")?;
        }
        if self.scanner.peek()? == Some(b']') {
            return Err(invalid(self.scanner.line, "trailing comma"));
        }
        let line = self.scanner.line;
        match self.scanner.value(Vec::new())? {
            Some(text) => self.item(&text, line).map(Some),
            None => Ok(Some(Item::Rejected(TOO_LONG.to_owned()))),
        }
    }

    /// Reads the name of a member, with its quotes.
    fn name(&mut self) -> Result<Vec<u8>, ReadError> {
        match self.scanner.peek()? {
            Some(b'"') | None => self.scanner.value(Vec::new())?.ok_or_else(other_object),
            Some(b'}') => Err(invalid(self.scanner.line, "trailing comma")),
            Some(_) => Err(invalid(self.scanner.line, "expected a name in double quotes")),
        }
    }

    /// Reads the value of a response member. For `kvs`, it reads only the opening bracket.
    fn member(&mut self, name: &[u8]) -> Result<(), ReadError> {
        self.expect(b':', "a colon")?;
        if name == b"\"kvs\"" && self.scanner.take(b'[')? {
            (self.section, self.is_first) = (Section::Kvs, true);
            self.response.is_genuine = true;
            return Ok(());
        }
        if !RESPONSE_MEMBERS.contains(&name) {
            return Err(other_object());
        }
        let line = self.scanner.line;
        let text = self.scanner.value(Vec::new())?.ok_or_else(other_object)?;
        serde_json::from_slice::<IgnoredAny>(&text).map_err(|error| syntax(line, &error))?;
        let has = |part: &[u8]| memchr::memmem::find(&text, part).is_some();
        self.response.is_genuine |= name == b"\"header\"" && has(b"\"revision\"");
        self.response.has_more |= name == b"\"more\"" && has(b"true");
        Ok(())
    }

    fn expect(&mut self, byte: u8, what: &str) -> Result<(), ReadError> {
        if self.scanner.take(byte)? {
            Ok(())
        } else {
            Err(invalid(self.scanner.line, &format!("expected {what}")))
        }
    }

    /// Parses a value that begins in `line` and should be a record.
    fn item(&mut self, text: &[u8], line: u64) -> Result<Item, ReadError> {
        if std::str::from_utf8(text).is_err() {
            return Ok(Item::InvalidFile(JSON_NOT_UTF8.to_owned()));
        }
        serde_json::from_slice::<IgnoredAny>(text).map_err(|error| syntax(line, &error))?;
        if !text.starts_with(b"{") {
            return Ok(Item::Rejected("it is not an object with a key and a value".to_owned()));
        }
        let fields: ExporterFields = serde_json::from_slice(text).unwrap_or_default();
        if self.section == Section::Outside && fields.key.is_none() && fields.key_base64.is_none() {
            return Err(other_object());
        }
        let is_requested = |format| self.options.format == Some(format);
        let is_etcd = self.section == Section::Kvs
            || fields.mod_revision.is_some()
            || is_requested(InputFormat::Etcd);
        let record = if is_etcd || fields.flags.is_some() || is_requested(InputFormat::Consul) {
            self.exported(text, is_etcd)
        } else {
            parse(Some(Format::Jsonl), text)
        };
        match &record {
            Ok(record) if !record.value.is_empty() => self.has_value = Some(true),
            Ok(_) if is_etcd => self.has_value = self.has_value.or(Some(false)),
            _ => {}
        }
        Ok(record.map_or_else(Item::Rejected, Item::Record))
    }

    /// Parses a record of etcd or of Consul.
    fn exported(&mut self, text: &[u8], is_etcd: bool) -> Result<Record, String> {
        let writer = if is_etcd { "etcd" } else { "Consul" };
        let exported: Exported = serde_json::from_slice(text)
            .map_err(|error| format!("invalid {writer} record: {}", json_reason(&error)))?;
        let decode = |name: &str, code: String| {
            let invalid =
                |e| format!("the {name} of this {writer} record is not valid Base64: {e}");
            BASE64.decode(code).map(Bytes::from).map_err(invalid)
        };
        // The HTTP API of etcd writes numbers as strings.
        let is_set = |number: &Value| *number != 0 && *number != "0";
        if exported.flags.as_ref().is_some_and(is_set) && !self.has_flags {
            self.has_flags = true;
            self.warnings.push("some records have Consul flags, which are not loaded".to_owned());
        }
        checked(Record {
            key: if is_etcd { decode("key", exported.key)? } else { exported.key.into() },
            value: decode("value", exported.value.unwrap_or_default())?,
            expires_at_ms: None,
            lease: exported.lease.filter(is_set).map(|lease| lease.to_string()),
        })
    }

    fn conclude(&mut self) {
        let response = std::mem::take(&mut self.response);
        if response.has_more {
            self.warnings.push(
                "the export is incomplete: etcd has more keys than it returned (\"more\": true); \
                 to get all keys, run `etcdctl get` without --limit"
                    .to_owned(),
            );
        } else if response.is_genuine && self.number == 0 && self.buffered.is_empty() {
            self.warnings.push(
                "etcd returned no keys; to export all keys, use `etcdctl get \"\" --prefix -w json`"
                    .to_owned(),
            );
        }
    }
}

impl RecordReader for Document {
    fn next(&mut self, _: u64) -> Result<Item, ReadError> {
        while self.buffered.is_empty() || self.has_value == Some(false) {
            if self.buffered.len() >= BUFFERED_MAX || self.buffered.back() == Some(&Item::End) {
                return Err(ReadError::Malformed(format!(
                    "has no value for any of its first {} keys, as after `etcdctl get \
                     --keys-only`; export the keys without that flag, or pass --empty-values to \
                     load them with empty values",
                    self.buffered.iter().filter(|item| **item != Item::End).count()
                )));
            }
            let item = self.step()?;
            self.buffered.extend(item);
        }
        let item = self.buffered.pop_front().unwrap_or(Item::End);
        self.number += u64::from(item != Item::End);
        Ok(item)
    }

    fn number(&self) -> u64 {
        self.number
    }

    fn is_next_buffered(&self) -> bool {
        !self.buffered.is_empty() || self.scanner.is_next_buffered
    }

    fn warnings(&mut self) -> &mut Vec<String> {
        &mut self.warnings
    }
}

fn other_object() -> ReadError {
    ReadError::Malformed(OBJECT.to_owned())
}

fn invalid(line: u64, why: &str) -> ReadError {
    ReadError::Malformed(format!("is not valid JSON at line {line}: {why}"))
}

/// Converts a syntax error in a value that begins in `line` to an error with a file position.
fn syntax(line: u64, error: &serde_json::Error) -> ReadError {
    // A line feed in a string is reported at the beginning of the next line.
    let lines = error.line().saturating_sub(1 + usize::from(error.column() == 0));
    invalid(line + lines as u64, &json_reason(error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{assert_loads, assert_loads_encoded, load, read, trickle, warnings};

    const ARRAY: &str = r#"[{"key":"a","value":"]},\""},{"key":"b","value":""}]"#;
    const CONSUL: &str =
        r#"[{"key":"a","flags":0,"value":"XX0sIg=="},{"key":"b","flags":0,"value":""}]"#;
    const RECORDS: [&str; 2] = ["a=]},\"", "b="];

    /// Returns a response as etcdctl prints it.
    fn etcd(members: &str) -> String {
        let header = r#"{"cluster_id":15118495548433857066,"revision":5,"raft_term":2}"#;
        format!("{{\"header\":{header}{members}}}\n")
    }

    fn kvs(last: &str) -> String {
        let first = r#"{"key":"YQ==","mod_revision":2,"version":1,"value":"XX0sIg=="}"#;
        etcd(&format!(r#","kvs":[{first},{{"key":"Yg==","mod_revision":3}}]{last},"count":2"#))
    }

    #[test]
    fn documents_give_the_same_records_however_they_were_saved() {
        for text in [ARRAY, CONSUL, &kvs("")] {
            assert_loads_encoded(text, &RECORDS);
            // This also sorts the members.
            let pretty = format!("{:#}\n", serde_json::from_str::<Value>(text).unwrap());
            for text in [
                text.to_owned(),
                text.replace("\":", "\":\t"),
                pretty.replace("  ", "\t"),
                pretty.replace('\n', "\r\n"),
                pretty.replace('\n', "\r"),
                format!("\n  {pretty}\n\n"),
            ] {
                assert_loads(&text, FormatOptions::default(), &RECORDS);
                assert!(warnings(&text).is_empty(), "{text}");
            }
        }
        let joined = format!("{{\n \"key\": \"c\",\n \"value\": 1\n}}\n[]{}{CONSUL}", kvs(""));
        assert_loads(
            &joined,
            FormatOptions::default(),
            &[&["c=1"][..], &RECORDS, &RECORDS].concat(),
        );
    }

    #[test]
    fn a_format_that_is_asked_for_decides_what_is_base64() {
        let text = r#"[{"key":"YQ==","value":"MQ=="}]"#;
        for (format, record) in [
            (InputFormat::Json, "YQ===MQ=="),
            (InputFormat::Consul, "YQ===1"),
            (InputFormat::Etcd, "a=1"),
        ] {
            assert_loads(
                text,
                FormatOptions { format: Some(format), ..FormatOptions::default() },
                &[record],
            );
        }
    }

    #[test]
    fn a_document_that_is_cut_anywhere_is_an_error() {
        for text in [ARRAY, CONSUL, kvs("").trim_end()] {
            for length in 1..text.len() {
                let cut = &text.as_bytes()[..length];
                assert!(read(cut, FormatOptions::default()).is_err(), "{}", &text[..length]);
                assert!(trickle(cut, FormatOptions::default()).is_err(), "{}", &text[..length]);
            }
        }
    }

    #[test]
    fn keys_of_etcd_without_any_value_are_loaded_only_if_that_is_asked_for() {
        let key = r#"{"key":"YQ==","mod_revision":2}"#;
        for count in [1, BUFFERED_MAX + 1] {
            let text = etcd(&format!(",\"kvs\":[{}]", vec![key; count].join(",")));
            for refusal in
                [load, trickle].map(|load| load(text.as_bytes(), FormatOptions::default()))
            {
                assert!(refusal.unwrap_err().contains("--empty-values"));
            }
            let options = FormatOptions { has_empty_values: true, ..FormatOptions::default() };
            assert_eq!(load(text.as_bytes(), options).unwrap(), vec!["a="; count]);
        }
        let text = etcd(&format!(r#","kvs":[{key},{{"key":"Yg==","value":"MQ=="}}]"#));
        assert_loads(&text, FormatOptions::default(), &["a=", "b=1"]);
    }

    #[test]
    fn what_an_export_lacks_or_loses_is_reported() {
        let page = kvs(",\"more\":true");
        assert!(warnings(&page)[0].contains("without --limit"));
        assert!(warnings(page + &kvs("")).is_empty());
        assert!(warnings(etcd(""))[0].contains("no keys"));
        assert!(warnings(CONSUL.replace(":0", ":42")).concat().matches("flags").count() == 1);
        for (lease, is_leased) in [("4111121012096952581", true), ("\"7\"", true), ("0", false)] {
            let text = kvs("").replace("\"version\":1", &format!("\"lease\":{lease}"));
            let found = read(text.as_bytes(), FormatOptions::default()).unwrap();
            assert_eq!(found.records[0].lease.is_some(), is_leased, "{lease}");
        }
    }

    #[test]
    fn an_invalid_record_is_rejected_by_its_number_and_invalid_json_refused_by_its_line() {
        let text = br#"[7,{"key":"a","value":1},{"key":"b","flags":0,"value":"?"},["c","d"]]"#;
        let found = read(text, FormatOptions::default()).unwrap();
        assert_eq!(found.pairs(), ["a=1"]);
        let numbers: Vec<u64> = found.rejections.iter().map(|(number, _)| *number).collect();
        assert_eq!(numbers, [1, 3, 4]);
        let record = r#"{"key":"a","value":1}"#;
        for (text, clause) in [
            (format!("[\n{record},\n]\n"), "line 3: trailing comma"),
            (format!("[\n{record}\n{record}]\n"), "line 3: expected a comma"),
            (format!("[\n{record},\n{{\"key\":\n\"b,\n\"value\":1}}]\n"), "line 4: control"),
            (format!("[\n{record}\n]\n```\n"), "line 4: expected `[`"),
            (
                "[{\"name\":\"a\"}]".to_owned(),
                "record 1: invalid JSON record: unknown field `name`",
            ),
        ] {
            let refusal = read(text.as_bytes(), FormatOptions::default()).unwrap_err();
            assert!(refusal.contains(clause), "{refusal} / {clause}");
        }
    }
}
