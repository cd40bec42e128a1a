//! Identifies the node at the other end of a connection, by the process that owns its socket.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink, socket_with};

/// The process ids of nodes, by node number.
#[derive(Clone, Debug, Default)]
pub struct Callers {
    nodes: Arc<Mutex<BTreeMap<usize, u32>>>,
    sockets: Arc<Mutex<Sockets>>,
}

/// The system's table of sockets. It also lists connections that ended in the last minute, so it
/// can take a second to read: all who wait for it share what was read since they began to wait.
#[derive(Debug, Default)]
struct Sockets {
    table: String,
    read_at: Option<Instant>,
}

impl Callers {
    /// Records that node `number` is now process `id`.
    pub fn is(&self, number: usize, id: u32) {
        self.nodes.lock().unwrap_or_else(PoisonError::into_inner).insert(number, id);
    }

    /// Returns the node whose process has connected from `there` to `here`, or 0 if it is none of
    /// them; `None` if that end is closed by now. Blocks the thread.
    pub fn who(&self, there: SocketAddr, here: SocketAddr) -> Option<usize> {
        let socket = format!("socket:[{}]", self.inode(there, here)?);
        let nodes = self.nodes.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let owner = nodes.into_iter().find_map(|(number, id)| owns(id, &socket).then_some(number));
        // A node may have closed it since the table was read.
        owner.or_else(|| self.inode(there, here).map(|_| 0))
    }

    /// Returns the inode of the socket that is bound to `own` and connected to `other`; `None` if
    /// no process has it any more.
    fn inode(&self, own: SocketAddr, other: SocketAddr) -> Option<String> {
        if let Some(inode) = look_up(own, other) {
            return (inode != 0).then(|| inode.to_string());
        }
        let (own, other) = (hexadecimal(own)?, hexadecimal(other)?);
        let asked = Instant::now();
        let mut sockets = self.sockets.lock().unwrap_or_else(PoisonError::into_inner);
        if sockets.read_at.is_none_or(|at| at < asked) {
            let read_at = Some(Instant::now());
            let table = fs::read_to_string("/proc/net/tcp").ok()?;
            *sockets = Sockets { table, read_at };
        }
        let mut lines = sockets.table.lines().map(|line| line.split_whitespace());
        lines.find_map(|mut words| {
            let is_it = words.nth(1) == Some(own.as_str()) && words.next() == Some(other.as_str());
            is_it.then(|| words.nth(6).filter(|inode| *inode != "0").map(str::to_owned))?
        })
    }
}

/// Asks the kernel for the inode of one socket, which is 0 if it is closed; see sock_diag(7).
/// Returns `None` if the kernel does not know the socket, or the request.
///
/// On a busy machine, reading the whole table takes longer than a node waits for a connection.
fn look_up(own: SocketAddr, other: SocketAddr) -> Option<u32> {
    const SOCK_DIAG_BY_FAMILY: [u8; 2] = 20_u16.to_ne_bytes();
    let (SocketAddr::V4(own), SocketAddr::V4(other)) = (own, other) else { return None };
    let mut request = [0_u8; 72];
    // `nlmsghdr`: the length, the type, and NLM_F_REQUEST.
    request[..4].copy_from_slice(&72_u32.to_ne_bytes());
    request[4..6].copy_from_slice(&SOCK_DIAG_BY_FAMILY);
    request[6..8].copy_from_slice(&1_u16.to_ne_bytes());
    // `inet_diag_req_v2`: AF_INET, IPPROTO_TCP, any state, both ends, and no cookie.
    request[16..18].copy_from_slice(&[2, 6]);
    request[20..24].fill(0xff);
    request[24..26].copy_from_slice(&own.port().to_be_bytes());
    request[26..28].copy_from_slice(&other.port().to_be_bytes());
    request[28..32].copy_from_slice(&own.ip().octets());
    request[44..48].copy_from_slice(&other.ip().octets());
    request[64..].fill(0xff);
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let protocol = Some(netlink::SOCK_DIAG);
    let kernel = socket_with(AddressFamily::NETLINK, SocketType::DGRAM, flags, protocol).ok()?;
    rustix::io::write(&kernel, &request).ok()?;
    // `nlmsghdr` and `inet_diag_msg`, which ends with the inode.
    let mut response = [0_u8; 88];
    rustix::io::read(&kernel, &mut response[..]).ok()?;
    let inode = u32::from_ne_bytes(*response.last_chunk()?);
    (response[4..6] == SOCK_DIAG_BY_FAMILY).then_some(inode)
}

/// Returns an address in the format of the system's table: the IP address as a number in memory
/// order, then the port.
fn hexadecimal(address: SocketAddr) -> Option<String> {
    let SocketAddr::V4(address) = address else { return None };
    let host = u32::from_ne_bytes(address.ip().octets());
    Some(format!("{host:08X}:{:04X}", address.port()))
}

fn owns(id: u32, socket: &str) -> bool {
    let Ok(files) = fs::read_dir(format!("/proc/{id}/fd")) else { return false };
    let mut targets = files.flatten().filter_map(|file| fs::read_link(file.path()).ok());
    targets.any(|target| target.as_os_str() == socket)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn the_process_that_dialled_is_found_by_its_socket_and_no_other() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let here = listener.local_addr().expect("it is bound");
        let stream = std::net::TcpStream::connect(here).expect("it listens");
        let (_accepted, there) = listener.accept().expect("somebody dialled");
        assert_eq!(stream.local_addr().ok(), Some(there));
        let callers = Callers::default();
        callers.is(1, 1);
        assert_eq!(callers.who(there, here), Some(0));
        callers.is(2, std::process::id());
        assert_eq!(callers.who(there, here), Some(2));
        drop(stream);
        // A child of another test may hold a copy of the socket for a moment.
        let closed = async || {
            anyhow::ensure!(callers.who(there, here).is_none(), "the socket still has an owner");
            Ok(())
        };
        crate::eventually(Duration::from_secs(10), closed).await.expect("it is closed");
    }
}
