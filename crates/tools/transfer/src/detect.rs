//! Detects the format of a `load` input from its first lines: TSV or JSON Lines, CSV, or a JSON
//! document.
//!
//! Lines are read until the format is definite, so that more input would not change it. If the
//! input ends or the sample is full before that, the format is guessed with heuristics. The `head`
//! of a [`DecodedInput`] is the part that has been read.
//!
//! A *record* is a line with a key and a value. A *title* is a line above the column names of a
//! table. A text `is_whole` if its head is known to be all of it.
//!
//! Invariants:
//! * A text whose lines are all TSV or JSON records is read as such, whatever else it could be.
//! * A text is refused only after enough of it has arrived, so a slow pipe is not refused early.

use holdfast_model::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use serde::de::IgnoredAny;

use crate::args::InputFormat;
use crate::columns::{CsvLayout, CsvSample, ROWS_MAX};
use crate::document::RESPONSE_MEMBERS;
use crate::format::{begins_json, has_json_key, is_blank, is_non_utf8_json, parse};
use crate::lines::check_quoting;
use crate::source::FormatOptions;
use crate::split::LineEnding;
use crate::table::is_title;
use crate::text::{DecodedInput, HEAD_BYTES};
use crate::unsupported::{self, FORMATS, OBJECT};

/// The detected format of a text.
#[derive(Debug)]
pub enum DetectedFormat {
    /// TSV and JSON Lines.
    Lines(LineEnding),
    Csv(CsvLayout),
    /// JSON documents.
    Document,
}

/// Reads a text until its format is clear.
///
/// # Errors
/// The format is ambiguous or unsupported. The message tells the user what to do.
pub fn detect(text: &mut DecodedInput, options: FormatOptions) -> Result<DetectedFormat, String> {
    let ends = ends(text, options);
    loop {
        let head = FirstLines::of(text, ends, options);
        if text.is_exhausted() || text.head.len() >= HEAD_BYTES || head.lines.len() >= ROWS_MAX {
            return head.definite_format().unwrap_or_else(|| head.guessed_format());
        }
        if let Some(layout) = head.definite_format().filter(|layout| !head.may_be_titles(layout)) {
            return layout;
        }
        text.read_line(HEAD_BYTES);
    }
}

/// Detects the line ending. In a text without LF, a CR can also be part of the value of a single
/// record. In that case no further record follows the CR.
fn ends(text: &mut DecodedInput, options: FormatOptions) -> LineEnding {
    let head = &text.head;
    if options.has_crlf == Some(false) || head.contains(&b'\n') || !head.contains(&b'\r') {
        return LineEnding::Lf;
    }
    let mut lines = head.split(|byte| *byte == b'\r').filter(|line| !is_blank(line));
    let begins_with_record = lines.next().is_some_and(|first| first.contains(&b'\t'));
    // Otherwise a CR before the first TAB may be a part of a key.
    if !begins_with_record && !head.iter().take(KEY_BYTES_MAX + 1).any(|byte| *byte == b'\t') {
        return LineEnding::Cr;
    }
    // An LF within the maximum length of a record proves that the CR belongs to a value.
    text.read_line(KEY_BYTES_MAX + VALUE_BYTES_MAX + HEAD_BYTES);
    let lines = text.head.split(|byte| *byte == b'\r').filter(|line| !is_blank(line));
    let mut others =
        lines.skip(1).map(|line| line.contains(&b'\t') || begins_json(line)).peekable();
    let are_records = others.peek().is_some() && others.all(|is_record| is_record);
    let is_cr = !begins_with_record || are_records || text.head.ends_with(b"\r") || !text.is_whole;
    if is_cr && !text.head.contains(&b'\n') { LineEnding::Cr } else { LineEnding::Lf }
}

/// The first lines of a text.
struct FirstLines<'a> {
    text: &'a DecodedInput,
    ends: LineEnding,
    options: FormatOptions,
    /// The text up to the end of its last whole line; all of it if there is none.
    whole: &'a [u8],
    /// Whether the only line continues after what has been read.
    is_cut: bool,
    /// All lines, including blank ones.
    all: Vec<&'a [u8]>,
    /// The lines that are neither blank nor the header that `--header` skips.
    lines: Vec<&'a [u8]>,
    /// Number of the lines that are TSV or JSON records.
    records: usize,
    /// The lines that are neither records nor comments.
    others: Vec<&'a [u8]>,
}

impl<'a> FirstLines<'a> {
    fn of(text: &'a DecodedInput, ends: LineEnding, options: FormatOptions) -> Self {
        // A little more than the first line may have been read, or much more.
        let is_end = |byte: &u8| *byte == ends.byte();
        let beyond = text.head.iter().skip(HEAD_BYTES).position(is_end).map(|at| HEAD_BYTES + at);
        let last = text.head.iter().rposition(is_end).filter(|_| !text.is_whole);
        let end = beyond.or(last);
        let whole = end.and_then(|end| text.head.get(..=end)).unwrap_or(&text.head);
        let all: Vec<&[u8]> = whole.split(is_end).collect();
        let lines = all.iter().copied().filter(|line| !is_blank(line));
        let lines: Vec<&[u8]> = lines.skip(usize::from(options.has_header == Some(true))).collect();
        let is_cut = end.is_none() && !text.is_whole;
        let is_record = |line: &&[u8]| {
            let format = options.line_format();
            let is_quoted_json = options.is_quoted == Some(true) && line.starts_with(b"\"{");
            match is_cut {
                // Keys are shorter than what has been read.
                true => line.contains(&b'\t') || begins_json(line) || line.starts_with(b"\"{"),
                false => {
                    parse(format, line).is_ok() || is_non_utf8_json(format, line) || is_quoted_json
                }
            }
        };
        let (records, mut others): (Vec<&[u8]>, Vec<&[u8]>) =
            lines.iter().copied().partition(is_record);
        others.retain(|line| !is_comment(line));
        Self { text, ends, options, whole, is_cut, all, lines, records: records.len(), others }
    }

    /// Returns the layout if more lines would not change it.
    fn definite_format(&self) -> Option<Result<DetectedFormat, String>> {
        let lines = Ok(DetectedFormat::Lines(self.ends));
        // Whether all lines other than comments are records.
        let is_all = self.records > 0 && self.others.is_empty();
        match self.options.format {
            Some(InputFormat::Json | InputFormat::Consul | InputFormat::Etcd) => {
                Some(Ok(DetectedFormat::Document))
            }
            Some(InputFormat::Tsv | InputFormat::Jsonl) => {
                // The last element of an array can be a line like any other.
                (self.records > 0 && (is_all || !self.is_document())).then_some(lines)
            }
            Some(InputFormat::Csv) => {
                let sample = CsvSample::of(self.whole, self.options).ok()?;
                let is_specified =
                    self.options.delimiter.is_some() && self.options.has_header == Some(false);
                // A file is explicitly CSV if it has column names, or a line that declares the
                // delimiter.
                let is_evident = sample.is_explicit_csv() || is_specified;
                (is_evident && sample.has_columns())
                    .then(|| sample.layout().map(DetectedFormat::Csv))
            }
            None if is_all && self.options.has_header == Some(true) => Some(lines),
            None if self.is_document() => Some(Ok(DetectedFormat::Document)),
            None if is_all => Some(lines),
            None => match CsvSample::of(self.whole, self.options) {
                Ok(sample) if self.is_explicit_csv(&sample) => {
                    Some(sample.layout().map(DetectedFormat::Csv))
                }
                // Decide now, so that a title line does not delay the records of a slow pipe.
                _ if self.records > 0 => self.guessed_format().ok().map(Ok),
                _ => None,
            },
        }
    }

    /// Whether all lines so far may be titles above column names, which `--header` would skip too.
    fn may_be_titles(&self, layout: &Result<DetectedFormat, String>) -> bool {
        matches!(layout, Ok(DetectedFormat::Lines(_)))
            && self.options.has_header == Some(true)
            && self.all.iter().all(|line| is_title(line))
    }

    /// Returns the layout that the lines suggest.
    fn guessed_format(&self) -> Result<DetectedFormat, String> {
        if self.options.format == Some(InputFormat::Csv) {
            let sample = CsvSample::of(self.whole, self.options)?;
            if !sample.has_columns() && !self.lines.is_empty() {
                let wanted = self.options.delimiter.map(|byte| format!("{:?}", char::from(byte)));
                return Err(format!(
                    "has no columns separated by {}; pass its delimiter with --delimiter",
                    wanted.as_deref().unwrap_or("commas or semicolons")
                ));
            }
            return sample.layout().map(DetectedFormat::Csv);
        }
        let Some(first) = self.lines.first() else { return Ok(DetectedFormat::Lines(self.ends)) };
        if self.options.format.is_some() {
            return Err(self.other_format(first));
        }
        // The lines of a cell in quotes can look like anything.
        let is_quoted = self.options.is_quoted == Some(true) && self.records > 0;
        if is_quoted || (begins_json(first) && self.records > 0) {
            return Ok(DetectedFormat::Lines(self.ends));
        }
        if let Some(why) = self.unsupported(first) {
            return Err(why);
        }
        if let Some(layout) = self.implicit_csv() {
            return layout;
        }
        match self.records {
            0 => Err(self.no_record(first)),
            records if records >= self.others.len() => Ok(DetectedFormat::Lines(self.ends)),
            records => Err(format!(
                "has a record on only {records} of its first {} lines; convert it to {FORMATS}, or \
                 pass --format tsv to load these records and reject the other lines",
                self.lines.len()
            )),
        }
    }

    /// Whether the text has the column names of CSV, and they are not in a line or cell of TSV.
    fn is_explicit_csv(&self, sample: &CsvSample) -> bool {
        let first = self.all.iter().find(|line| !is_blank(line));
        let is_tsv = first.is_some_and(|line| {
            let first = line.split(|byte| *byte == b'\r').next().unwrap_or_default();
            first.contains(&b'\t') || begins_json(first)
        });
        sample.is_explicit_csv()
            && !is_tsv
            && !self.others.iter().take(1).any(|line| is_fence(line))
    }

    /// Returns the layout of a text that is regular enough to be CSV without known column names.
    fn implicit_csv(&self) -> Option<Result<DetectedFormat, String>> {
        let has_delimiter = |line: &&[u8]| line.contains(&b',') || line.contains(&b';');
        if self.records > 0 && !self.others.iter().any(has_delimiter) {
            return None;
        }
        let sample = CsvSample::of(self.whole, self.options);
        if sample.as_ref().is_ok_and(|sample| !sample.is_regular()) {
            return None;
        }
        Some(match self.records {
            0 => sample.and_then(|sample| sample.layout()).map(DetectedFormat::Csv),
            _ => Err("could be CSV or TSV; pass --format csv or --format tsv".to_owned()),
        })
    }

    /// Returns the reason to refuse a text that is recognizably not a list of records.
    fn unsupported(&self, first: &[u8]) -> Option<String> {
        let binary = self.others.iter().filter(|line| unsupported::is_binary(line)).count();
        let is_minority = self.records <= self.others.len();
        if 4 * binary >= self.lines.len() && (binary > 1 || is_minority) {
            return Some(format!("is binary data, not text; convert it to {FORMATS}"));
        }
        if let Err(why) = check_quoting(&self.all, self.options) {
            return if self.is_cut { None } else { Some(why) };
        }
        if begins_json(first) {
            let is_object = self.lines.len() == 1
                && serde_json::from_slice::<IgnoredAny>(first).is_ok()
                && !contains(first, b"\"key");
            return Some(if is_object { OBJECT.to_owned() } else { self.no_record(first) });
        }
        if is_minority && is_fence(first) {
            return Some("begins with a Markdown code fence; delete the lines with ```".to_owned());
        }
        let lines = self.lines.iter().copied().filter(|line| !is_comment(line));
        if let Some(name) = unsupported::by_lines(&lines.collect::<Vec<_>>()) {
            let (format, flag) = if self.records > 0 { ("TSV", "tsv") } else { ("CSV", "csv") };
            return Some(format!(
                "looks like {name}, which `load` does not read; convert it to {FORMATS}; if it is \
                 {format} after all, pass --format {flag}"
            ));
        }
        let is_json = |line: &&[u8]| line.starts_with(b"[{\"") || is_response(line);
        let is_bracket = |line: &&[u8]| matches!(line.trim_ascii_end(), b"[" | b"{");
        let at = self.all.iter().position(|line| is_json(line) || is_bracket(line));
        at.filter(|_| is_minority).map(|at| {
            format!("has a comment or other text before the JSON at line {}; delete it", at + 1)
        })
    }

    /// Returns the error message for a text that has no record in the format given by `--format`.
    fn other_format(&self, first: &[u8]) -> String {
        if let Err(why) = check_quoting(&self.all, self.options) {
            return why;
        }
        let head =
            FirstLines::of(self.text, self.ends, FormatOptions { format: None, ..self.options });
        match head.definite_format().unwrap_or_else(|| head.guessed_format()) {
            Ok(DetectedFormat::Document) => {
                "is a JSON document; pass --format json instead".to_owned()
            }
            Ok(DetectedFormat::Csv(_)) => "is CSV; pass --format csv instead".to_owned(),
            Ok(DetectedFormat::Lines(_)) => self.no_record(first),
            Err(why) => format!("is not in the format of --format, so omit that; it {why}"),
        }
    }

    fn no_record(&self, first: &[u8]) -> String {
        let why = parse(self.options.line_format(), first).err().unwrap_or_default();
        let is_open = self.options.format.is_none() && !begins_json(first);
        let hint = if is_open { "; if it is CSV, pass its delimiter with --delimiter" } else { "" };
        format!("contains no record in its first lines ({why}); expected {FORMATS}{hint}")
    }

    /// Whether the text begins with JSON that is not a line of JSON Lines, nor the key of TSV.
    fn is_document(&self) -> bool {
        let Some(first) = self.all.iter().find(|line| !is_blank(line)) else { return false };
        let text = self.text.head.trim_ascii_start();
        let is_tsv = has_json_key(first.trim_ascii_start());
        let is_record = parse(None, first).is_ok();
        match text.split_first() {
            Some((b'[', _)) if is_record => {
                !is_tsv && contains(first, b"\"key\"") && contains(first, b"\"value")
            }
            // The name of a section is not JSON.
            Some((b'[', rest)) => !rest.first().is_some_and(u8::is_ascii_alphabetic),
            Some((b'{', _)) if is_record => false,
            Some((b'{', _)) if is_response(text) || first.trim_ascii() == b"{" => true,
            Some((b'{', _)) if self.is_cut => !contains(first, b"\"key"),
            // An object that continues in the next line, unlike a line that is broken.
            Some((b'{', _)) => {
                let mut values =
                    serde_json::Deserializer::from_slice(text).into_iter::<IgnoredAny>();
                serde_json::from_slice::<IgnoredAny>(first).is_err_and(|error| error.is_eof())
                    && values.next().is_some_and(|value| value.err().is_none_or(|e| e.is_eof()))
            }
            _ => false,
        }
    }
}

/// Whether a text begins like a response of etcd.
fn is_response(text: &[u8]) -> bool {
    let rest = text.strip_prefix(b"{").map(<[u8]>::trim_ascii_start);
    rest.is_some_and(|rest| RESPONSE_MEMBERS.iter().any(|name| rest.starts_with(name)))
}

fn is_comment(line: &[u8]) -> bool {
    line.starts_with(b"#")
}

fn is_fence(line: &[u8]) -> bool {
    line.starts_with(b"```")
}

fn contains(text: &[u8], part: &[u8]) -> bool {
    memchr::memmem::find(text, part).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::{Record, write};
    use crate::testing::{assert_loads, gzip, load, read, trickle};

    #[test]
    fn other_text_formats_are_refused_with_the_cause_from_a_file_and_from_a_pipe() {
        let long = format!("{{\"a\":\"{}\"}}", "x".repeat(HEAD_BYTES));
        for (text, clause) in [
            ("<?xml version=\"1.0\"?>\n<a>\n\t<b c=\"1,2\"/>\n</a>\n", "XML"),
            ("# hosts\napp:\n  hosts: a, b\n  port: 5432\n", "YAML"),
            ("hosts: a,b\nports: 1,2\n", "YAML"),
            ("HOSTS=a,b\nexport PORTS=1,2\n", ".env"),
            ("app.host = db1\napp.port = 5432\n", "properties"),
            ("[app]\nhost\t= db1\nport\t= 5432\n", "INI"),
            ("{\"app\":{\"host\":\"db1\",\"port\":5432}}\n", "JSON object"),
            ("{\n\t\"app\": {\n\t\t\"host\": \"db1\"\n\t}\n}\n", "JSON object"),
            ("{\"header\":{\"title\":\"x\"}}", "JSON object"),
            ("{\"count\":1,\"a\":2}", "JSON object"),
            (&long, "JSON object"),
            ("// keys\n[\n{\"key\":\"a\",\"value\":1}\n]\n", "before the JSON at line 2"),
            ("```csv\nkey,value\na,1\n```\n", "code fence"),
            ("\x7fELF\x02\0\n\x01\t\x02\n\0\0\x03,\n", "binary"),
            ("a 1\nb 2\n", "KEY TAB VALUE"),
            ("Dear all,\nthe keys are below\nand so on\n", "no record"),
            ("Notes\nof the day\nand more\nsee\tbelow\n", "only 1 of its first 4 lines"),
            ("\"{\"\"key\"\":\"\"a\"\",\"\"value\"\":\"\"1\"\"}\"\n", "--quoted"),
        ] {
            let none = FormatOptions::default();
            for refusal in [
                read(text.as_bytes(), none).map(|_| ()),
                read(&gzip(text.as_bytes()), none).map(|_| ()),
                trickle(text.as_bytes(), none).map(|_| ()),
            ] {
                let refusal = refusal.expect_err(text);
                assert!(refusal.contains(clause), "{refusal} / {clause}");
            }
        }
    }

    #[test]
    fn binary_formats_are_refused_with_the_cause() {
        let snapshot = [&[0_u8; 16][..], b"\xed\xda\x0c\xed\x02\0a\t1\nb\t2\n"].concat();
        let archive = [&b"a.tsv"[..], &[0_u8; 252], b"ustar  \0root\0a\t1\nb\t2\n"].concat();
        let noise: Vec<u8> =
            (0..20_000_u32).map(|n| holdfast_model::position(&n.to_le_bytes()) as u8).collect();
        for (bytes, clause) in [
            (&archive[..], "tar -xOf"),
            (b"\xd0\xcf\x11\xe0a\t1\n", "spreadsheet"),
            (b"\xff\xfe\0\0a\0\0\0\t\0\0\0", "UTF-32"),
            (b"PK\x03\x04abc", "spreadsheet"),
            (b"\x04\x22\x4d\x18a\t1\n", "lz4 -dc"),
            (b"7z\xbc\xaf\x27\x1ca\t1\n", "7z x"),
            (b"\x1f\x9d\x90a\t1\n", "gzip -dc"),
            (b"REDIS0011\xfa\tredis-ver\x057.2.4\n", "Redis snapshot"),
            (&snapshot[..], "etcd snapshot"),
            (b"HFETCDKS\x01\0\0\0a\t1\n", "etcd snapshot"),
            (b"\x28\xb5\x2f\xfdabc", "zstd -dc"),
            (b"\x1f\x8b\x08 broken", "cannot read the file"),
            (&noise[..], "binary"),
        ] {
            let refusal = read(bytes, FormatOptions::default()).unwrap_err();
            assert!(refusal.contains(clause), "{refusal} / {clause}");
        }
    }

    #[test]
    fn a_few_other_lines_do_not_change_the_format() {
        for text in [
            "# a, b\n# c, d\n# e, f\na\t1,2\n",
            "Report\na\t1,2\n",
            "a\t1,2\nkey,value\nb\t1\nc\t1\n",
            "{\"key\":\"b\",\n{\"key\":\"a\",\"value\":\"1,2\"}\n",
        ] {
            let found = read(text.as_bytes(), FormatOptions::default()).expect(text);
            assert_eq!(found.pairs()[0], "a=1,2");
            assert!(!found.rejections.is_empty());
        }
    }

    #[test]
    fn a_dump_whose_first_key_is_a_json_array_stays_tsv() {
        let key = r#"[{"key":"env","value":"prod"}]"#;
        assert_loads(&format!("{key}\t\n"), FormatOptions::default(), &[&format!("{key}=")]);
        let record =
            Record { key: "[".into(), value: key[1..].to_owned().into(), ..Record::default() };
        let mut dump = Vec::new();
        write(None, &record, &mut dump).unwrap();
        assert_eq!(load(&dump, FormatOptions::default()), Ok(vec![format!("[={}", &key[1..])]));
    }

    #[test]
    fn a_cr_in_the_key_of_a_long_first_line_does_not_end_it() {
        let value = "v".repeat(HEAD_BYTES + 1);
        let found = load(format!("a\rb\t{value}\nc\t1\n").as_bytes(), FormatOptions::default());
        assert!(found == Ok(vec![format!("a\rb={value}"), "c=1".to_owned()]), "{:?}", found.err());
    }
}
