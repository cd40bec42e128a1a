//! Helpers for the tests of the input formats.

use std::io::{self, Cursor, Read, Write};

use crate::format::Record;
use crate::source::{FormatOptions, InputFile, Item, open};

/// Everything that was found in a file.
#[derive(Debug, Default)]
pub struct ParsedFile {
    pub records: Vec<Record>,
    /// Numbers and reasons.
    pub rejections: Vec<(u64, String)>,
    pub warnings: Vec<String>,
}

impl ParsedFile {
    fn of(mut source: InputFile, warnings: Vec<String>) -> Result<Self, String> {
        let mut found = Self { warnings, ..Self::default() };
        loop {
            let item = source.next(0)?;
            found.warnings.extend(source.warnings());
            match item {
                Item::End => return Ok(found),
                Item::Skipped => {}
                Item::Record(record) => found.records.push(record),
                Item::Rejected(why) | Item::InvalidFile(why) => {
                    found.rejections.push((source.number(), why));
                }
            }
        }
    }

    /// Returns the records as `KEY=VALUE`.
    pub fn pairs(&self) -> Vec<String> {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let pair = |record: &Record| format!("{}={}", text(&record.key), text(&record.value));
        self.records.iter().map(pair).collect()
    }

    fn all(self) -> Result<Vec<String>, String> {
        self.rejections.first().map_or_else(|| Ok(self.pairs()), |(_, why)| Err(why.clone()))
    }
}

/// Reads a file with these bytes, whose name is misleading.
pub fn read(bytes: &[u8], options: FormatOptions) -> Result<ParsedFile, String> {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("records.gz");
    std::fs::write(&path, bytes).unwrap();
    let (source, warnings) = open(&path, options)?;
    Ok(ParsedFile::of(source, warnings).expect("a file that passed the check can be read"))
}

/// Returns the records of a file as `KEY=VALUE`, or the first reason why one is not loaded.
pub fn load(bytes: &[u8], options: FormatOptions) -> Result<Vec<String>, String> {
    read(bytes, options)?.all()
}

/// As [`load`], for a pipe that delivers two bytes at a time.
pub fn trickle(bytes: &[u8], options: FormatOptions) -> Result<Vec<String>, String> {
    struct Slow(Cursor<Vec<u8>>);
    impl Read for Slow {
        fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
            (&mut self.0).take(2).read(into)
        }
    }
    ParsedFile::of(InputFile::new(Slow(Cursor::new(bytes.to_vec())), options, true)?, Vec::new())?
        .all()
}

/// Returns the warnings about a file.
pub fn warnings(bytes: impl AsRef<[u8]>) -> Vec<String> {
    read(bytes.as_ref(), FormatOptions::default()).unwrap().warnings
}

/// Asserts that a text gives these records, from a file and from a pipe.
pub fn assert_loads(text: &str, options: FormatOptions, records: &[&str]) {
    assert_eq!(load(text.as_bytes(), options).expect(text), records, "file: {text:?}");
    assert_eq!(trickle(text.as_bytes(), options).expect(text), records, "pipe: {text:?}");
}

/// As [`assert_loads`], in every encoding.
pub fn assert_loads_encoded(text: &str, records: &[&str]) {
    let options = FormatOptions::default();
    let marked = format!("\u{feff}{text}");
    let records: Vec<String> = records.iter().map(|record| (*record).to_owned()).collect();
    for bytes in [
        gzip(text.as_bytes()),
        wide(&marked, u16::to_le_bytes),
        gzip(&wide(&marked, u16::to_be_bytes)),
        marked.into_bytes(),
    ] {
        assert_eq!(load(&bytes, options).as_ref(), Ok(&records), "file: {text:?}");
        assert_eq!(trickle(&bytes, options).as_ref(), Ok(&records), "pipe: {text:?}");
    }
}

pub fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    packed.write_all(bytes).unwrap();
    packed.finish().unwrap()
}

pub fn wide(text: &str, unit: impl Fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(unit).collect()
}
