//! The text form of a guard, in which it passes between SDKs, REST and the command line.
//!
//! A guard makes a request conditional on a grant that must still hold: that of a lock, or of a
//! slot in an election or semaphore. It has the grant's fencing token, its holder, and the name of
//! the lock or the key of the slot:
//!
//! ```text
//! lock.TOKEN.OWNER_HASH.NAME
//! slot.TOKEN.LEASE_ID.KEY
//! ```
//!
//! The token is decimal. The other fields are lowercase hexadecimal, with 16 digits for a number.

use std::fmt;
use std::str::FromStr;

use crate::v1::Guard;
use crate::v1::guard::Holder;

/// A text that is not a guard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "guard must have the form lock.TOKEN.HOLDER.NAME or slot.TOKEN.HOLDER.KEY; pass it unchanged \
     from the grant"
)]
pub struct InvalidGuard;

impl fmt::Display for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, holder) = match self.holder {
            Some(Holder::OwnerHash(hash)) => ("lock", hash),
            Some(Holder::LeaseId(lease)) => ("slot", lease),
            None => ("none", 0),
        };
        write!(f, "{kind}.{}.{holder:016x}.", self.fencing_token)?;
        self.name.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for Guard {
    type Err = InvalidGuard;

    fn from_str(text: &str) -> Result<Self, InvalidGuard> {
        // Comparing with the printed form refuses signs, capitals, and missing or further digits.
        parse(text).filter(|guard| guard.to_string() == text).ok_or(InvalidGuard)
    }
}

fn parse(text: &str) -> Option<Guard> {
    let mut fields = text.split('.');
    let kind = match fields.next()? {
        "lock" => Holder::OwnerHash,
        "slot" => Holder::LeaseId,
        _ => return None,
    };
    let fencing_token = fields.next()?.parse().ok().filter(|token| *token != 0)?;
    let holder = Some(kind(u64::from_str_radix(fields.next()?, 16).ok()?));
    let digits = fields.next().filter(|digits| !digits.is_empty())?;
    let byte = |at: usize| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok();
    let name = (0..digits.len()).step_by(2).map(byte).collect::<Option<_>>()?;
    Some(Guard { name, fencing_token, holder })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guard_is_parsed_only_in_the_form_in_which_it_is_printed() {
        let holder = Some(Holder::OwnerHash(0xdead_beef));
        let lock = Guard { name: "job".into(), fencing_token: 42, holder };
        assert_eq!("lock.42.00000000deadbeef.6a6f62".parse(), Ok(lock.clone()));
        let slot = Guard { holder: Some(Holder::LeaseId(u64::MAX)), ..lock };
        assert_eq!(slot.to_string().parse(), Ok(slot));
        for wrong in [
            "",
            "lock.42.00000000deadbeef.",
            "lock.42.00000000deadbeef.6a6f6",
            "lock.42.00000000deadbeef.6a.6f",
            "lock.42.00000000deadbeef.aé",
            "lock.42.deadbeef.6a",
            "lock.0.00000000deadbeef.6a",
            "lock.+42.00000000deadbeef.6a",
            "none.42.0000000000000000.6a",
        ] {
            assert_eq!(wrong.parse::<Guard>(), Err(InvalidGuard), "{wrong}");
        }
    }
}
