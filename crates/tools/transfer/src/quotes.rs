//! Detects whether the quotes in a TSV file were added by a spreadsheet, or belong to the data.
//!
//! Spreadsheets put only those cells into quotes that need it, so their files look like any other
//! TSV. But lines that were written by hand, or by a program, may have quotes of their own, and so
//! may dumps of earlier releases. Only the user can say whether quotes belong to the values.
//!
//! A line that is a valid record with its quotes is loaded with them, as scripts expect, and the
//! user gets a warning. If quotes join several lines, the file is refused until the user passes
//! `--quoted` or `--no-quoted`. [`QuoteDetector`] finds both cases.
//!
//! A *record* is a key with its value, written as a line of TSV or JSON. A *row* is what a
//! spreadsheet would read: it spans several lines while a quoted cell is still *open*.

use bytes::Bytes;
use memchr::{memchr, memchr_iter};

use crate::cells::RowParser;
use crate::format::{
    Format, Record, begins_json, checked, is_blank, is_header, is_quoted, parse as parse_line,
    without_cr,
};
use crate::split::LineEnding;

/// Error message for a line with a [`QuoteFinding::Ambiguous`].
pub const AMBIGUOUS_QUOTES: &str = "has a cell in spreadsheet-style quotes; pass --quoted to \
                                    remove the quotes, or --no-quoted to load each line on its own";

/// Returns the warning that the quotes around `what` are loaded as data.
pub fn quotes_warning(line: u64, what: &str) -> String {
    format!(
        "line {line} has quotes around {what}: the quotes are loaded as data; if a spreadsheet \
         added them, --quoted removes them"
    )
}

/// Returns the reason to refuse a row that begins in line `first`.
pub fn unmatched(first: u64) -> String {
    format!(
        "has unbalanced quotes in the row that starts at line {first}; double each quote inside \
         a cell, or pass --no-quoted to load all quotes unchanged"
    )
}

/// Whether the TSV line of a record would look as if a spreadsheet had written it.
pub fn is_ambiguous(key: &str, value: &str) -> bool {
    // Building a parser takes longer than writing a record.
    let may_need =
        has_quoted_cell(value.as_bytes()) && (value.contains("\"\"") || value.contains('\t'));
    if !may_need && !key.starts_with('"') {
        return false;
    }
    let mut row = tsv_row();
    row.begin(format!("{key}\t{value}").as_bytes(), b"");
    row.has_spreadsheet_quotes()
}

/// Returns the record in the `cells` of `row`.
///
/// # Errors
/// The same as for [`parse_line`].
pub fn parse(format: Option<Format>, row: &[u8], cells: &RowParser) -> Result<Record, String> {
    let text = [cells.text(), trailing_cr(row)].concat();
    match cells.cells().next().filter(|_| cells.delimiters() > 0) {
        // The first TAB belongs to the key, not to the line.
        Some(key) if key.contains(&b'\t') && !begins_json(key) && format != Some(Format::Jsonl) => {
            let value = Bytes::copy_from_slice(text.get(key.len() + 1..).unwrap_or_default());
            checked(Record { key: Bytes::copy_from_slice(key), value, ..Record::default() })
        }
        _ => parse_line(format, &text),
    }
}

/// Returns the CRs at the end of a line.
pub fn trailing_cr(line: &[u8]) -> &[u8] {
    line.get(without_cr(line).len()..).unwrap_or_default()
}

fn tsv_row() -> RowParser {
    RowParser::new(b'\t', LineEnding::Lf, true)
}

/// Whether a cell of a TSV line begins with a quote.
fn has_quoted_cell(line: &[u8]) -> bool {
    line.starts_with(b"\"") || memchr_iter(b'\t', line).any(|tab| line.get(tab + 1) == Some(&b'"'))
}

/// Quoting that almost certainly comes from a spreadsheet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuoteFinding {
    /// The line is a valid record even if its quotes are data, so it is loaded with a warning. Only
    /// the first such line is reported.
    LoadedAsData,
    /// The file is refused. Either the line is a record only without its quotes, or the quotes join
    /// several lines, one of which is not a record on its own.
    Ambiguous,
}

/// Scans a file, line by line, for quotes that a spreadsheet has added.
#[derive(Debug)]
pub struct QuoteDetector {
    /// The last line, as a row of its own.
    alone: RowParser,
    /// The row that began in an earlier line, as long as its last cell is open.
    joined: RowParser,
    /// Whether one of the lines of `joined` holds no record of its own.
    has_rest: bool,
    /// Whether there was a [`QuoteFinding::LoadedAsData`].
    has_record: bool,
    /// The hypothesis that there are quotes around all keys.
    keys: QuotingHypothesis,
    /// The hypothesis that there are quotes around all cells with a comma.
    commas: QuotingHypothesis,
    /// The hypothesis that there are quotes around all text.
    texts: QuotingHypothesis,
}

/// The hypothesis that a program has quoted all cells of one kind, and no others. It holds until a
/// cell contradicts it.
#[derive(Clone, Copy, Debug, Default)]
struct QuotingHypothesis {
    /// The first line with quotes around a cell.
    line: Option<u64>,
    /// Whether there is a cell of this kind without quotes, or another one with them.
    is_wrong: bool,
}

impl Default for QuoteDetector {
    fn default() -> Self {
        Self {
            alone: tsv_row(),
            joined: tsv_row(),
            has_rest: false,
            has_record: false,
            keys: QuotingHypothesis::default(),
            commas: QuotingHypothesis::default(),
            texts: QuotingHypothesis::default(),
        }
    }
}

impl QuoteDetector {
    /// Reads a line. Returns a finding if the line completes a row with spreadsheet quoting.
    pub fn take(&mut self, number: u64, line: &[u8]) -> Option<QuoteFinding> {
        let has_quote = memchr(b'"', line).is_some();
        self.update_hypotheses(number, line, has_quote);
        if !self.joined.is_open() && !has_quoted_cell(line) {
            return None;
        }
        self.alone.begin(without_cr(line), b"\n");
        let has_spreadsheet_quotes = self.alone.has_spreadsheet_quotes() && !begins_json(line);
        let has_tab = self.alone.delimiters() > 0;
        // A single cell can only hold a record as JSON.
        if has_spreadsheet_quotes && !has_tab && line.starts_with(b"\"{\"\"") {
            return Some(QuoteFinding::Ambiguous);
        }
        let is_rest = !line.contains(&b'\t') && !is_blank(line);
        if self.joined.is_open() {
            self.joined.extend(without_cr(line), b"\n");
            // The quote may never be closed.
            self.joined.forget_text();
            self.has_rest |= is_rest;
            if self.joined.is_open() {
                return None;
            }
            if self.has_rest && self.joined.delimiters() > 0 && !self.joined.is_malformed() {
                return Some(QuoteFinding::Ambiguous);
            }
        }
        if self.alone.is_open() {
            std::mem::swap(&mut self.alone, &mut self.joined);
            self.has_rest = is_rest;
        }
        let is_first = has_spreadsheet_quotes && has_tab && !self.has_record;
        self.has_record |= is_first;
        is_first.then_some(QuoteFinding::LoadedAsData)
    }

    /// Returns a warning about quotes that are loaded as data, although a spreadsheet may have
    /// added them. Some spreadsheets quote each cell with a comma, or each that is not a number,
    /// but a value can also contain such quotes. After a [`QuoteFinding::LoadedAsData`], the user
    /// has already been warned.
    pub fn warning(&self) -> Option<String> {
        let guesses =
            [(self.commas, "text with a comma"), (self.texts, "text"), (self.keys, "its key")];
        let mut guesses = guesses.into_iter().filter(|(guess, _)| !guess.is_wrong);
        let found =
            guesses.find_map(|(guess, what)| guess.line.map(|line| quotes_warning(line, what)));
        if self.has_record { None } else { found }
    }

    fn update_hypotheses(&mut self, number: u64, line: &[u8], has_quote: bool) {
        if self.commas.is_wrong && self.texts.is_wrong && self.keys.is_wrong {
            return;
        }
        // The header may be quoted differently from the keys below it.
        if !is_header(line) && !begins_json(line) {
            self.keys.is_wrong |= !is_quoted(line);
            self.keys.line.get_or_insert(number);
        }
        let cells = without_cr(line).split(|byte| *byte == b'\t');
        // Fast path: most lines have no quotes, and the first line usually refutes `texts`.
        if !has_quote {
            self.commas.is_wrong |= memchr(b',', line).is_some();
            self.texts.is_wrong = self.texts.is_wrong || cells.into_iter().any(is_text);
            return;
        }
        for cell in cells {
            let quotes = cell.iter().filter(|byte| **byte == b'"').count();
            let is_whole = quotes == 2 && is_quoted(cell);
            let kinds =
                [(&mut self.commas, cell.contains(&b',')), (&mut self.texts, is_text(cell))];
            for (guess, is_of_kind) in kinds {
                guess.is_wrong |= is_whole != is_of_kind || (quotes > 0 && !is_whole);
                if is_whole {
                    guess.line.get_or_insert(number);
                }
            }
        }
    }
}

/// Whether a cell holds more than a number, a date or a time.
fn is_text(cell: &[u8]) -> bool {
    !cell.iter().all(|byte| byte.is_ascii_digit() || b"+-.,:/% ".contains(byte))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::source::FormatOptions;
    use crate::testing::read;

    fn find(text: &str) -> Option<(u64, QuoteFinding)> {
        let mut quote_detector = QuoteDetector::default();
        let mut lines = (1..).zip(text.lines());
        lines.find_map(|(number, line)| {
            Some((number, quote_detector.take(number, line.as_bytes())?))
        })
    }

    #[test]
    fn only_quotes_that_a_spreadsheet_needs_are_found_and_those_that_join_lines_asked_about() {
        for (text, line, finding) in [
            ("a\t1\nb\t\"{\"\"c\"\":1}\"\n", 2, QuoteFinding::LoadedAsData),
            ("b\t\"say \"\"hi\"\"\"\r\n", 1, QuoteFinding::LoadedAsData),
            ("b\t\"1\t2\"\n", 1, QuoteFinding::LoadedAsData),
            ("\"a\"\"b\"\t1\n", 1, QuoteFinding::LoadedAsData),
            ("b\t1\t\"x \"\"y\"\"\"\t2\n", 1, QuoteFinding::LoadedAsData),
            ("b\t\"one\n\ntwo\"\nc\t1\n", 3, QuoteFinding::Ambiguous),
            ("b\t\"one\ntwo \"\"2\"\"\"\n", 2, QuoteFinding::Ambiguous),
            ("\"one\ntwo\"\t3\n", 2, QuoteFinding::Ambiguous),
            ("b\t\"stray\nc\t\"one\ntwo\"\n", 3, QuoteFinding::Ambiguous),
            ("\"{\"\"key\"\":\"\"a\"\",\"\"value\"\":\"\"1\"\"}\"\n", 1, QuoteFinding::Ambiguous),
        ] {
            assert_eq!(find(text), Some((line, finding)), "{text}");
        }
        for text in [
            "b\t\"text\"\nc\t\"\"\nd\t\"\n",
            "b\t\"a, b\"\n",
            "b\t{\"c\":\"\"}\n",
            // JSON texts, the last one with an escaped quote at its end.
            "b\t\"say \\\"hi\\\" twice\"\nc\t\"\\\"\\\"\"\nd\t\"15\\\"\"\ne\t1\nf\t\"x\"\n",
            "b\t\"one\" and \"two\"\n",
            "b\t\"1\",\"say \"\"hi\"\"\",\"2\"\n",
            "b\t\"one\nc\ttwo\"\n",
            "b\t\"one\n{\"key\":\"a\",\"value\":\"1\"}\nc\ttwo\"\n",
            "{\"key\":\t\"a\",\t\"value\":\t\"\"}\n",
            "say \"\"hi\"\"\t6\"\"\n",
        ] {
            assert_eq!(find(text), None, "{text}");
        }
    }

    #[test]
    fn quotes_around_all_text_or_all_text_with_commas_are_remarked_upon() {
        let quotes_warning = |text: &str| {
            let mut quote_detector = QuoteDetector::default();
            for (number, line) in (1..).zip(text.lines()) {
                assert_eq!(quote_detector.take(number, line.as_bytes()), None);
            }
            quote_detector.warning()
        };
        let found = quotes_warning("a\t1\r\nb\t\"Hello, world\"\r\nc\td\r\n").unwrap();
        assert!(found.contains("line 2") && found.contains("--quoted"), "{found}");
        for text in ["7\t2.5\n8\t\"hello\"\n", "7\t2024-03-05\r\n\"a\"\t\"b, c\"\r\n9\t\"\"\r\n"] {
            let found = quotes_warning(text).unwrap();
            assert!(found.contains("line 2 has quotes around text:"), "{found}");
        }
        for text in [
            "a\t1\n",
            "a\t\"b, c\"\nd\t\"e\"\n",
            "a\t\"b, c\"\nd\te, f\n",
            "a\t\"b\", \"c\"\n",
            "7\t\"a\"\n8\tb\n",
            "7\t8\n",
        ] {
            assert_eq!(quotes_warning(text), None, "{text}");
        }
    }

    #[test]
    fn cells_lose_the_quotes_that_a_spreadsheet_has_added_and_no_others() {
        for (row, key, value) in [
            ("a\t\"{\"\"b\"\": \"\"c, d\"\"}\"", "a", "{\"b\": \"c, d\"}"),
            ("a\t\"one\ntwo\t3\"", "a", "one\ntwo\t3"),
            ("a\t\"\"\"\"", "a", "\""),
            ("a\t\"\"", "a", ""),
            ("a\t6\" x 4\"", "a", "6\" x 4\""),
            ("a\t1\t\"2, 3\"", "a", "1\t2, 3"),
            ("\"a\tb\"\tc", "a\tb", "c"),
            ("\"a\nb\"\tc", "a\nb", "c"),
            ("\"{\"\"key\"\":\"\"a\"\",\"\"value\"\":\"\"1\"\"}\"", "a", "1"),
            ("{\"key\":\"a\",\"value\":\"\\\"1\\\"\"}", "a", "\"1\""),
        ] {
            let options = FormatOptions { is_quoted: Some(true), ..FormatOptions::default() };
            let record = read(format!("{row}\n").as_bytes(), options).unwrap().records.remove(0);
            assert_eq!((&record.key[..], &record.value[..]), (key.as_bytes(), value.as_bytes()));
        }
    }
}
