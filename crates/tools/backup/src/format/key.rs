//! The keys that encrypt backups: parsing of key files, key IDs, and derivation of per-object keys.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use ring::{aead, hkdf, hmac};

use super::name::hex;
use crate::{Error, Result};

const KEY_BYTES: usize = 32;

/// A secret key of 32 bytes.
#[derive(Clone)]
pub struct Key {
    secret: [u8; KEY_BYTES],
    id: KeyId,
}

/// The public identifier of a [`Key`]. It reveals nothing about the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyId(pub [u8; 8]);

impl Key {
    pub fn new(secret: [u8; KEY_BYTES]) -> Self {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &secret), b"holdfast backup key");
        let id = tag.as_ref().first_chunk().expect("a tag has 32 bytes");
        Self { secret, id: KeyId(*id) }
    }

    /// Parses the content of a key file: 32 bytes, 64 hex digits, or base64. Text may be UTF-8 or
    /// UTF-16, with a byte order mark and white space.
    ///
    /// # Errors
    /// [`Error::Invalid`], whose text does not include the content.
    pub fn parse(content: &[u8]) -> Result<Self> {
        if let Ok(secret) = content.try_into() {
            return Ok(Self::new(secret));
        }
        let (decoded, found) = match text_of(content) {
            Some(text) if text.is_empty() => (None, "is empty".to_owned()),
            Some(text) => (decode(&text), format!("has {} characters of text", text.len())),
            None => (without_line_end(content), format!("has {} bytes", content.len())),
        };
        decoded.and_then(|bytes| bytes.try_into().ok()).map(Self::new).ok_or_else(|| {
            Error::Invalid(format!(
                "the key file {found}, but a key is 32 random bytes, either raw, as 64 hex digits \
                 or in base64; create one with `openssl rand -hex 32`"
            ))
        })
    }

    pub fn id(&self) -> KeyId {
        self.id
    }

    /// Returns the one of `keys` that `object` needs, if it needs one.
    pub(crate) fn find<'a>(
        keys: &'a [Self],
        needed: Option<KeyId>,
        object: &str,
    ) -> Result<Option<&'a Self>> {
        let Some(needed) = needed else { return Ok(None) };
        keys.iter().find(|key| key.id == needed).map(Some).ok_or_else(|| {
            let given = keys.iter().map(Self::id).collect();
            Error::WrongKey { object: object.to_owned(), needed, given }
        })
    }

    /// Derives the key of the object that has `salt`.
    pub(super) fn derive(&self, salt: &[u8]) -> aead::LessSafeKey {
        let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&self.secret);
        let derived = secret.expand(&[b"holdfast backup object"], &aead::AES_256_GCM);
        aead::LessSafeKey::new(derived.expect("32 bytes can be derived").into())
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.id)
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&self.0))
    }
}

/// Returns `content` without white space, if it is printable ASCII in a common encoding.
fn text_of(content: &[u8]) -> Option<String> {
    let wide = |rest: &[u8], unit: fn([u8; 2]) -> u16| -> Option<Vec<u8>> {
        rest.chunks(2).map(|pair| u8::try_from(unit(pair.try_into().ok()?)).ok()).collect()
    };
    let mut bytes = match content {
        [0xef, 0xbb, 0xbf, rest @ ..] => rest.to_vec(),
        [0xff, 0xfe, rest @ ..] => wide(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => wide(rest, u16::from_be_bytes)?,
        _ => content.to_vec(),
    };
    bytes.retain(|byte| !byte.is_ascii_whitespace());
    bytes.iter().all(u8::is_ascii_graphic).then(|| bytes.into_iter().map(char::from).collect())
}

fn decode(text: &str) -> Option<Vec<u8>> {
    let digits: Option<Vec<u32>> = text.chars().map(|digit| digit.to_digit(16)).collect();
    if let Some(digits) = digits.filter(|digits| digits.len() == 2 * KEY_BYTES) {
        let byte = |pair: &[u32]| pair.iter().fold(0, |byte, digit| byte * 16 + *digit as u8);
        return Some(digits.chunks(2).map(byte).collect());
    }
    STANDARD_NO_PAD.decode(text.trim_end_matches('=').replace('-', "+").replace('_', "/")).ok()
}

/// Returns the raw key that an editor or a template has added a line end to.
fn without_line_end(content: &[u8]) -> Option<Vec<u8>> {
    let (secret, rest) = content.split_at_checked(KEY_BYTES)?;
    matches!(rest, b"\n" | b"\r\n").then(|| secret.to_vec())
}

#[cfg(test)]
mod tests {
    use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};

    use super::*;

    #[test]
    fn a_key_is_the_same_however_it_was_saved() {
        let secret: [u8; 32] = std::array::from_fn(|at| 255 - at as u8);
        let digits = hex(&secret);
        let wide = format!("\u{feff}{digits}\r\n");
        for content in [
            secret.to_vec(),
            [&secret[..], b"\n"].concat(),
            format!("{digits}\n").into_bytes(),
            format!("\u{feff}{}\r\n", digits.to_uppercase()).into_bytes(),
            format!("{}\n{}\n", &digits[..60], &digits[60..]).into_bytes(),
            format!("{}\n", STANDARD.encode(secret)).into_bytes(),
            URL_SAFE_NO_PAD.encode(secret).into_bytes(),
            wide.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            wide.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        ] {
            assert_eq!(Key::parse(&content).unwrap().secret, secret, "{content:?}");
        }
    }

    #[test]
    fn other_content_is_rejected_without_being_repeated() {
        let short = format!("{}\n", "ab".repeat(16));
        for (content, found) in [
            (&b"\n"[..], "is empty"),
            (b"hunter2\n", "has 7 characters"),
            (short.as_bytes(), "has 32 characters"),
            (&[200; 31], "has 31 bytes"),
            (&[200; 64], "has 64 bytes"),
        ] {
            let error = Key::parse(content).unwrap_err().to_string();
            assert!(error.contains(found) && !error.contains("hunter2"), "{error}");
        }
    }
}
