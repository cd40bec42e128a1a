//! Models the time that TCP needs to deliver bytes over a link with packet loss, low bandwidth or a
//! long round trip. These properties are the *handicaps* (`Slowness`) of the link's two machines.
//!
//! A lost packet is retransmitted, and everything behind it on its connection waits. If later
//! packets reveal the loss, the first retransmission takes one round trip. Otherwise it takes a
//! timeout, which doubles with each further loss.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use holdfast_env::sim::Random;
use parking_lot::Mutex;

use super::slowness::Slowness;

/// Payload of one packet.
const PACKET_BYTES: usize = 1_448;
/// Number of later packets that reveal a loss without a timeout.
const REVEALING_PACKETS: usize = 3;
/// Shortest retransmission timeout, as in Linux.
pub(super) const TIMEOUT_MIN: Duration = Duration::from_millis(200);
/// First retransmission timeout of a handshake, as in Linux.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of times that one packet is lost, which makes delays bounded.
pub(super) const LOSSES_MAX: u32 = 4;
/// The connections of a link with limited bandwidth share it in this many time slices per second.
const SLICES_PER_SECOND: u64 = 200;
/// Separates the random numbers of links from the others of a run.
const LINKS: u64 = 0x11_4e55;

/// The sender and the receiver of bytes.
pub(super) type Route = (IpAddr, IpAddr);

/// The first of a connection's unsent bytes, once they are in flight.
pub(super) struct Transmission {
    pub(super) bytes: usize,
    /// The time from which the connection may send more.
    pub(super) sent_at: Duration,
    pub(super) arrives_at: Duration,
}

/// The links between the machines of a cluster.
#[derive(Debug)]
pub(super) struct Links(Mutex<State>);

#[derive(Debug)]
struct State {
    random: Random,
    ports: BTreeMap<IpAddr, Port>,
    sent_bytes: BTreeMap<Route, u64>,
}

/// The network interface of a machine.
#[derive(Debug, Default)]
struct Port {
    slowness: Slowness,
    sends_until: Duration,
    receives_until: Duration,
}

impl Links {
    pub(super) fn new(seed: u64) -> Self {
        let random = Random::new(seed ^ LINKS);
        Self(Mutex::new(State { random, ports: BTreeMap::new(), sent_bytes: BTreeMap::new() }))
    }

    /// Sets the handicaps of a machine. Addresses for which this was never called are clients.
    pub(super) fn set(&self, machine: IpAddr, slowness: Slowness) {
        self.0.lock().ports.entry(machine).or_default().slowness = slowness;
    }

    /// Returns the handicaps of a machine.
    pub(super) fn slowness(&self, machine: IpAddr) -> Slowness {
        self.0.lock().ports.get(&machine).map_or(Slowness::NONE, |port| port.slowness)
    }

    /// Whether bytes on `route` are delayed.
    pub(super) fn is_slow(&self, route: Route) -> bool {
        self.0.lock().link(route) != Slowness::NONE
    }

    /// Counts bytes that have left their sender.
    pub(super) fn count(&self, route: Route, bytes: usize) {
        *self.0.lock().sent_bytes.entry(route).or_default() += bytes as u64;
    }

    /// Returns the bytes that were sent on `route`, without retransmissions.
    pub(super) fn sent_bytes(&self, route: Route) -> u64 {
        self.0.lock().sent_bytes.get(&route).copied().unwrap_or(0)
    }

    /// Returns the time that the handicaps add to the opening of a connection.
    pub(super) fn handshake(&self, route: Route) -> Duration {
        let mut state = self.0.lock();
        let link = state.link(route);
        let losses = state.losses(link);
        link.round_trip + backoff(HANDSHAKE_TIMEOUT, losses)
    }

    /// Sends some of `waiting_bytes`, at `start` or as soon afterwards as the link is free.
    pub(super) fn transmit(
        &self,
        route: Route,
        waiting_bytes: usize,
        start: Duration,
    ) -> Transmission {
        let mut state = self.0.lock();
        let link = state.link(route);
        let slice_bytes = match link.bytes_per_second {
            _ if link.loss_percent > 0 => PACKET_BYTES,
            Some(rate) => PACKET_BYTES.max((rate / SLICES_PER_SECOND) as usize),
            None => waiting_bytes,
        };
        let bytes = waiting_bytes.min(slice_bytes);
        let timeout = TIMEOUT_MIN + link.round_trip;
        let is_revealed = waiting_bytes - bytes >= REVEALING_PACKETS * PACKET_BYTES;
        let stall = match state.losses(link) {
            losses @ 1.. if is_revealed => link.round_trip + backoff(timeout, losses - 1),
            losses => backoff(timeout, losses),
        };
        let sent_at = state.occupy(route, bytes, start) + stall;
        Transmission { bytes, sent_at, arrives_at: sent_at + link.round_trip / 2 }
    }
}

impl State {
    fn link(&self, (from, to): Route) -> Slowness {
        match (self.ports.get(&from), self.ports.get(&to)) {
            (Some(sender), Some(receiver)) if from != to => {
                Slowness { sync: Duration::ZERO, ..sender.slowness.and(receiver.slowness) }
            }
            _ => Slowness::NONE,
        }
    }

    /// Draws how many times in a row a packet is lost.
    fn losses(&mut self, link: Slowness) -> u32 {
        let is_lost = |_: &u32| link.loss_percent > 0 && self.random.chance(link.loss_percent);
        (0..LOSSES_MAX).take_while(is_lost).count() as u32
    }

    /// Queues `bytes` at the narrow ends of `route`, and returns the time when they have passed.
    fn occupy(&mut self, (from, to): Route, bytes: usize, start: Duration) -> Duration {
        let mut end = start;
        for (machine, is_sender) in [(from, true), (to, false)] {
            let Some(port) = self.ports.get_mut(&machine) else { continue };
            let Some(rate) = port.slowness.bytes_per_second else { continue };
            let until = if is_sender { &mut port.sends_until } else { &mut port.receives_until };
            *until = start.max(*until) + Duration::from_nanos(bytes as u64 * 1_000_000_000 / rate);
            end = end.max(*until);
        }
        end
    }
}

/// Returns the time for `losses` timeouts, of which the first is `timeout`.
pub(super) fn backoff(timeout: Duration, losses: u32) -> Duration {
    timeout * ((1 << losses) - 1)
}
