//! Detects the layout of a CSV file from its first rows: the delimiter, the header, and the columns
//! with keys and values.
//!
//! A [`CsvSample`] holds the first rows and produces a [`CsvLayout`] for reading the file. If the
//! rows are ambiguous, detection either fails with a message that suggests a flag, or guesses and
//! warns. A *title* is a row with text in at most one cell, such as a caption above the column
//! names.

use std::cmp::Ordering;

use crate::cells::RowParser;
use crate::format::{column_names, shown};
use crate::source::FormatOptions;
use crate::split::{Line, LineEnding, LineSplitter};

/// Number of rows that are examined.
pub const ROWS_MAX: usize = 100;
/// Maximum number of rows with several cells above the column names.
const GROUP_ROWS_MAX: usize = 5;
/// The delimiters that are detected.
const DELIMITERS: [u8; 2] = [b',', b';'];

/// The detected layout of a CSV file.
#[derive(Debug, Default)]
pub struct CsvLayout {
    pub delimiter: u8,
    pub has_quotes: bool,
    /// Whether each delimiter is followed by spaces that are not data.
    pub skips_spaces: bool,
    /// Number of the last line of the header; 0 if there is none.
    pub header_end: u64,
    /// The column names; empty if there are none.
    pub names: Vec<Vec<u8>>,
    /// The indexes of the key column and of the value column.
    pub columns: [usize; 2],
    /// Number of columns, including empty ones at the end.
    pub width: usize,
    /// Number of columns without the empty ones at the end.
    pub used: usize,
    pub warnings: Vec<String>,
}

/// One of the first rows.
struct SampledRow {
    /// Number of its last line.
    line: u64,
    cells: Vec<Vec<u8>>,
    /// Number of its cells.
    width: usize,
    /// Whether all its quotes are as RFC 4180 demands.
    is_clean: bool,
}

impl SampledRow {
    /// Returns the indexes of the cells that could name the key column and the value column.
    fn names(&self) -> Option<[Vec<usize>; 2]> {
        column_names(self.cells.iter().map(Vec::as_slice))
    }

    /// Returns the number of cells without the empty ones at the end.
    fn used(&self) -> usize {
        self.cells.iter().rposition(|cell| !cell.trim_ascii().is_empty()).map_or(0, |last| last + 1)
    }

    fn is_title(&self) -> bool {
        self.cells.iter().filter(|cell| !cell.trim_ascii().is_empty()).count() < 2
    }

    fn is_comment(&self) -> bool {
        self.cells.first().is_some_and(|cell| cell.starts_with(b"#"))
    }
}

/// The first non-blank rows of a file, split at one candidate delimiter.
pub struct CsvSample {
    pub delimiter: u8,
    rows: Vec<SampledRow>,
    /// Whether the first line declares the delimiter, as `sep=;` does for Excel.
    is_declared: bool,
    options: FormatOptions,
}

impl CsvSample {
    /// Splits whole lines at the delimiter that fits them best.
    ///
    /// # Errors
    /// Commas and semicolons fit equally well.
    pub fn of(text: &[u8], options: FormatOptions) -> Result<Self, String> {
        if let Some(delimiter) = options.delimiter.or(declared(text)) {
            return Ok(Self::split(text, delimiter, options));
        }
        let [commas, semicolons] =
            DELIMITERS.map(|delimiter| Self::split(text, delimiter, options));
        match commas.score().cmp(&semicolons.score()) {
            Ordering::Less => Ok(semicolons),
            Ordering::Equal if commas.is_regular() => {
                Err("could be separated by commas or by semicolons; pass --delimiter ',' or \
                     --delimiter ';'"
                    .to_owned())
            }
            Ordering::Equal | Ordering::Greater => Ok(commas),
        }
    }

    /// Whether the text identifies itself as CSV, with column names or by declaring its delimiter.
    pub fn is_explicit_csv(&self) -> bool {
        self.is_declared || self.names_at().is_some()
    }

    /// Whether there is a row with several cells.
    pub fn has_columns(&self) -> bool {
        self.width() > 1
    }

    /// Whether nearly all rows below the titles have the same number of cells, and at least two.
    pub fn is_regular(&self) -> bool {
        let titles = self.rows.iter().take_while(|row| row.width < 2);
        let comments = titles.clone().filter(|row| row.is_comment()).count();
        let titles = titles.count();
        let regular = self.regular().count();
        regular > 0
            && regular >= titles - comments
            && 10 * regular >= 9 * (self.rows.len() - titles)
    }

    /// Returns the layout of the file.
    ///
    /// # Errors
    /// It is not clear where the records begin, or which columns hold them.
    pub fn layout(&self) -> Result<CsvLayout, String> {
        let mut layout = CsvLayout {
            delimiter: self.delimiter,
            has_quotes: self.options.is_quoted != Some(false),
            header_end: u64::from(self.is_declared),
            ..CsvLayout::default()
        };
        let header = self.header()?;
        if let Some((above, names)) = header {
            layout.take_header(above, names);
        } else {
            layout.width = self.width().max(2);
            layout.used = self.regular().map(SampledRow::used).max().unwrap_or_default();
            layout.warnings.extend(self.layout_warnings());
        }
        layout.columns = self.columns(header.map(|(_, names)| names), &layout)?;
        layout.used = layout.columns.iter().fold(layout.used, |used, index| used.max(index + 1));
        if self.options.columns.is_some() {
            layout.used = layout.width;
        } else {
            layout.warn_about_ignored_columns();
        }
        Ok(layout)
    }

    fn split(text: &[u8], delimiter: u8, options: FormatOptions) -> Self {
        let mut lines = LineSplitter::new(text, LineEnding::Any, false);
        let mut row = RowParser::new(delimiter, LineEnding::Any, options.is_quoted != Some(false));
        let is_declared = declared(text).is_some() && lines.next().is_ok();
        let mut rows = Vec::new();
        while rows.len() < ROWS_MAX
            && let Ok(Line::Whole(line)) = lines.next()
        {
            row.begin(&line, lines.ending);
            while row.is_open()
                && let Ok(Line::Whole(line)) = lines.next()
            {
                row.extend(&line, lines.ending);
            }
            if !is_blank(&row) {
                let cells = row.cells().map(<[u8]>::to_vec).collect();
                let width = row.delimiters() + 1;
                rows.push(SampledRow {
                    line: lines.number,
                    cells,
                    width,
                    is_clean: row.is_clean(),
                });
            }
        }
        Self { delimiter, rows, is_declared, options }
    }

    /// Returns how well the delimiter fits; more is better.
    fn score(&self) -> (bool, usize, usize) {
        let clean = self.regular().filter(|row| row.is_clean).count();
        (self.is_explicit_csv(), clean, self.regular().count())
    }

    /// Returns the most frequent number of cells in rows with several; 0 if there is no such row.
    fn width(&self) -> usize {
        let widths = || self.rows.iter().map(|row| row.width).filter(|width| *width > 1);
        let rank = |width: &usize| (widths().filter(|w| w == width).count(), usize::MAX - width);
        widths().max_by_key(rank).unwrap_or_default()
    }

    fn regular(&self) -> impl Iterator<Item = &SampledRow> {
        let width = self.width();
        self.rows.iter().filter(move |row| row.width == width)
    }

    /// Returns the index of the row with known column names.
    fn names_at(&self) -> Option<usize> {
        let at = self.rows.iter().position(|row| row.names().is_some())?;
        let groups = self.rows.iter().take(at).filter(|row| !row.is_title() && !row.is_comment());
        (groups.count() <= GROUP_ROWS_MAX).then_some(at)
    }

    /// Returns the rows above the column names, and the row of column names.
    fn header(&self) -> Result<Option<(&[SampledRow], &SampledRow)>, String> {
        let at = match self.options.has_header {
            Some(false) => None,
            Some(true) => self.names_at().or(self.rows.iter().position(|row| !row.is_title())),
            None => self.names_at(),
        };
        let Some((names, above)) = at.and_then(|at| self.rows.get(..=at)?.split_last()) else {
            return Ok(None);
        };
        let record = above.iter().find(|row| !row.is_title() && !row.is_comment());
        match record.filter(|_| self.options.has_header.is_none()) {
            Some(record) => Err(format!(
                "line {} looks like column names, but line {} could be a record; pass --header to \
                 skip the names and all lines above them, or --no-header to load all lines",
                names.line, record.line
            )),
            None => Ok(Some((above, names))),
        }
    }

    /// Returns warnings about the first rows of a file without known column names.
    fn layout_warnings(&self) -> impl Iterator<Item = String> {
        let may_have_header = self.options.has_header.is_none();
        let full = self.rows.iter().find(|row| may_have_header && !row.is_title());
        let title = self.rows.first().filter(|row| row.is_title() && row.width > 1);
        let title = title.filter(|_| full.is_some()).map(|row| {
            format!(
                "line {} looks like a title but is loaded as a key with an empty value; delete it \
                 if it is not a record",
                row.line
            )
        });
        title.into_iter().chain(full.map(|row| {
            format!(
                "line {} is loaded as a record; if it contains column names, pass --header to \
                 skip it, or else --no-header to omit this warning",
                row.line
            )
        }))
    }

    /// Returns the indexes of the key column and of the value column.
    fn columns(
        &self,
        header: Option<&SampledRow>,
        layout: &CsvLayout,
    ) -> Result<[usize; 2], String> {
        let named = header.and_then(SampledRow::names);
        let named = named.as_ref().map(|[keys, values]| (keys.as_slice(), values.as_slice()));
        match (self.options.columns, named) {
            (Some([key, value]), _) if key.max(value) >= layout.width && !self.rows.is_empty() => {
                let (width, given) = (layout.width, key.max(value) + 1);
                Err(format!("has {width} columns, but --columns selects column {given}"))
            }
            (Some(columns), _) => Ok(columns),
            (None, Some(([key], [value]))) => Ok([*key, *value]),
            (None, None) if layout.used <= 2 => Ok([0, 1]),
            (None, _) => Err(format!(
                "has {} columns, and it is not clear which of them hold the keys and the values; \
                 pass their numbers, as in --columns 1,2",
                layout.used
            )),
        }
    }
}

impl CsvLayout {
    fn take_header(&mut self, above: &[SampledRow], names: &SampledRow) {
        self.header_end = names.line;
        self.names = names.cells.iter().map(|name| name.trim_ascii().to_vec()).collect();
        self.width = names.width;
        self.used = names.used();
        let mut later = names.cells.iter().take(self.used).skip(1);
        self.skips_spaces = self.used > 1 && later.all(|name| name.starts_with(b" "));
        if !above.is_empty() {
            let line = names.line;
            self.warnings
                .push(format!("the column names in line {line} and all lines above are skipped"));
        }
    }

    fn warn_about_ignored_columns(&mut self) {
        let names = self.names.iter().enumerate().take(self.used);
        let ignored = names.filter(|(index, _)| !self.columns.contains(index));
        let ignored: Vec<&[u8]> = ignored.map(|(_, name)| name.as_slice()).collect();
        if !ignored.is_empty() {
            let ignored = shown(&ignored.join(&b", "[..]));
            self.warnings
                .push(format!("only keys and values are loaded; ignored columns: {ignored}"));
        }
    }
}

/// Whether a row is an empty line, or an empty row of a spreadsheet.
pub fn is_blank(row: &RowParser) -> bool {
    let is_line = row.delimiters() == 0 && row.text().trim_ascii().is_empty();
    !row.is_open() && (is_line || row.text().len() == row.delimiters())
}

/// Returns the delimiter that the first line declares.
fn declared(text: &[u8]) -> Option<u8> {
    match text.strip_prefix(b"sep=")? {
        [delimiter, b'\r' | b'\n', ..] if *delimiter != b'"' => {
            Some(*delimiter).filter(u8::is_ascii_punctuation)
        }
        _ => None,
    }
}
