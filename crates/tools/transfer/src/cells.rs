//! Rows of cells that may be in double quotes, as in CSV and in the TSV of spreadsheets.
//!
//! `csv-core` splits the cells and removes the quotes. It accepts every input, so `"a" b` would
//! become `a b`, and a quote that is never closed would swallow the following rows. [`RowParser`]
//! adds the check: a cell that begins with a quote must end with one, and have only pairs in
//! between.

use csv_core::{ReadFieldResult, Reader, ReaderBuilder, Terminator};
use memchr::{memchr_iter, memchr2};

use crate::split::LineEnding;

/// Maximum number of cells per row that are indexed. Spreadsheets have no more columns than this.
const CELLS_MAX: usize = 16_384;
/// Number of bytes that the parser copies at a time.
const STEP_BYTES: usize = 256;

/// An incremental parser of one row, which may span several lines.
#[derive(Debug)]
pub struct RowParser {
    parser: Box<Reader>,
    delimiter: u8,
    /// The byte that ends a row for the parser. No line contains it.
    terminator: u8,
    has_quotes: bool,
    /// Whether spaces at the beginning of a cell are skipped.
    pub skips_spaces: bool,
    /// The cells without their quotes, with delimiters between them.
    text: Vec<u8>,
    /// The end of each cell in `text`.
    ends: Vec<usize>,
    state: State,
}

#[derive(Clone, Copy, Debug, Default)]
struct State {
    cell: Cell,
    delimiters: usize,
    /// Whether a quoted cell continues on the next line.
    is_open: bool,
    is_malformed: bool,
    /// Whether a quoted cell contains a quote or a delimiter, so that it needed its quotes.
    needs_quotes: bool,
    /// Whether an unquoted cell contains a quote.
    has_stray_quote: bool,
}

/// The cell that is being read.
#[derive(Clone, Copy, Debug, Default)]
struct Cell {
    first: Option<u8>,
    last: Option<u8>,
    /// The numbers of quotes in the input and in the parsed text of the cell.
    quotes_read: usize,
    quotes_kept: usize,
}

impl RowParser {
    /// Creates a parser for lines with these `ends`. Without `has_quotes`, quotes are data.
    pub fn new(delimiter: u8, ends: LineEnding, has_quotes: bool) -> Self {
        let terminator = ends.byte();
        let parser = ReaderBuilder::new()
            .delimiter(delimiter)
            .terminator(Terminator::Any(terminator))
            .quoting(has_quotes)
            .build();
        Self {
            parser: Box::new(parser),
            delimiter,
            terminator,
            has_quotes,
            skips_spaces: false,
            text: Vec::new(),
            ends: Vec::new(),
            state: State::default(),
        }
    }

    /// Reads the first line of another row; see [`RowParser::extend`].
    pub fn begin(&mut self, line: &[u8], ending: &[u8]) {
        self.forget_text();
        self.state = State::default();
        self.parser.reset();
        // The parser would strip a byte order mark from the first bytes that it gets.
        self.parser.read_field(&[self.terminator], &mut [0]);
        self.extend(line, ending);
    }

    /// Reads a line of the row. Its `ending` becomes a part of the last cell if that is still open.
    pub fn extend(&mut self, mut line: &[u8], ending: &[u8]) {
        let mut out = [0; STEP_BYTES];
        while !line.is_empty() {
            if self.skips_spaces
                && self.state.cell.first.is_none()
                && let Some(rest) = line.strip_prefix(b" ")
            {
                line = rest;
                continue;
            }
            let (result, read, written) = self.parser.read_field(line, &mut out);
            let is_delimited = matches!(result, ReadFieldResult::Field { .. });
            let raw = line.get(..read - usize::from(is_delimited)).unwrap_or_default();
            self.add(raw, out.get(..written).unwrap_or_default());
            if is_delimited {
                self.end_cell();
                self.text.push(self.delimiter);
                self.state.delimiters += 1;
            }
            line = line.get(read..).unwrap_or_default();
        }
        let (_, _, written) = self.parser.read_field(&[self.terminator], &mut out);
        self.state.is_open = written > 0;
        match self.state.is_open {
            true => self.add(ending, ending),
            false => self.end_cell(),
        }
    }

    /// Drops the cells read so far, for callers that only follow the quotes.
    pub fn forget_text(&mut self) {
        self.text.clear();
        self.ends.clear();
    }

    /// Returns the cells without their quotes, with delimiters between them.
    pub fn text(&self) -> &[u8] {
        &self.text
    }

    /// Returns the complete cells, without their quotes.
    pub fn cells(&self) -> impl Iterator<Item = &[u8]> {
        let starts = std::iter::once(0).chain(self.ends.iter().map(|end| end + 1));
        starts.zip(&self.ends).filter_map(|(start, end)| self.text.get(start..*end))
    }

    /// Returns the number of delimiters between the cells.
    pub fn delimiters(&self) -> usize {
        self.state.delimiters
    }

    /// Whether the next line belongs to the same cell.
    pub fn is_open(&self) -> bool {
        self.state.is_open && !self.state.is_malformed
    }

    /// Whether a cell continues after its closing quote.
    pub fn is_malformed(&self) -> bool {
        self.state.is_malformed
    }

    /// Whether the row is complete, and all its quotes are as RFC 4180 demands.
    pub fn is_clean(&self) -> bool {
        !self.state.is_open && !self.state.is_malformed && !self.state.has_stray_quote
    }

    /// Whether the row is complete and has a cell that needed its quotes. Such quoting almost
    /// always comes from a spreadsheet.
    pub fn has_spreadsheet_quotes(&self) -> bool {
        self.state.needs_quotes && !self.state.is_open && !self.state.is_malformed
    }

    /// Adds a piece of a cell: `raw` is the input, and `kept` is the same text after unquoting.
    fn add(&mut self, raw: &[u8], kept: &[u8]) {
        let cell = &mut self.state.cell;
        cell.first = cell.first.or(raw.first().copied());
        cell.last = raw.last().copied().or(cell.last);
        cell.quotes_read += memchr_iter(b'"', raw).count();
        cell.quotes_kept += memchr_iter(b'"', kept).count();
        self.state.needs_quotes |=
            cell.first == Some(b'"') && memchr2(b'"', self.delimiter, kept).is_some();
        self.text.extend_from_slice(kept);
    }

    fn end_cell(&mut self) {
        let cell = std::mem::take(&mut self.state.cell);
        if self.has_quotes && cell.first == Some(b'"') {
            let is_paired = cell.quotes_read == 2 * cell.quotes_kept + 2;
            self.state.is_malformed |= !is_paired || cell.last != Some(b'"');
        } else {
            self.state.has_stray_quote |= cell.quotes_read > 0;
        }
        if self.ends.len() < CELLS_MAX {
            self.ends.push(self.text.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a complete row is well formed, by the grammar instead of by counting quotes.
    fn is_well_formed(row: &[u8]) -> bool {
        let Some(mut rest) = row.strip_prefix(b"\"") else {
            let comma = row.iter().position(|byte| *byte == b',');
            return comma.is_none_or(|comma| is_well_formed(&row[comma + 1..]));
        };
        loop {
            rest = match rest {
                [b'"'] => return true,
                [b'"', b',', next @ ..] => return is_well_formed(next),
                [b'"', b'"', rest @ ..] => rest,
                [] | [b'"', ..] => return false,
                [_, rest @ ..] => rest,
            };
        }
    }

    #[test]
    fn every_short_row_is_accepted_exactly_if_it_is_well_formed() {
        let mut row = RowParser::new(b',', LineEnding::Lf, true);
        for length in 0..=8 {
            for number in 0..3_usize.pow(length) {
                let byte = |place| b"a,\""[number / 3_usize.pow(place) % 3];
                let line: Vec<u8> = (0..length).map(byte).collect();
                row.begin(&line, b"\n");
                let is_accepted = !row.is_open() && !row.is_malformed();
                assert_eq!(is_accepted, is_well_formed(&line), "{}", line.escape_ascii());
            }
        }
    }

    #[test]
    fn a_cell_keeps_its_line_endings_and_marks_whatever_its_length() {
        let mut row = RowParser::new(b';', LineEnding::Any, true);
        for length in STEP_BYTES - 3..STEP_BYTES + 3 {
            let long = "x".repeat(length);
            row.begin(format!("\u{feff}a;\"{long}\"\"").as_bytes(), b"\r\n");
            row.extend(b"", b"\r");
            row.extend(b"\";", b"\n");
            let value = format!("{long}\"\r\n\r");
            let cells: Vec<&[u8]> = row.cells().collect();
            assert_eq!(cells, ["\u{feff}a".as_bytes(), value.as_bytes(), b""]);
            assert!(row.is_clean());
        }
    }
}
