//! The addresses at which a node may answer.
//!
//! The map has the address that the node had when it last wrote its record. A node that has moved
//! cannot change the record before others reach it, if range 0 needs its vote. So an address that
//! was reported for it since is tried as well. Only handshakes try addresses: at an abandoned one,
//! a node of another copy of the cluster may respond, and would execute any other request.

/// The addresses of one node.
#[derive(Debug)]
pub(super) struct Addresses {
    mapped: String,
    /// The latest address that was reported for it; empty if there is none.
    reported: String,
    is_reported_next: bool,
    confirmed: String,
}

impl Addresses {
    /// Begins with the address of the map, and the one at which the node was last `met`.
    pub(super) fn new(mapped: &str, met: Option<String>) -> Self {
        let confirmed = met.clone().unwrap_or_else(|| mapped.to_owned());
        let reported = met.unwrap_or_default();
        Self { mapped: mapped.to_owned(), reported, is_reported_next: false, confirmed }
    }

    /// Returns the address at which the node was last met.
    pub(super) fn confirmed(&self) -> &str {
        &self.confirmed
    }

    /// Notes that a handshake at `address` has succeeded.
    pub(super) fn confirm(&mut self, address: &str) {
        address.clone_into(&mut self.confirmed);
    }

    /// Returns the address for the next handshake.
    pub(super) fn current(&self) -> &str {
        if self.is_reported_next { &self.reported } else { &self.mapped }
    }

    /// Takes over the address of the map. One that has changed is called next.
    pub(super) fn set_mapped(&mut self, address: &str) {
        if self.mapped != address {
            address.clone_into(&mut self.mapped);
            self.is_reported_next = false;
        }
    }

    /// Notes an address, to be called when the one of the map does not lead to the node.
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
        addresses.set_mapped("a");
        assert_eq!(addresses.current(), "b", "the map says nothing new");
        addresses.fail();
        assert_eq!(addresses.current(), "a");
        addresses.fail();
        addresses.set_mapped("c");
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
