//! Detects the parts of a TSV file that may not be records: titles, column names and extra columns.
//!
//! A title looks like a key without a value, column names look like a record, and an extra column
//! looks like part of the value. Since they can be real data, they are loaded, and the user gets a
//! warning. A CSV library cannot do this: its caller must say whether the first row is a header,
//! and it detects neither titles nor names.
//!
//! `--header` and `--no-header` are the options of `holdfast load` that say whether the file begins
//! with column names.

use crate::format::{Format, begins_json, begins_with_name, column_names, is_header, names_values};

/// Warning about a line that looks like column names.
pub const NAMES: &str =
    "looks like column names but is loaded as a record; --header skips it and all lines above it";

/// Number of lines at the beginning of a file that may belong to its header.
const HEADER_LINES_MAX: u64 = 5;

/// The role of a line in its table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LineRole {
    /// A record, as far as the structure of the table shows.
    Record,
    /// Possibly column names, although the user has not passed `--header`.
    Names,
    /// A title or the column names, which `--header` skips.
    Header,
}

/// The state of the detection, updated line by line.
#[derive(Debug)]
pub struct HeaderDetector {
    /// `Some(true)` with `--header`, and `Some(false)` with `--no-header`.
    has_header: Option<bool>,
    /// Whether lines can be TSV.
    is_tsv: bool,
    /// Number of lines that have been read.
    lines: u64,
    /// Number of the first line.
    first: u64,
    /// A line with column names that `--header` would not skip: they are below another row of
    /// headings, or are not in the order key, value.
    names: Option<u64>,
    /// Whether the second cell of the first line is a name such as `value`, although the line was
    /// not recognized as column names.
    is_half_named: bool,
    /// Whether the next line may still be the column names, because no line so far has a value.
    is_above: bool,
    /// The last line with a key and no value above the first record.
    title: Option<Title>,
    /// The number of records, and the number of TABs in each; `None` if the records differ in that,
    /// or if there is no extra column.
    columns: Option<(u64, usize)>,
}

/// A line that is either a title or a key with an empty value.
#[derive(Clone, Copy, Debug)]
struct Title {
    line: u64,
    /// Whether it begins with the name of a column, or has a blank line below it. Both suggest a
    /// title.
    is_marked: bool,
    /// The number of records below it; `None` if one of them has no value either.
    values: Option<u64>,
}

impl Title {
    /// Whether it differs from the records below it.
    fn stands_out(&self) -> bool {
        self.is_marked || self.values.is_some_and(|values| values > 1)
    }
}

impl HeaderDetector {
    /// Creates a table of which nothing has been read.
    pub fn new(has_header: Option<bool>, format: Option<Format>) -> Self {
        Self {
            has_header,
            is_tsv: format != Some(Format::Jsonl),
            lines: 0,
            first: 0,
            names: None,
            is_half_named: false,
            is_above: has_header != Some(false),
            title: None,
            // With an explicit format, TSV is loaded byte for byte, without this warning.
            columns: format.is_none().then_some((0, 0)),
        }
    }

    /// Reads the next line that is not blank. `number` is that of its end: with quotes, a line can
    /// contain line feeds, and `tabs` is the number of TABs outside of them.
    pub fn take(&mut self, number: u64, line: &[u8], tabs: Option<usize>) -> LineRole {
        self.lines += 1;
        let is_first = self.lines == 1;
        if is_first {
            self.first = number;
        }
        let role = self.role(number, line, tabs, is_first);
        let may_name = self.is_tsv && self.has_header != Some(false) && role == LineRole::Record;
        let cells = line.split(|byte| *byte == b'\t');
        if may_name && self.lines <= HEADER_LINES_MAX && column_names(cells).is_some() {
            self.names.get_or_insert(number);
        }
        self.is_half_named |= may_name && is_first && names_values(line);
        role
    }

    fn role(&mut self, number: u64, line: &[u8], tabs: Option<usize>, is_first: bool) -> LineRole {
        if !self.is_above {
            self.count(line, tabs);
            return LineRole::Record;
        }
        let has_names = self.is_tsv && is_header(line);
        self.is_above = !has_names && is_title(line);
        let is_left_out = self.has_header == Some(true) && (is_first || has_names);
        if has_names || is_left_out {
            // The message about this line covers a title above it.
            self.title = None;
            return if is_left_out { LineRole::Header } else { LineRole::Names };
        }
        if self.is_above {
            // Without a key it is rejected anyway.
            let has_key = line.iter().position(|byte| *byte == b'\t').is_some_and(|tab| tab > 0);
            let is_marked = begins_with_name(line);
            self.title = has_key.then_some(Title { line: number, is_marked, values: Some(0) });
        } else {
            let feeds = line.iter().filter(|byte| **byte == b'\n').count() as u64;
            if let Some(title) = &mut self.title {
                title.is_marked |= title.line + 1 + feeds < number;
            }
            self.count(line, tabs);
        }
        LineRole::Record
    }

    /// Counts a record and its columns.
    fn count(&mut self, line: &[u8], tabs: Option<usize>) {
        if let Some(title) = &mut self.title {
            title.values = title.values.filter(|_| !is_title(line)).map(|values| values + 1);
        }
        let Some((records, known)) = self.columns else { return };
        let tabs = tabs.unwrap_or_else(|| line.iter().filter(|byte| **byte == b'\t').count());
        let is_alike = tabs > 1 && (records == 0 || tabs == known) && !begins_json(line);
        self.columns = is_alike.then_some((records + 1, tabs));
    }

    /// Returns warnings about content that is loaded, although it may not belong to the records.
    pub fn layout_warnings(self) -> impl Iterator<Item = String> {
        let title = self.title.filter(|title| !self.is_above && title.stands_out());
        let title = title.map(|Title { line, .. }| {
            let remedy = if line == self.first {
                "--header skips it"
            } else {
                "delete it and the lines above it if they are not records"
            };
            format!(
                "line {line} looks like a title but is loaded as a key with an empty value; \
                 {remedy}"
            )
        });
        let names = self.names.map(|line| {
            format!(
                "line {line} looks like column names but is loaded as a record; to skip it and \
                 find the key and value columns by name, pass --delimiter tab --header"
            )
        });
        let names = names.or(self.is_half_named.then(|| format!("line {} {NAMES}", self.first)));
        let columns = self.columns.filter(|(records, _)| *records > 1).map(|(_, tabs)| {
            format!(
                "all records have {} columns: everything after the first TAB is loaded as one \
                 value, including further TABs; delete any columns that are not part of the \
                 value",
                tabs + 1
            )
        });
        title.into_iter().chain(names).chain(columns)
    }
}

/// Whether a line has text in a single cell, like a title or the name of a group of columns.
pub fn is_title(line: &[u8]) -> bool {
    let cells = line.split(|byte| *byte == b'\t').filter(|cell| !cell.trim_ascii().is_empty());
    cells.count() < 2 && !begins_json(line)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::is_blank;

    /// Returns the roles of all lines that are not blank, and the remarks.
    fn read(text: &str, has_header: Option<bool>) -> (Vec<LineRole>, Vec<String>) {
        let mut table = HeaderDetector::new(has_header, None);
        let lines = (1..).zip(text.lines()).filter(|(_, line)| !is_blank(line.as_bytes()));
        let roles = lines.map(|(number, line)| table.take(number, line.as_bytes(), None)).collect();
        (roles, table.layout_warnings().collect())
    }

    #[test]
    fn only_the_lines_above_the_first_value_can_name_columns() {
        use LineRole::{Header, Names, Record};
        for (text, unknown, with_header) in [
            ("Rates\t\n\t\nkey\tvalue\na\t1\n", [Record, Names, Record], [Header, Header, Record]),
            ("place\trate\nkey\tvalue\na\t1\n", [Record; 3], [Header, Record, Record]),
            ("{\"key\":\"a\"}\nkey\tvalue\na\t1\n", [Record; 3], [Header, Record, Record]),
        ] {
            assert_eq!(read(text, None).0, unknown, "{text}");
            assert_eq!(read(text, Some(true)).0, with_header, "{text}");
            assert_eq!(read(text, Some(false)).0, [Record; 3], "{text}");
        }
    }

    #[test]
    fn what_looks_like_a_title_or_a_further_column_is_remarked_upon() {
        for (text, clause) in [
            ("Rates\t\n\t\na\t1\n", "line 1 looks like a title"),
            ("Rates\t\t\nof May\t\t\n\na\t1\t\nb\t2\t\n", "line 2 looks like a title"),
            ("Values\t\na\t1\nb\t\n", "line 1 looks like a title"),
            ("Preise\t\r\na\t1\r\nb\t2\r\n", "line 1 looks like a title"),
            ("Details\tValues\nKey\tValue\na\t1\n", "line 2 looks like column names"),
            ("Details\tValues\na\t1\n", "line 1 looks like column names"),
            ("Value\tKey\n1\ta\n", "line 1 looks like column names"),
            ("a\t1\t\nb\t2\t\n", "3 columns"),
            ("a\t1\tx\ty\nb\t2\t\tz\n", "4 columns"),
        ] {
            let remarks = read(text, None).1;
            assert!(remarks.first().is_some_and(|found| found.contains(clause)), "{remarks:?}");
        }
        for text in [
            "a\t\nb\t1\n",
            "a\t\nb\t1\nc\t2\nd\t\n",
            "a\t\nb\t\n\n",
            "Rates\n\na\t1\n",
            "a\t1\n\nb\t\n\nc\t2\n",
            "a\t1\tx\n",
            "a\t1\tx\nb\t2\n",
            "a\t1\tx\nb\t2\tx\n{\"key\":\"c\",\"value\":\"3\"}\n",
            // The names are remarked upon.
            "Rates\t\n\nkey\tvalue\na\t1\n",
        ] {
            let remarks = read(text, None).1;
            assert!(remarks.is_empty(), "{text}: {remarks:?}");
        }
    }

    #[test]
    fn a_cell_in_quotes_is_one_column_and_one_line() {
        let mut table = HeaderDetector::new(None, None);
        assert_eq!(table.take(1, b"Rates\t", Some(1)), LineRole::Record);
        assert_eq!(table.take(3, b"a\t\"one\ntwo\t2\"", Some(1)), LineRole::Record);
        assert_eq!(table.take(4, b"b\t\"1\t2\"", Some(1)), LineRole::Record);
        assert_eq!(table.columns, None);
        // With another empty value, only a blank line would make the first line a title.
        assert_eq!(table.take(5, b"\"c\"\t", Some(1)), LineRole::Record);
        assert_eq!(table.layout_warnings().count(), 0);
    }
}
