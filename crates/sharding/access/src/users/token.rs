//! The token format: claims about a user, signed with the key of its keyspace or of the cluster.
//!
//! Nodes do not store tokens. The key is part of the keyspace's state, so every replica can verify
//! that a token was made with it. As text, a token is base64url without padding of
//!
//! ```text
//! version u8 = 1 │ auth revision u64 │ issued at u64, ms │ nonce u64 │ user … │ HMAC-SHA256 32
//! ```
//!
//! Numbers are little-endian; the HMAC covers everything before it. Every `AuthEnable` generates a
//! new key, so that no token outlives the period in which authentication was enabled.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::{Hmac, Mac};
use holdfast_kv::auth::AuthTokenKey;
use sha2::Sha256;

/// The only version of the format.
const VERSION: u8 = 1;
/// Version, revision, time, nonce.
const HEAD_BYTES: usize = 1 + 8 + 8 + 8;
pub(super) const SIGNATURE_BYTES: usize = 32;

/// The content of a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Claims {
    /// The user it was issued to.
    pub user: String,
    /// The revision of the keyspace's users when the user's password was checked.
    pub revision: u64,
    /// Wall-clock time of the node that issued it.
    pub issued_ms: u64,
    /// Distinguishes tokens that were issued in the same millisecond.
    pub nonce: u64,
}

/// The HMAC of a token, which also identifies it.
pub(crate) type Signature = [u8; SIGNATURE_BYTES];

impl Claims {
    /// Returns the token with this content.
    pub fn sign(&self, key: &AuthTokenKey) -> String {
        let mut bytes = Vec::with_capacity(HEAD_BYTES + self.user.len() + SIGNATURE_BYTES);
        bytes.push(VERSION);
        for number in [self.revision, self.issued_ms, self.nonce] {
            bytes.extend(number.to_le_bytes());
        }
        bytes.extend(self.user.as_bytes());
        let signature: Signature = mac(key, &bytes).finalize().into_bytes().into();
        bytes.extend(signature);
        URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Returns the content of a token if it was signed with `key`. The signature is compared in
    /// constant time.
    pub fn verify(token: &[u8], key: &AuthTokenKey) -> Option<(Self, Signature)> {
        let bytes = URL_SAFE_NO_PAD.decode(token).ok()?;
        let (signed, signature) = bytes.split_last_chunk::<SIGNATURE_BYTES>()?;
        mac(key, signed).verify_slice(signature).ok()?;
        let (version, rest) = signed.split_first()?;
        let (revision, rest) = number(rest)?;
        let (issued_ms, rest) = number(rest)?;
        let (nonce, user) = number(rest)?;
        let user = String::from_utf8(user.to_vec()).ok()?;
        (*version == VERSION).then_some((Self { user, revision, issued_ms, nonce }, *signature))
    }
}

fn number(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (head, rest) = bytes.split_first_chunk()?;
    Some((u64::from_le_bytes(*head), rest))
}

fn mac(key: &AuthTokenKey, bytes: &[u8]) -> Hmac<Sha256> {
    let mac = Hmac::<Sha256>::new_from_slice(key).expect("a key may have any length");
    mac.chain_update(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: AuthTokenKey = [7; 32];

    fn statement() -> Claims {
        Claims { user: "änna".into(), revision: 9, issued_ms: 1 << 40, nonce: 3 }
    }

    #[test]
    fn a_token_is_read_with_its_own_key_alone() {
        let token = statement().sign(&KEY);
        assert_eq!(Claims::verify(token.as_bytes(), &KEY).unwrap().0, statement());
        assert_eq!(Claims::verify(token.as_bytes(), &[8; 32]), None);
    }

    #[test]
    fn a_token_that_was_changed_anywhere_is_none() {
        let token = URL_SAFE_NO_PAD.decode(statement().sign(&KEY)).unwrap();
        for at in 0..token.len() {
            let mut forged = token.clone();
            forged[at] ^= 1;
            let forged = URL_SAFE_NO_PAD.encode(forged);
            assert_eq!(Claims::verify(forged.as_bytes(), &KEY), None, "byte {at}");
        }
        for short in 0..token.len() {
            let cut = URL_SAFE_NO_PAD.encode(&token[..short]);
            assert_eq!(Claims::verify(cut.as_bytes(), &KEY), None, "{short} bytes");
        }
        for nonsense in ["", "nonsense", "nonsense.7", "=", "ä"] {
            assert_eq!(Claims::verify(nonsense.as_bytes(), &KEY), None, "{nonsense}");
        }
    }

    #[test]
    fn the_layout_of_a_token_stays() {
        let statement = Claims { user: "u".into(), revision: 1, issued_ms: 2, nonce: 3 };
        let bytes = URL_SAFE_NO_PAD.decode(statement.sign(&KEY)).unwrap();
        let (signed, _) = bytes.split_last_chunk::<SIGNATURE_BYTES>().unwrap();
        let numbers =
            [[1, 0, 0, 0, 0, 0, 0, 0], [2, 0, 0, 0, 0, 0, 0, 0], [3, 0, 0, 0, 0, 0, 0, 0]];
        assert_eq!(signed, [&[1], numbers.as_flattened(), b"u"].concat());
    }
}
