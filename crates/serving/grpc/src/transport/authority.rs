//! Support for clients that send a URL as the `:authority` of HTTP/2.
//!
//! etcdctl 3.4 and other programs built on the Go client of its time address a single member
//! (`endpoint status --cluster`, `defrag`, `move-leader`) with `:authority: http://10.0.0.7:2379`.
//! A URL is not an authority (RFC 3986, 3.2): `h2` ends the request, servers in Go ignore the
//! mistake. So a URL in the first HEADERS frame of a connection is replaced by a name that is never
//! read. Later requests refer to the entry that the first has left in the header table (RFC 7541,
//! 2.3.2).

use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, ReadBuf};

/// The first bytes of every HTTP/2 connection (RFC 9113, 3.4).
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Length (3 bytes), type, flags, stream (4 bytes), then the payload (RFC 9113, 4.1).
pub(super) const FRAME_HEAD: usize = 9;
/// Longest payload that a client may send unless it was allowed more.
pub(super) const PAYLOAD_MAX: usize = 16 * 1024;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
/// `:authority`, named by the static table, with a value that enters the dynamic one.
const AUTHORITY: u8 = 0x41;
/// The replacement. It is shorter than any URL, so the server's header table never evicts an entry
/// that the client's table still has.
const NAME: &[u8] = b"etcd";

/// The bytes of a connection up to its first HEADERS frame, which is held until it is complete.
#[derive(Debug, Default)]
pub(super) struct Opening {
    /// Bytes that were read but not passed on yet: at most a frame and the bytes after it.
    bytes: Vec<u8>,
    /// The number of leading `bytes` that may be passed on. Some may not have arrived yet.
    released: usize,
    has_preface: bool,
    is_done: bool,
}

impl Opening {
    /// Reads like [`AsyncRead::poll_read`]. After [`Self::is_over`], read `from` itself.
    pub(super) fn poll_read<R: AsyncRead + Unpin>(
        &mut self,
        from: &mut R,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while !self.pass_on(buffer) {
            let before = buffer.filled().len();
            ready!(Pin::new(&mut *from).poll_read(context, buffer))?;
            let read = &buffer.filled()[before..];
            if read.is_empty() {
                self.is_done = true;
                self.pass_on(buffer);
                break;
            }
            self.bytes.extend_from_slice(read);
            buffer.set_filled(before);
            self.parse();
        }
        Poll::Ready(Ok(()))
    }

    pub(super) fn is_over(&self) -> bool {
        self.is_done && self.bytes.is_empty()
    }

    /// Copies released bytes to `buffer`, and returns whether there were any.
    fn pass_on(&mut self, buffer: &mut ReadBuf<'_>) -> bool {
        let released =
            if self.is_done { self.bytes.len() } else { self.released.min(self.bytes.len()) };
        let count = released.min(buffer.remaining());
        buffer.put_slice(&self.bytes[..count]);
        self.bytes.drain(..count);
        self.released = self.released.saturating_sub(count);
        count > 0
    }

    /// Releases all bytes before the first HEADERS frame. Once that is complete, repairs it and
    /// stops.
    fn parse(&mut self) {
        while !self.is_done {
            let Some(bytes) = self.bytes.get(self.released..) else { return };
            if !self.has_preface {
                self.is_done = !PREFACE.starts_with(&bytes[..bytes.len().min(PREFACE.len())]);
                if bytes.len() < PREFACE.len() {
                    return;
                }
                self.has_preface = true;
                self.released += PREFACE.len();
                continue;
            }
            let &[high, middle, low, kind, flags, ..] = bytes else { return };
            let payload = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
            let frame = FRAME_HEAD + payload;
            if kind != HEADERS {
                self.released += frame;
            } else if payload > PAYLOAD_MAX {
                self.is_done = true;
            } else if bytes.len() >= frame {
                let block = fields(&bytes[..frame], flags);
                if let Some(url) = block.and_then(|block| authority_url(&bytes[..frame], block)) {
                    self.rename(url, payload);
                }
                self.is_done = true;
            } else {
                return;
            }
        }
    }

    /// Replaces the value at `url`, length included, by [`NAME`] in the frame at `released`.
    fn rename(&mut self, url: Range<usize>, payload: usize) {
        let name = [&[NAME.len() as u8], NAME].concat();
        let shorter = (payload + name.len() - url.len()) as u32;
        self.bytes.splice(self.released + url.start..self.released + url.end, name);
        self.bytes[self.released..self.released + 3].copy_from_slice(&shorter.to_be_bytes()[1..]);
    }
}

/// Returns the start of the fields in a HEADERS frame (RFC 9113, 6.2).
fn fields(frame: &[u8], flags: u8) -> Option<usize> {
    let padding = usize::from(flags & PADDED != 0);
    let priority = if flags & PRIORITY == 0 { 0 } else { 5 };
    Some(FRAME_HEAD + padding + priority).filter(|at| *at < frame.len())
}

/// Returns the value of `:authority`, with its length, if it is a URL. Skips the fields before it.
fn authority_url(frame: &[u8], mut at: usize) -> Option<Range<usize>> {
    loop {
        let first = *frame.get(at)?;
        if first == AUTHORITY {
            let value = string(frame, at + 1)?;
            return is_url(&frame[value.clone()]).then_some(at + 1..value.end);
        }
        // RFC 7541, 6: a whole field of a table, or one with a new value, or the size of the table.
        let (prefix, is_literal) = match first {
            0x80.. => (7, false),
            0x40.. => (6, true),
            0x20.. => (5, false),
            _ => (4, true),
        };
        let (index, after) = integer(frame, at, prefix)?;
        at = after;
        if is_literal && index == 0 {
            at = string(frame, at)?.end;
        }
        if is_literal {
            at = string(frame, at)?.end;
        }
    }
}

/// Returns the characters of the string whose length is at `at` (RFC 7541, 5.2).
fn string(frame: &[u8], at: usize) -> Option<Range<usize>> {
    let (length, start) = integer(frame, at, 7)?;
    Some(start..start + length).filter(|characters| characters.end <= frame.len())
}

/// Decodes an integer that begins in the last `prefix` bits of a byte; returns it with the position
/// after it (RFC 7541, 5.1).
fn integer(frame: &[u8], at: usize, prefix: u32) -> Option<(usize, usize)> {
    let most = (1 << prefix) - 1;
    let mut value = usize::from(*frame.get(at)?) & most;
    if value < most {
        return Some((value, at + 1));
    }
    // Longer ones do not fit into a frame.
    for (position, byte) in frame.get(at + 1..)?.iter().take(3).enumerate() {
        value += usize::from(byte & 0x7f) << (7 * position);
        if byte & 0x80 == 0 {
            return Some((value, at + 2 + position));
        }
    }
    None
}

/// Whether characters, plain or Huffman-coded (RFC 7541, appendix B), begin with a scheme.
fn is_url(characters: &[u8]) -> bool {
    let huffman = match characters {
        // "http://" is 41 bits, "https://" 46.
        [0x9d, 0x29, 0xae, 0xe3, 0x0c, last, ..] => last & 0x80 == 0,
        [0x9d, 0x29, 0xad, 0x17, 0x18, last, ..] => last & 0xfc == 0x60,
        _ => false,
    };
    huffman || characters.starts_with(b"http://") || characters.starts_with(b"https://")
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    const SETTINGS: &[u8] = &[0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 4, 0, 1, 0, 0];
    /// `:method: POST`, `:scheme: http`, `:path: /a`.
    const BEFORE: &[u8] = &[0x83, 0x86, 0x44, 2, b'/', b'a'];
    /// `te: trailers`, its name in full.
    const BEHIND: &[u8] = b"\x40\x02te\x08trailers";

    fn headers(flags: u8, fields: &[&[u8]]) -> Vec<u8> {
        let payload = fields.concat();
        let head = [0, 0, payload.len() as u8, HEADERS, flags, 0, 0, 0, 1];
        [head.as_slice(), &payload].concat()
    }

    fn authority(value: &[u8], is_huffman: bool) -> Vec<u8> {
        let length = value.len() as u8 | if is_huffman { 0x80 } else { 0 };
        [&[AUTHORITY, length], value].concat()
    }

    /// Returns the bytes that arrive of `sent` if `most` bytes are read at a time.
    async fn arrives(sent: &[u8], most: usize) -> Vec<u8> {
        let (mut opening, mut from, mut all) = (Opening::default(), sent, Vec::new());
        loop {
            let mut memory = vec![0; most];
            let mut buffer = ReadBuf::new(&mut memory);
            let read = poll_fn(|context| opening.poll_read(&mut from, context, &mut buffer)).await;
            read.unwrap();
            if buffer.filled().is_empty() {
                assert!(opening.is_over());
                return all;
            }
            all.extend_from_slice(buffer.filled());
        }
    }

    async fn assert_arrives(sent: &[&[u8]], expected: &[&[u8]]) {
        for most in [1, 2, 7, 40, 1_000] {
            assert_eq!(arrives(&sent.concat(), most).await, expected.concat(), "{most} at a time");
        }
    }

    #[tokio::test]
    async fn url_gives_way_to_a_name_and_everything_else_stays() {
        // RFC 7541, C.6.1, and the same without the "s".
        let https = [0x9d, 0x29, 0xad, 0x17, 0x18, 0x63, 0xc7, 0x8f, 0x0b, 0x97, 0xc8, 0xe9];
        let http = [0x9d, 0x29, 0xae, 0xe3, 0x0c, 0x05, 0x07];
        let padded: &[u8] = &[2, 0, 0, 0, 0, 16];
        for url in [
            authority(&https, true),
            authority(&http, true),
            authority(b"http://127.0.0.1:2379", false),
            authority(b"https://[::1]:2379", false),
        ] {
            let next = headers(4, &[BEFORE, &[0xbe]]);
            let plain = |value: &[u8]| headers(4, &[BEFORE, value, BEHIND]);
            let sent = [PREFACE, SETTINGS, &plain(&url), SETTINGS, &next];
            let named = plain(&authority(NAME, false));
            assert_arrives(&sent, &[PREFACE, SETTINGS, &named, SETTINGS, &next]).await;
            let with_more =
                |value: &[u8]| headers(4 | PADDED | PRIORITY, &[padded, BEFORE, value, &[0, 0]]);
            let named = with_more(&authority(NAME, false));
            assert_arrives(&[PREFACE, &with_more(&url)], &[PREFACE, &named]).await;
        }
    }

    #[tokio::test]
    async fn what_names_no_url_arrives_as_it_was_sent() {
        let host = headers(4, &[BEFORE, &authority(b"httpbin.example:80", false), BEHIND]);
        let none = headers(4, &[BEFORE, BEHIND]);
        let broken = headers(4, &[&[AUTHORITY, 0x7f, 0xff, 0xff, 0xff, 0xff]]);
        let long = [[0, 0xff, 0xff, HEADERS, 4, 0, 0, 0, 1].as_slice(), &[0x83; 300]].concat();
        for frame in [host, none, broken, long, headers(4 | PADDED, &[])] {
            let sent = [PREFACE, SETTINGS, &frame, b"anything"];
            assert_arrives(&sent, &sent).await;
        }
        for other in [&b"GET / HTTP/1.1\r\n\r\n"[..], b"PRI", b"", &PREFACE[..20], SETTINGS] {
            assert_arrives(&[other], &[other]).await;
        }
    }

    #[tokio::test]
    async fn frames_before_the_first_headers_do_not_wait_for_them() {
        let (mut client, mut server) = tokio::io::duplex(100);
        let sent = [PREFACE, SETTINGS].concat();
        tokio::io::AsyncWriteExt::write_all(&mut client, &sent).await.unwrap();
        let (mut opening, mut memory) = (Opening::default(), [0; 100]);
        let mut buffer = ReadBuf::new(&mut memory);
        poll_fn(|context| opening.poll_read(&mut server, context, &mut buffer)).await.unwrap();
        assert_eq!(buffer.filled(), sent);
        assert!(!opening.is_over());
    }
}
