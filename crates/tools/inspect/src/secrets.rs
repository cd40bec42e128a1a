//! Data that `inspect` never shows: password hashes and the keys that sign tokens. With them
//! anyone could act as any user.

use holdfast_lsm::Family;

/// The text shown instead of a secret.
pub const SECRET: &str = "(secret)";
/// The protobuf field numbers that lead to a change of users in a Raft log entry: the entry's
/// commands, their items, and the operation.
const USERS: [u64; 3] = [3, 2, 21];
/// The prefix of the keys under which the cluster stores its users in its metadata range.
const USERS_OF_CLUSTER: &[u8] = b"sys/auth";

/// Whether a record of the storage engine contains a secret. Its column `family` is `Data` for
/// ordinary keys, and `Meta` for a range's own state, which includes the users of an etcd keyspace.
pub fn is_secret_record(family: Family, key: &[u8]) -> bool {
    match family {
        Family::Meta => key == b"etcd/auth" || key.starts_with(b"etcd/auth/user/"),
        Family::Data => key.starts_with(USERS_OF_CLUSTER),
        _ => false,
    }
}

/// Whether the payload of a log entry may contain a secret.
pub fn is_secret_payload(payload: &[u8]) -> bool {
    let writes_users = |part: &[u8]| part == USERS_OF_CLUSTER;
    has_field(payload, &USERS) || payload.windows(USERS_OF_CLUSTER.len()).any(writes_users)
}

/// Whether a protobuf message contains the field at `path`, through nested messages.
fn has_field(mut message: &[u8], path: &[u64]) -> bool {
    let Some((wanted, inner)) = path.split_first() else { return true };
    while let Some(tag) = varint(&mut message) {
        let length = match tag & 7 {
            0 => varint(&mut message).map(|_| 0),
            1 => Some(8),
            2 => varint(&mut message),
            5 => Some(4),
            _ => None,
        };
        let length = length.and_then(|length| usize::try_from(length).ok());
        let Some(length) = length else { return false };
        let Some((field, rest)) = message.split_at_checked(length) else { return false };
        if tag == (wanted << 3) | 2 && has_field(field, inner) {
            return true;
        }
        message = rest;
    }
    false
}

/// Removes a protobuf varint from the front of `bytes` and returns it.
fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        number |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every operation of the log, by name.
    const COMMANDS: &str = include_str!("../../../range/kv/tests/golden/commands-v1.txt");
    /// One record of every kind.
    const RECORDS: &str = include_str!("../../../range/kv/tests/golden/records-v1.txt");

    #[test]
    fn what_is_done_to_users_is_secret_and_nothing_else() {
        let mut secrets = 0;
        for line in COMMANDS.lines() {
            let (name, hex) = line.split_once(' ').unwrap();
            let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
            let payload: Vec<u8> = (0..hex.len()).step_by(2).map(byte).collect();
            assert_eq!(is_secret_payload(&payload), name.starts_with("auth_"), "{name}");
            secrets += usize::from(is_secret_payload(&payload));
            assert!(!is_secret_payload(&payload[..payload.len() / 3]), "{name} cut short");
        }
        assert!(secrets > 10);
    }

    #[test]
    fn records_of_users_are_secret_and_those_of_roles_are_not() {
        let of_meta = RECORDS.lines().filter_map(|line| line.strip_prefix("Meta "));
        let keys = of_meta.filter_map(|line| line.split(' ').next());
        let secret = keys.filter(|key| is_secret_record(Family::Meta, key.as_bytes()));
        let expected = ["etcd/auth", "etcd/auth/user/ann", "etcd/auth/user/root"];
        assert_eq!(secret.collect::<Vec<_>>(), expected);
        assert!(!is_secret_record(Family::Data, b"etcd/auth"));
        assert!(is_secret_record(Family::Data, b"sys/auth\x00\x01"));
        assert!(is_secret_record(Family::Data, b"sys/auth/users/anna\x00\x01"));
        assert!(is_secret_payload(b"a put of sys/auth") && !is_secret_payload(b"sys/nodes/1"));
    }
}
