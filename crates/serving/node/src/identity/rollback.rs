//! Detects a rolled-back node by comparing the starts that it reports with a stored record of it.
//!
//! A node whose data directory was replaced by an older copy has forgotten votes and log entries,
//! and must not take part in Raft. It cannot see that itself, so its peers remember its *starts*,
//! the runs of its process. A start has a boot counter, a random boot id, and the position at which
//! the journal (the write-ahead log) ended when it began.
//!
//! A [`ReportedIdentity`] is a node's own report of its latest starts, and a [`KnownNode`] is a
//! peer's record of one. Suppose that a peer knows start 5 of a node, during which the journal
//! reached position 900. The node is refused if it reports:
//! * another *store id*, the random ID of its data directory (`Wiped`);
//! * a boot counter of 4, or of 5 with another boot id (`RolledBack`);
//! * a later start, but a history that skips that start 5 (`MissingStart`);
//! * a start 6 that began at position 700 (`JournalBehind`).
//!
//! Corruption can truncate the journal too. The node then begins a new *line*: a sequence of starts
//! whose journal positions can be compared with each other.
//!
//! Owns: the rules by which a start contradicts earlier ones.
//! Must never know: files, locks, the caller.
//! Invariants:
//! * A start that lost nothing passes: positions are compared only within one line, in which the
//!   end of the journal never goes back.
//! * If two records contradict each other, the earlier start is kept, because the later one has
//!   lost its data.

use holdfast_model::NodeId;
use holdfast_wire::system::v1::{KnownNode, Start};

use super::{IdentityError, ReportedIdentity};

/// A start of a node, as the node itself reports it.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReportedStart<'a> {
    pub(super) node: NodeId,
    pub(super) store_id: &'a [u8],
    pub(super) boot_counter: u64,
    pub(super) boot_id: u64,
    /// Its latest starts, oldest first; empty if the node does not report them.
    pub(super) starts: &'a [Start],
    /// Empty if it is not known.
    pub(super) peer_address: &'a str,
}

impl ReportedIdentity {
    /// Checks this start against what is known of an earlier one, or of the same.
    pub(super) fn check(&self, known: &KnownNode) -> Result<(), IdentityError> {
        let reported = ReportedStart {
            node: self.node,
            store_id: &self.store.to_bytes(),
            boot_counter: self.boot_counter,
            boot_id: self.boot_id,
            starts: &self.starts,
            peer_address: &self.peer_address,
        };
        reported.check(known)
    }

    /// Returns the record of this start, given the node's previous record.
    pub(super) fn to_known_node(&self, old: Option<&KnownNode>) -> KnownNode {
        let start = self.starts.last().filter(|s| s.boot_id == self.boot_id);
        let start = start.copied().unwrap_or_default();
        let same = old.filter(|old| start_of(old) == (self.boot_counter, self.boot_id));
        KnownNode {
            node_id: self.node.0,
            store_id: self.store.to_bytes().to_vec().into(),
            boot_counter: self.boot_counter,
            boot_id: self.boot_id,
            peer_address: self.peer_address.clone(),
            line: start.line,
            journal_start: start.journal_end,
            journal_end: start.journal_end.max(same.map_or(0, |old| old.journal_end)),
        }
    }
}

impl ReportedStart<'_> {
    /// Checks this start against what is known of an earlier one, or of the same.
    pub(super) fn check(&self, known: &KnownNode) -> Result<(), IdentityError> {
        let node = self.node;
        // `defect!` is true only if a test enables this seeded bug: a wiped node keeps its ID.
        if known.store_id != self.store_id && !holdfast_env::defect!(NODE_ID_REUSED) {
            return Err(IdentityError::Wiped(node));
        }
        self.check_starts(known).map_err(|error| {
            if has_other_address(known, self.peer_address) {
                IdentityError::RanElsewhere { node, address: known.peer_address.clone() }
            } else {
                error
            }
        })
    }

    fn check_starts(&self, known: &KnownNode) -> Result<(), IdentityError> {
        let node = self.node;
        // Two different starts have the same counter if the disk was rolled back by one start.
        let is_counter_reused =
            self.boot_counter == known.boot_counter && self.boot_id != known.boot_id;
        if self.boot_counter < known.boot_counter || is_counter_reused {
            let given = self.boot_counter;
            let known = known.boot_counter;
            return Err(IdentityError::RolledBack { node, given, known });
        }
        let later = self.starts.partition_point(|s| s.boot_counter <= known.boot_counter);
        let (earlier, later) = self.starts.split_at(later);
        let is_remembered = |s: &Start| (s.boot_counter, s.boot_id) == start_of(known);
        if earlier.last().is_some_and(|last| !is_remembered(last)) {
            return Err(IdentityError::MissingStart { node, start: known.boot_counter });
        }
        match later.first() {
            Some(next) if next.line == known.line && next.journal_end < known.journal_end => {
                let given = next.journal_end;
                let known = known.journal_end;
                Err(IdentityError::JournalBehind { node, given, known })
            }
            _ => Ok(()),
        }
    }
}

/// Whether the `known` start had another peer address than `address`; false if either is unknown.
pub(super) fn has_other_address(known: &KnownNode, address: &str) -> bool {
    let known = &known.peer_address;
    !known.is_empty() && !address.is_empty() && !known.eq_ignore_ascii_case(address)
}

fn start_of(known: &KnownNode) -> (u64, u64) {
    (known.boot_counter, known.boot_id)
}

/// Whether `later`, a later start than `earlier`, began without records that the earlier one had.
fn contradicts(later: &KnownNode, earlier: &KnownNode) -> bool {
    later.line == earlier.line && later.journal_start < earlier.journal_end
}

/// Merges a peer's record of a third node into `known`, if it adds information.
pub(super) fn merge_peer_record(known: &mut Vec<KnownNode>, other: &KnownNode) {
    let Some(old) = known.iter_mut().find(|k| k.node_id == other.node_id) else {
        known.push(other.clone());
        return;
    };
    if old.store_id != other.store_id {
        return;
    }
    let supersedes = match other.boot_counter.cmp(&old.boot_counter) {
        std::cmp::Ordering::Less => contradicts(old, other),
        std::cmp::Ordering::Equal => {
            other.boot_id == old.boot_id && other.journal_end > old.journal_end
        }
        std::cmp::Ordering::Greater => !contradicts(other, old),
    };
    if supersedes {
        // The address is stored with the start, because it shows whether a clone made that start.
        let is_kept = other.boot_id == old.boot_id || other.peer_address.is_empty();
        let peer_address = if is_kept { &old.peer_address } else { &other.peer_address }.clone();
        *old = KnownNode { peer_address, ..other.clone() };
    }
}
