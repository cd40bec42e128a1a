//! Hides the owner of a distributed lock from other users. The *owner* is a secret with which the
//! lock can be renewed and released.
//!
//! Programs recognize their own lock by the owner in its state, so the state cannot hide it from
//! everybody. The stored owner is therefore the secret followed by a *mark*, a hash of the name of
//! the user who acquired the lock. Replicas store both, but compare only the secret. The mark only
//! decides who sees the secret: any caller who knows the secret may use it.
//!
//! An owner without a mark belongs to an anonymous caller, or comes from an earlier release. It is
//! shown to all users.

use bytes::Bytes;
use holdfast_kv::LockState;
use holdfast_kv::command::LOCK_SECRET_BYTES;
use sha2::{Digest, Sha256};

/// Size of a secret, of a mark, and of a pseudonym, bytes.
const PART_BYTES: usize = LOCK_SECRET_BYTES;

/// A name for [`marked`] that no caller has, so that the secret is shown to none.
pub const NOBODY: &str = "\0nobody";

/// Returns the owner to store for `secret` of `user`. One that has a mark already keeps it.
pub fn marked(secret: Bytes, user: &str) -> Bytes {
    if user.is_empty() || secret.len() != PART_BYTES {
        return secret;
    }
    [&secret[..], &mark(user)].concat().into()
}

/// Returns the state of the lock `name` as `user` may see it. The owner of another user is replaced
/// with a pseudonym, a hash of the lock's name and fencing token. That is not derived from the
/// secret, which may be easy to guess.
pub fn shown(name: &[u8], state: LockState, user: &str) -> LockState {
    let owner = match state.owner.get(PART_BYTES..) {
        None | Some([]) => return state,
        Some(found) if *found == *mark(user) => state.owner.slice(..PART_BYTES),
        Some(_) => digest([&state.token.0.to_be_bytes(), name]),
    };
    LockState { owner, ..state }
}

fn mark(user: &str) -> Bytes {
    digest([b"user of a lock", user.as_bytes()])
}

fn digest([first, second]: [&[u8]; 2]) -> Bytes {
    let digest = Sha256::new().chain_update(first).chain_update(second).finalize();
    digest.into_iter().take(PART_BYTES).collect()
}
