//! Notifications to a service manager, in the protocol of `sd_notify(3)`.
//!
//! Invariants:
//! * `READY=1` means that the node has recovered its data from disk. It does not wait for a
//!   majority or a bootstrap, because starting the first node of a cluster would then hang.
//! * The socket never blocks or stops the node. What could not be sent is sent later.

use std::cell::RefCell;
use std::convert::Infallible;
use std::ffi::OsStr;
use std::io;
#[cfg(target_os = "linux")]
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;

use holdfast_console::{Source, readiness};

use crate::line::one_line;

/// The variable in which the manager passes the address of its socket.
const VARIABLE: &str = "NOTIFY_SOCKET";
/// Interval at which the status is compared with the last one sent, and failures are retried.
const INTERVAL: Duration = Duration::from_millis(500);

/// The phases of a node's life, in their order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The node is recovering its data.
    #[default]
    Starting,
    /// Recovery is over.
    Running,
    /// The node is shutting down.
    Stopping,
}

/// Reports the phase and the readiness of a node to its service manager, if it has one.
pub(crate) struct Notifier {
    /// Provides the node's readiness.
    node: Arc<dyn Source>,
    manager: Option<RefCell<ServiceManager>>,
}

impl Notifier {
    /// Creates a notifier for the socket in `NOTIFY_SOCKET`. An unusable address is logged.
    pub(crate) fn from_environment(node: Arc<dyn Source>) -> Self {
        let address = std::env::var_os(VARIABLE).filter(|address| !address.is_empty());
        let manager = address.and_then(|address| {
            let warn = |error: &io::Error| {
                tracing::warn!(?address, %error, "cannot use {VARIABLE}; sending no notifications");
            };
            ServiceManager::at(&address).inspect_err(warn).ok()
        });
        Self { node, manager: manager.map(RefCell::new) }
    }

    /// Reports that the node has entered `phase`.
    pub(crate) fn enter(&self, phase: Phase) {
        if let Some(manager) = &self.manager {
            let mut manager = manager.borrow_mut();
            manager.phase = phase;
            manager.update(&readiness(&*self.node));
        }
    }

    /// Reports every change of the text of `/readyz`.
    pub(crate) async fn report_changes(&self) -> Infallible {
        let Some(manager) = &self.manager else { return std::future::pending().await };
        loop {
            manager.borrow_mut().update(&readiness(&*self.node));
            holdfast_runtime::sleep(INTERVAL).await;
        }
    }
}

/// The socket of the manager, and what has been sent to it.
struct ServiceManager {
    socket: UnixDatagram,
    address: SocketAddr,
    phase: Phase,
    sent_phase: Phase,
    sent_status: String,
    /// Whether the last attempt failed; only the first failure in a row is logged.
    is_failing: bool,
}

impl ServiceManager {
    /// Prepares to send to `address`: an absolute path, or `@` and an abstract name.
    fn at(address: &OsStr) -> io::Result<Self> {
        let address = match address.as_bytes() {
            [b'/', ..] => SocketAddr::from_pathname(address)?,
            #[cfg(target_os = "linux")]
            [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
            _ => return Err(io::Error::other("the address must start with / or @")),
        };
        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(true)?;
        let (phase, sent_status) = (Phase::Starting, String::new());
        Ok(Self { socket, address, phase, sent_phase: phase, sent_status, is_failing: false })
    }

    /// Sends the phase and `status` in one datagram, unless the manager has both already.
    fn update(&mut self, status: &str) {
        let status = one_line(status);
        let change = match self.phase {
            Phase::Running if self.sent_phase != Phase::Running => "READY=1\n",
            Phase::Stopping if self.sent_phase != Phase::Stopping => "STOPPING=1\n",
            _ if status == self.sent_status => return,
            _ => "",
        };
        let message = format!("{change}STATUS={status}\n");
        let sent = self.socket.send_to_addr(message.as_bytes(), &self.address);
        match &sent {
            Ok(_) => (self.sent_phase, self.sent_status) = (self.phase, status),
            Err(_) if self.is_failing => {}
            Err(error) => tracing::warn!(%error, "cannot notify the service manager; will retry"),
        }
        self.is_failing = sent.is_err();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bind(path: &std::path::Path) -> UnixDatagram {
        let socket = UnixDatagram::bind(path).unwrap();
        socket.set_nonblocking(true).unwrap();
        socket
    }

    fn received(socket: &UnixDatagram) -> Vec<String> {
        let mut buffer = [0; 4_096];
        let next = || {
            let length = socket.recv(&mut buffer).ok()?;
            Some(String::from_utf8_lossy(&buffer[..length]).into_owned())
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn only_changes_are_sent_and_the_status_is_one_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let socket = bind(&path);
        let mut manager = ServiceManager::at(path.as_os_str()).unwrap();
        for phase in [Phase::Starting, Phase::Running, Phase::Stopping] {
            manager.phase = phase;
            manager.update("ok\nMAINPID=1\n");
            manager.update("ok\nMAINPID=1\n");
        }
        let expected = ["", "READY=1\n", "STOPPING=1\n"];
        assert_eq!(received(&socket), expected.map(|p| format!("{p}STATUS=ok; MAINPID=1\n")));
    }

    #[test]
    fn ready_is_sent_again_after_the_socket_was_missing_or_full() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let mut manager = ServiceManager::at(path.as_os_str()).unwrap();
        manager.update("missing");
        assert!(manager.is_failing);
        let socket = bind(&path);
        let is_full = (0..100_000).any(|number| {
            manager.update(&number.to_string());
            manager.is_failing
        });
        assert!(is_full);
        manager.phase = Phase::Running;
        manager.update("ok");
        assert!(received(&socket).iter().all(|message| message.starts_with("STATUS=")));
        manager.update("ok");
        assert_eq!(received(&socket), ["READY=1\nSTATUS=ok\n"]);
    }

    #[test]
    fn address_of_another_kind_is_refused() {
        for address in ["relative", "vsock:2:1", &"/long".repeat(40)] {
            assert!(ServiceManager::at(address.as_ref()).is_err(), "{address}");
        }
    }
}
