//! The limit on a node's client connections, which all clients share fairly.
//!
//! Any client may use all connections that are free. When a new connection exceeds the limit, **the
//! group that has the most connections loses its newest**. So a client that has many is refused,
//! and one that has few displaces a connection of another.
//!
//! Connections are grouped by certificate: each tenant and each user of the cluster is a group, and
//! all clients without a certificate are one. The rule applies again within that group, by the
//! tenant that the client has selected, and then by its IP address. Clients without a certificate
//! thus get one share, however many addresses they have.
//!
//! The group is known only after the TLS handshake. Until then, a connection is *pending*, and
//! displaces no open one. Pending connections use the free places and a few spare ones. They share
//! those by the same rule, but the oldest is closed, since it is the most likely to have stalled.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use holdfast_env::lock::Mutex;
use holdfast_runtime::net::ConnectionInfo;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// There is one spare place for this many connections of the limit.
const CONNECTIONS_PER_SPARE: usize = 16;
/// Minimum number of spare places.
const SPARE_MIN: usize = 8;

/// The client connections of a node, on all its ports.
#[derive(Debug)]
pub struct ConnectionLimit {
    open_max: usize,
    /// The limit of open and pending connections together.
    total_max: usize,
    /// Bounds the file descriptors, including those of displaced connections that have not been
    /// closed by their reactors yet.
    sockets: Arc<Semaphore>,
    /// A lock, since connections open and close on all reactors.
    state: Mutex<State>,
}

/// The place of one connection, which is free again when this is dropped.
#[derive(Debug)]
pub(super) struct ConnectionPermit {
    limit: Arc<ConnectionLimit>,
    /// Its number in one of the two pools.
    number: u64,
    displaced: Arc<Notify>,
    _socket: OwnedSemaphorePermit,
}

#[derive(Debug, Default)]
struct State {
    /// Numbered upward from 1.
    open: Pool,
    /// Numbered downward from `u64::MAX`.
    pending: Pool,
    last_serial: u64,
}

/// Connections that share a limit. Among equals, the one with the highest number is closed first.
#[derive(Debug, Default)]
struct Pool {
    all: Group,
    /// The groups of each connection, the outermost first, and the signal that closes it.
    connections: BTreeMap<u64, (Vec<Key>, Arc<Notify>)>,
}

#[derive(Debug, Default)]
struct Group {
    numbers: BTreeSet<u64>,
    subgroups: BTreeMap<Key, Group>,
}

/// The name of a group within its parent.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Unknown,
    Tenant(u64),
    User(String),
    Address(IpAddr),
}

impl ConnectionLimit {
    /// Creates a limit of `open_max` connections.
    pub fn new(open_max: usize) -> Arc<Self> {
        let open_max = open_max.min(Semaphore::MAX_PERMITS / 2);
        let spare = (open_max / CONNECTIONS_PER_SPARE).max(SPARE_MIN);
        let sockets = Arc::new(Semaphore::new(open_max + 2 * spare));
        Arc::new(Self { open_max, total_max: open_max + spare, sockets, state: Mutex::default() })
    }

    /// Returns the number of open connections.
    pub fn open_count(&self) -> usize {
        self.state.lock().open.connections.len()
    }

    /// Counts a pending connection. Waits only while many displaced connections are being closed.
    pub(super) async fn accept(self: &Arc<Self>, from: IpAddr) -> ConnectionPermit {
        let socket = self.sockets.clone().acquire_owned().await;
        let socket = socket.expect("the semaphore is never closed");
        let displaced = Arc::new(Notify::new());
        let mut state = self.state.lock();
        state.last_serial += 1;
        let number = u64::MAX - state.last_serial;
        state.pending.insert(number, vec![address_key(from)], displaced.clone());
        if state.open.connections.len() + state.pending.connections.len() > self.total_max {
            state.pending.displace_one();
        }
        ConnectionPermit { limit: self.clone(), number, displaced, _socket: socket }
    }
}

impl ConnectionPermit {
    /// Returns a future that completes when the connection must be closed.
    pub(super) fn displaced(&self) -> impl Future<Output = ()> + use<> {
        self.displaced.clone().notified_owned()
    }

    /// Counts the connection as open, after its handshake. Returns false if it is displaced.
    pub(super) fn open(&mut self, connection: &ConnectionInfo) -> bool {
        // A connection above its tenant's limit only gets an error, and must not displace another.
        connection.refusal().is_some() || self.open_in(groups_of(connection))
    }

    fn open_in(&mut self, groups: [Key; 3]) -> bool {
        let mut state = self.limit.state.lock();
        let Some(displaced) = state.pending.remove(self.number) else { return false };
        state.last_serial += 1;
        self.number = state.last_serial;
        state.open.insert(self.number, groups.into(), displaced);
        if state.open.connections.len() > self.limit.open_max {
            state.open.displace_one();
        }
        state.open.connections.contains_key(&self.number)
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut state = self.limit.state.lock();
        state.open.remove(self.number);
        state.pending.remove(self.number);
    }
}

impl Pool {
    fn insert(&mut self, number: u64, groups: Vec<Key>, displaced: Arc<Notify>) {
        let mut group = &mut self.all;
        for key in &groups {
            group = group.subgroups.entry(key.clone()).or_default();
            group.numbers.insert(number);
        }
        self.connections.insert(number, (groups, displaced));
    }

    fn remove(&mut self, number: u64) -> Option<Arc<Notify>> {
        let (groups, displaced) = self.connections.remove(&number)?;
        self.all.remove(number, &groups);
        Some(displaced)
    }

    /// Closes a connection of the largest group at each level. A new open connection loses a tie,
    /// so equal groups do not displace each other forever.
    fn displace_one(&mut self) {
        let rank = |group: &&Group| (group.numbers.len(), group.numbers.last().copied());
        let mut group = &self.all;
        while let Some(largest) = group.subgroups.values().max_by_key(rank) {
            group = largest;
        }
        let number = group.numbers.last().copied();
        if let Some(displaced) = number.and_then(|number| self.remove(number)) {
            displaced.notify_one();
        }
    }
}

impl Group {
    /// Removes a connection from its `groups` below this one, and those that it leaves empty.
    fn remove(&mut self, number: u64, groups: &[Key]) {
        let Some((key, inner)) = groups.split_first() else { return };
        let Some(group) = self.subgroups.get_mut(key) else { return };
        group.numbers.remove(&number);
        group.remove(number, inner);
        if group.numbers.is_empty() {
            self.subgroups.remove(key);
        }
    }
}

/// Returns the groups of a connection, the outermost first.
fn groups_of(connection: &ConnectionInfo) -> [Key; 3] {
    let tenancy = connection.tenancy.as_deref();
    let certified = match (tenancy, &connection.proven) {
        (Some(tenancy), _) if tenancy.is_certified => Key::Tenant(tenancy.id),
        (_, Some(proven)) => Key::User(proven.user.clone()),
        (_, None) => Key::Unknown,
    };
    let selected = tenancy.map_or(Key::Unknown, |tenancy| Key::Tenant(tenancy.id));
    [certified, selected, address_key(connection.remote.ip())]
}

/// Returns the group of an address. One IPv6 host may use all addresses of its /64 network.
fn address_key(address: IpAddr) -> Key {
    Key::Address(match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    })
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn host(number: u8) -> IpAddr {
        [10, 0, 0, number].into()
    }

    fn pending(limit: &Arc<ConnectionLimit>, from: u8) -> ConnectionPermit {
        limit.accept(host(from)).now_or_never().unwrap()
    }

    /// Connections that close as soon as they are displaced.
    struct Clients {
        limit: Arc<ConnectionLimit>,
        permits: Vec<ConnectionPermit>,
    }

    impl Clients {
        fn new(open_max: usize) -> Self {
            Self { limit: ConnectionLimit::new(open_max), permits: Vec::new() }
        }

        /// Makes `count` attempts to connect, and returns how many were admitted.
        fn connect(&mut self, certified: &Key, from: u8, count: usize) -> usize {
            let attempt = |_: &usize| {
                let mut permit = pending(&self.limit, from);
                let groups = [certified.clone(), Key::Unknown, address_key(host(from))];
                let is_admitted = permit.open_in(groups);
                self.keep(permit);
                is_admitted
            };
            (0..count).filter(attempt).count()
        }

        fn keep(&mut self, permit: ConnectionPermit) {
            self.permits.push(permit);
            self.permits.retain(|permit| permit.displaced().now_or_never().is_none());
        }

        fn count(&self, group: &Key) -> usize {
            let state = self.limit.state.lock();
            let all = state.open.connections.values().chain(state.pending.connections.values());
            all.filter(|(groups, _)| groups.contains(group)).count()
        }
    }

    #[test]
    fn one_client_may_use_the_whole_limit_and_keeps_its_connections_when_refused() {
        let mut clients = Clients::new(100);
        assert_eq!(clients.connect(&Key::Unknown, 1, 150), 100);
        assert_eq!((clients.limit.open_count(), clients.permits.len()), (100, 100));
        clients.permits.clear();
        let state = clients.limit.state.lock();
        assert!(state.open.all.subgroups.is_empty() && state.pending.all.subgroups.is_empty());
    }

    #[test]
    fn full_node_admits_an_administrator_and_another_tenant_up_to_an_equal_share() {
        let mut clients = Clients::new(120);
        for tenant in 0..10 {
            assert_eq!(clients.connect(&Key::Tenant(tenant), 1, 12), 12);
        }
        assert_eq!(clients.connect(&Key::User("root".into()), 1, 10), 10);
        assert_eq!(clients.connect(&Key::Tenant(10), 1, 50), 10);
        for tenant in 0..=10 {
            assert_eq!(clients.connect(&Key::Tenant(tenant), 1, 5), 0);
            assert_eq!(clients.count(&Key::Tenant(tenant)), 10);
        }
    }

    #[test]
    fn clients_without_a_certificate_get_one_share_and_divide_it_by_address() {
        let mut clients = Clients::new(20);
        clients.connect(&Key::Tenant(1), 1, 20);
        assert_eq!(clients.connect(&Key::Unknown, 2, 50), 10);
        assert_eq!(clients.connect(&Key::Unknown, 3, 50), 5);
        for from in 4..100 {
            clients.connect(&Key::Unknown, from, 1);
        }
        assert_eq!(clients.count(&Key::Tenant(1)), 10);
        assert_eq!(clients.count(&address_key(host(3))), 1);
    }

    #[test]
    fn stalled_handshakes_displace_only_each_other() {
        let mut clients = Clients::new(20);
        clients.connect(&Key::Tenant(1), 1, 20);
        let mut slow = pending(&clients.limit, 2);
        for _ in 0..100 {
            clients.keep(pending(&clients.limit, 3));
        }
        assert_eq!(clients.count(&Key::Tenant(1)), 20);
        assert_eq!(clients.count(&address_key(host(3))), SPARE_MIN - 1);
        assert_eq!(clients.connect(&Key::Tenant(2), 3, 1), 1, "even from the same address");
        assert!(slow.open_in([Key::Tenant(3), Key::Unknown, address_key(host(2))]));
        for from in 10..100 {
            clients.keep(pending(&clients.limit, from));
        }
        assert_eq!(clients.connect(&Key::Tenant(4), 200, 1), 1, "or if each has its own");
    }

    #[test]
    fn accepting_waits_while_displaced_connections_hold_their_sockets() {
        let limit = ConnectionLimit::new(1);
        let mut unclosed: Vec<_> = (0..=2 * SPARE_MIN).map(|_| pending(&limit, 1)).collect();
        assert!(limit.accept(host(1)).now_or_never().is_none());
        assert!(!unclosed.remove(0).open_in([Key::Unknown, Key::Unknown, Key::Unknown]));
        assert!(limit.accept(host(1)).now_or_never().is_some());
    }

    #[test]
    fn addresses_of_one_ipv6_network_are_one_group() {
        let key = |address: &str| address_key(address.parse().unwrap());
        assert_eq!(key("2001:db8::1"), key("2001:db8::5:2"));
        assert_ne!(key("2001:db8::1"), key("2001:db8:0:1::1"));
        assert_ne!(key("::ffff:10.0.0.1"), key("::ffff:10.0.0.2"));
    }
}
