//! Decodes an input file of `load`: decompresses gzip and converts UTF-16 to UTF-8.
//!
//! The first bytes of the result, its *head*, stay in memory for format detection.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use flate2::bufread::MultiGzDecoder;

use crate::unsupported;
use crate::utf16::Utf16;

/// Number of bytes that suffice to detect the format.
pub const HEAD_BYTES: usize = 1 << 16;
/// Byte order mark of UTF-8.
pub const BOM: &[u8] = b"\xef\xbb\xbf";
/// Number of UTF-16 units that are checked in text without a byte order mark.
const UNITS_SAMPLED: usize = 64;

pub type Reader = Box<dyn BufRead + Send>;

/// The shell commands that decode a file in the same way as [`DecodedInput::decode`] did.
#[derive(Clone, Debug, Default)]
pub struct DecodeCommands(Vec<&'static str>);

impl DecodeCommands {
    /// Puts the decoders in front of the `iconv` or `jq` command that a message suggests, because
    /// those need the plain text.
    pub fn adapt(&self, message: String) -> String {
        let tool = ["`iconv ", "`jq "].into_iter().find_map(|tool| message.find(tool));
        let (Some(at), Some((first, others))) = (tool, self.0.split_first()) else {
            return message;
        };
        let (before, command) = message.split_at(at + 1);
        let others: String = others.iter().flat_map(|decoder| [*decoder, " | "]).collect();
        format!("{before}{first} FILE | {others}{}", command.replacen(" FILE", "", 1))
    }
}

/// A text of which the beginning has been read.
pub struct DecodedInput {
    /// The beginning: at least one line, unless that is longer than [`HEAD_BYTES`].
    pub head: Vec<u8>,
    /// Whether `head` is known to be the whole text.
    pub is_whole: bool,
    /// Whether the text had a byte order mark.
    pub has_bom: bool,
    /// The error that follows `head`.
    pub error: Option<io::Error>,
    pub decoders: DecodeCommands,
    rest: Reader,
}

impl DecodedInput {
    /// Reads the beginning of a file.
    ///
    /// # Errors
    /// The file cannot be read, or has a binary format. The message tells the user what to do.
    pub fn decode(file: impl Read + Send + 'static) -> Result<Self, String> {
        let mut decoders = DecodeCommands::default();
        let mut text = Self::read_head(file)?;
        if holdfast_terminal::files::is_gzip(&text.head) {
            text = Self::read_head(MultiGzDecoder::new(text.into_reader()))?;
            decoders.0.push("gzip -dc");
        }
        if let Some(why) = unsupported::by_magic_number(&text.head) {
            return Err(decoders.adapt(why));
        }
        if let Some((is_big_endian, mark)) = utf16(&text.head) {
            text.head.drain(..mark);
            text = Self::read_head(Utf16::new(text.into_reader(), is_big_endian))?;
            text.has_bom = true;
            decoders.0.push(if is_big_endian {
                "iconv -f UTF-16BE -t UTF-8"
            } else {
                "iconv -f UTF-16LE -t UTF-8"
            });
        }
        if text.head.starts_with(BOM) {
            text.head.drain(..BOM.len());
            text.has_bom = true;
        }
        Ok(Self { decoders, ..text })
    }

    /// Extends `head` by what has arrived, and returns that; `None` if nothing more can be read.
    pub fn read_more(&mut self) -> Option<&[u8]> {
        if self.is_exhausted() {
            return None;
        }
        let known = self.head.len();
        match self.rest.fill_buf() {
            Ok([]) => self.is_whole = true,
            Ok(bytes) => self.head.extend_from_slice(bytes),
            Err(error) => self.error = Some(error),
        }
        self.rest.consume(self.head.len() - known);
        self.head.get(known..).filter(|bytes| !bytes.is_empty())
    }

    /// Extends `head` until it has a line feed, or at least `bytes_max` bytes.
    pub fn read_line(&mut self, bytes_max: usize) {
        while self.head.len() < bytes_max
            && self.read_more().is_some_and(|bytes| !bytes.contains(&b'\n'))
        {}
    }

    /// Whether nothing can be read after `head`.
    pub fn is_exhausted(&self) -> bool {
        self.is_whole || self.error.is_some()
    }

    /// Returns a reader of the text from its beginning.
    pub fn into_reader(self) -> Reader {
        let rest = match self.is_exhausted() {
            true => Box::new(BufReader::new(SavedErrorReader(self.error))),
            false => self.rest,
        };
        Box::new(Cursor::new(self.head).chain(rest))
    }

    fn read_head(bytes: impl Read + Send + 'static) -> Result<Self, String> {
        let mut text = Self {
            head: Vec::new(),
            is_whole: false,
            has_bom: false,
            error: None,
            decoders: DecodeCommands::default(),
            rest: Box::new(BufReader::with_capacity(HEAD_BYTES, bytes)),
        };
        text.read_line(HEAD_BYTES);
        match &text.error {
            Some(error) if text.head.is_empty() => Err(format!("cannot read the file: {error}")),
            _ => Ok(text),
        }
    }
}

/// A reader that returns a saved error, or end of file. A decoder may report its error only once.
struct SavedErrorReader(Option<io::Error>);

impl Read for SavedErrorReader {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        self.0.take().map_or(Ok(0), Err)
    }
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
        let pairs = head.chunks_exact(2).take(UNITS_SAMPLED);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_beside_zeros_are_not_taken_for_utf_16() {
        let unmarked = "\u{fc}ber\t\u{3b1}\n".encode_utf16().flat_map(u16::to_le_bytes);
        let text = DecodedInput::decode(Cursor::new(unmarked.collect::<Vec<u8>>())).unwrap();
        assert_eq!(text.head, "\u{fc}ber\t\u{3b1}\n".as_bytes());
        for line in [&b"kk\t\0abc\n"[..], b"ab\t\0a\0b\0c\n", b"k\t\0\0\0\x07\n"] {
            assert_eq!(utf16(line), None, "{line:?}");
        }
    }
}
