//! The text of settings as it arrives from shells, env files, mounted secrets and editors.
//!
//! The server, the command line and the SDK share these rules, so that a value that works for one
//! works for all.

/// The quotes that env files and templates leave around a value.
const QUOTES: [char; 2] = ['"', '\''];
/// The byte order mark, with which some editors begin a file.
const BOM: char = '\u{feff}';
/// The schemes that may stand before an address.
const SCHEMES: [&str; 3] = ["http", "https", "tcp"];

/// Returns `text` without the white space, line end, byte order mark and pair of quotes around it.
pub fn unquoted(text: &str) -> &str {
    let text = text.trim_start_matches(BOM).trim();
    let inner = QUOTES.iter().find_map(|quote| text.strip_prefix(*quote)?.strip_suffix(*quote));
    inner.map_or(text, str::trim)
}

/// Parses `true`, `yes`, `on` and `1`, or `false`, `no`, `off` and `0`, in any case.
pub fn boolean(text: &str) -> Option<bool> {
    match unquoted(text).to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Some(true),
        "false" | "no" | "off" | "0" => Some(false),
        _ => None,
    }
}

/// Returns the items of a list of addresses or names. Commas, semicolons or white space separate
/// them; brackets around the list, quotes and empty items are dropped.
pub fn items(text: &str) -> impl Iterator<Item = &str> {
    let text = unquoted(text);
    let list = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    let separates = |c: char| c.is_whitespace() || matches!(c, ',' | ';') || QUOTES.contains(&c);
    list.split(separates).filter(|item| !item.is_empty())
}

/// Returns the `host:port` of an address that may be written as a URL, such as `http://a:7411/`.
/// Any other text is returned as it is.
pub fn address(text: &str) -> &str {
    match text.split_once("://") {
        Some((scheme, rest)) if SCHEMES.iter().any(|known| known.eq_ignore_ascii_case(scheme)) => {
            rest.strip_suffix('/').unwrap_or(rest)
        }
        _ => text,
    }
}

/// Like [`address`], for an address to listen on: `localhost` is 127.0.0.1, and `:7401` stands for
/// all interfaces.
pub fn listen_address(text: &str) -> String {
    let address = address(text);
    match address.split_once(':') {
        Some(("", port)) if port.parse::<u16>().is_ok() => format!("0.0.0.0:{port}"),
        Some((host, port)) if host.eq_ignore_ascii_case("localhost") => format!("127.0.0.1:{port}"),
        _ => address.to_owned(),
    }
}

/// Whether `text` is an address with a user name or a password, which no message may repeat.
pub fn has_credentials(text: &str) -> bool {
    text.split_once('@').is_some_and(|(before, _)| before.contains(':'))
}

/// The reason why the content of a file is not text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncodingError {
    /// This line, counted from 1, has another encoding.
    #[error("line {0} is not UTF-8; save the file as UTF-8")]
    NotUtf8(usize),
    /// The file begins like UTF-16, but is truncated or has another encoding.
    #[error("the file is neither UTF-8 nor valid UTF-16; save it as UTF-8")]
    NotUtf16,
}

/// Returns the text of a file of settings in UTF-8 or UTF-16, without a byte order mark. Lines that
/// end in CR alone end in LF afterwards.
///
/// # Errors
/// The file has another encoding. No character is ever replaced.
pub fn decode(bytes: &[u8]) -> Result<String, EncodingError> {
    // Without a byte order mark, the first character of such a file is in ASCII.
    let text = match bytes {
        [0xff, 0xfe, ..] | [_, 0, ..] => utf16(bytes, u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, _, ..] => utf16(bytes, u16::from_be_bytes)?,
        _ => String::from_utf8(bytes.to_vec()).map_err(|error| {
            let valid = bytes.iter().take(error.utf8_error().valid_up_to());
            EncodingError::NotUtf8(1 + valid.filter(|byte| **byte == b'\n').count())
        })?,
    };
    let text = text.trim_start_matches(BOM);
    Ok(if text.contains('\n') { text.to_owned() } else { text.replace('\r', "\n") })
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, EncodingError> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let units: Vec<u16> = pairs.iter().copied().map(unit).collect();
    // UTF-32 would pass as UTF-16 with null characters.
    let is_whole = rest.is_empty() && !units.contains(&0);
    String::from_utf16(&units).ok().filter(|_| is_whole).ok_or(EncodingError::NotUtf16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_loses_only_what_surrounds_it() {
        for text in ["a b", " a b\r\n", "\"a b\"\r", "'a b'", "\u{feff}a b\n", "\" a b \""] {
            assert_eq!(unquoted(text), "a b", "{text:?}");
        }
        for text in ["\"", "'a\"", "it's"] {
            assert_eq!(unquoted(text), text);
        }
    }

    #[test]
    fn a_list_has_the_same_items_in_every_notation() {
        for text in [
            "[::1]:1,b:2",
            " [::1]:1, b:2,\r\n",
            "[::1]:1 b:2",
            "[::1]:1\nb:2\n",
            "[::1]:1;b:2",
            "'[::1]:1,b:2'",
            "\"[::1]:1\",\"b:2\"",
            "[[::1]:1 b:2]",
            "\"[\"[::1]:1\", \"b:2\"]\"",
        ] {
            assert_eq!(items(text).collect::<Vec<_>>(), ["[::1]:1", "b:2"], "{text:?}");
        }
        assert_eq!(items(" [ , ] ").count(), 0);
    }

    #[test]
    fn an_address_loses_only_a_known_scheme() {
        for (text, listen) in [
            ("HTTP://10.0.0.1:1/", "10.0.0.1:1"),
            ("tcp://localhost:1", "127.0.0.1:1"),
            (":1", "0.0.0.0:1"),
            ("::1", "::1"),
            ("unix://a:1", "unix://a:1"),
        ] {
            assert_eq!(listen_address(text), listen);
        }
    }

    #[test]
    fn a_file_has_the_same_text_in_every_encoding() {
        let text = "a = 'é𝄞'\nb = 1\n";
        for marked in [text.to_owned(), format!("{BOM}{text}"), text.replace('\n', "\r")] {
            let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [marked.as_bytes(), &little, &big] {
                assert_eq!(decode(bytes).as_deref(), Ok(text), "{bytes:?}");
            }
        }
        assert_eq!(decode(b"a\n\xe9"), Err(EncodingError::NotUtf8(2)));
        for bytes in [&b"\xff\xfea\0b"[..], b"\xff\xfe\0\0a\0\0\0"] {
            assert_eq!(decode(bytes), Err(EncodingError::NotUtf16));
        }
    }
}
