//! A streaming decoder of UTF-16, which spreadsheets and PowerShell write.
//!
//! The standard library decodes; this module joins units and surrogate pairs across reads. The
//! reader of `encoding_rs_io` does not fit: it replaces invalid units with U+FFFD, so a damaged or
//! truncated file would be loaded with changed keys instead of being refused.

use std::io::{self, BufRead, Read};

/// A reader that returns the text of `inner` in UTF-8.
pub(super) struct Utf16<R> {
    inner: R,
    is_big_endian: bool,
    /// First byte of a unit whose second byte has not been read.
    half: Option<u8>,
    /// First unit of a surrogate pair whose second unit has not been read.
    high: Option<u16>,
    text: Vec<u8>,
    /// Number of bytes of `text` that have been returned.
    consumed: usize,
}

impl<R: BufRead> Utf16<R> {
    pub(super) fn new(inner: R, is_big_endian: bool) -> Self {
        Self { inner, is_big_endian, half: None, high: None, text: Vec::new(), consumed: 0 }
    }

    /// Decodes the bytes that `inner` has buffered; returns `false` at its end.
    fn fill(&mut self) -> io::Result<bool> {
        (self.consumed, self.text) = (0, Vec::new());
        let bytes = self.inner.fill_buf()?;
        let length = bytes.len();
        let is_end = bytes.is_empty();
        let mut units: Vec<u16> = self.high.take().into_iter().collect();
        for byte in bytes {
            match self.half.take() {
                None => self.half = Some(*byte),
                Some(first) if self.is_big_endian => units.push(u16::from_be_bytes([first, *byte])),
                Some(first) => units.push(u16::from_le_bytes([first, *byte])),
            }
        }
        if !is_end && units.last().is_some_and(|unit| (0xd800..0xdc00).contains(unit)) {
            self.high = units.pop();
        }
        self.inner.consume(length);
        if is_end && self.half.is_some() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "UTF-16 text is truncated"));
        }
        for character in char::decode_utf16(units) {
            let character =
                character.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            self.text.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
        }
        Ok(!is_end)
    }
}

impl<R: BufRead> Read for Utf16<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.consumed == self.text.len() {
            if !self.fill()? {
                break;
            }
        }
        let mut rest = self.text.get(self.consumed..).unwrap_or_default();
        let read = rest.read(into)?;
        self.consumed += read;
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_comes_whole_however_it_is_cut() {
        let text = "grün\t𝄞\r\n";
        for is_big_endian in [false, true] {
            let unit = |u: u16| if is_big_endian { u.to_be_bytes() } else { u.to_le_bytes() };
            let bytes: Vec<u8> = text.encode_utf16().flat_map(unit).collect();
            for size in 1..5 {
                let reader = io::BufReader::with_capacity(size, &bytes[..]);
                let read = io::read_to_string(Utf16::new(reader, is_big_endian)).unwrap();
                assert_eq!(read, text);
            }
            let cut = &bytes[..bytes.len() - 1];
            assert!(io::read_to_string(Utf16::new(cut, is_big_endian)).is_err());
        }
    }
}
