//! Input files of `load`, whose format is detected from their content, not from their names.
//!
//! `text` decodes the bytes, `detect` chooses the format, and `lines`, `csv` or `document` read the
//! records one at a time. An invalid record is *rejected*, and the load continues without it. An
//! invalid file is *refused*, and nothing is loaded.
//!
//! Invariants:
//! * Every file is read to its end before any file is loaded, and refused with advice if it is in
//!   another format, ambiguous, or malformed so that the bounds of its records are not certain.
//! * A pipe can be read only once, so only its beginning is checked. A later line that would have
//!   been refused is rejected, or stops the load if the next record cannot be found.

use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use crate::args::InputFormat;
use crate::csv::Csv;
use crate::detect::{DetectedFormat, detect};
use crate::document::Document;
use crate::format::{Format, Record, shown};
use crate::lines::Lines;
use crate::quotes::QuoteDetector;
use crate::text::{DecodeCommands, DecodedInput};

/// The reason to reject a record whose text is too long to be read.
pub const TOO_LONG: &str = "it exceeds the maximum size of a record";
/// Advice for files that end too early, or are damaged.
const TRUNCATED_ADVICE: &str = "if the file is truncated, fetch it again, or load the readable \
                                part with `cat FILE | holdfast load -`";

/// The options of `load` that concern the format of a file. `None` means that the flag is absent.
#[derive(Clone, Copy, Debug, Default)]
pub struct FormatOptions {
    pub format: Option<InputFormat>,
    /// The delimiter of CSV.
    pub delimiter: Option<u8>,
    /// The indexes of the key column and the value column of CSV.
    pub columns: Option<[usize; 2]>,
    /// Whether it begins with column names.
    pub has_header: Option<bool>,
    /// Whether a CR before the LF belongs to the line end, not to the value.
    pub has_crlf: Option<bool>,
    /// Whether quotes around cells were added by a spreadsheet.
    pub is_quoted: Option<bool>,
    /// Whether etcd's keys are loaded even if none of them has a value.
    pub has_empty_values: bool,
}

impl FormatOptions {
    /// Returns the format of all lines, if the user has chosen one.
    pub fn line_format(self) -> Option<Format> {
        match self.format {
            Some(InputFormat::Tsv) => Some(Format::Tsv),
            Some(InputFormat::Jsonl) => Some(Format::Jsonl),
            _ => None,
        }
    }

    /// Whether lines end in CR LF, if the user has said so. Spreadsheets write a CR only there.
    pub fn ends_in_crlf(self) -> Option<bool> {
        self.has_crlf.or(self.is_quoted.filter(|is_quoted| *is_quoted))
    }

    /// Returns the search for quotes that a spreadsheet has added, unless the user has decided.
    pub fn quote_detector(self) -> Option<QuoteDetector> {
        let is_open = self.is_quoted.is_none() && self.format != Some(InputFormat::Tsv);
        is_open.then(QuoteDetector::default)
    }
}

/// The content of a line, a row or an element of a file.
#[derive(Debug, PartialEq, Eq)]
pub enum Item {
    /// A record that can be stored.
    Record(Record),
    /// An invalid record, with the reason as a clause. The other records are loaded.
    Rejected(String),
    /// A reason to refuse the whole file, worded to follow "line N". In a pipe, only this item is
    /// rejected.
    InvalidFile(String),
    /// Nothing to load: a blank line, a header, or a record that the caller skips.
    Skipped,
    /// The end of the file.
    End,
}

/// The reason why the rest of a file cannot be read.
#[derive(Debug)]
pub enum ReadError {
    /// It ends too early, or its bytes cannot be read or decoded.
    Unreadable(io::Error),
    /// Its text is malformed. The message follows "the file", and says where and what to do.
    Malformed(String),
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        Self::Unreadable(error)
    }
}

/// The reader of a format.
pub trait RecordReader {
    /// Returns the next item. Records with a number up to `skip` need not be parsed.
    fn next(&mut self, skip: u64) -> Result<Item, ReadError>;
    /// Returns the number of the item last returned, from 1: that of its last line, or in a JSON
    /// document that of the record.
    fn number(&self) -> u64;
    /// Whether the next item is in memory, so that reading it does not wait for a pipe.
    fn is_next_buffered(&self) -> bool;
    /// Returns the warnings so far; at most one of each kind.
    fn warnings(&mut self) -> &mut Vec<String>;
}

/// Returns the warning about a record on a last line that has no ending.
///
/// The record is loaded: editors and scripts write such files, and nothing distinguishes them from
/// a dump that was cut short.
pub fn truncation_warning(line: u64, record: &Record) -> String {
    format!(
        "line {line} has no line ending, so the file may be truncated: key \"{}\" is loaded with a \
         value of {} bytes that may be incomplete; a complete dump always ends with a line feed",
        shown(&record.key),
        record.value.len()
    )
}

enum FormatReader {
    Lines(Box<Lines>),
    Csv(Box<Csv>),
    Document(Box<Document>),
}

/// An open input file.
pub struct InputFile {
    kind: FormatReader,
    /// The shell commands that decode the file, for the advice in error messages.
    decoders: DecodeCommands,
    /// Whether it can be read only once, and so has not been checked.
    is_pipe: bool,
}

/// Opens a file (`-` is standard input). Unless it is a pipe, it is first read to its end, and the
/// warnings about it are returned.
///
/// # Errors
/// The file cannot be read or loaded. The message tells the user what to do.
pub fn open(path: &Path, options: FormatOptions) -> Result<(InputFile, Vec<String>), String> {
    let failed = |error: io::Error| format!("cannot read the file: {error}");
    if path.is_dir() {
        return Err("is a directory; pass the files in it instead".to_owned());
    }
    let mut file = holdfast_terminal::files::open(path).map_err(|e| e.to_string())?;
    if !file.metadata().map_err(failed)?.is_file() {
        return Ok((InputFile::new(file, options, true)?, Vec::new()));
    }
    // Standard input may have been read in part.
    let start = file.stream_position().map_err(failed)?;
    let mut checked = InputFile::new(file.try_clone().map_err(failed)?, options, false)?;
    checked.check().map_err(|why| checked.decoders.adapt(why))?;
    let warnings = checked.take_warnings();
    file.seek(SeekFrom::Start(start)).map_err(failed)?;
    let mut source = InputFile::new(file, options, false)?;
    source.kind = match (source.kind, &checked.kind) {
        (FormatReader::Lines(lines), FormatReader::Lines(checked)) => {
            FormatReader::Lines(Box::new(lines.after(checked)))
        }
        (kind, _) => kind,
    };
    Ok((source, warnings))
}

impl InputFile {
    /// Reads as much of a file as is needed to detect its format.
    ///
    /// # Errors
    /// The same as for [`open`].
    pub fn new(
        file: impl Read + Send + 'static,
        options: FormatOptions,
        is_pipe: bool,
    ) -> Result<Self, String> {
        let mut text = DecodedInput::decode(file)?;
        let decoders = text.decoders.clone();
        let layout = detect(&mut text, options).map_err(|why| match &text.error {
            Some(error) => format!("cannot read the file: {error}"),
            None => decoders.adapt(why),
        })?;
        let kind = match layout {
            DetectedFormat::Lines(ends) => {
                let lines = Lines::new(text, ends, options, is_pipe);
                FormatReader::Lines(Box::new(lines.map_err(|why| decoders.adapt(why))?))
            }
            DetectedFormat::Csv(plan) => {
                FormatReader::Csv(Box::new(Csv::new(text.into_reader(), plan)))
            }
            DetectedFormat::Document => {
                FormatReader::Document(Box::new(Document::new(text.into_reader(), options)))
            }
        };
        Ok(Self { kind, decoders, is_pipe })
    }

    /// Returns the next item; those with a number up to `skip` are skipped.
    ///
    /// # Errors
    /// The reason why the rest of the file cannot be read.
    pub fn next(&mut self, skip: u64) -> Result<Item, String> {
        match self.records_mut().next(skip) {
            Ok(Item::End) => Ok(Item::End),
            Ok(_) if self.number() <= skip => Ok(Item::Skipped),
            Ok(Item::InvalidFile(why)) => Ok(Item::InvalidFile(self.decoders.adapt(why))),
            Ok(item) => Ok(item),
            Err(ReadError::Unreadable(error)) => Err(format!("cannot read the file: {error}")),
            Err(ReadError::Malformed(why)) => Err(self.decoders.adapt(format!("the file {why}"))),
        }
    }

    /// See [`RecordReader::number`].
    pub fn number(&self) -> u64 {
        self.records().number()
    }

    /// Returns the unit of [`InputFile::number`].
    pub fn unit(&self) -> &'static str {
        if matches!(self.kind, FormatReader::Document(_)) { "record" } else { "line" }
    }

    /// See [`RecordReader::is_next_buffered`].
    pub fn is_next_buffered(&self) -> bool {
        self.records().is_next_buffered()
    }

    /// Whether the file can be read only once.
    pub fn is_pipe(&self) -> bool {
        self.is_pipe
    }

    /// Returns the warnings since the last call, except those that [`open`] has returned.
    pub fn warnings(&mut self) -> impl Iterator<Item = String> + use<> {
        let is_pipe = self.is_pipe;
        self.take_warnings().into_iter().filter(move |_| is_pipe)
    }

    fn take_warnings(&mut self) -> Vec<String> {
        let warnings = std::mem::take(self.records_mut().warnings());
        warnings.into_iter().map(|note| self.decoders.adapt(note)).collect()
    }

    /// Validates the whole file. Fails if its end cannot be reached, if one of its items is
    /// refused, or if all of them are rejected.
    fn check(&mut self) -> Result<(), String> {
        let unit = self.unit();
        // Lines are only detected as such if there are records among them.
        let mut has_record = matches!(self.kind, FormatReader::Lines(_));
        let mut rejection = None;
        loop {
            let item = self.records_mut().next(u64::MAX);
            let number = self.number();
            match item {
                Ok(Item::End) => return rejection.filter(|_| !has_record).map_or(Ok(()), Err),
                Ok(Item::Record(_)) => has_record = true,
                Ok(Item::Skipped) => {}
                Ok(Item::Rejected(why)) => {
                    let first = || format!("contains no valid record ({unit} {number}: {why})");
                    rejection.get_or_insert_with(first);
                }
                Ok(Item::InvalidFile(why)) => return Err(format!("{unit} {number} {why}")),
                Err(ReadError::Malformed(why)) => return Err(why),
                Err(ReadError::Unreadable(error)) => {
                    return Err(format!(
                        "cannot be read beyond {unit} {number}: {error}; {TRUNCATED_ADVICE}"
                    ));
                }
            }
        }
    }

    fn records(&self) -> &dyn RecordReader {
        match &self.kind {
            FormatReader::Lines(lines) => &**lines,
            FormatReader::Csv(csv) => &**csv,
            FormatReader::Document(document) => &**document,
        }
    }

    fn records_mut(&mut self) -> &mut dyn RecordReader {
        match &mut self.kind {
            FormatReader::Lines(lines) => &mut **lines,
            FormatReader::Csv(csv) => &mut **csv,
            FormatReader::Document(document) => &mut **document,
        }
    }
}
