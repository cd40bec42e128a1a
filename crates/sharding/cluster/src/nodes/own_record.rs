//! Keeps this node's record in the system range (range 0) in line with its configuration.
//!
//! A restart may change the node's addresses, zone, weight or supported version. A new peer address
//! is recorded only once it is known to work, since a wrong one would cut the node off.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use holdfast_gateway::api::ApiError;
use holdfast_model::millis;
use holdfast_runtime::Deadline;
use holdfast_wire::system::v1::{NodeRecord, node_record};
use holdfast_wire::v1;
use prost::Message;

use crate::control::{ControlLoop, Trigger};
use crate::shared::Context;
use crate::system_range::store::{ACCESS_TIMEOUT, at_revision, put_step};
use crate::system_range::{decode, layout};

/// Pause before another attempt to read or write the record.
const RETRY: Duration = Duration::from_secs(1);

/// The loop that writes this node's settings to its record.
pub(crate) struct RecordUpdater {
    context: Arc<Context>,
}

impl RecordUpdater {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: context.clone() }
    }

    /// Returns whether the record is as it should be.
    async fn refresh_once(&self) -> Result<bool, ApiError> {
        let store = self.context.system_range.store()?;
        let deadline = Deadline::after(ACCESS_TIMEOUT);
        let key = layout::node_key(self.context.own.id().0);
        // A bootstrap in progress has not written it yet.
        let Some(entry) = store.get(key.clone(), deadline).await? else { return Ok(false) };
        let known: NodeRecord = decode(&entry.value)?;
        let recorded = known.node.clone().unwrap_or_default();
        let peer_address = self.peer_address(&recorded.peer_address).await;
        // False while it is unknown which peer address works: the loop then tries again.
        let is_settled = peer_address.is_some();
        let node = v1::Node {
            id: self.context.own.id().0,
            client_address: self.client_address(&recorded).to_owned(),
            peer_address: peer_address.unwrap_or_else(|| recorded.peer_address.clone()),
            ..self.context.description.clone()
        };
        let listens = &self.context.description.client_address;
        // The address that the record will have, which differs if an advertised one is kept.
        let stays = &node.client_address;
        if is_settled && stays != listens {
            tracing::warn!(
                stays,
                listens,
                "the cluster keeps the previously advertised client address; set advertise.client \
                 to the address at which clients can reach this node"
            );
        }
        let next =
            next_record(&known, node, self.context.versions.newest(), self.context.clock.wall());
        if next == known {
            return Ok(is_settled);
        }
        let compares = vec![at_revision(key.clone(), entry.revision.0)];
        let steps = vec![put_step(key, next.encode_to_vec())];
        let is_written = store.transact(compares, steps, deadline).await?;
        if is_written {
            tracing::info!(record = ?next, "reported this node's changed settings to the cluster");
        }
        Ok(is_written && is_settled)
    }

    /// Returns the client address for the record. A recorded address that was advertised explicitly
    /// is not replaced by a mere listen address.
    fn client_address<'a>(&'a self, recorded: &'a v1::Node) -> &'a str {
        let given = &self.context.description.client_address;
        if self.context.is_client_address_set || was_listener(recorded, given) {
            given
        } else {
            &recorded.client_address
        }
    }

    /// Returns the peer address for the record: the configured one, unless the `known` one also
    /// reaches this node. Returns `None` while it is uncertain that the configured one does. The
    /// record then keeps the known one.
    async fn peer_address(&self, known: &str) -> Option<String> {
        let given = &self.context.description.peer_address;
        if known == given || self.context.map.peek().nodes.len() <= 1 {
            return Some(given.clone());
        }
        let (is_known_right, is_given_right) =
            join(self.reaches_this_node(known), self.reaches_this_node(given)).await;
        // Whether another node has reached this one since its start.
        let is_reached = self.context.transport.is_reached();
        working_address((known, is_known_right), (given, is_given_right), is_reached)
            .map(str::to_owned)
    }

    /// Whether the node at `address` responds with this node's *store ID*, the random number that
    /// identifies its data directory.
    async fn reaches_this_node(&self, address: &str) -> bool {
        let store = self.context.files.store().to_bytes();
        let response = self.context.transport.probe(address).await;
        response.is_ok_and(|response| response.store_id == store.as_slice())
    }
}

impl ControlLoop for RecordUpdater {
    fn first_trigger(&self) -> Trigger {
        Trigger::Now
    }

    /// Compares the record with this start's addresses, zone, weight and version, and rewrites it
    /// once if they differ.
    async fn step(&mut self) -> Trigger {
        if self.context.own.membership().is_some() {
            match self.refresh_once().await {
                Ok(true) => return Trigger::Exit,
                Ok(false) => {}
                Err(error) => tracing::debug!(%error, "cannot compare the node's record"),
            }
        }
        Trigger::After(RETRY)
    }
}

/// Returns the `known` record updated with the description `node` and the supported version, at
/// wall time `now`. The record of a node that was removed while it started stays unchanged.
fn next_record(
    known: &NodeRecord,
    node: v1::Node,
    newest_version: u32,
    now: Duration,
) -> NodeRecord {
    if known.state() == node_record::State::Removed {
        return known.clone();
    }
    let is_new = |recorded: &v1::Node| recorded.weight_milli != node.weight_milli;
    let weight_changed_at_ms = match known.node.as_ref().is_some_and(is_new) {
        // 0 stands for a weight that never changed.
        true => millis(now).max(1),
        false => known.weight_changed_at_ms,
    };
    NodeRecord { node: Some(node), newest_version, weight_changed_at_ms, ..known.clone() }
}

/// Chooses the recorded (`known`) or the configured (`given`) peer address, each passed with
/// whether it reaches this node. The configured one also needs `is_reached`: another node has
/// reached this one since its start.
fn working_address<'a>(
    known: (&'a str, bool),
    given: (&'a str, bool),
    is_reached: bool,
) -> Option<&'a str> {
    match (known, given) {
        ((known, true), _) => Some(known),
        (_, (given, true)) if is_reached => Some(given),
        _ => None,
    }
}

/// Whether the recorded client address is one at which the node listened before it listened at
/// `listens`. If not, it was advertised, and clients may reach the node only there. A previous
/// listener has the IP address of the recorded peer address or of the current listener.
fn was_listener(recorded: &v1::Node, listens: &str) -> bool {
    let ip = |address: &str| address.parse::<SocketAddr>().ok().map(|a| a.ip());
    let was = ip(&recorded.client_address);
    let is_like_listener = [ip(&recorded.peer_address), ip(listens)].contains(&was);
    recorded.client_address.is_empty() || was.is_some() && is_like_listener
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_peer_address_is_told_only_if_it_leads_here() {
        assert_eq!(working_address(("old", false), ("new", true), true), Some("new"));
        assert_eq!(working_address(("old", false), ("mistyped", false), true), None);
        assert_eq!(
            working_address(("old", false), ("new", true), false),
            None,
            "nobody has used it"
        );
        assert_eq!(working_address(("old", true), ("new", true), true), Some("old"));
    }

    #[test]
    fn a_change_of_weight_is_remembered_and_one_of_the_zone_is_none() {
        let node = |zone: &str, weight_milli| {
            let zone = zone.to_owned();
            v1::Node { zone, weight_milli, ..v1::Node::default() }
        };
        let mut record = NodeRecord { node: Some(node("", 1_000)), ..NodeRecord::default() };
        let starts = [("", 1_000, 0), ("a", 1_000, 0), ("a", 2_000, 3), ("a", 2_000, 3)];
        for (now, (zone, weight_milli, changed_at)) in (1..).zip(starts) {
            record = next_record(&record, node(zone, weight_milli), 7, Duration::from_millis(now));
            assert_eq!(record.weight_changed_at_ms, changed_at, "{record:?}");
            assert_eq!(record.node, Some(node(zone, weight_milli)));
        }
    }

    #[test]
    fn a_node_describes_itself_and_leaves_the_rest_of_its_record_to_others() {
        let known = NodeRecord {
            store_id: vec![7; 16].into(),
            state: node_record::State::Draining.into(),
            joined_at_ms: 5,
            maintained_until_ms: 9,
            ..NodeRecord::default()
        };
        let node = v1::Node { id: 4, ..v1::Node::default() };
        let next = next_record(&known, node.clone(), 7, Duration::from_secs(1));
        assert_eq!(next, NodeRecord { node: Some(node), newest_version: 7, ..known });
    }

    #[test]
    fn a_node_that_was_removed_does_not_describe_itself_again() {
        let node = Some(v1::Node { id: 4, ..v1::Node::default() });
        let state = node_record::State::Removed.into();
        let known = NodeRecord { node, state, ..NodeRecord::default() };
        let node = v1::Node { id: 4, weight_milli: 1_000, ..v1::Node::default() };
        assert_eq!(next_record(&known, node, 7, Duration::from_secs(1)), known);
    }

    #[test]
    fn a_client_address_that_was_advertised_is_not_taken_for_one_the_node_listened_at() {
        let is_replaced = |client: &str, peer: &str| {
            let (client_address, peer_address) = (client.to_owned(), peer.to_owned());
            let recorded = v1::Node { client_address, peer_address, ..v1::Node::default() };
            was_listener(&recorded, "10.0.0.5:7401")
        };
        assert!(!is_replaced("db.example:7401", "db.example:7411"));
        assert!(!is_replaced("192.0.2.1:7401", "10.0.0.5:7411"));
        assert!(is_replaced("10.0.0.5:7400", "db.example:7411"), "only the port is another");
        assert!(is_replaced("10.0.0.4:7401", "10.0.0.4:7411"), "the node has moved");
        assert!(is_replaced("", ""));
    }
}
