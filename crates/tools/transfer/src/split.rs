//! Splits the input of `load` into lines of bounded length.

use std::io::{self, BufRead};

use holdfast_model::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use memchr::{memchr, memchr_iter, memchr2};

/// Maximum length of the text of a record; a longer one is skipped without being held in memory.
/// A JSON escape takes at most six bytes per byte of data.
pub const LINE_BYTES_MAX: usize = 6 * (KEY_BYTES_MAX + VALUE_BYTES_MAX) + 4_096;

/// The bytes that end a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LineEnding {
    /// LF. A CR before it stays in the line, because it may belong to the value.
    Lf,
    /// CR alone, as on old Macs.
    Cr,
    /// LF, CR, or both.
    Any,
}

impl LineEnding {
    /// Returns a byte that no line contains.
    pub fn byte(self) -> u8 {
        if self == Self::Cr { b'\r' } else { b'\n' }
    }

    fn find(self, text: &[u8]) -> Option<usize> {
        match self {
            Self::Any => memchr2(b'\n', b'\r', text),
            Self::Lf | Self::Cr => memchr(self.byte(), text),
        }
    }
}

/// The result of [`LineSplitter::next`].
#[derive(Debug, PartialEq, Eq)]
pub enum Line {
    /// A line without its ending.
    Whole(Vec<u8>),
    /// A line over the limit; it was skipped.
    TooLong,
    /// The end of the text.
    End,
}

/// The lines of a text.
pub struct LineSplitter<R> {
    reader: R,
    ends: LineEnding,
    /// Whether a quote can continue a record in the next line.
    has_quotes: bool,
    /// Number of the line last returned, from 1.
    pub number: u64,
    /// The ending of the line last returned; the last line of a text may have none.
    pub ending: &'static [u8],
    /// Whether the next record is in memory, so that reading it does not wait for a pipe.
    pub is_next_buffered: bool,
}

impl<R: BufRead> LineSplitter<R> {
    pub fn new(reader: R, ends: LineEnding, has_quotes: bool) -> Self {
        Self { reader, ends, has_quotes, number: 0, ending: b"", is_next_buffered: false }
    }

    /// Returns the next line.
    pub fn next(&mut self) -> io::Result<Line> {
        let mut line = Vec::new();
        let mut is_too_long = false;
        self.ending = b"";
        while self.ending.is_empty() {
            let buffer = self.reader.fill_buf()?;
            if buffer.is_empty() {
                break;
            }
            let (part, rest) = buffer.split_at(self.ends.find(buffer).unwrap_or(buffer.len()));
            self.ending = match rest {
                [] => b"",
                [b'\r', b'\n', ..] if self.ends == LineEnding::Any => b"\r\n",
                [b'\r', ..] => b"\r",
                _ => b"\n",
            };
            let rest = rest.get(self.ending.len()..).unwrap_or_default();
            let next = self.ends.find(rest).and_then(|end| rest.get(..end));
            self.is_next_buffered = next.is_some_and(|next| {
                !self.has_quotes || memchr_iter(b'"', next).count().is_multiple_of(2)
            });
            is_too_long |= line.len() + part.len() > LINE_BYTES_MAX;
            if !is_too_long {
                line.extend_from_slice(part);
            }
            let consumed = part.len() + self.ending.len();
            self.reader.consume(consumed);
        }
        // The two bytes of an ending may arrive separately.
        let may_continue = self.ends == LineEnding::Any && self.ending == b"\r";
        if may_continue && self.reader.fill_buf()?.starts_with(b"\n") {
            self.reader.consume(1);
            self.ending = b"\r\n";
        }
        if line.is_empty() && !is_too_long && self.ending.is_empty() {
            return Ok(Line::End);
        }
        self.number += 1;
        Ok(if is_too_long { Line::TooLong } else { Line::Whole(line) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_and_endings_are_the_same_however_the_text_arrives() {
        for size in 1..6 {
            let reader = io::BufReader::with_capacity(size, &b"a\r\nbc\r\rd\ne"[..]);
            let mut lines = LineSplitter::new(reader, LineEnding::Any, false);
            for (line, ending) in [("a", "\r\n"), ("bc", "\r"), ("", "\r"), ("d", "\n"), ("e", "")]
            {
                assert_eq!(lines.next().unwrap(), Line::Whole(line.into()));
                assert_eq!(lines.ending, ending.as_bytes());
            }
            assert_eq!((lines.next().unwrap(), lines.number), (Line::End, 5));
        }
    }
}
