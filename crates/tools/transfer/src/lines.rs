//! Reads files with one record per line: TSV and JSON Lines, in any mixture.
//!
//! Files saved by spreadsheets and editors may also have a header, CR LF line endings, quotes or
//! byte order marks. This module handles them as the flags say, and warns about doubtful cases.
//!
//! The layout is detected from a `DecodedInput`'s `head`, its first bytes; `is_whole` means that
//! the head is the entire file. A *dump* is the output of `holdfast dump`. The *flags* are those of
//! `holdfast load`, in `FormatOptions`, where `None` means that a flag is absent.
//!
//! Invariants:
//! * Every line that the first release loaded as a record is still loaded as one, even if it looks
//!   like something else. The user gets a warning.

use std::io;

use crate::cells::RowParser;
use crate::format::{
    Format, JSON_NOT_UTF8, Record, begins_json, is_blank, is_header, is_non_utf8_json, parse,
    without_cr,
};
use crate::quotes::{self, AMBIGUOUS_QUOTES, QuoteDetector, QuoteFinding};
use crate::source::{FormatOptions, Item, ReadError, RecordReader, TOO_LONG, truncation_warning};
use crate::split::{LINE_BYTES_MAX, Line, LineEnding, LineSplitter};
use crate::table::{HeaderDetector, LineRole, NAMES};
use crate::text::{BOM, DecodedInput, Reader};

/// Message about the first line that is not UTF-8.
const LINE_NOT_UTF8: &str = "is not UTF-8 and is loaded byte for byte; if the file uses another \
                             text encoding, convert it, for example with `iconv -f WINDOWS-1252 \
                             -t UTF-8 FILE | holdfast load -`";
/// Message about a file with CR LF that may also be the output of `holdfast dump`, with values that
/// all end in CR.
const CRLF: &str = "lines end in CR LF: the CR is treated as part of the line ending; --no-crlf \
                    keeps it in the values";

/// The properties of a file that determine how its lines are read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct LineLayout {
    /// Whether TSV lines end in CR LF. If `None`, the first TSV line decides.
    has_cr: Option<bool>,
    /// Whether all lines end in CR LF, but the file could be a dump whose values end in CR.
    is_doubtful: bool,
    /// Whether the first line with a record is JSON.
    begins_json: bool,
    /// Number of the last line of the header, which is left out; 0 if there is none.
    header_end: u64,
}

impl LineLayout {
    fn of(text: &DecodedInput, ends: LineEnding, options: FormatOptions) -> Result<Self, String> {
        let mut lines: Vec<&[u8]> = text.head.split(|b| *b == ends.byte()).collect();
        // The last piece has no line ending, and may be cut off within a character.
        let last = lines.pop().filter(|_| lines.is_empty());
        let has_end = last.is_none();
        lines.extend(last.filter(|_| text.is_whole));
        check_quoting(&lines, options)?;
        // Finds the titles and column names at the top of the file.
        let mut table = HeaderDetector::new(options.has_header, options.line_format());
        let mut header_end = 0;
        // Skipped if a quoted cell may span lines: line numbers then differ from row numbers.
        if options.is_quoted != Some(true) || !text.head.contains(&b'"') {
            for (number, line) in (1..).zip(&lines).filter(|(_, line)| !is_blank(line)) {
                if table.take(number, line, None) == LineRole::Header {
                    header_end = number;
                }
            }
        }
        lines.extend(last.filter(|_| !text.is_whole));
        lines.retain(|line| !is_blank(line));
        let is_tsv = options.line_format() != Some(Format::Jsonl);
        // The header may have another line ending or encoding than the records below it.
        let has_names = is_tsv && lines.first().is_some_and(|first| is_header(first));
        let has_header = options.has_header.unwrap_or(has_names);
        let records = lines.get(usize::from(has_header)..).unwrap_or_default();
        let is_other = |line: &&[u8]| is_non_utf8_json(options.line_format(), line);
        if (has_end || text.is_whole) && records.iter().any(is_other) {
            return Err(format!("has a line that {JSON_NOT_UTF8}"));
        }
        let tsv = || records.iter().filter(|line| is_tsv && !begins_json(line));
        let with_cr = tsv().filter(|line| line.ends_with(b"\r")).count();
        let has_crlf = has_end && with_cr > 0 && with_cr == tsv().count();
        // CR LF on every line is ambiguous: an earlier release wrote such a dump if all values
        // ended in CR.
        let crlf_option = options.ends_in_crlf();
        let is_doubtful = crlf_option.is_none() && has_crlf && !text.has_bom && is_dump(&text.head);
        let has_cr = crlf_option.or(tsv().next().map(|_| has_crlf));
        let begins_json = records.first().is_some_and(|line| begins_json(line));
        Ok(Self { has_cr, is_doubtful, begins_json, header_end })
    }
}

/// Fails if a quoted cell may span several of `lines`, unless the flags say how to treat quotes.
pub fn check_quoting(lines: &[&[u8]], options: FormatOptions) -> Result<(), String> {
    let Some(mut quote_detector) = options.quote_detector() else { return Ok(()) };
    for (number, line) in (1..).zip(lines) {
        // The quoting is ambiguous if the line is a valid record only without its quotes, or a
        // quoted cell spans lines of which one is not a record by itself.
        if quote_detector.take(number, line) == Some(QuoteFinding::Ambiguous) {
            return Err(format!("line {number} {AMBIGUOUS_QUOTES}"));
        }
    }
    Ok(())
}

/// Whether text could be the beginning of a dump: only records, with their keys in order.
fn is_dump(head: &[u8]) -> bool {
    let mut lines: Vec<&[u8]> = head.split(|b| *b == b'\n').collect();
    // After the last LF there is nothing, or a line that may be cut off within its key.
    if lines.last().is_some_and(|line| !line.contains(&b'\t')) {
        lines.pop();
    }
    let has_gap = lines.iter().any(|line| is_blank(line));
    !has_gap && lines.is_sorted_by(|one, next| key_of(one) < key_of(next))
}

fn key_of(line: &[u8]) -> &[u8] {
    line.split(|b| *b == b'\t').next().unwrap_or_default()
}

/// The warnings that are still enabled for a file. Each is reported at most once.
#[derive(Clone, Copy, Debug, Default)]
struct EnabledWarnings {
    /// Warn about a line whose ending differs from that of earlier lines.
    on_end: bool,
    /// Warn about a byte order mark that is not at the beginning of the file.
    on_bom: bool,
    /// Warn about TSV that is not UTF-8.
    on_text: bool,
}

/// The records of a file with one on each line.
pub struct Lines {
    lines: LineSplitter<Reader>,
    options: FormatOptions,
    layout: LineLayout,
    /// The cells of the row last read, with `--quoted`.
    cells: Option<RowParser>,
    /// Detects spreadsheet quoting; `None` if detection is finished or disabled.
    quote_detector: Option<QuoteDetector>,
    /// Detects titles, column names and extra columns; `None` if detection is finished or disabled.
    table: Option<HeaderDetector>,
    enabled: EnabledWarnings,
    warnings: Vec<String>,
}

impl Lines {
    /// Begins to read a text.
    ///
    /// # Errors
    /// Its first lines have quotes that may join them, or are JSON that is not UTF-8.
    pub fn new(
        text: DecodedInput,
        ends: LineEnding,
        options: FormatOptions,
        is_pipe: bool,
    ) -> Result<Self, String> {
        let mut layout = LineLayout::of(&text, ends, options)?;
        if is_pipe {
            // The number of lines that a pipe has delivered depends on timing, so only the first
            // counts.
            layout.has_cr = options.ends_in_crlf();
        }
        let is_quoted = options.is_quoted == Some(true);
        let on_end =
            options.ends_in_crlf().is_none() && options.line_format() != Some(Format::Jsonl);
        Ok(Self {
            lines: LineSplitter::new(text.into_reader(), ends, is_quoted),
            options,
            layout,
            cells: is_quoted.then(|| RowParser::new(b'\t', ends, true)),
            quote_detector: options.quote_detector(),
            table: Some(HeaderDetector::new(options.has_header, options.line_format())),
            enabled: EnabledWarnings { on_end, on_bom: true, on_text: true },
            warnings: layout.is_doubtful.then(|| CRLF.to_owned()).into_iter().collect(),
        })
    }

    /// Takes the header position from an earlier validation pass over the same file, and disables
    /// the detection and the warnings that this pass has already done.
    pub fn after(self, checked: &Self) -> Self {
        let layout = LineLayout { header_end: checked.layout.header_end, ..self.layout };
        Self {
            quote_detector: None,
            table: None,
            enabled: EnabledWarnings::default(),
            layout,
            ..self
        }
    }

    /// Parses the row last read.
    fn parse(&self, row: &[u8]) -> Result<Record, String> {
        match &self.cells {
            Some(cells) if !begins_json(row) => {
                quotes::parse(self.options.line_format(), row, cells)
            }
            _ => parse(self.options.line_format(), row),
        }
    }

    /// Returns the content of a row that is not blank.
    fn take(&mut self, mut row: Vec<u8>, skip: u64) -> Item {
        let number = self.lines.number;
        let tabs = self.cells.as_ref().map(RowParser::delimiters);
        match self.table.as_mut().map(|table| table.take(number, &row, tabs)) {
            Some(LineRole::Names) => self.warnings.push(format!("line {number} {NAMES}")),
            Some(LineRole::Header) => self.layout.header_end = self.layout.header_end.max(number),
            Some(LineRole::Record) | None => {}
        }
        if number <= self.layout.header_end {
            return Item::Skipped;
        }
        match self
            .quote_detector
            .as_mut()
            .and_then(|quote_detector| quote_detector.take(number, &row))
        {
            Some(QuoteFinding::Ambiguous) => return Item::InvalidFile(AMBIGUOUS_QUOTES.to_owned()),
            Some(QuoteFinding::LoadedAsData) => {
                self.warnings.push(quotes::quotes_warning(number, "a cell"))
            }
            None => {}
        }
        if self.has_cr(&row) {
            row.truncate(without_cr(&row).len());
        }
        if self.layout.begins_json && is_non_utf8_json(self.options.line_format(), &row) {
            return Item::InvalidFile(JSON_NOT_UTF8.to_owned());
        }
        if self.enabled.on_text && !begins_json(&row) && std::str::from_utf8(&row).is_err() {
            self.enabled.on_text = false;
            self.warnings.push(format!("line {number} {LINE_NOT_UTF8}"));
        }
        // Only TSV needs this warning: truncated JSON does not parse.
        if self.lines.ending.is_empty()
            && parse(Some(Format::Jsonl), &row).is_err()
            && let Ok(record) = self.parse(&row)
        {
            self.warnings.push(truncation_warning(number, &record));
        }
        if number <= skip {
            return Item::Skipped;
        }
        self.parse(&row).map_or_else(Item::Rejected, Item::Record)
    }

    /// Whether a CR at the end of `line` is a part of the line end.
    fn has_cr(&mut self, line: &[u8]) -> bool {
        if begins_json(line) || self.lines.ending.is_empty() {
            return self.layout.has_cr.unwrap_or_default();
        }
        let ends_in_cr = line.ends_with(b"\r");
        let has_cr = *self.layout.has_cr.get_or_insert(ends_in_cr);
        if has_cr != ends_in_cr && std::mem::take(&mut self.enabled.on_end) {
            let rest = if has_cr {
                "ends in LF alone, unlike earlier lines: the CR of each CR LF is stripped; \
                 --no-crlf keeps it in the value"
            } else {
                "ends in CR LF, unlike earlier lines: the CR is loaded as part of the value; \
                 --crlf strips it"
            };
            self.warnings.push(format!("line {} {rest}", self.lines.number));
        }
        has_cr
    }

    /// Strips a byte order mark from a line, as concatenated files have. With `--format tsv`, lines
    /// are loaded byte for byte instead.
    fn strip_bom(&mut self, line: &mut Vec<u8>) {
        if line.starts_with(BOM) && self.options.line_format() != Some(Format::Tsv) {
            line.drain(..BOM.len());
            if std::mem::take(&mut self.enabled.on_bom) {
                self.warnings.push(format!(
                    "line {} begins with a byte order mark, which is stripped; --format tsv \
                     keeps it in the key",
                    self.lines.number
                ));
            }
        }
    }

    /// Adds the lines in which a cell of `row` continues; returns whether its quotes are balanced.
    fn complete(&mut self, row: &mut Vec<u8>) -> io::Result<bool> {
        let Some(cells) = self.cells.as_mut().filter(|_| !begins_json(row)) else {
            return Ok(true);
        };
        let ending = |line: &[u8], end: &[u8]| [quotes::trailing_cr(line), end].concat();
        cells.begin(without_cr(row), &ending(row, self.lines.ending));
        while cells.is_open() {
            row.extend_from_slice(self.lines.ending);
            match self.lines.next()? {
                Line::Whole(line) if row.len() + line.len() <= LINE_BYTES_MAX => {
                    cells.extend(without_cr(&line), &ending(&line, self.lines.ending));
                    row.extend_from_slice(&line);
                }
                _ => return Ok(false),
            }
        }
        Ok(!cells.is_malformed())
    }
}

impl RecordReader for Lines {
    fn next(&mut self, skip: u64) -> Result<Item, ReadError> {
        let mut row = match self.lines.next()? {
            Line::Whole(line) => line,
            Line::TooLong => return Ok(Item::Rejected(TOO_LONG.to_owned())),
            Line::End => {
                let quote_detector = self.quote_detector.take();
                self.warnings
                    .extend(quote_detector.and_then(|quote_detector| quote_detector.warning()));
                self.warnings.extend(
                    self.table.take().into_iter().flat_map(HeaderDetector::layout_warnings),
                );
                return Ok(Item::End);
            }
        };
        self.strip_bom(&mut row);
        let first = self.lines.number;
        if !self.complete(&mut row)? {
            return Ok(Item::InvalidFile(quotes::unmatched(first)));
        }
        Ok(if is_blank(&row) { Item::Skipped } else { self.take(row, skip) })
    }

    fn number(&self) -> u64 {
        self.lines.number
    }

    fn is_next_buffered(&self) -> bool {
        self.lines.is_next_buffered
    }

    fn warnings(&mut self) -> &mut Vec<String> {
        &mut self.warnings
    }
}

#[cfg(test)]
mod tests {
    use crate::source::FormatOptions;
    use crate::testing::{gzip, load, warnings, wide};
    use crate::text::HEAD_BYTES;

    #[test]
    fn files_give_the_same_records_however_they_were_saved() {
        let tsv = "grün\t1\nb\t2\n";
        let json = "{\"key\":\"grün\",\"value\":\"1\"}\n{\"key\":\"b\",\"value\":2}\n";
        let windows = tsv.replace('\n', "\r\n");
        let marked = format!("\u{feff}{windows}");
        for bytes in [
            tsv.into(),
            tsv.trim_end().into(),
            tsv.replace('\n', "\r").into(),
            json.replace('\n', "\r").into(),
            json.into(),
            format!("\u{feff}{json}\n\n").into_bytes(),
            json.replace('\n', "\r\n").into(),
            windows.clone().into(),
            windows.trim_end().into(),
            windows.replace('\r', "\r\r").into(),
            format!("\n{windows}\r\n\t\t\r\n").into_bytes(),
            marked.clone().into(),
            gzip(marked.as_bytes()),
            gzip(json.as_bytes()),
            wide(&marked, u16::to_le_bytes),
            wide(&marked, u16::to_be_bytes),
            gzip(&wide(json, u16::to_le_bytes)),
            "{\"key\":\"grün\",\"value\":\"1\"}\nb\t2\n".as_bytes().to_vec(),
        ] {
            let found = load(&bytes, FormatOptions::default());
            assert_eq!(found.as_deref(), Ok(&["grün=1".to_owned(), "b=2".to_owned()][..]));
        }
        assert_eq!(load(b"", FormatOptions::default()), Ok(vec![]));
    }

    /// Returns TSV as a spreadsheet saves it: cells that contain quotes or commas are in quotes.
    fn saved(tsv: &str) -> String {
        let cell = |cell: &str| match cell.contains(['"', ',']) {
            true => format!("\"{}\"", cell.replace('"', "\"\"")),
            false => cell.to_owned(),
        };
        let line = |line: &str| line.split('\t').map(cell).collect::<Vec<_>>().join("\t") + "\r\n";
        tsv.lines().map(line).collect()
    }

    #[test]
    fn the_sample_keeps_its_records_when_a_spreadsheet_saves_it() {
        let sample = include_str!("../../../../tests/data/sample.tsv");
        let records = load(sample.as_bytes(), FormatOptions::default()).unwrap();
        assert_eq!(records.len(), 502);
        let sheet = saved(sample);
        let marked = format!("\u{feff}{sheet}");
        for bytes in [
            sheet.replace("\r\n", "\n").into_bytes(),
            sheet.replace("\r\n", "\r\r\n").into_bytes(),
            sheet.into_bytes(),
            gzip(marked.as_bytes()),
            wide(&marked, u16::to_le_bytes),
            marked.into_bytes(),
        ] {
            let load = |is_quoted| {
                load(&bytes, FormatOptions { is_quoted, ..FormatOptions::default() }).unwrap()
            };
            assert_eq!(load(Some(true)), records);
            let with_quotes = load(Some(false));
            assert!(with_quotes[0].starts_with("0ad=\"{\"\"version"));
            assert_eq!(load(None), with_quotes);
        }
        let warnings = warnings(saved(sample));
        let is_specified = |note: &String| note.starts_with("line 1 ") && note.contains("--quoted");
        assert_eq!(warnings.iter().filter(|note| is_specified(note)).count(), 1, "{warnings:?}");
    }

    #[test]
    fn quotes_are_found_wherever_they_are_and_unpacked_over_several_lines() {
        let file = ["a\t1\r\n".repeat(HEAD_BYTES / 4), "b\t\"one\ntwo\"\r\n".to_owned()].concat();
        let refused = load(file.as_bytes(), FormatOptions::default()).unwrap_err();
        assert!(refused.contains(&format!("line {} ", HEAD_BYTES / 4 + 2)), "{refused}");
        let quoted = FormatOptions { is_quoted: Some(true), ..FormatOptions::default() };
        assert_eq!(load(file.as_bytes(), quoted).unwrap().last().unwrap(), "b=one\ntwo");
        for (text, place) in
            [("a\t1\nb\t\"x\nc\t2\n", "starts at line 2"), ("a\t\"x\" y\n", "starts at line 1")]
        {
            let refused = load(text.as_bytes(), quoted).unwrap_err();
            assert!(refused.contains(place) && refused.contains("--no-quoted"), "{refused}");
        }
    }

    #[test]
    fn a_carriage_return_that_is_no_line_end_stays_in_its_value() {
        let found = load(b"a\t1\r\nb\t2\nc\t3\nd\t4\n", FormatOptions::default());
        assert_eq!(found.unwrap()[0], "a=1\r");
    }

    #[test]
    fn files_that_were_joined_are_remarked_upon_once() {
        let count = HEAD_BYTES / 4;
        let (unix, windows) = ("a\t1\n".repeat(count), "a\t1\r\n".repeat(count));
        let marked = "\u{feff}b\t2\r\nc\t3\r\n\u{feff}d\t4\r\n";
        let place = format!("line {} ", count + 1);
        for (file, clauses) in [
            (format!("{unix}{marked}"), &["byte order mark", "--crlf"][..]),
            (format!("{windows}{marked}"), &["byte order mark"]),
            (format!("{windows}b\t2\nc\t3\n"), &["--no-crlf"]),
            (format!("{windows}b\t2"), &["no line ending"]),
        ] {
            let found = warnings(&file);
            assert_eq!(found.len(), clauses.len(), "{found:?}");
            for (note, clause) in found.iter().zip(clauses) {
                assert!(note.starts_with(&place) && note.contains(clause), "{note} / {clause}");
            }
        }
        assert!(warnings("a\t1\r\nb\t2\n")[0].starts_with("line 1 ends in CR LF"));
        let load = |file: String, has_crlf| {
            let records =
                load(file.as_bytes(), FormatOptions { has_crlf, ..FormatOptions::default() })
                    .unwrap();
            records[count..].join(" ")
        };
        assert_eq!(load(format!("{unix}{marked}"), None), "b=2\r c=3\r d=4\r");
        assert_eq!(load(format!("{unix}{marked}"), Some(true)), "b=2 c=3 d=4");
        assert_eq!(load(format!("{windows}b\t2\nc\t3\r\n"), None), "b=2 c=3");
    }

    #[test]
    fn a_carriage_return_at_every_end_is_left_out_unless_it_is_asked_for() {
        let both = b"a\t1\r\nb\t2\r\n";
        let load = |bytes, has_crlf| {
            load(bytes, FormatOptions { has_crlf, ..FormatOptions::default() }).unwrap()
        };
        for has_crlf in [None, Some(true)] {
            assert_eq!(load(both, has_crlf), ["a=1", "b=2"]);
        }
        assert_eq!(load(both, Some(false)), ["a=1\r", "b=2\r"]);
        assert_eq!(load(b"a\t1\r\nb\t2\n", Some(true)), ["a=1", "b=2"]);
        // The user is told if `dump` could have written the file, with its keys in order.
        assert!(warnings(both)[0].starts_with("lines end in CR LF"));
        assert!(warnings("b\t2\r\na\t1\r\n").is_empty());
    }

    #[test]
    fn text_of_a_code_page_is_loaded_as_its_bytes_or_not_at_all() {
        let json = |key: &[u8]| [b"{\"key\":\"", key, b"\",\"value\":\"1\"}\n"].concat();
        let far = [json(b"a").repeat(HEAD_BYTES / 16), json(b"gr\xfcn")].concat();
        for file in [json(b"gr\xfcn"), far.clone(), gzip(&far)] {
            let refused = load(&file, FormatOptions::default()).unwrap_err();
            assert!(refused.contains("iconv -f WINDOWS-1252"), "{refused}");
        }
        let found =
            crate::testing::read(b"gr\xfcn\t1\nbl\xe5\t2\n", FormatOptions::default()).unwrap();
        assert_eq!(found.records[0].key, &b"gr\xfcn"[..]);
        assert!(found.warnings.len() == 1 && found.warnings[0].starts_with("line 1 is not UTF-8"));
    }

    #[test]
    fn a_first_line_is_read_whole_although_only_its_beginning_is_checked() {
        let value = "ü".repeat(HEAD_BYTES);
        // The check ends within a character for one of them.
        for key in ["a", "ab"] {
            let line = format!("{{\"key\":\"{key}\",\"value\":\"{value}\"}}\n");
            let found = load(line.as_bytes(), FormatOptions::default()).unwrap();
            assert!(found == [format!("{key}={value}")], "{key}");
        }
    }

    #[test]
    fn names_of_columns_are_loaded_with_a_remark_unless_the_user_has_decided() {
        for (file, names, records) in [
            ("Key\tValue\r\na\t1\r\n", 1, &["Key=Value", "a=1"][..]),
            // Below a title, which is left out with them.
            (
                "Rates\t\r\nof May\t\r\n\r\nKey\tValue\r\na\t1\r\n",
                4,
                &["Rates=", "of May=", "Key=Value", "a=1"],
            ),
            ("Variable_name\tValue\na\t1\n", 1, &["Variable_name=Value", "a=1"]),
            ("name\tsetting\na\t1\n", 1, &["name=setting", "a=1"]),
            // These are records: flags, of which one has a value.
            ("beta\t\nid\tvalue\n", 2, &["beta=", "id=value"]),
            ("name\tvalue\n", 1, &["name=value"]),
        ] {
            let load = |has_header| {
                let options = FormatOptions { has_header, ..FormatOptions::default() };
                load(file.as_bytes(), options).unwrap()
            };
            assert_eq!(load(None), records);
            assert_eq!(load(Some(false)), records);
            let left = records.iter().filter(|record| **record == "a=1");
            assert_eq!(load(Some(true)), left.copied().collect::<Vec<_>>());
            let warnings = warnings(file.replace('\r', ""));
            let start = format!("line {names} looks like column names");
            let found = warnings.iter().filter(|note| note.starts_with(&start)).count();
            assert!(warnings.len() == 1 && found == 1, "{warnings:?}");
        }
        // They do not hide how the keys below them were saved.
        let warnings = warnings("key\tvalue\n\"a\"\t1\n");
        assert!(warnings.len() == 2 && warnings[1].contains("line 2 has quotes around its key"));
    }

    #[test]
    fn ordinary_files_keep_the_records_that_the_first_release_read_from_them() {
        let long = format!("log\t{}\rdone", "x".repeat(HEAD_BYTES));
        for file in [
            "ann\t\nbob\t\n",
            "maintenance\t",
            "beta\t\n\nlimit\t10\n",
            "1\tone\n2\ttwo\n",
            "root\t0\t/srv\nann\t1000\t/srv/ann\n",
            "[main]\t\nid\tvalues\nb\t1\n",
            "a\t{\"x\": \"1, 2\", \"y\": [\"\"]}\nb\t\"on\"\nc\t\"say \\\"hi\\\"\"\n",
            "{\"id\":7}\tx\n{tag}/a\t{}\n",
            "tv\t55\"\nline\t\"to be\nnext\tor not\"\n",
            "motd\t\"say \"\"hi\"\"\"\nrow\t\"1\t2\"\n",
            "\"a\"\t\"1\"\n\"b\"\t\"2\"\n",
            "a\t \n \tb\n",
            "a,b\t1,2\nc,d\t3,4\n",
            "key,value\t1\nA=1\t2\n<b>\t3\n",
            "[{\"key\":1}]\tx\n",
            "[\t{\"a\":1}\n]\t{}\n",
            "{\"header\":{}}\tx\n",
            "k\t\0\x01\nl\t\x02\n",
            "motd\thello\rworld",
            &long,
        ] {
            let lines = file.split('\n').filter(|line| !line.is_empty());
            let records: Vec<String> = lines.map(|line| line.replacen('\t', "=", 1)).collect();
            assert_eq!(load(file.as_bytes(), FormatOptions::default()), Ok(records));
        }
    }

    #[test]
    fn a_carriage_return_in_the_only_value_is_loaded_even_before_a_tab_if_it_is_asked_for() {
        let options = FormatOptions { has_crlf: Some(false), ..FormatOptions::default() };
        assert_eq!(load(b"a\t1\rb\t2", options).unwrap(), ["a=1\rb\t2"]);
    }

    #[test]
    fn a_last_line_without_an_ending_is_loaded_with_a_warning_unless_it_is_json() {
        for file in ["a\t1\nb\t37", "key,value\nb,37", "{\"key\":\"a\",\"value\":1}\nb\t37"] {
            for bytes in [file.into(), gzip(file.as_bytes()), wide(file, u16::to_le_bytes)] {
                let warnings = warnings(bytes);
                assert_eq!(warnings.len(), 1, "{warnings:?}");
                assert!(warnings[0].starts_with("line 2 has no line ending"), "{warnings:?}");
                assert!(warnings[0].contains("key \"b\""), "{warnings:?}");
            }
        }
        assert!(warnings("a\t1\n{\"key\":\"b\",\"value\":1}").is_empty());
        assert!(load(b"a\t1\n{\"key\":\"b\",\"value\":1", FormatOptions::default()).is_err());
    }

    #[test]
    fn lines_may_end_in_cr_alone_but_a_long_value_may_contain_such_lines() {
        let lines = "a\t1\r".repeat(HEAD_BYTES / 2);
        assert_eq!(
            load(lines.as_bytes(), FormatOptions::default()).unwrap(),
            vec!["a=1"; HEAD_BYTES / 2]
        );
        let record = format!("k\t{lines}x\n");
        assert!(
            load(record.as_bytes(), FormatOptions::default()).unwrap() == [format!("k={lines}x")]
        );
    }

    #[test]
    fn a_header_is_skipped_with_all_its_titles_in_a_pipe_too() {
        let options = FormatOptions { has_header: Some(true), ..FormatOptions::default() };
        let file = b"Rates\t\nof May\t\nkey\tvalue\na\t1\n";
        assert_eq!(crate::testing::trickle(file, options).unwrap(), ["a=1"]);
    }
}
