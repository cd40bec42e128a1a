//! The connections over which clients' watches are forwarded to other nodes. They carry no other
//! requests.
//!
//! Each watch is an HTTP/2 stream, and so has its own flow control. Another connection is opened
//! when all are full. The nodes' memory budgets for watches bound their number.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_env::lock::Mutex;
use holdfast_model::{NodeId, RangeId};
use holdfast_wire::peer::v1::peer_client::PeerClient;
use tonic::transport::Channel;

use super::{STREAMS_MAX, TransportState, peer_client};
use crate::peers::link::PeerNode;

/// The number of streams of the first connection to a node, and the window of each in bytes.
const FIRST_STREAMS: (u32, u32) = (256, 256 * 1024);
/// The same for further connections. Every watch that is not read may fill its window.
const FURTHER_STREAMS: (u32, u32) = (STREAMS_MAX, 16 * 1024);
/// Window of a connection: 16 times those of all its streams. Unread watches thus delay no other,
/// and stay below the number of small frames at which the HTTP/2 library closes a connection.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;

/// A connection. Each of its watches holds a reference, by which they are counted.
pub(super) struct WatchConnection {
    address: String,
    /// The maximum number of its watches.
    streams: u32,
    pub client: PeerClient<Channel>,
}

/// The connections by node and by reactor, the local thread that drives them.
pub(super) type WatchConnections = Mutex<BTreeMap<(NodeId, usize), Vec<Arc<WatchConnection>>>>;

impl TransportState {
    /// Returns a connection to `node` that has a free stream.
    pub(super) fn watch_connection(
        &self,
        node: &PeerNode,
        range: RangeId,
    ) -> Result<Arc<WatchConnection>, String> {
        let (reactor, address) = (self.reactor_of(range), node.address());
        let mut all = self.watches.lock();
        let known = all.entry((node.id, reactor)).or_default();
        known.retain(|connection| connection.address == address);
        let is_free = |one: &&Arc<WatchConnection>| Arc::strong_count(one) <= one.streams as usize;
        if let Some(connection) = known.iter().find(is_free) {
            return Ok(connection.clone());
        }
        let (streams, window) = if known.is_empty() { FIRST_STREAMS } else { FURTHER_STREAMS };
        // The channel is driven by the reactor on which it is made.
        let _entered = self.reactors.handle(reactor).enter();
        let client = peer_client(self.dial_with(&address, [window, CONNECTION_WINDOW_BYTES])?);
        let connection = Arc::new(WatchConnection { address, streams, client });
        known.push(connection.clone());
        Ok(connection)
    }
}
