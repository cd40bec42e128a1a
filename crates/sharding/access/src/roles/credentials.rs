//! Creates and verifies the API keys and tokens of the cluster's users.
//!
//! An API key is `hfk_<id>_<secret>`, both random. A hash of the secret is stored, and a fast one
//! is enough, since 32 random bytes cannot be guessed. A token is `hft_` followed by signed
//! [`Claims`] (user, revision, time of issue). The separate users of an etcd keyspace get tokens of
//! the same format, with another signing key.
//!
//! [`Rules`] is a node's copy of the users and their keys. An [`AuthMethod`] says which credential
//! has authenticated a caller. A token carries the *revision* (version) of the users at which it
//! was issued, so that a later password change can revoke it.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use holdfast_env::Entropy;
use holdfast_model::millis;
use sha2::{Digest, Sha256};

use super::Rules;
use crate::auth::{AuthMethod, NODE_USER};
use crate::users::token::Claims;

/// Lifetime of a token that a user gets for its password. A change of the password revokes it.
pub const LOGIN_TTL: Duration = Duration::from_secs(12 * 60 * 60);
/// Lifetime of a token with which one node authenticates to another.
const NODE_TTL: Duration = Duration::from_secs(60);
/// The prefix of an API key. Scanners for leaked secrets can recognize it.
const KEY_PREFIX: &str = "hfk_";
const TOKEN_PREFIX: &str = "hft_";
/// Random bytes of the secret part of an API key.
const SECRET_BYTES: usize = 32;

/// A newly generated API key.
#[derive(Clone, Default)]
pub struct NewKey {
    /// Its id, which is not a secret.
    pub id: String,
    /// The hash of its secret.
    pub secret_hash: Bytes,
    /// The whole key, which only its user gets.
    pub text: String,
}

impl NewKey {
    /// Generates a random key.
    pub fn draw(entropy: &dyn Entropy) -> Self {
        let mut secret = [0; SECRET_BYTES];
        entropy.fill(&mut secret);
        let id = format!("{:016x}", entropy.u64());
        let secret = URL_SAFE_NO_PAD.encode(secret);
        let text = format!("{KEY_PREFIX}{id}_{secret}");
        Self { id, secret_hash: Bytes::copy_from_slice(&hash_of(secret.as_bytes())), text }
    }
}

/// Returns the ID of an API key, given either the ID or the whole key. The secret must never be
/// logged.
pub fn api_key_id(given: &str) -> &str {
    let key = given.strip_prefix(KEY_PREFIX).unwrap_or(given);
    key.split_once('_').map_or(key, |(id, _)| id)
}

/// Whether a credential looks like an API key or a token of the cluster. A keyspace with its own
/// users has other tokens.
pub(crate) fn is_cluster_credential(credential: &[u8]) -> bool {
    [KEY_PREFIX, TOKEN_PREFIX].iter().any(|prefix| credential.starts_with(prefix.as_bytes()))
}

fn hash_of(secret: &[u8]) -> [u8; 32] {
    Sha256::digest(secret).into()
}

/// Whether two hashes are equal; takes the same time wherever they differ.
fn are_equal(one: &[u8], other: &[u8]) -> bool {
    let differing = one.iter().zip(other).fold(0, |bits, (one, other)| bits | (one ^ other));
    one.len() == other.len() && differing == 0
}

impl Rules {
    /// Returns the user that a token or API key belongs to; `None` if it is not valid at the time
    /// `wall`.
    pub(super) fn authenticated_user(
        &self,
        credential: &[u8],
        wall: Duration,
    ) -> Option<(Arc<str>, AuthMethod)> {
        if let Some(signed) = credential.strip_prefix(TOKEN_PREFIX.as_bytes()) {
            return self.user_of_token(signed, wall);
        }
        let key = std::str::from_utf8(credential).ok()?.strip_prefix(KEY_PREFIX)?;
        let (id, secret) = key.split_once('_')?;
        // Hashed in any case, so that the time does not reveal which ids exist.
        let secret_hash = hash_of(secret.as_bytes());
        let known = self.key(id)?;
        let is_right = are_equal(&secret_hash, &known.secret_hash);
        is_right.then(|| (known.user.clone(), AuthMethod::Key(id.into())))
    }

    fn user_of_token(&self, signed: &[u8], wall: Duration) -> Option<(Arc<str>, AuthMethod)> {
        let claims = self.verify(signed, wall)?;
        // A token from a clock that was far ahead must not be valid until that time.
        let age = wall.abs_diff(Duration::from_millis(claims.issued_ms));
        let is_node = claims.user == NODE_USER;
        let is_valid = match is_node {
            true => age < NODE_TTL,
            false => age < LOGIN_TTL && self.are_tokens_valid(&claims.user, claims.revision),
        };
        is_valid.then(|| (claims.user.into(), AuthMethod::Token(claims.revision)))
    }

    /// Verifies a token's signature. The previous signing key is accepted while its tokens can be
    /// valid.
    fn verify(&self, signed: &[u8], wall: Duration) -> Option<Claims> {
        let previous = self.former_token_key();
        let previous = previous.filter(|(_, replaced)| wall.saturating_sub(*replaced) < LOGIN_TTL);
        let mut keys = self.token_key().into_iter().chain(previous.map(|(key, _)| key));
        keys.find_map(|key| Claims::verify(signed, key)).map(|(claims, _)| claims)
    }

    /// Issues a token for `user`, whose password was verified under these rules; `None` if the
    /// cluster never had users.
    pub fn token_for(&self, user: &str, wall: Duration, entropy: &dyn Entropy) -> Option<String> {
        let issued_ms = millis(wall);
        let revision = self.revision();
        let nonce = entropy.u64();
        let claims = Claims { user: user.to_owned(), revision, issued_ms, nonce };
        let signed = claims.sign(self.token_key()?);
        Some(format!("{TOKEN_PREFIX}{signed}"))
    }
}

#[cfg(test)]
mod tests {
    use holdfast_env::sim::SimEntropy;
    use holdfast_wire::system::v1::{AuthKey, AuthRecord, AuthUser};
    use holdfast_wire::v1::ApiKey;

    use super::*;

    const NOW: Duration = Duration::from_secs(1_000_000);

    fn rules(keys: &[&NewKey], tokens_from: u64) -> Rules {
        let key = |key: &&NewKey| AuthKey {
            key: Some(ApiKey { id: key.id.clone(), ..ApiKey::default() }),
            secret_hash: key.secret_hash.clone(),
        };
        let keys = keys.iter().map(key).collect();
        let anna = AuthUser { name: "anna".into(), keys, tokens_from, ..AuthUser::default() };
        let token_key = vec![7; 32].into();
        Rules::of(&AuthRecord { revision: 3, token_key, users: vec![anna], ..<_>::default() })
    }

    fn name(authenticated_user: Option<(Arc<str>, AuthMethod)>) -> Option<String> {
        authenticated_user.map(|(user, _)| user.to_string())
    }

    #[test]
    fn an_api_key_is_that_of_its_user_until_it_is_deleted() {
        let entropy = SimEntropy::new(1);
        let [one, other] = [(), ()].map(|()| NewKey::draw(&entropy));
        let rules = rules(&[&one], 0);
        let authenticated_user = |text: &str| name(rules.authenticated_user(text.as_bytes(), NOW));
        assert_eq!(authenticated_user(&one.text).as_deref(), Some("anna"));
        assert_eq!(authenticated_user(&other.text), None);
        assert_eq!([api_key_id(&one.text), api_key_id(&one.id)], [one.id.as_str(); 2]);
        let mixed = format!("hfk_{}_{}", one.id, other.text.splitn(3, '_').nth(2).unwrap());
        let cut = &one.text[..one.text.len() - 1];
        let longer = format!("{}a", one.text);
        for wrong in [mixed.as_str(), cut, "", "hfk_", "hfk__", &one.id, &longer] {
            assert_eq!(authenticated_user(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn a_token_ends_after_its_time_and_with_the_password_it_was_got_for() {
        let entropy = SimEntropy::new(1);
        let token = |user| rules(&[], 0).token_for(user, NOW, &entropy).unwrap();
        let authenticated_user = |rules: &Rules, token: &str, wall| {
            name(rules.authenticated_user(token.as_bytes(), wall))
        };
        let (anna, node) = (token("anna"), token(NODE_USER));
        let second = Duration::from_secs(1);
        let (same, changed) = (rules(&[], 3), rules(&[], 4));
        assert_eq!(
            authenticated_user(&same, &anna, NOW + LOGIN_TTL - second).as_deref(),
            Some("anna")
        );
        assert_eq!(authenticated_user(&same, &anna, NOW + LOGIN_TTL), None);
        assert_eq!(authenticated_user(&changed, &anna, NOW), None);
        assert_eq!(authenticated_user(&same, &token("bob"), NOW), None, "there is no such user");
        assert_eq!(authenticated_user(&changed, &node, NOW).as_deref(), Some(NODE_USER));
        assert_eq!(authenticated_user(&same, &node, NOW + NODE_TTL), None);
        assert_eq!(Rules::default().token_for("anna", NOW, &entropy), None);
    }

    #[test]
    fn a_token_of_the_key_before_is_valid_until_none_of_its_time_can_be() {
        let anna = AuthUser { name: "anna".into(), ..AuthUser::default() };
        let first =
            AuthRecord { token_key: vec![1; 32].into(), users: vec![anna], ..<_>::default() };
        let renewed = |key: u8, previous: &AuthRecord| AuthRecord {
            token_key: vec![key; 32].into(),
            former_token_key: previous.token_key.clone(),
            token_key_since_ms: u64::try_from(NOW.as_millis()).unwrap(),
            ..first.clone()
        };
        let second = renewed(2, &first);
        // As a node makes it that has not heard of the other key yet.
        let late = NOW + Duration::from_secs(1);
        let token = Rules::of(&first).token_for("anna", late, &SimEntropy::new(1)).unwrap();
        let authenticated_user = |record: &AuthRecord, wall| {
            name(Rules::of(record).authenticated_user(token.as_bytes(), wall)).is_some()
        };
        let end = NOW + LOGIN_TTL;
        assert!(
            authenticated_user(&second, late)
                && authenticated_user(&second, end - Duration::from_secs(1))
        );
        assert!(!authenticated_user(&second, end), "the holder of the key could make another one");
        assert!(!authenticated_user(&renewed(3, &second), late), "only the last key counts");
    }
}
