//! Splits a stream of JSON into values, so that only one value at a time needs to be in memory.
//!
//! It only finds where a value ends; `serde_json` validates and parses it. The streaming reader of
//! that crate cannot return the elements of an array one by one, nor bound the length of a string.

use std::io::{self, BufRead};

use memchr::{memchr, memchr_iter};

use crate::split::LINE_BYTES_MAX;
use crate::text::Reader;

/// A position in a stream of JSON.
pub struct Scanner {
    reader: Reader,
    /// Number of the current line, from 1.
    pub line: u64,
    /// Whether another object probably ends in memory, so that reading it does not wait for a pipe.
    pub is_next_buffered: bool,
}

impl Scanner {
    pub fn new(reader: Reader) -> Self {
        Self { reader, line: 1, is_next_buffered: false }
    }

    /// Skips white space, and returns the byte after it without consuming it.
    pub fn peek(&mut self) -> io::Result<Option<u8>> {
        loop {
            let next = self.reader.fill_buf()?.first().copied();
            if !next.is_some_and(|byte| byte.is_ascii_whitespace()) {
                return Ok(next);
            }
            self.line += u64::from(next == Some(b'\n'));
            self.reader.consume(1);
        }
    }

    /// Consumes the next byte after white space if it is `wanted`; returns whether it was.
    ///
    /// # Errors
    /// Reading fails, or the stream has ended.
    pub fn take(&mut self, wanted: u8) -> io::Result<bool> {
        let is_there = self.peek()?.ok_or_else(incomplete)? == wanted;
        self.reader.consume(usize::from(is_there));
        Ok(is_there)
    }

    /// Returns the text of the next value; `None` if it is over the limit, and was skipped. `begun`
    /// is empty, or the consumed beginning of an object, up to the end of a name.
    pub fn value(&mut self, begun: Vec<u8>) -> io::Result<Option<Vec<u8>>> {
        let mut nesting = Nesting { depth: u64::from(!begun.is_empty()), ..Nesting::default() };
        let mut text = Some(begun);
        self.peek()?;
        loop {
            let buffer = self.reader.fill_buf()?;
            if buffer.is_empty() {
                return Err(incomplete());
            }
            let end = nesting.end(buffer);
            let (part, rest) = buffer.split_at(end.unwrap_or(buffer.len()));
            text = text.filter(|text| text.len() + part.len() <= LINE_BYTES_MAX);
            if let Some(text) = &mut text {
                text.extend_from_slice(part);
            }
            self.line += memchr_iter(b'\n', part).count() as u64;
            self.is_next_buffered = rest.starts_with(b",") && memchr(b'}', rest).is_some();
            let length = part.len();
            self.reader.consume(length);
            if end.is_some() {
                return Ok(text);
            }
        }
    }
}

fn incomplete() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the JSON document is incomplete")
}

/// The brackets and the string that are open.
#[derive(Default)]
struct Nesting {
    depth: u64,
    is_string: bool,
    is_escaped: bool,
}

impl Nesting {
    /// Follows `bytes`, and returns the number of them that complete the value, if they do.
    fn end(&mut self, bytes: &[u8]) -> Option<usize> {
        for (index, byte) in bytes.iter().enumerate() {
            match (self.is_string, byte) {
                (true, _) if self.is_escaped => self.is_escaped = false,
                (true, b'\\') => self.is_escaped = true,
                // A JSON string cannot contain a line feed, so its closing quote is missing.
                (true, b'\n') => return Some(index + 1),
                (true, b'"') if self.depth == 0 => return Some(index + 1),
                (_, b'"') => self.is_string = !self.is_string,
                (false, b'{' | b'[') => self.depth += 1,
                (false, b'}' | b']' | b',') if self.depth == 0 => return Some(index),
                (false, b'}' | b']') if self.depth == 1 => return Some(index + 1),
                (false, b'}' | b']') => self.depth -= 1,
                _ => {}
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufReader, Read};

    use super::*;

    #[test]
    fn a_value_over_the_limit_is_skipped_and_the_next_one_is_found() {
        let long = io::repeat(b'x').take(LINE_BYTES_MAX as u64);
        let text = (&b"\""[..]).chain(long).chain(&b"\", [\"]\\\"\"] "[..]);
        let mut scanner = Scanner::new(Box::new(BufReader::new(text)));
        assert_eq!(scanner.value(Vec::new()).unwrap(), None);
        assert!(scanner.take(b',').unwrap());
        assert_eq!(scanner.value(Vec::new()).unwrap().unwrap(), b"[\"]\\\"\"]");
    }
}
