//! Maps the keys in which the SDK stores semaphores and elections back to their names, so that the
//! `lock` permission for a name can cover them.
//!
//! Both are queues with this layout. A client waits in a *place*, and a holder occupies a *slot*:
//!
//! ```text
//! KIND/{NAME}/                   the base; KIND/NAME/ if the name contains a {tag}
//! BASE places/<lease id>         one per client in the queue
//! BASE slots/<number>            one per holder
//! ```
//!
//! A `{tag}` is a part of a key in braces. Only the tag is hashed, so keys with the same tag are in
//! the same shard. A name without a tag gets braces to become one.
//!
//! These keys do not begin with the name, so a permission for a prefix would not cover them. They
//! cannot move, because clients of all versions must meet in the same keys.
//!
//! Invariants:
//! * A name gives access to no key outside its base.
//! * It gives write access only to the keys of its own queue. Other queues can lie below a base:
//!   `{t}/x` lies below `t`.

use holdfast_model::hashed_part;

use crate::auth::{Keys, Verb};

const KINDS: [&[u8]; 2] = [b"semaphore/", b"election/"];
/// The parts of a queue, each followed by a slash and a hexadecimal or decimal number.
const PARTS: [&[u8]; 2] = [b"/places", b"/slots"];

/// Whether `keys` belong to one semaphore or election whose name starts with `prefix`.
pub(super) fn are_of_queue(keys: Keys<'_>, verb: Verb, prefix: &[u8]) -> bool {
    let base = match (verb, keys) {
        (Verb::Read | Verb::Write | Verb::Watch, Keys::One(key)) => base_of_key(key),
        (Verb::Read | Verb::Watch, Keys::Interval { start, end }) => base_of_interval(start, end),
        _ => None,
    };
    let stored = base.and_then(|base| KINDS.iter().find_map(|kind| base.strip_prefix(*kind)));
    stored.is_some_and(|stored| has_name(stored, prefix))
}

/// Returns the base, without its last slash, of a place, a slot or the base itself.
fn base_of_key(key: &[u8]) -> Option<&[u8]> {
    let (part, number) = key.split_at_checked(key.iter().rposition(|byte| *byte == b'/')?)?;
    match number.strip_prefix(b"/")? {
        [] => Some(part),
        number if number.iter().all(u8::is_ascii_hexdigit) => {
            PARTS.iter().find_map(|name| part.strip_suffix(*name))
        }
        _ => None,
    }
}

/// Returns the base, without its last slash, of one key or of an interval that ends with a queue.
fn base_of_interval<'a>(start: &'a [u8], end: &'a [u8]) -> Option<&'a [u8]> {
    if end.strip_suffix(&[0]) == Some(start) {
        return base_of_key(start);
    }
    // `0` is the byte after the slash.
    let base = end.strip_suffix(b"0")?;
    start.strip_prefix(base)?.starts_with(b"/").then_some(base)
}

/// Whether a name that starts with `prefix` is `stored` like this in a base.
fn has_name(stored: &[u8], prefix: &[u8]) -> bool {
    let has_tag = |name: &[u8]| hashed_part(name).len() < name.len();
    // Every base has a tag. One that ends like a part could also be a part of another queue.
    if !has_tag(stored) || PARTS.iter().any(|part| stored.ends_with(part)) {
        return false;
    }
    let untagged = stored.strip_prefix(b"{").and_then(|rest| rest.strip_suffix(b"}"));
    // The name `t}/{x` would share the keys of `{t}/{x}`, which has another prefix. The braces that
    // the SDK adds are no part of a name, or the prefix `{` would cover all names.
    untagged.filter(|name| !name.contains(&b'}')).unwrap_or(stored).starts_with(prefix)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::interval::Interval;

    fn writes(prefix: &str, key: &'static str) -> bool {
        are_of_queue(Keys::One(&Bytes::from(key)), Verb::Write, prefix.as_bytes())
    }

    fn covers(prefix: &str, verb: Verb, Interval { start, end }: &Interval) -> bool {
        are_of_queue(Keys::Interval { start, end }, verb, prefix.as_bytes())
    }

    #[test]
    fn a_prefix_covers_the_keys_of_its_own_queues_and_no_others() {
        for (prefix, key, is_covered) in [
            ("a/", "semaphore/{a/x}/", true),
            ("a/", "semaphore/{a/x}/places/00ff00ff00ff00ff", true),
            ("a/", "election/{a/x}/slots/0", true),
            ("a/", "election/a/{t}x/slots/0", true),
            ("{t}/", "election/{t}/x/slots/0", true),
            ("a/", "election/{b/x}/slots/0", false),
            ("a/", "election/{a}/slots/0", false),
            ("a/", "election/{a/x}/other", false),
            ("a/", "election/{a/x}/slots/other", false),
            ("a/", "election/a/results/slots/0", false),
            ("a/", "queue/{a/x}/slots/0", false),
            ("{t}/", "election/{t}/slots/0", false),
            ("{", "election/{orders/leader}/slots/0", false),
            ("{t}", "election/{t}/slots/0", false),
            ("t", "election/{t}/x/slots/0", false),
            ("t", "election/{t}/{x}/slots/0", false),
        ] {
            assert_eq!(writes(prefix, key), is_covered, "{prefix} {key}");
        }
    }

    #[test]
    fn one_queue_can_be_read_and_watched_but_not_deleted_as_a_whole() {
        let below = |prefix: &'static str| Interval::prefix(&Bytes::from(prefix));
        let queue = below("semaphore/{a/x}/");
        assert!(covers("a/", Verb::Read, &queue) && covers("a/", Verb::Watch, &queue));
        assert!(!covers("a/", Verb::Write, &queue) && !covers("b/", Verb::Read, &queue));
        let rest = Interval { start: "semaphore/{a/x}/places/7".into(), ..queue.clone() };
        assert!(covers("a/", Verb::Read, &rest));
        assert!(covers("a/", Verb::Watch, &Interval::one(&"election/{a/x}/slots/0".into())));
        for wider in [
            below("semaphore/"),
            below("semaphore/{a/"),
            Interval { start: "semaphore/{a/x}".into(), ..queue.clone() },
            Interval { start: "semaphore/".into(), ..queue.clone() },
            Interval { end: Bytes::new(), ..queue },
        ] {
            assert!(!covers("a/", Verb::Read, &wider), "{wider:?}");
        }
        for other in ["election/{t}/", "election/{t}/slots/"] {
            assert!(!covers("{t}/", Verb::Read, &below(other)), "{other}");
        }
    }
}
