//! Input files of `load`, whose format is recognised by their first bytes, not by their names.
//!
//! Lines are split here, not by the `csv` crate: any line may be JSON, whose quotes are not those
//! of a cell, a CR before the LF may belong to the value, and a line over the limit must be skipped
//! without being held in memory.
//!
//! Invariants:
//! * Every file is checked before any file is loaded. If none of its first lines contains a record,
//!   or quotes may join some of them, it is refused with advice.
//! * Each line that the first release took for a record is one, whatever else it could be. The user
//!   is told.
//! * A pipe may be silent for a long time, so its check waits for one line only, and records may
//!   follow. Lines that arrive later and would have been refused are rejected one by one.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Chain, Cursor, Read, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::path::Path;

use flate2::bufread::MultiGzDecoder;
use holdfast_model::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use holdfast_terminal::output;
use memchr::memchr;

use crate::format::{
    Format, OTHER_JSON, Record, begins_json, is_blank, is_header, is_other_json, parse, without_cr,
};
use crate::quotes::{self, Finding, QUESTION, Row, Search};
use crate::table::{NAMES, Role, Table};
use crate::utf16::Utf16;

/// Longest line that is read; a longer one is rejected without being held in memory. JSON needs
/// at most six bytes for one.
const LINE_BYTES_MAX: usize = 6 * (KEY_BYTES_MAX + VALUE_BYTES_MAX) + 4_096;
/// Number of bytes that are checked.
const HEAD_BYTES: usize = 1 << 16;
/// Byte order mark of UTF-8.
const MARK: &[u8] = b"\xef\xbb\xbf";

type Reader = Box<dyn BufRead + Send>;

/// The options of `load` that concern the format of a file.
#[derive(Clone, Copy, Debug, Default)]
pub struct Asked {
    /// Its format; `None` = recognised for each line.
    pub format: Option<Format>,
    /// Whether its first line contains column names.
    pub has_header: Option<bool>,
    /// Whether a CR before the LF belongs to the line end, not to the value.
    pub has_crlf: Option<bool>,
    /// Whether quotes around cells were added by a spreadsheet.
    pub is_quoted: Option<bool>,
}

impl Asked {
    fn parse(self, line: &[u8]) -> Result<Record, String> {
        match self.is_quoted {
            Some(true) => quotes::parse(self.format, line),
            _ => parse(self.format, line),
        }
    }

    /// Whether lines end in CR LF, if the user has said so. Spreadsheets write a CR only there.
    fn ends_in_crlf(self) -> Option<bool> {
        self.has_crlf.or(self.is_quoted.filter(|is_quoted| *is_quoted))
    }

    /// Returns the search for quotes that a spreadsheet has added, unless the user has decided.
    fn search(self) -> Option<Search> {
        let is_open = self.is_quoted.is_none() && self.format != Some(Format::Tsv);
        is_open.then(Search::default)
    }

    /// Whether text without an LF has lines that end in CR alone. A CR can also be a part of the
    /// only value; then no record follows it.
    fn ends_in_cr(self, text: &[u8]) -> bool {
        let others = text.split(|b| *b == b'\r').skip(1).filter(|line| !is_blank(line));
        let mut others = others.map(|line| line.contains(&b'\t') || begins_json(line)).peekable();
        self.has_crlf != Some(false) && others.peek().is_some() && others.all(|is_record| is_record)
    }
}

/// Number of UTF-16 units that are checked in text without a byte order mark.
const UNITS_LOOKED_AT: usize = 64;

/// Advice for archives of tar, also compressed ones.
const UNPACK: &str = "use `tar -xOf FILE | holdfast load -`";
/// Advice for UTF-32.
const CONVERT: &str = "use `iconv -f UTF-32 -t UTF-8 FILE | holdfast load -`";

/// Advice for the files of databases. Most of them hold bytes that look like TABs and line feeds.
const EXPORT: &str = "export its data as KEY TAB VALUE lines";

/// Files that cannot be read: the position of their mark, the mark, their kind, advice.
const FOREIGN: [(usize, &[u8], &str, &str); 15] = [
    (0, b"\x28\xb5\x2f\xfd", "compressed with zstd", "use `zstd -dc FILE | holdfast load -`"),
    (0, b"\xfd7zXZ\0", "compressed with xz", "use `xz -dc FILE | holdfast load -`"),
    (0, b"BZh91AY&SY", "compressed with bzip2", "use `bzip2 -dc FILE | holdfast load -`"),
    (0, b"\x04\x22\x4d\x18", "compressed with lz4", "use `lz4 -dc FILE | holdfast load -`"),
    (0, b"\x1f\x9d\x90", "compressed with compress", "use `gzip -dc FILE | holdfast load -`"),
    (0, b"7z\xbc\xaf\x27\x1c", "a 7z archive", "use `7z x -so FILE | holdfast load -`"),
    (
        0,
        b"PK\x03\x04",
        "a zip archive or a spreadsheet",
        "unpack it, or save it as tab-separated text",
    ),
    (0, b"\xd0\xcf\x11\xe0", "a spreadsheet", "save it as tab-separated text"),
    (257, b"ustar\0", "a tar archive", UNPACK),
    (257, b"ustar  \0", "a tar archive", UNPACK),
    (9, b"\xfa\x09redis-ver", "a Redis snapshot", EXPORT),
    (16, b"\xed\xda\x0c\xed", "an etcd snapshot", EXPORT),
    (0, b"SQLite format 3\0", "an SQLite database", EXPORT),
    (0, b"\xff\xfe\0\0", "UTF-32 text", CONVERT),
    (0, b"\0\0\xfe\xff", "UTF-32 text", CONVERT),
];

/// Message about the first line that is not UTF-8.
const NO_TEXT: &str = "is not UTF-8 and is loaded byte for byte; if the file uses another text \
                       encoding, convert it first, for example with `iconv -f WINDOWS-1252 -t \
                       UTF-8`";
/// Advice for files whose lines end in CR alone, as on old Macs.
const CR_ALONE: &str = "use `tr '\\r' '\\n' <FILE | holdfast load -`, or pass --no-crlf to load \
                        a single record with the CRs in its value";

/// Advice for files that end too early, or are damaged.
const CUT: &str = "if the file is truncated, fetch it again, or load the readable part with \
                   `cat FILE | holdfast load -`";

/// Opens a file (`-` is standard input), and decompresses and decodes it if necessary. Unless it is
/// a pipe, it is first read to its end.
///
/// # Errors
/// The file cannot be read or loaded: the text says what to do.
pub fn open(path: &Path, asked: Asked) -> Result<Lines, String> {
    let failed = |error: io::Error| format!("cannot read the file: {error}");
    if path.is_dir() {
        return Err("is a directory; pass the files in it instead".to_owned());
    }
    let mut file = open_unread(path).map_err(|e| e.to_string())?;
    let lines = if file.metadata().map_err(failed)?.is_file() {
        // Standard input may have been read in part.
        let start = file.stream_position().map_err(failed)?;
        let mut checked = Lines::new(file.try_clone().map_err(failed)?, asked)?;
        check(&mut checked)?;
        for note in checked.notes {
            output::note(&format!("{}: {note}", path.display()));
        }
        file.seek(SeekFrom::Start(start)).map_err(failed)?;
        let header_end = checked.header_end;
        let remarks = Remarks::default();
        Lines { search: None, table: None, header_end, remarks, ..Lines::new(file, asked)? }
    } else {
        let mut lines = Lines::new(file, asked)?;
        // It is chance how many lines of a pipe have arrived, so the first one decides.
        lines.shape.has_cr = asked.ends_in_crlf();
        lines
    };
    if lines.shape.is_doubtful {
        output::note(
            "lines end in CR LF: the CR is treated as part of the line ending; --no-crlf keeps \
             it in the values",
        );
    }
    Ok(lines)
}

fn open_unread(path: &Path) -> io::Result<File> {
    if path == Path::new("-") {
        return Ok(io::stdin().as_fd().try_clone_to_owned()?.into());
    }
    File::open(path)
}

/// Reads a file to its end, and refuses it if that cannot be reached, if one of its lines has to be
/// asked about, or is JSON that is not UTF-8.
fn check(lines: &mut Lines) -> Result<(), String> {
    let begins_json = lines.shape.begins_json;
    loop {
        match lines.next() {
            Ok(LineRead::End) => return Ok(()),
            Ok(LineRead::Refused(why)) => return Err(format!("line {} {why}", lines.number)),
            Ok(LineRead::Line(line)) if begins_json && is_other_json(lines.asked.format, &line) => {
                return Err(format!("line {} {OTHER_JSON}", lines.number));
            }
            Ok(_) => {}
            Err(error) => {
                return Err(format!("cannot be read beyond line {}: {error}; {CUT}", lines.number));
            }
        }
    }
}

/// Returns the first bytes of a file as text, a reader that begins with them, and whether the file
/// has a byte order mark.
fn decode(file: File) -> Result<(Vec<u8>, Reader, bool), String> {
    let failed = |error: io::Error| format!("cannot read the file: {error}");
    let raw: Reader = Box::new(BufReader::with_capacity(HEAD_BYTES, file));
    let (mut head, mut reader) = look(raw).map_err(failed)?;
    if head.starts_with(b"\x1f\x8b") {
        let plain = BufReader::with_capacity(HEAD_BYTES, MultiGzDecoder::new(reader));
        (head, reader) = look(Box::new(plain)).map_err(failed)?;
    }
    let has_mark =
        |at: usize, mark: &[u8]| head.get(at..).is_some_and(|rest| rest.starts_with(mark));
    if let Some((.., what, way_out)) = FOREIGN.iter().find(|(at, mark, ..)| has_mark(*at, mark)) {
        return Err(format!("is {what}; {way_out}"));
    }
    let mut is_marked = false;
    if let Some((is_big_endian, mark)) = utf16(&head) {
        is_marked = true;
        reader.consume(mark);
        let text = BufReader::with_capacity(HEAD_BYTES, Utf16::new(reader, is_big_endian));
        (head, reader) = look(Box::new(text)).map_err(failed)?;
    }
    if let Some(text) = head.strip_prefix(MARK) {
        is_marked = true;
        head = text.to_vec();
        reader.consume(MARK.len());
    }
    Ok((head, reader, is_marked))
}

/// Returns the first bytes of `reader`, at least one line unless it is longer than [`HEAD_BYTES`].
/// The returned reader yields these bytes again, in one piece.
fn look(mut reader: Reader) -> io::Result<(Vec<u8>, Reader)> {
    let mut head = Vec::new();
    while head.len() < HEAD_BYTES {
        let bytes = reader.fill_buf()?;
        let length = bytes.len();
        head.extend_from_slice(bytes);
        let is_enough = length == 0 || bytes.contains(&b'\n');
        reader.consume(length);
        if is_enough {
            break;
        }
    }
    let again: Chain<Cursor<Vec<u8>>, Reader> = Cursor::new(head.clone()).chain(reader);
    Ok((head, Box::new(again)))
}

/// Returns whether UTF-16 text is big-endian, and the length of its byte order mark; `None`
/// if the text is not UTF-16.
fn utf16(head: &[u8]) -> Option<(bool, usize)> {
    match head {
        [0xff, 0xfe, ..] => return Some((false, 2)),
        [0xfe, 0xff, ..] => return Some((true, 2)),
        _ => {}
    }
    // Without a mark: all units are text, and the first and at least half of them are Latin.
    let is_wide = |is_big_endian: bool| {
        let pairs = head.chunks_exact(2).take(UNITS_LOOKED_AT);
        let units: Vec<u16> = pairs
            .filter_map(|pair| <[u8; 2]>::try_from(pair).ok())
            .map(if is_big_endian { u16::from_be_bytes } else { u16::from_le_bytes })
            .collect();
        let is_text = |unit: &u16| match u8::try_from(*unit) {
            Ok(letter) => !letter.is_ascii_control() || matches!(letter, b'\t' | b'\r' | b'\n'),
            Err(_) => *unit < 0xfffe,
        };
        let is_latin = |unit: &&u16| **unit < 0x100;
        let latin = units.iter().filter(is_latin).count();
        let begins_latin = units.first().as_ref().is_some_and(is_latin);
        units.len() >= 3 && begins_latin && 2 * latin >= units.len() && units.iter().all(is_text)
    };
    [true, false].into_iter().find(|big| is_wide(*big)).map(|big| (big, 0))
}

/// The properties of a file that determine how its lines are read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Shape {
    /// Whether the lines of TSV end in CR LF; `None` = as the first of them.
    has_cr: Option<bool>,
    /// Whether all lines end in CR LF, but `dump` could have written them.
    is_doubtful: bool,
    /// Whether the first line with a record is JSON.
    begins_json: bool,
}

impl Shape {
    fn of(head: &[u8], asked: Asked, is_marked: bool, is_pipe: bool) -> Result<Self, String> {
        let (whole, rest) = match head.iter().rposition(|b| *b == b'\n') {
            Some(end) => (head.get(..end).unwrap_or_default(), false),
            None => (head, true),
        };
        if rest && head.len() < HEAD_BYTES && asked.ends_in_cr(head) {
            return Err(format!("has lines that end in CR alone; {CR_ALONE}"));
        }
        // A single line may be longer than the bytes that were checked.
        let is_cut = rest && head.len() >= HEAD_BYTES;
        if !is_cut {
            ask_about_quotes(whole, asked)?;
        }
        let lines = whole.split(|b| *b == b'\n').filter(|line| !is_blank(line));
        let lines: Vec<&[u8]> = lines.collect();
        let Some(first) = lines.first() else {
            return Ok(Self { has_cr: asked.ends_in_crlf(), ..Self::default() });
        };
        let is_tsv = asked.format != Some(Format::Jsonl);
        // Names of columns do not show how the records below them were saved.
        let has_header = asked.has_header.unwrap_or_else(|| is_tsv && is_header(first));
        let records = lines.get(usize::from(has_header)..).unwrap_or_default();
        // The cut may be within a character.
        if !is_cut && records.iter().any(|line| is_other_json(asked.format, line)) {
            return Err(format!("has a line that {OTHER_JSON}"));
        }
        let has_record = |line: &&[u8]| match is_cut {
            // Keys are shorter than what is checked.
            true => line.contains(&b'\t') || begins_json(line) || line.starts_with(b"\""),
            false => asked.parse(line).is_ok(),
        };
        let is_over = !is_pipe || begins_document(first);
        if is_over && !records.is_empty() && !records.iter().any(has_record) {
            return Err(cause(records, asked.format));
        }
        let tsv = || records.iter().filter(|line| is_tsv && !begins_json(line));
        let with_cr = tsv().filter(|line| line.ends_with(b"\r")).count();
        let has_crlf = !rest && with_cr > 0 && with_cr == tsv().count();
        // A dump of an earlier release has such lines only if all of its values end in CR.
        let asked_crlf = asked.ends_in_crlf();
        let is_doubtful = asked_crlf.is_none() && has_crlf && !is_marked && is_dump(head);
        let has_cr = asked_crlf.or(tsv().next().map(|_| has_crlf));
        let begins_json = records.first().is_some_and(|line| begins_json(line));
        Ok(Self { has_cr, is_doubtful, begins_json })
    }
}

/// Refuses whole lines if quotes may join some of them and the user has not decided.
fn ask_about_quotes(text: &[u8], asked: Asked) -> Result<(), String> {
    let Some(mut search) = asked.search() else { return Ok(()) };
    for (number, line) in (1..).zip(text.split(|b| *b == b'\n')) {
        if search.take(number, line) == Some(Finding::Row) {
            return Err(format!("line {number} {QUESTION}"));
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

/// Whether a line begins JSON that cannot be JSON Lines: an array, or an object over several lines.
fn begins_document(line: &[u8]) -> bool {
    let line = line.trim_ascii();
    line == b"{" || line == b"[" || line.starts_with(b"[{")
}

/// Returns the reason why no line of a file contains a record, with advice.
fn cause(lines: &[&[u8]], format: Option<Format>) -> String {
    let first = lines.first().copied().unwrap_or_default().trim_ascii();
    let have = |byte: u8| lines.iter().all(|line| line.contains(&byte));
    let wanted = "each line must be KEY TAB VALUE or {\"key\": …, \"value\": …}";
    if first.starts_with(b"[") {
        return "is a JSON array, not JSON Lines; use `jq -c '.[]' FILE | holdfast load -`"
            .to_owned();
    }
    if first == b"{" {
        return "contains multi-line JSON; use `jq -c . FILE | holdfast load -`".to_owned();
    }
    let why = parse(format, first).err().unwrap_or_default();
    let separator = [(b';', "semicolons"), (b',', "commas")].into_iter().find(|(b, _)| have(*b));
    match separator {
        Some((_, name)) if !begins_json(first) => {
            format!("is separated by {name}; save it as tab-separated text; {wanted}")
        }
        _ => format!("contains no record in its first lines ({why}); {wanted}"),
    }
}

/// The remarks on the lines of a file that are still to be made, each once.
#[derive(Clone, Copy, Debug, Default)]
struct Remarks {
    /// The one on a line that ends otherwise than those before it.
    on_end: bool,
    /// The one on a byte order mark that is not at the beginning of the file.
    on_mark: bool,
    /// The one on TSV that is not UTF-8.
    on_text: bool,
}

/// The lines of a file.
pub struct Lines {
    reader: Reader,
    asked: Asked,
    shape: Shape,
    /// The search for quotes that a spreadsheet has added; `None` if it is over.
    search: Option<Search>,
    /// The search for what is there besides the records; `None` if it is over.
    table: Option<Table>,
    /// Number of the last line of the header, which is left out; 0 if there is none.
    header_end: u64,
    remarks: Remarks,
    /// Whether the line last read has an end; the last one of a file may have none.
    has_end: bool,
    /// Number of the line last returned, from 1.
    pub number: u64,
    /// Whether the next line is in memory as a whole, so that reading it does not wait for a pipe.
    pub is_next_here: bool,
    /// Remarks on the lines so far, for the user; at most one of each kind.
    pub notes: Vec<String>,
}

/// The result of [`Lines::next`].
#[derive(Debug, PartialEq, Eq)]
pub enum LineRead {
    /// A line without its end, for [`Lines::parse`].
    Line(Vec<u8>),
    /// A line that is not loaded, with the reason as a clause.
    Refused(String),
    /// A line to skip: blank, or a header.
    Blank,
    /// A line over the limit; it was skipped.
    TooLong,
    /// The end of the file.
    End,
}

impl Lines {
    fn new(file: File, asked: Asked) -> Result<Self, String> {
        let is_pipe = !file.metadata().is_ok_and(|known| known.is_file());
        let (head, reader, is_marked) = decode(file)?;
        let shape = Shape::of(&head, asked, is_marked, is_pipe)?;
        let on_end = asked.ends_in_crlf().is_none() && asked.format != Some(Format::Jsonl);
        Ok(Self {
            reader,
            asked,
            shape,
            search: asked.search(),
            table: Some(Table::new(asked.has_header, asked.is_quoted == Some(true), asked.format)),
            header_end: 0,
            remarks: Remarks { on_end, on_mark: true, on_text: true },
            has_end: false,
            number: 0,
            is_next_here: false,
            notes: Vec::new(),
        })
    }

    /// Parses a line that [`Lines::next`] has returned.
    ///
    /// # Errors
    /// The reason, as a clause for the report of rejected lines.
    pub fn parse(&self, line: &[u8]) -> Result<Record, String> {
        self.asked.parse(line)
    }

    /// Returns the next line; with [`Asked::is_quoted`], it can contain line feeds between quotes.
    pub fn next(&mut self) -> io::Result<LineRead> {
        let mut line = match self.next_row()? {
            LineRead::Line(line) => line,
            LineRead::End => {
                let search = self.search.take();
                self.notes.extend(search.and_then(|search| search.doubt()));
                self.notes.extend(self.table.take().into_iter().flat_map(Table::doubts));
                return Ok(LineRead::End);
            }
            other => return Ok(other),
        };
        if is_blank(&line) {
            return Ok(LineRead::Blank);
        }
        let number = self.number;
        match self.table.as_mut().map(|table| table.take(number, &line)) {
            Some(Role::Names) => self.notes.push(format!("line {number} {NAMES}")),
            Some(Role::Header) => self.header_end = number,
            Some(Role::Record) | None => {}
        }
        if number <= self.header_end {
            return Ok(LineRead::Blank);
        }
        match self.search.as_mut().and_then(|search| search.take(number, &line)) {
            Some(Finding::Row) => return Ok(LineRead::Refused(QUESTION.to_owned())),
            Some(Finding::Record) => {
                self.notes.push(quotes::remark(number, "a cell"));
            }
            None => {}
        }
        if self.has_cr(&line) {
            line.truncate(without_cr(&line).len());
        }
        if self.remarks.on_text && !begins_json(&line) && std::str::from_utf8(&line).is_err() {
            self.remarks.on_text = false;
            self.notes.push(format!("line {number} {NO_TEXT}"));
        }
        Ok(LineRead::Line(line))
    }

    /// Whether a CR at the end of `line` is a part of the line end.
    fn has_cr(&mut self, line: &[u8]) -> bool {
        if begins_json(line) || !self.has_end {
            return self.shape.has_cr.unwrap_or_default();
        }
        let ends_in_cr = line.ends_with(b"\r");
        let has_cr = *self.shape.has_cr.get_or_insert(ends_in_cr);
        if has_cr != ends_in_cr && std::mem::take(&mut self.remarks.on_end) {
            let rest = if has_cr {
                "ends in LF alone, unlike earlier lines: the CR of each CR LF is stripped; \
                 --no-crlf keeps it in the value"
            } else {
                "ends in CR LF, unlike earlier lines: the CR is loaded as part of the value; \
                 --crlf strips it"
            };
            self.notes.push(format!("line {} {rest}", self.number));
        }
        has_cr
    }

    /// Returns the next line, together with those in which its last cell goes on.
    fn next_row(&mut self) -> io::Result<LineRead> {
        let mut row = match self.next_whole()? {
            LineRead::Line(line) => line,
            other => return Ok(other),
        };
        // The whole file is one line, and longer than what was checked.
        if self.number == 1 && !self.has_end && self.asked.ends_in_cr(&row) {
            return Ok(LineRead::Refused(format!("ends in CR alone; {CR_ALONE}")));
        }
        // Files that were joined keep their marks. TSV that is asked for is loaded byte for byte.
        if row.starts_with(MARK) && self.asked.format != Some(Format::Tsv) {
            row.drain(..MARK.len());
            if std::mem::take(&mut self.remarks.on_mark) {
                self.notes.push(format!(
                    "line {} begins with a byte order mark, which is stripped; --format tsv \
                     keeps it in the key",
                    self.number
                ));
            }
        }
        if self.asked.is_quoted != Some(true) || begins_json(&row) {
            return Ok(LineRead::Line(row));
        }
        let (first, mut cells) = (self.number, Row::default());
        cells.take(&row);
        while cells.is_open() {
            match self.next_whole()? {
                LineRead::Line(line) if row.len() + line.len() < LINE_BYTES_MAX => {
                    cells.take(&line);
                    row.push(b'\n');
                    row.extend_from_slice(&line);
                }
                _ => return Ok(LineRead::Refused(quotes::unmatched(first))),
            }
        }
        let is_wrong = cells.is_wrong();
        Ok(if is_wrong { LineRead::Refused(quotes::unmatched(first)) } else { LineRead::Line(row) })
    }

    fn next_whole(&mut self) -> io::Result<LineRead> {
        let mut line = Vec::new();
        let mut too_long = false;
        loop {
            let buffer = self.reader.fill_buf()?;
            if buffer.is_empty() {
                break;
            }
            let (part, ended) = match memchr(b'\n', buffer) {
                Some(end) => (buffer.get(..end).unwrap_or_default(), true),
                None => (buffer, false),
            };
            let consumed = part.len() + usize::from(ended);
            let rest = buffer.get(consumed..).unwrap_or_default();
            let next = memchr(b'\n', rest).and_then(|end| rest.get(..end));
            // A cell in quotes may go on in lines that are not here.
            let is_quoted = self.asked.is_quoted == Some(true);
            self.is_next_here = next.is_some_and(|line| !is_quoted || !line.contains(&b'"'));
            too_long |= line.len() + part.len() > LINE_BYTES_MAX;
            if !too_long {
                line.extend_from_slice(part);
            }
            self.reader.consume(consumed);
            self.has_end = ended;
            if ended {
                self.number += 1;
                return Ok(if too_long { LineRead::TooLong } else { LineRead::Line(line) });
            }
        }
        if line.is_empty() && !too_long {
            return Ok(LineRead::End);
        }
        self.number += 1;
        Ok(if too_long { LineRead::TooLong } else { LineRead::Line(line) })
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    /// Returns the keys and values of a file with these bytes, whose name is misleading.
    fn load(bytes: &[u8], asked: Asked) -> Result<Vec<String>, String> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("records.gz");
        std::fs::write(&path, bytes).unwrap();
        let mut lines = open(&path, asked)?;
        let mut records = Vec::new();
        loop {
            match lines.next().unwrap() {
                LineRead::End => return Ok(records),
                LineRead::Blank => {}
                LineRead::TooLong => return Err("too long".to_owned()),
                LineRead::Refused(why) => return Err(why),
                LineRead::Line(line) => {
                    let record = lines.parse(&line)?;
                    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
                    records.push(format!("{}={}", text(&record.key), text(&record.value)));
                }
            }
        }
    }

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        packed.write_all(bytes).unwrap();
        packed.finish().unwrap()
    }

    fn wide(text: &str, unit: impl Fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    #[test]
    fn files_give_the_same_records_however_they_were_saved() {
        let tsv = "grün\t1\nb\t2\n";
        let json = "{\"key\":\"grün\",\"value\":\"1\"}\n{\"key\":\"b\",\"value\":2}\n";
        let windows = tsv.replace('\n', "\r\n");
        let marked = format!("\u{feff}{windows}");
        for bytes in [
            tsv.into(),
            tsv.trim_end().into(),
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
            let found = load(&bytes, Asked::default());
            assert_eq!(found.as_deref(), Ok(&["grün=1".to_owned(), "b=2".to_owned()][..]));
        }
        assert_eq!(load(b"", Asked::default()), Ok(vec![]));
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
        let sample = include_str!("../../../tests/data/sample.tsv");
        let records = load(sample.as_bytes(), Asked::default()).unwrap();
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
            let load = |is_quoted| load(&bytes, Asked { is_quoted, ..Asked::default() }).unwrap();
            assert_eq!(load(Some(true)), records);
            let with_quotes = load(Some(false));
            assert!(with_quotes[0].starts_with("0ad=\"{\"\"version"));
            assert_eq!(load(None), with_quotes);
        }
        let notes = notes(&saved(sample));
        let is_told = |note: &String| note.starts_with("line 1 ") && note.contains("--quoted");
        assert_eq!(notes.iter().filter(|note| is_told(note)).count(), 1, "{notes:?}");
    }

    #[test]
    fn quotes_are_found_wherever_they_are_and_unpacked_over_several_lines() {
        let file = ["a\t1\r\n".repeat(HEAD_BYTES / 4), "b\t\"one\ntwo\"\r\n".to_owned()].concat();
        let refused = load(file.as_bytes(), Asked::default()).unwrap_err();
        assert!(refused.contains(&format!("line {} ", HEAD_BYTES / 4 + 2)), "{refused}");
        let quoted = Asked { is_quoted: Some(true), ..Asked::default() };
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
        let found = load(b"a\t1\r\nb\t2\nc\t3\nd\t4\n", Asked::default());
        assert_eq!(found.unwrap()[0], "a=1\r");
    }

    /// Returns the remarks on a file with this text.
    fn notes(text: &str) -> Vec<String> {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(text.as_bytes()).unwrap();
        file.rewind().unwrap();
        let mut lines = Lines::new(file, Asked::default()).unwrap();
        check(&mut lines).unwrap();
        lines.notes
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
            (format!("{windows}b\t2"), &[]),
        ] {
            let found = notes(&file);
            assert_eq!(found.len(), clauses.len(), "{found:?}");
            for (note, clause) in found.iter().zip(clauses) {
                assert!(note.starts_with(&place) && note.contains(clause), "{note} / {clause}");
            }
        }
        assert!(notes("a\t1\r\nb\t2\n")[0].starts_with("line 1 ends in CR LF"));
        let load = |file: String, has_crlf| {
            let records = load(file.as_bytes(), Asked { has_crlf, ..Asked::default() }).unwrap();
            records[count..].join(" ")
        };
        assert_eq!(load(format!("{unix}{marked}"), None), "b=2\r c=3\r d=4\r");
        assert_eq!(load(format!("{unix}{marked}"), Some(true)), "b=2 c=3 d=4");
        assert_eq!(load(format!("{windows}b\t2\nc\t3\r\n"), None), "b=2 c=3");
    }

    #[test]
    fn a_carriage_return_at_every_end_is_left_out_unless_it_is_asked_for() {
        let both = b"a\t1\r\nb\t2\r\n";
        let load = |bytes, has_crlf| load(bytes, Asked { has_crlf, ..Asked::default() }).unwrap();
        for has_crlf in [None, Some(true)] {
            assert_eq!(load(both, has_crlf), ["a=1", "b=2"]);
        }
        assert_eq!(load(both, Some(false)), ["a=1\r", "b=2\r"]);
        assert_eq!(load(b"a\t1\r\nb\t2\n", Some(true)), ["a=1", "b=2"]);
        // The user is told if `dump` could have written the file, with its keys in order.
        let shape = |bytes| Shape::of(bytes, Asked::default(), false, false).unwrap();
        assert!(shape(&both[..]).is_doubtful);
        assert!(!shape(b"b\t2\r\na\t1\r\n").is_doubtful);
    }

    #[test]
    fn text_of_a_code_page_is_loaded_as_its_bytes_or_not_at_all() {
        let json = |key: &[u8]| [b"{\"key\":\"", key, b"\",\"value\":\"1\"}\n"].concat();
        let far = [json(b"a").repeat(HEAD_BYTES / 16), json(b"gr\xfcn")].concat();
        for file in [json(b"gr\xfcn"), far.clone(), gzip(&far)] {
            let refused = load(&file, Asked::default()).unwrap_err();
            assert!(refused.contains("iconv -f WINDOWS-1252"), "{refused}");
        }
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("latin1.tsv");
        std::fs::write(&path, b"gr\xfcn\t1\nbl\xe5\t2\n").unwrap();
        let found = open(&path, Asked::default()).unwrap().next().unwrap();
        assert_eq!(found, LineRead::Line(b"gr\xfcn\t1".to_vec()));
        // The user is told before anything is loaded, and once.
        let mut lines = Lines::new(File::open(&path).unwrap(), Asked::default()).unwrap();
        check(&mut lines).unwrap();
        assert!(lines.notes.len() == 1 && lines.notes[0].starts_with("line 1 is not UTF-8"));
    }

    #[test]
    fn a_first_line_is_read_whole_although_only_its_beginning_is_checked() {
        let value = "ü".repeat(HEAD_BYTES);
        // The check ends within a character for one of them.
        for key in ["a", "ab"] {
            let line = format!("{{\"key\":\"{key}\",\"value\":\"{value}\"}}\n");
            let found = load(line.as_bytes(), Asked::default()).unwrap();
            assert!(found == [format!("{key}={value}")], "{key}");
        }
    }

    #[test]
    fn bytes_beside_zeros_are_not_taken_for_utf_16() {
        let unmarked = wide("\u{fc}ber\t\u{3b1}\n", u16::to_le_bytes);
        assert_eq!(load(&unmarked, Asked::default()).unwrap(), ["\u{fc}ber=\u{3b1}"]);
        for line in [&b"kk\t\0abc\n"[..], b"ab\t\0a\0b\0c\n", b"k\t\0\0\0\x07\n"] {
            assert_eq!(utf16(line), None, "{line:?}");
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
            ("name\tvalue", 1, &["name=value"]),
        ] {
            let load = |has_header| {
                let asked = Asked { has_header, ..Asked::default() };
                load(file.as_bytes(), asked).unwrap()
            };
            assert_eq!(load(None), records);
            assert_eq!(load(Some(false)), records);
            let left = records.iter().filter(|record| **record == "a=1");
            assert_eq!(load(Some(true)), left.copied().collect::<Vec<_>>());
            let notes = notes(file);
            let start = format!("line {names} looks like column names");
            let found = notes.iter().filter(|note| note.starts_with(&start)).count();
            assert!(notes.len() == 1 && found == 1, "{notes:?}");
        }
        // They do not hide how the keys below them were saved.
        let notes = notes("key\tvalue\n\"a\"\t1\n");
        assert!(notes.len() == 2 && notes[1].contains("line 2 has quotes around its key"));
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
            "motd\thello\rworld",
            &long,
        ] {
            let lines = file.split('\n').filter(|line| !line.is_empty());
            let records: Vec<String> = lines.map(|line| line.replacen('\t', "=", 1)).collect();
            assert_eq!(load(file.as_bytes(), Asked::default()), Ok(records));
        }
    }

    #[test]
    fn a_carriage_return_in_the_only_value_is_loaded_even_before_a_tab_if_it_is_asked_for() {
        let asked = Asked { has_crlf: Some(false), ..Asked::default() };
        assert_eq!(load(b"a\t1\rb\t2", asked).unwrap(), ["a=1\rb\t2"]);
    }

    #[test]
    fn a_file_without_a_record_is_refused_with_the_cause_and_a_way_out() {
        let old = b"a\t1\r".repeat(HEAD_BYTES);
        let array = format!("[{}]", [r#"{"key":"a"}"#; HEAD_BYTES / 8].join(","));
        let snapshot = [&[0_u8; 16][..], b"\xed\xda\x0c\xed\x02\0a\t1\nb\t2\n"].concat();
        let archive = [&b"a.tsv"[..], &[0_u8; 252], b"ustar  \0root\0a\t1\nb\t2\n"].concat();
        for (bytes, clause) in [
            (&b"a;1\nb;2\n"[..], "semicolons"),
            (b"a,1\nb,2\n", "commas"),
            (b"[{\"key\":\"a\",\"value\":\"1\"}]\n", "jq -c '.[]'"),
            (b"{\n  \"key\": \"a\",\n  \"value\": \"1\"\n}\n", "jq -c ."),
            (b"a\t1\rb\t2\r", "tr "),
            (&old[..], "tr "),
            (array.as_bytes(), "jq -c '.[]'"),
            (&archive[..], "tar -xOf"),
            (b"\xd0\xcf\x11\xe0a\t1\n", "spreadsheet"),
            (b"\xff\xfe\0\0a\0\0\0\t\0\0\0", "UTF-32"),
            (b"PK\x03\x04abc", "spreadsheet"),
            (b"\x04\x22\x4d\x18a\t1\n", "lz4 -dc"),
            (b"7z\xbc\xaf\x27\x1ca\t1\n", "7z x"),
            (b"\x1f\x9d\x90a\t1\n", "gzip -dc"),
            (b"REDIS0011\xfa\tredis-ver\x057.2.4\n", "Redis snapshot"),
            (&snapshot[..], "etcd snapshot"),
            (b"\x28\xb5\x2f\xfdabc", "zstd -dc"),
            (b"a 1\nb 2\n", "KEY TAB VALUE"),
            (b"\"{\"\"key\"\":\"\"a\"\",\"\"value\"\":\"\"1\"\"}\"\n", "--quoted"),
            (b"\x1f\x8b\x08 broken", "cannot read the file"),
        ] {
            let refused = load(bytes, Asked::default()).unwrap_err();
            assert!(refused.contains(clause), "{refused} / {clause}");
        }
    }
}
