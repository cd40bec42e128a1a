//! The network between the nodes of a cluster, as a proxy that can inject faults.
//!
//! ```text
//!  node i ── connects to the address of node j ──▶ proxy j ─▶ address of node j's listener
//!            (the process that owns the socket shows which node i is)
//! ```
//!
//! Owns: the proxy's listeners, the rules of each directed pair of nodes, the counts of
//! what the rules did.
//! Must never know: what the bytes mean.
//! Invariants:
//! * A rule for (i, j) applies to bytes from i to j, whichever of the two opened the connection.
//! * Bytes are never lost or reordered within a connection, because TCP would not allow that. Bytes
//!   held back by a cut are delivered when it ends, unless the connection has ended before.
//! * Every rule counts the bytes it was applied to; a rule that counted nothing proves nothing.

mod balancer;
mod caller;
mod line;
mod pump;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

pub use balancer::Balancer;
pub use caller::Callers;
use line::Line;

/// Maximum number of simultaneous connections through one listener.
const CONNECTIONS_MAX: usize = 1_000;

/// The treatment of bytes from one node to another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rule {
    /// Whether bytes are held back, and new connections wait.
    pub cut: bool,
    /// Added latency.
    pub delay: Duration,
    /// Maximum random latency on top of `delay`.
    pub jitter: Duration,
    /// Packets lost per thousand; each is sent again after TCP's usual wait.
    pub lost_permille: u16,
    /// Maximum rate over all connections together.
    pub bytes_per_second: Option<u32>,
}

/// The effects of the rules for one directed pair.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Count {
    /// Bytes that arrived.
    pub carried: u64,
    /// Bytes that a cut held back.
    pub held: u64,
    /// Connections that were opened during a cut.
    pub unanswered: u64,
    /// Pieces that arrived later than without a rule.
    pub delayed: u64,
    /// Pieces that had to be sent again.
    pub resent: u64,
    /// Connections that were reset.
    pub resets: u64,
    /// Connections that were reset at only one end, while the other stayed open for a while.
    pub left_open: u64,
    /// Bytes that were sent to a peer whose end was already closed.
    pub swallowed: u64,
}

/// The way in which a connection is broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Break {
    /// Both ends are notified at once.
    Reset,
    /// Only the accepting end is notified.
    HalfOpen,
}

/// An observer of the pieces that arrive over a link.
#[derive(Clone)]
struct Tap(Arc<Observe>);

type Observe = dyn Fn(&[u8]) + Send + Sync;

impl std::fmt::Debug for Tap {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Tap")
    }
}

/// The proxies, rules and counters of all pairs of nodes.
#[derive(Debug, Default)]
struct LinkTable {
    /// Nodes that have a proxy.
    opened: BTreeSet<usize>,
    rules: BTreeMap<(usize, usize), Rule>,
    /// The pairs whose first node cannot connect to the second.
    blocked: BTreeSet<(usize, usize)>,
    lines: BTreeMap<(usize, usize), Arc<Line>>,
    counts: BTreeMap<(usize, usize), Count>,
    taps: BTreeMap<(usize, usize), Tap>,
    /// The number of breaks of a pair's connections, and the kind of the last one.
    breaks: BTreeMap<(usize, usize), (u64, Option<Break>)>,
}

/// The network of one cluster, its nodes numbered from 1.
#[derive(Clone, Debug)]
pub struct Links {
    state: Arc<Mutex<LinkTable>>,
    /// Incremented whenever a rule changes or connections are broken.
    version: watch::Sender<u64>,
    callers: Callers,
    listeners: Arc<Mutex<JoinSet<()>>>,
}

impl Links {
    pub fn new(callers: Callers) -> Self {
        let (version, _) = watch::channel(0);
        Self { state: Arc::default(), version, callers, listeners: Arc::default() }
    }

    fn with<T>(&self, look: impl FnOnce(&mut LinkTable) -> T) -> T {
        look(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the processes that are known as nodes.
    pub fn callers(&self) -> Callers {
        self.callers.clone()
    }

    /// Starts the proxy of node `to`: forwards connections from `outside` to `inside`. It stays for
    /// the next node with this number and these addresses.
    pub async fn open(&self, to: usize, outside: &str, inside: &str) -> Result<()> {
        if !self.with(|state| state.opened.insert(to)) {
            return Ok(());
        }
        let listener = TcpListener::bind(outside).await.with_context(|| outside.to_owned())?;
        let (links, inside) = (self.clone(), inside.to_owned());
        let mut listeners = self.listeners.lock().unwrap_or_else(PoisonError::into_inner);
        listeners.spawn(async move { links.keep(to, listener, inside).await });
        Ok(())
    }

    /// Starts a proxy that forwards the connections of the client `from` to `inside`, an address of
    /// node `to`. Returns the address of the proxy, which no other client may use.
    pub async fn relay(&self, from: usize, to: usize, inside: String) -> Result<String> {
        self.relay_to(from, move || Some((to, inside.clone()))).await
    }

    /// Like [`Links::relay`], but `pick` returns the node and its address for each connection, or
    /// `None` to close it.
    async fn relay_to(
        &self,
        from: usize,
        pick: impl Fn() -> Option<(usize, String)> + Send + 'static,
    ) -> Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let (links, address) = (self.clone(), listener.local_addr()?.to_string());
        let mut listeners = self.listeners.lock().unwrap_or_else(PoisonError::into_inner);
        listeners.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                let links = links.clone();
                let Some((to, inside)) = pick() else { continue };
                if connections.len() < CONNECTIONS_MAX {
                    connections
                        .spawn(async move { links.connect(from, to, stream, &inside).await });
                }
            }
        });
        Ok(address)
    }

    /// Stops all proxies and closes their connections.
    pub fn close(&self) {
        self.listeners.lock().unwrap_or_else(PoisonError::into_inner).abort_all();
    }

    async fn keep(&self, to: usize, listener: TcpListener, inside: String) {
        let mut connections = JoinSet::new();
        let here = listener.local_addr().ok();
        loop {
            while connections.try_join_next().is_some() {}
            let accepted = listener.accept().await;
            let Ok((stream, there)) = accepted else {
                tokio::time::sleep(Duration::from_millis(10)).await;
                continue;
            };
            if connections.len() >= CONNECTIONS_MAX {
                continue;
            }
            let (links, inside) = (self.clone(), inside.clone());
            connections.spawn(async move { links.serve(to, stream, (there, here), &inside).await });
        }
    }

    /// Finds out which node has dialled from `there`, and forwards its connection.
    async fn serve(
        &self,
        to: usize,
        stream: TcpStream,
        (there, here): (SocketAddr, Option<SocketAddr>),
        inside: &str,
    ) {
        let callers = self.callers.clone();
        let who = tokio::task::spawn_blocking(move || callers.who(there, here?)).await;
        // If that end is closed, no rule would apply to what it has sent.
        let Ok(Some(from)) = who else { return };
        self.connect(from, to, stream, inside).await;
    }

    async fn connect(&self, from: usize, to: usize, near: TcpStream, inside: &str) {
        let mut version = self.version.subscribe();
        // Establishing a connection requires both directions.
        let waits =
            || self.rule(from, to).cut || self.rule(to, from).cut || self.is_blocked(from, to);
        if waits() {
            self.count(from, to, |count| count.unanswered += 1);
        }
        while waits() {
            if version.changed().await.is_err() {
                return;
            }
        }
        let Ok(far) = TcpStream::connect(inside).await else { return };
        pump::carry(self, from, to, near, far).await;
    }

    /// Returns the rule for bytes from `from` to `to`.
    pub fn rule(&self, from: usize, to: usize) -> Rule {
        self.with(|state| state.rules.get(&(from, to)).copied().unwrap_or_default())
    }

    /// Returns the line that all bytes from `from` to `to` share if their rate is limited.
    fn line(&self, from: usize, to: usize) -> Arc<Line> {
        self.with(|state| state.lines.entry((from, to)).or_default().clone())
    }

    /// Sets the rule for bytes from `from` to `to`.
    pub fn set(&self, from: usize, to: usize, rule: Rule) {
        self.with(|state| state.rules.insert((from, to), rule));
        self.version.send_modify(|version| *version += 1);
    }

    /// Changes the rule for bytes from `from` to `to`.
    pub fn change(&self, from: usize, to: usize, change: impl FnOnce(&mut Rule)) {
        let mut rule = self.rule(from, to);
        change(&mut rule);
        self.set(from, to, rule);
    }

    /// Sets whether the connections that `from` opens to `to` hang, the existing ones included, as
    /// behind a firewall. Those that `to` opens to `from` are not affected.
    pub fn block_dialing(&self, from: usize, to: usize, is_blocked: bool) {
        self.with(|state| match is_blocked {
            true => state.blocked.insert((from, to)),
            false => state.blocked.remove(&(from, to)),
        });
        self.version.send_modify(|version| *version += 1);
    }

    fn is_blocked(&self, from: usize, to: usize) -> bool {
        self.with(|state| state.blocked.contains(&(from, to)))
    }

    /// Breaks all connections that `from` has opened to `to`.
    pub fn sever(&self, from: usize, to: usize, how: Break) {
        self.with(|state| {
            let (times, last) = state.breaks.entry((from, to)).or_default();
            *times += 1;
            *last = Some(how);
        });
        self.version.send_modify(|version| *version += 1);
    }

    fn breaks(&self, from: usize, to: usize) -> (u64, Option<Break>) {
        self.with(|state| state.breaks.get(&(from, to)).copied().unwrap_or_default())
    }

    fn count(&self, from: usize, to: usize, note: impl FnOnce(&mut Count)) {
        self.with(|state| note(state.counts.entry((from, to)).or_default()));
    }

    /// Passes each piece that arrives from `from` at `to` to `observe`.
    pub fn tap(&self, from: usize, to: usize, observe: impl Fn(&[u8]) + Send + Sync + 'static) {
        self.with(|state| state.taps.insert((from, to), Tap(Arc::new(observe))));
    }

    fn note_arrival(&self, from: usize, to: usize, piece: &[u8]) {
        self.count(from, to, |count| count.carried += piece.len() as u64);
        if let Some(Tap(observe)) = self.with(|state| state.taps.get(&(from, to)).cloned()) {
            observe(piece);
        }
    }

    /// Returns the counts for bytes from `from` to `to`.
    pub fn counted(&self, from: usize, to: usize) -> Count {
        self.with(|state| state.counts.get(&(from, to)).copied().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::time::timeout;

    use super::*;

    /// Longest time until a connection is given up.
    const LIMIT: Duration = Duration::from_secs(10);

    #[tokio::test]
    async fn nothing_escapes_a_cut_because_its_sender_has_closed_the_connection() {
        let callers = Callers::default();
        callers.is(1, std::process::id());
        let links = Links::new(callers);
        links.change(1, 2, |rule| rule.cut = true);
        let outside = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let inside = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = |listener: &TcpListener| listener.local_addr().expect("it is bound");
        let (here, inside_at) = (address(&outside), address(&inside).to_string());
        let mut near = TcpStream::connect(here).await.expect("it listens");
        near.write_all(&[7]).await.expect("the connection stands");
        let (stream, there) = outside.accept().await.expect("node 1 has dialled");
        drop(near);
        // A child of another test may hold a copy of the socket for a moment.
        let closed = async || {
            anyhow::ensure!(links.callers().who(there, here).is_none(), "it still has an owner");
            Ok(())
        };
        crate::eventually(LIMIT, closed).await.expect("it is closed");
        let served = links.serve(2, stream, (there, Some(here)), &inside_at);
        assert!(timeout(LIMIT, served).await.is_ok(), "it was forwarded to node 2");
    }
}
