//! Blocks the connections that one machine opens to another, as a firewall rule for a port does.
//!
//! A cut link loses packets, and TCP needs both directions, so it stops all connections between two
//! machines. A firewall can stop those that one of them has opened, and leave the others alone.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;

/// The outgoing rules of one machine. They outlive its process.
#[derive(Debug, Default)]
pub(super) struct Firewall {
    /// The blocked destinations, each with the tasks that wait for it.
    blocked: Mutex<BTreeMap<IpAddr, Vec<Waker>>>,
}

impl Firewall {
    /// Makes new and existing connections to `to` hang.
    pub(super) fn block(&self, to: IpAddr) {
        self.blocked.lock().entry(to).or_default();
    }

    /// Lets the connections to `to` continue.
    pub(super) fn unblock(&self, to: IpAddr) {
        let waiting = self.blocked.lock().remove(&to);
        waiting.into_iter().flatten().for_each(Waker::wake);
    }

    /// Whether connections to `to` are blocked.
    pub(super) fn blocks(&self, to: IpAddr) -> bool {
        self.blocked.lock().contains_key(&to)
    }

    /// Is ready unless connections to `to` are blocked.
    pub(super) fn poll(&self, to: IpAddr, context: &mut Context<'_>) -> Poll<()> {
        let mut blocked = self.blocked.lock();
        let Some(waiting) = blocked.get_mut(&to) else { return Poll::Ready(()) };
        if !waiting.iter().any(|waker| waker.will_wake(context.waker())) {
            waiting.push(context.waker().clone());
        }
        Poll::Pending
    }
}
