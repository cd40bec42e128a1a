//! Chooses the address at which to connect to a peer.
//!
//! The cluster map has the address that the peer last wrote into the cluster's metadata. A peer
//! that has moved cannot update it before others reach it, if that write needs the peer's vote. So
//! handshakes alternate between the address in the map and the latest one that was reported.
//!
//! All other requests use the address that a handshake has confirmed. At an abandoned address, a
//! node of a cloned cluster may respond, and it would execute them.

/// The addresses of one node.
#[derive(Debug)]
pub(super) struct Addresses {
    /// The address in the cluster map.
    from_map: String,
    /// The latest address that was reported for it; empty if there is none.
    reported: String,
    /// Whether the next handshake tries `reported` instead of `from_map`.
    is_reported_next: bool,
    /// The address of the last successful handshake.
    confirmed: String,
}

impl Addresses {
    /// Starts with the address in the map. `last_known` is the stored address of the peer's last
    /// run.
    pub(super) fn new(from_map: &str, last_known: Option<String>) -> Self {
        let confirmed = last_known.clone().unwrap_or_else(|| from_map.to_owned());
        let reported = last_known.unwrap_or_default();
        Self { from_map: from_map.to_owned(), reported, is_reported_next: false, confirmed }
    }

    /// Returns the address of the last successful handshake.
    pub(super) fn confirmed(&self) -> &str {
        &self.confirmed
    }

    /// Notes that a handshake at `address` has succeeded.
    pub(super) fn confirm(&mut self, address: &str) {
        address.clone_into(&mut self.confirmed);
    }

    /// Returns the address for the next handshake.
    pub(super) fn current(&self) -> &str {
        if self.is_reported_next { &self.reported } else { &self.from_map }
    }

    /// Sets the address from the map. If it has changed, it is tried next.
    pub(super) fn set_from_map(&mut self, address: &str) {
        if self.from_map != address {
            address.clone_into(&mut self.from_map);
            self.is_reported_next = false;
        }
    }

    /// Records an address to try if the one in the map fails.
    pub(super) fn note_reported(&mut self, address: &str) {
        if !address.is_empty() {
            address.clone_into(&mut self.reported);
        }
    }

    /// Notes that the node was not reached; the other address is next, if there is one.
    pub(super) fn fail(&mut self) {
        self.is_reported_next = !self.is_reported_next && !self.reported.is_empty();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_cannot_be_reached_is_called_at_its_other_address_in_turn() {
        let mut addresses = Addresses::new("a", None);
        addresses.fail();
        assert_eq!(addresses.current(), "a", "there is no other");
        addresses.note_reported("b");
        assert_eq!(addresses.current(), "a");
        addresses.fail();
        assert_eq!(addresses.current(), "b");
        addresses.set_from_map("a");
        assert_eq!(addresses.current(), "b", "the map says nothing new");
        addresses.fail();
        assert_eq!(addresses.current(), "a");
        addresses.fail();
        addresses.set_from_map("c");
        assert_eq!(addresses.current(), "c");
    }

    #[test]
    fn requests_do_not_return_to_an_address_that_the_node_has_left() {
        let mut addresses = Addresses::new("a", Some("b".into()));
        assert_eq!((addresses.current(), addresses.confirmed()), ("a", "b"));
        addresses.confirm("a");
        assert_eq!(addresses.confirmed(), "a");
    }
}
