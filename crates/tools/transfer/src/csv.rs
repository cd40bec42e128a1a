//! Reads the records of a CSV file (RFC 4180), with any delimiter and any line endings.
//!
//! The [`CsvLayout`] comes from format detection, and gives the delimiter, the header, and the
//! columns with keys and values. A rejected row is reported and skipped. [`Item::InvalidFile`] and
//! a [`ReadError`] make the whole file invalid.

use bytes::Bytes;

use crate::cells::RowParser;
use crate::columns::{CsvLayout, is_blank};
use crate::format::{Record, checked, column_names};
use crate::quotes::unmatched;
use crate::source::{Item, ReadError, RecordReader, TOO_LONG, truncation_warning};
use crate::split::{LINE_BYTES_MAX, Line, LineEnding, LineSplitter};
use crate::text::{BOM, Reader};

/// Error message for a row that is not UTF-8. Its real encoding cannot be determined.
const ROW_NOT_UTF8: &str = "is not valid UTF-8; convert the file first, for example with `iconv -f \
                          WINDOWS-1252 -t UTF-8 FILE | holdfast load -`";

/// The warnings about single rows. Only the first row of each kind is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Warning {
    /// The row repeats the column names.
    Repeated,
    /// The first record looks like more column names.
    Names,
    /// A key or value has spaces around it.
    Spaces,
}

/// A CSV file that is being read.
pub struct Csv {
    lines: LineSplitter<Reader>,
    row: RowParser,
    layout: CsvLayout,
    /// Whether a record has been read.
    has_begun: bool,
    reported: Vec<Warning>,
}

impl Csv {
    pub fn new(reader: Reader, layout: CsvLayout) -> Self {
        let mut row = RowParser::new(layout.delimiter, LineEnding::Any, layout.has_quotes);
        row.skips_spaces = layout.skips_spaces;
        let lines = LineSplitter::new(reader, LineEnding::Any, layout.has_quotes);
        Self { lines, row, layout, has_begun: false, reported: Vec::new() }
    }

    /// Reads the row that begins with `line`.
    fn read_row(&mut self, line: &[u8]) -> Result<(), ReadError> {
        let first = self.lines.number;
        // Concatenated files can have a byte order mark at the start of any line.
        self.row.begin(line.strip_prefix(BOM).unwrap_or(line), self.lines.ending);
        while self.row.is_open() {
            match self.lines.next()? {
                Line::Whole(line) if self.row.text().len() + line.len() <= LINE_BYTES_MAX => {
                    self.row.extend(&line, self.lines.ending);
                }
                Line::End => {
                    return Err(ReadError::Malformed(format!(
                        "is truncated or {}",
                        unmatched(first)
                    )));
                }
                _ => return Err(ReadError::Malformed(unmatched(first))),
            }
        }
        if self.row.is_malformed() { Err(ReadError::Malformed(unmatched(first))) } else { Ok(()) }
    }

    /// Returns the record of the row last read.
    fn record(&self) -> Result<Record, String> {
        // `width` is the number of columns, and `used` that without the empty ones at the end.
        let CsvLayout { width, used, columns, delimiter, .. } = self.layout;
        let count = self.row.delimiters() + 1;
        let delimiter = char::from(delimiter);
        if count > width || self.row.cells().skip(used).any(|cell| !cell.trim_ascii().is_empty()) {
            return Err(format!(
                "it has {count} columns instead of {used}; put double quotes around a key or value \
                 that contains {delimiter:?}"
            ));
        }
        match columns.map(|index| self.row.cells().nth(index).map(Bytes::copy_from_slice)) {
            [Some(key), Some(value)] => checked(Record { key, value, ..Record::default() }),
            _ => Err(format!("it has only {count} of {used} columns separated by {delimiter:?}")),
        }
    }

    /// Warns if a record looks like column names, has surrounding spaces, or may be truncated.
    fn examine(&mut self, record: &Record) {
        let is_first = !std::mem::replace(&mut self.has_begun, true);
        let cells = [&record.key[..], &record.value[..]];
        if is_first && !self.layout.names.is_empty() && column_names(cells.into_iter()).is_some() {
            self.warn_once(Warning::Names);
        }
        if cells.iter().any(|cell| cell.starts_with(b" ") || cell.ends_with(b" ")) {
            self.warn_once(Warning::Spaces);
        }
        if self.lines.ending.is_empty() {
            self.layout.warnings.push(truncation_warning(self.lines.number, record));
        }
    }

    fn warn_once(&mut self, warning: Warning) {
        if self.reported.contains(&warning) {
            return;
        }
        self.reported.push(warning);
        let text = match warning {
            Warning::Repeated => "repeats the column names; such lines are skipped",
            Warning::Names => {
                "looks like more column names but is loaded as a record; delete it if it is not one"
            }
            Warning::Spaces => "has spaces around its key or value, which are loaded as data",
        };
        self.layout.warnings.push(format!("line {} {text}", self.lines.number));
    }
}

impl RecordReader for Csv {
    fn next(&mut self, _: u64) -> Result<Item, ReadError> {
        match self.lines.next()? {
            Line::End => return Ok(Item::End),
            _ if self.lines.number <= self.layout.header_end => return Ok(Item::Skipped),
            // Its quotes were not followed, so the next line may be the middle of a cell.
            Line::TooLong => {
                let number = self.lines.number;
                return Err(ReadError::Malformed(format!(
                    "cannot be read at line {number}: {TOO_LONG}"
                )));
            }
            Line::Whole(line) => self.read_row(&line)?,
        }
        if is_blank(&self.row) {
            return Ok(Item::Skipped);
        }
        if self.row.cells().map(<[u8]>::trim_ascii).eq(self.layout.names.iter().map(Vec::as_slice))
        {
            self.warn_once(Warning::Repeated);
            return Ok(Item::Skipped);
        }
        if std::str::from_utf8(self.row.text()).is_err() {
            return Ok(Item::InvalidFile(ROW_NOT_UTF8.to_owned()));
        }
        let record = self.record().inspect(|record| self.examine(record));
        Ok(record.map_or_else(Item::Rejected, Item::Record))
    }

    fn number(&self) -> u64 {
        self.lines.number
    }

    fn is_next_buffered(&self) -> bool {
        self.lines.is_next_buffered
    }

    fn warnings(&mut self) -> &mut Vec<String> {
        &mut self.layout.warnings
    }
}

#[cfg(test)]
mod tests {
    use crate::args::InputFormat;
    use crate::source::FormatOptions;
    use crate::testing::{assert_loads, assert_loads_encoded, load, read, trickle, warnings};

    fn csv() -> FormatOptions {
        FormatOptions { format: Some(InputFormat::Csv), ..FormatOptions::default() }
    }

    #[test]
    fn a_table_gives_the_same_records_however_it_was_saved() {
        let rows = "host|db1~hello|\"Hi, \"\"you\"\"; 3 €\"~motd|\"two\nlines\"~";
        let records = ["host=db1", "hello=Hi, \"you\"; 3 €", "motd=two\nlines"];
        for table in [
            rows.to_owned(),
            format!("key|value~{rows}"),
            format!("key|value~{}", rows.trim_end_matches('~')),
            format!("\"KEY \"|\"Value\"~~  ~{rows}|~|~"),
            format!("Report|~|~Setting|Value~{rows}"),
            format!("# Exported: today, at noon~Report~Values|~name|value~{rows}"),
            format!("sep=|~{rows}"),
            format!("key|value~{rows}key|value~"),
            format!("key|value~{rows}").replace('|', "| "),
            format!("key|value~{rows}").replace('~', "|~"),
            format!("id|key|value~1|{}", rows.replacen('~', "~2|", 2)),
            "value|key~db1|host~\"Hi, \"\"you\"\"; 3 €\"|hello~\"two\nlines\"|motd~".to_owned(),
        ] {
            for delimiter in [",", ";"] {
                for ending in ["\n", "\r\n", "\r"] {
                    let text = table.replace('|', delimiter).replace('~', ending);
                    assert_loads(&text, FormatOptions::default(), &records);
                }
            }
        }
        assert_loads_encoded(
            &format!("key,value~{rows}").replace('|', ",").replace('~', "\r\n"),
            &records,
        );
        assert_loads(
            "Key;Value\na;3,20\nb;x\ty\n",
            FormatOptions::default(),
            &["a=3,20", "b=x\ty"],
        );
        assert_loads("a;3,20\nb;5\" disk\n", FormatOptions::default(), &["a=3,20", "b=5\" disk"]);
        assert_loads("#fff,white\n", FormatOptions::default(), &["#fff=white"]);
    }

    #[test]
    fn an_ambiguous_table_is_refused_with_a_flag_that_loads_it() {
        let none = FormatOptions::default();
        let tsv = FormatOptions { format: Some(InputFormat::Tsv), ..none };
        let header = FormatOptions { has_header: Some(true), ..none };
        let columns = FormatOptions { columns: Some([1, 2]), ..csv() };
        let unquoted = FormatOptions { is_quoted: Some(false), ..none };
        for (text, flag, options, records) in [
            (
                "a;3,20\n",
                "--delimiter ';'",
                FormatOptions { delimiter: Some(b';'), ..csv() },
                &["a=3,20"][..],
            ),
            ("Details,Values\nKey,Value\na,1\n", "--header", header, &["a=1"]),
            ("7,a,1\n8,b,2\n", "--columns", columns, &["a=1", "b=2"]),
            ("id,name,value\n7,a,1\n", "--columns", columns, &["a=1"]),
            ("a,1\nb,x\ty\n", "--format csv", csv(), &["a=1", "b=x\ty"]),
            ("A=1,2\n", "--format csv", csv(), &["A=1=2"]),
            ("key,value\na,\"x\" y\n", "--no-quoted", unquoted, &["a=\"x\" y"]),
        ] {
            let refusal = read(text.as_bytes(), none).unwrap_err();
            assert!(refusal.contains(flag), "{refusal}");
            assert_loads(text, options, records);
        }
        assert!(read(b"a,1\n", tsv).unwrap_err().contains("--format csv"));
        assert!(read(b"a,1\n", columns).unwrap_err().contains("selects column 3"));
        assert_loads("Bericht;\n;\nName;Wert\na;1\n", header, &["a=1"]);
        let tabs = FormatOptions { delimiter: Some(b'\t'), has_header: Some(true), ..csv() };
        assert_loads("Details\tValues\nValue\tKey\n1\ta\n", tabs, &["a=1"]);
    }

    #[test]
    fn a_stray_quote_never_swallows_or_changes_records() {
        for rows in ["b,\"x\nc,3\n", "b,\"x\nc,\"3\"\nd,4\n", "b,\"x\"y\n", "\"b,2\n", "b,\"x\"\""]
        {
            let text = format!("key,value\na,1\n{rows}");
            for refusal in
                [load, trickle].map(|load| load(text.as_bytes(), FormatOptions::default()))
            {
                assert!(refusal.unwrap_err().contains("quotes in the row that starts at line 3"));
            }
        }
    }

    #[test]
    fn a_row_with_other_columns_is_rejected_and_the_others_are_loaded() {
        let found =
            read(b"key,value\na,1\nb,2,5\nc\n,4\nd,\ne,6,\n", FormatOptions::default()).unwrap();
        assert_eq!(found.pairs(), ["a=1", "d="]);
        let lines: Vec<u64> = found.rejections.iter().map(|(line, _)| *line).collect();
        assert_eq!(lines, [3, 4, 5, 7]);
        assert!(found.rejections[0].1.contains("3 columns instead of 2"), "{found:?}");
    }

    #[test]
    fn every_guess_about_a_table_is_reported() {
        for (text, clause) in [
            ("Name;Wert\na;1\n", "line 1 is loaded as a record"),
            ("Report,\n,\na,1\n", "line 1 looks like a title"),
            ("Report,\nkey,value\na,1\n", "line 2 and all lines above are skipped"),
            ("key,value\nName,Setting\na,1\n", "line 2 looks like more column names"),
            ("key,value,t\x1bl\na,1,5\n", "ignored columns: t\\x1bl"),
            ("key,value\na, 1\n", "line 2 has spaces"),
            ("key,value\na,1\n\u{feff}key,value\n", "line 3 repeats the column names"),
        ] {
            assert!(warnings(text)[0].contains(clause), "{:?}", warnings(text));
        }
        assert!(warnings("key,value\r\na,1\r\n").is_empty());
    }
}
