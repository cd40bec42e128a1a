//! The options of a write that decide when its key expires, and their form in requests.

use std::time::Duration;

use holdfast_model::limits::{TTL_MAX, TTL_MIN};
use holdfast_model::millis;
use holdfast_wire::v1;

use crate::error::Error;

/// The TTL that is sent with `keep_expiry` and with an initial TTL. Older servers, which would
/// ignore those fields, reject this TTL.
pub(crate) const KEPT_TTL_MS: Option<u64> = Some(0);

/// Converts a TTL for a field in which 0 means none. A TTL of zero must stay invalid there.
pub(crate) fn nonzero_millis(ttl: Duration) -> u64 {
    millis(ttl).max(1)
}

/// Rejects a put whose options contradict each other. Earlier servers would just set the TTL.
pub(crate) fn check_put(put: &v1::TxnPut) -> Result<(), Error> {
    let sets_expiry = put.ttl_ms != KEPT_TTL_MS || put.lease_id != 0;
    if put.initial_ttl_ms != 0 {
        if sets_expiry || put.keep_expiry {
            let text = "a put with an initial TTL cannot have a TTL or a lease, or keep the \
                        expiry; remove one of them";
            return Err(Error::Invalid(text.to_owned()));
        }
        return check_ttl(Duration::from_millis(put.initial_ttl_ms));
    }
    if put.keep_expiry && sets_expiry {
        let text = "a put that keeps the expiry cannot have a TTL or a lease; remove one of them";
        return Err(Error::Invalid(text.to_owned()));
    }
    Ok(())
}

/// Rejects an increment that has both TTLs, or an invalid one.
pub(crate) fn check_increment(increment: &v1::TxnExpiringIncrement) -> Result<(), Error> {
    match (increment.ttl_ms, increment.initial_ttl_ms) {
        (0, ttl_ms) | (ttl_ms, 0) => check_ttl(Duration::from_millis(ttl_ms)),
        _ => Err(both_ttls()),
    }
}

/// Returns the error for an increment with a TTL and an initial TTL.
pub(crate) fn both_ttls() -> Error {
    let text = "an increment cannot have both a TTL and an initial TTL; remove one of them";
    Error::Invalid(text.to_owned())
}

/// Rejects a TTL as a server does. An initial TTL is not always sent, and must not be invalid only
/// on the day that its key is missing.
pub(crate) fn check_ttl(ttl: Duration) -> Result<(), Error> {
    let [min_ms, max_ms, ttl_ms] = [TTL_MIN, TTL_MAX, ttl].map(millis);
    if ttl_ms < min_ms {
        return Err(Error::Invalid(format!("TTL must be at least {min_ms} ms, got {ttl_ms} ms")));
    }
    if ttl_ms > max_ms {
        let message = format!("TTL of {ttl_ms} ms exceeds the limit of {max_ms} ms");
        return Err(Error::TooLarge { message, bound: max_ms });
    }
    Ok(())
}
