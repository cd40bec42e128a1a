//! Distinguishes the members of this cluster from clones, which run on copies of their data
//! directories.
//!
//! A node stops if a peer remembers a newer run of it than its data directory has, because the
//! directory was then *rolled back*. But a clone has all the IDs of its *original*, so each looks
//! rolled back to the peers of the other. A cloned cluster must not stop the real one that way.
//!
//! A *start* is one run of a node's process, with a sequence number (the *boot counter*), a random
//! *boot id* and an address. In each handshake, a node sends its own start (a [`ReportedIdentity`])
//! and the starts that it knows of others ([`KnownNode`]s). `check` fails if a start contradicts a
//! known one. `Record` is this node's stored copy of both kinds.
//!
//! Two examples, in which the cluster knows node 2 at address A:
//! * Node 2 introduces itself from address B. If another process still responds as node 2 at A, the
//!   one at B is a clone. Otherwise node 2 has moved.
//! * Node 2 is in its start 5, and a peer reports a start 6 of it. That is evidence of a rollback,
//!   and normally stops node 2. But if start 6 ran at B, and node 2 does not know the peer at the
//!   peer's address, the peer has talked to a clone. Node 2 ignores that peer.
//!
//! A node also ignores the evidence of a peer that looks rolled back itself.
//!
//! Invariants:
//! * Nothing here admits a peer. If a node distrusts a peer, it exchanges nothing with it.
//! * Nothing here changes the stored identity record.

use holdfast_model::NodeId;
use holdfast_wire::system::v1::{Identity as Record, KnownNode};

use super::rollback::{ReportedStart, has_other_address};
use super::{Identity, IdentityError, PEER_RECORDS_MAX, ReportedIdentity};

/// A start that a peer reports. It is the start of a clone if the original is still running.
#[derive(Clone, Debug)]
pub(crate) struct UnverifiedStart {
    /// The peer that reports it.
    by: NodeId,
    start: KnownNode,
    /// The address at which this node knows the started node.
    pub(crate) address: String,
}

impl UnverifiedStart {
    /// Checks the start against the process that responds at the node's known address.
    pub(crate) fn check(&self, responder: &ReportedIdentity) -> Result<(), IdentityError> {
        let is_refuted = responder.node.0 == self.start.node_id
            && match self.is_of_peer() {
                true => responder.boot_id != self.start.boot_id,
                false => responder.check(&self.start).is_err(),
            };
        if is_refuted { Err(self.refuted()) } else { Ok(()) }
    }

    /// Whether it is the start of the peer itself.
    pub(crate) fn is_of_peer(&self) -> bool {
        self.by.0 == self.start.node_id
    }

    fn refuted(&self) -> IdentityError {
        let original = NodeId(self.start.node_id);
        IdentityError::Copied { node: self.by, original, address: self.address.clone() }
    }
}

impl Identity {
    /// Records that the cluster knows this node at `address`, which it advertises. Until then, this
    /// node may itself be the clone, so it trusts the reports of peers at any address.
    pub(crate) fn confirm_address(&self, address: &str) {
        self.confirmed_address.get_or_init(|| address.to_owned());
    }

    /// Checks whether the reports of `peer` can be trusted. `peer_records` are its records of other
    /// nodes.
    ///
    /// # Errors
    /// [`IdentityError`]: ignore the peer, including its refusal.
    pub(crate) fn check_trusted(
        &self,
        peer: &ReportedIdentity,
        peer_records: &[KnownNode],
    ) -> Result<(), IdentityError> {
        self.rollback_evidence(&self.record.lock(), peer, peer_records).map(drop)
    }

    /// Returns why this node must stop according to `peer`, or an error if `peer` is not trusted.
    pub(super) fn rollback_evidence(
        &self,
        record: &Record,
        peer: &ReportedIdentity,
        peer_records: &[KnownNode],
    ) -> Result<Option<IdentityError>, IdentityError> {
        let known = self.current_records(record).into_iter().find(|k| k.node_id == peer.node.0);
        let checked = known.as_ref().map_or(Ok(()), |known| peer.check(known));
        let confirmed_address = self.confirmed_address.get().map_or("", String::as_str);
        let latest = ReportedStart {
            node: NodeId(record.node_id),
            store_id: &record.store_id,
            boot_counter: record.boot_counter,
            boot_id: self.boot_id,
            starts: &record.starts,
            peer_address: confirmed_address,
        };
        let own = peer_records.iter().find(|k| k.node_id == record.node_id && k.node_id != 0);
        let Some(rollback_evidence) = own.and_then(|own| latest.check(own).err()) else {
            return checked.map(|()| None);
        };
        // The evidence does not count if the peer looks rolled back itself, or if it is an unknown
        // peer that knows a start which this node never made, at another address.
        let is_unknown_peer =
            known.is_none_or(|known| has_other_address(&known, &peer.peer_address));
        let is_own = |boot_id: u64| record.starts.iter().any(|start| start.boot_id == boot_id);
        let has_seen_clone = own
            .is_some_and(|own| has_other_address(own, confirmed_address) && !is_own(own.boot_id));
        if checked.is_err() || is_unknown_peer && has_seen_clone {
            return Err(diverged(peer));
        }
        Ok(Some(rollback_evidence))
    }

    /// Returns the starts to verify before `peer` is accepted; none if its start is already known.
    ///
    /// # Errors
    /// [`IdentityError::Copied`]: the stored record alone shows that one is the start of a clone.
    pub(crate) fn starts_to_verify(
        &self,
        peer: &ReportedIdentity,
        peer_records: &[KnownNode],
    ) -> Result<Vec<UnverifiedStart>, IdentityError> {
        let record = self.record.lock();
        let find = |node| record.known.iter().find(|known| known.node_id == node);
        let known = find(peer.node.0);
        let is_unknown_peer =
            known.is_none_or(|known| has_other_address(known, &peer.peer_address));
        let is_on_record = known.is_some_and(|known| known.boot_id == peer.boot_id);
        // A contradiction must stop a rolled-back node at once.
        if is_on_record || self.rollback_evidence(&record, peer, peer_records) != Ok(None) {
            return Ok(Vec::new());
        }
        let unverified = |start, known: &KnownNode| UnverifiedStart {
            by: peer.node,
            start,
            address: known.peer_address.clone(),
        };
        let mut starts_to_verify =
            Vec::from_iter(known.map(|known| unverified(peer.to_known_node(None), known)));
        for other in peer_records.iter().take(PEER_RECORDS_MAX).filter(|_| is_unknown_peer) {
            let differs = |known: &&KnownNode| {
                known.boot_id != other.boot_id && has_other_address(known, &other.peer_address)
            };
            let Some(known) = find(other.node_id).filter(differs) else { continue };
            let unverified = unverified(other.clone(), known);
            if known.boot_counter != other.boot_counter {
                starts_to_verify.push(unverified);
            } else if self.confirmed_address.get().is_some() {
                // Two starts have the same counter. Only a node that has not moved itself can be
                // sure that it knows the original.
                return Err(unverified.refuted());
            }
        }
        Ok(starts_to_verify)
    }

    /// Checks that `responder` is not a second process of this node, or of one at another address.
    ///
    /// # Errors
    /// [`IdentityError::Diverged`]: send it nothing, and take nothing from it.
    pub(crate) fn check_responder(
        &self,
        responder: &ReportedIdentity,
    ) -> Result<(), IdentityError> {
        let is_duplicate = |known: &KnownNode| {
            known.node_id == responder.node.0
                && has_other_address(known, &responder.peer_address)
                && responder.check(known).is_err()
        };
        if self.is_duplicated_by(responder) || self.known_nodes().iter().any(is_duplicate) {
            return Err(diverged(responder));
        }
        Ok(())
    }

    /// Whether `responder` is another process with the store id of this one.
    pub(crate) fn is_duplicated_by(&self, responder: &ReportedIdentity) -> bool {
        responder.store == self.store_id() && responder.boot_id != self.boot_id
    }

    /// Returns the peer address of the latest known start of `node`.
    pub(crate) fn address_of(&self, node: NodeId) -> Option<String> {
        let record = self.record.lock();
        let known = record.known.iter().find(|known| known.node_id == node.0)?;
        Some(known.peer_address.clone()).filter(|address| !address.is_empty())
    }
}

fn diverged(peer: &ReportedIdentity) -> IdentityError {
    IdentityError::Diverged { node: peer.node, address: peer.peer_address.clone() }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use holdfast_env::Disk;
    use holdfast_env::sim::{SimDisk, SimEntropy};
    use holdfast_model::{ClusterId, StoreId};

    use super::*;

    /// A start of `node` at the site "a" of the originals, or at another one.
    fn start(node: u64, boot_counter: u64, site: char) -> ReportedIdentity {
        ReportedIdentity {
            node: NodeId(node),
            store: StoreId(node.into()),
            boot_counter,
            boot_id: 100 * u64::from(site) + boot_counter,
            peer_address: format!("{site}:{node}"),
            starts: Vec::new(),
        }
    }

    /// Node 1, which has met the fifth starts of nodes 2 and 3.
    fn original() -> Identity {
        let disk = Arc::new(SimDisk::new());
        disk.create_dir_all("/n".as_ref()).unwrap();
        let identity = Identity::open(disk, &SimEntropy::new(1), "/n".into()).unwrap();
        identity.join(ClusterId(5), NodeId(1)).unwrap();
        for node in [2, 3] {
            identity.admit_peer(&start(node, 5, 'a'), &[]).unwrap();
        }
        identity
    }

    /// Whether the node stops when `witness` reports a later start of it at `site`.
    fn is_stopped(identity: &Identity, witness: &ReportedIdentity, site: char) -> bool {
        let later = ReportedIdentity { store: identity.store_id(), ..start(1, 9, site) };
        let before = identity.known_nodes();
        let error = identity.admit_peer(witness, &[later.to_known_node(None)]).unwrap_err();
        assert_eq!(identity.known_nodes(), before);
        error.refused_node() == Some(NodeId(1))
    }

    #[test]
    fn members_can_stop_a_node_and_copies_cannot() {
        let identity = original();
        assert!(is_stopped(&identity, &start(2, 6, 'b'), 'b'), "it has moved itself");
        identity.confirm_address("a:1");
        assert!(is_stopped(&identity, &start(2, 6, 'a'), 'a'), "a rollback");
        assert!(is_stopped(&identity, &start(2, 6, 'b'), 'a'), "a witness that has moved");
        assert!(is_stopped(&identity, &start(2, 6, 'a'), 'b'), "a copy has taken its place");
        assert!(!is_stopped(&identity, &start(2, 6, 'b'), 'b'), "a copy of the cluster");
        assert!(!is_stopped(&identity, &start(4, 1, 'b'), 'b'), "a new node of that copy");
        assert!(!is_stopped(&identity, &start(2, 4, 'a'), 'a'), "an outdated witness");
    }

    #[test]
    fn a_peer_that_has_run_with_a_copy_of_a_third_node_is_refused() {
        let identity = original();
        identity.confirm_address("a:1");
        let starts_to_verify = |third: ReportedIdentity| {
            identity.starts_to_verify(&start(2, 6, 'b'), &[third.to_known_node(None)])
        };
        assert_eq!(starts_to_verify(start(3, 5, 'b')).unwrap_err().refused_node(), Some(NodeId(2)));
        let unverified = starts_to_verify(start(3, 6, 'b')).unwrap().pop().unwrap();
        assert_eq!(unverified.address, "a:3");
        assert_eq!(
            unverified.check(&start(3, 5, 'a')).unwrap_err().refused_node(),
            Some(NodeId(2))
        );
        unverified.check(&start(3, 6, 'b')).expect("both addresses lead to one process");
        unverified.check(&start(4, 1, 'a')).expect("another node has taken the address");
    }
}
