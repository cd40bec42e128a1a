//! Formats counts and lists of nodes, ranges and zones for the sentences of health reports.

/// Maximum number of nodes or ranges that a sentence lists.
const NAMED_MAX: usize = 8;

/// Returns the first ones of `ids` as a list.
pub fn named(ids: &[u64]) -> String {
    let mut named: Vec<String> = ids.iter().take(NAMED_MAX).map(u64::to_string).collect();
    if ids.len() > NAMED_MAX {
        named.push("…".to_owned());
    }
    named.join(", ")
}

/// Returns a number with its noun, such as `1 range` or `2 ranges`.
pub fn count(count: usize, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}

/// Returns a duration in its two largest units, such as `3 h 20 min`.
pub(crate) fn duration(ms: u64) -> String {
    const UNITS: [(&str, u64); 4] = [("d", 86_400), ("h", 3_600), ("min", 60), ("s", 1)];
    let seconds = ms / 1_000;
    let mut rest = seconds;
    let mut parts = Vec::new();
    for (unit, length) in UNITS.into_iter().skip_while(|(_, length)| seconds < *length).take(2) {
        parts.extend((rest >= length).then(|| format!("{} {unit}", rest / length)));
        rest %= length;
    }
    if parts.is_empty() { format!("{ms} ms") } else { parts.join(" ") }
}

/// Returns `node 1` or `nodes 1, 2`.
pub(crate) fn nodes(ids: &[u64]) -> String {
    format!("node{} {}", if ids.len() == 1 { "" } else { "s" }, named(ids))
}

/// Returns `zone "a"` or `zone "a" or zone "b"`.
pub(crate) fn zones(names: &[String]) -> String {
    let zone = |name: &String| match name.as_str() {
        "" => "the nodes without a zone".to_owned(),
        name => format!("zone {name:?}"),
    };
    let more = (names.len() > NAMED_MAX).then(|| "…".to_owned());
    names.iter().take(NAMED_MAX).map(zone).chain(more).collect::<Vec<_>>().join(" or ")
}

/// Returns a sentence about ranges, whose predicate is given in the singular and the plural.
pub(crate) fn of_ranges(ids: &[u64], [one, several]: [&str; 2]) -> Option<String> {
    match ids {
        [] => None,
        [id] => Some(format!("range {id} {one}")),
        ids => Some(format!("{} ranges ({}) {several}", ids.len(), named(ids))),
    }
}
