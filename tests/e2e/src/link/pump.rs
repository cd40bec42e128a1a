//! Forwards the bytes of one connection, each direction by the rule of its pair.

use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use holdfast_env::sim::Random;
use rustix::net::sockopt::set_socket_linger;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::{Break, Links, Rule};

/// Maximum size of a piece, about that of a few packets.
const PIECE_BYTES: usize = 16 << 10;
/// Maximum number of pieces in flight per direction; with a delay this acts like TCP's window.
const PIECES_MAX: usize = 256;
/// Minimum time before TCP sends a lost packet again.
const RESEND_AFTER: Duration = Duration::from_millis(200);

/// An end that is still open after this time was not notified of the break.
const STANDS: Duration = Duration::from_millis(200);

/// Bytes with the time at which they arrive.
struct Piece {
    due: Instant,
    bytes: Vec<u8>,
}

/// One direction of a connection.
struct Way {
    links: Links,
    from: usize,
    to: usize,
    /// The node that has opened the connection, and the one that has accepted it.
    dialed: (usize, usize),
}

/// Forwards both directions of a connection that `from` opened, until it ends or is broken.
pub(super) async fn carry(links: &Links, from: usize, to: usize, near: TcpStream, far: TcpStream) {
    // Without this, the proxy could delay small messages to combine them.
    let _ = (near.set_nodelay(true), far.set_nodelay(true));
    let copies = (near.as_fd().try_clone_to_owned(), far.as_fd().try_clone_to_owned());
    let (Ok(near_copy), Ok(far_copy)) = copies else { return };
    let before = links.breaks(from, to).0;
    let version = links.version.subscribe();
    let (near_in, mut near_out) = near.into_split();
    let (far_in, mut far_out) = far.into_split();
    let forth = Way { links: links.clone(), from, to, dialed: (from, to) };
    let back = Way { links: links.clone(), from: to, to: from, dialed: (from, to) };
    let work = async {
        tokio::join!(forth.carry(near_in, &mut far_out), back.carry(far_in, &mut near_out))
    };
    let how = tokio::select! {
        _ = work => return,
        how = broken(links, (from, to), before, version) => how,
    };
    // Nothing is forwarded any more, and the copies keep both ends open. Dropping a half would
    // close the connection properly; a forgotten half sends nothing.
    near_out.forget();
    far_out.forget();
    links.count(from, to, |count| count.resets += 1);
    // If this fails the connection is closed properly, which breaks it too.
    let _ = set_socket_linger(&far_copy, Some(Duration::ZERO));
    drop(far_copy);
    match how {
        Break::Reset => drop(set_socket_linger(&near_copy, Some(Duration::ZERO))),
        Break::HalfOpen => swallow(links, (from, to), near_copy).await,
    }
}

/// Waits until the connections of a pair are broken once more after the first `before` times.
async fn broken(
    links: &Links,
    (from, to): (usize, usize),
    before: u64,
    mut version: watch::Receiver<u64>,
) -> Break {
    loop {
        if let (times, Some(how)) = links.breaks(from, to)
            && times > before
        {
            return how;
        }
        if version.changed().await.is_err() {
            return Break::Reset;
        }
    }
}

/// Reads and discards what one end still sends, without an answer, until that end closes or the
/// connection is broken again.
async fn swallow(links: &Links, (from, to): (usize, usize), end: OwnedFd) {
    let Ok(mut stream) = TcpStream::from_std(end.into()) else { return };
    let before = links.breaks(from, to).0;
    let mut bytes = vec![0; PIECE_BYTES];
    let taking = async {
        while let Ok(length @ 1..) = stream.read(&mut bytes).await {
            links.count(from, to, |count| count.swallowed += length as u64);
        }
    };
    let standing = async {
        sleep(STANDS).await;
        links.count(from, to, |count| count.left_open += 1);
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = taking => {}
        () = standing => {}
        _ = broken(links, (from, to), before, links.version.subscribe()) => {}
    }
}

impl Way {
    async fn carry(&self, from: OwnedReadHalf, to: &mut OwnedWriteHalf) {
        let (send, receive) = mpsc::channel(PIECES_MAX);
        tokio::join!(self.take(from, send), self.give(receive, to));
    }

    fn rule(&self) -> Rule {
        self.links.rule(self.from, self.to)
    }

    fn is_cut(&self) -> bool {
        self.rule().cut || self.links.is_blocked(self.dialed.0, self.dialed.1)
    }

    /// Reads pieces and decides when each arrives.
    async fn take(&self, mut from: OwnedReadHalf, to: mpsc::Sender<Piece>) {
        let mut random = Random::new(self.from as u64 * 64 + self.to as u64);
        let line = self.links.line(self.from, self.to);
        let mut last = Instant::now();
        loop {
            let mut bytes = vec![0; PIECE_BYTES];
            let length = match from.read(&mut bytes).await {
                Ok(length) if length > 0 => length,
                // Pieces in flight still arrive; then the other end is notified.
                _ => return,
            };
            bytes.truncate(length);
            let rule = self.rule();
            if let Some(rate) = rule.bytes_per_second {
                line.carry(length, rate).await;
            }
            // Pieces keep their order.
            last = last.max(Instant::now() + self.lateness(rule, &mut random));
            if to.send(Piece { due: last, bytes }).await.is_err() {
                return;
            }
        }
    }

    fn lateness(&self, rule: Rule, random: &mut Random) -> Duration {
        let mut late = rule.delay;
        if let Ok(jitter) = u64::try_from(rule.jitter.as_micros()) {
            late += Duration::from_micros(random.below(jitter + 1));
        }
        let mut wait = RESEND_AFTER;
        // A packet can be lost repeatedly, at growing intervals, as in TCP.
        while wait < RESEND_AFTER * 16 && random.below(1_000) < u64::from(rule.lost_permille) {
            self.links.count(self.from, self.to, |count| count.resent += 1);
            late += wait;
            wait *= 2;
        }
        if !late.is_zero() || rule.bytes_per_second.is_some() {
            self.links.count(self.from, self.to, |count| count.delayed += 1);
        }
        late
    }

    /// Writes each piece when it is due and the link is not cut.
    async fn give(&self, mut from: mpsc::Receiver<Piece>, to: &mut OwnedWriteHalf) {
        let mut version = self.links.version.subscribe();
        while let Some(piece) = from.recv().await {
            sleep_until(piece.due).await;
            let length = piece.bytes.len() as u64;
            if !self.passes(length, &mut version).await || to.write_all(&piece.bytes).await.is_err()
            {
                return;
            }
            self.links.note_arrival(self.from, self.to, &piece.bytes);
        }
        // Notifies the reader of the end, unless it has already closed the connection.
        let _ = to.shutdown().await;
    }

    /// Waits while the link is cut; returns false if the network was dropped.
    async fn passes(&self, length: u64, version: &mut watch::Receiver<u64>) -> bool {
        if self.is_cut() {
            self.links.count(self.from, self.to, |count| count.held += length);
        }
        while self.is_cut() {
            if version.changed().await.is_err() {
                return false;
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;
    use tokio::task::JoinHandle;

    use super::super::{Callers, Count};
    use super::*;

    /// Longest wait for an effect to show.
    const LIMIT: Duration = Duration::from_secs(10);

    /// Reads until the connection ends, then closes it, as a node does; returns how it ended.
    fn listen(mut stream: TcpStream) -> JoinHandle<std::io::Result<usize>> {
        tokio::spawn(async move { stream.read(&mut [0; 1]).await })
    }

    /// Connects node 1, which is this process, to node 2; returns what each end reads.
    async fn dialled(links: &Links) -> [JoinHandle<std::io::Result<usize>>; 2] {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let inside = listener.local_addr().expect("it is bound").to_string();
        let outside = crate::address::Addresses::next().peer(1);
        links.open(2, &outside, &inside).await.expect("the listener opens");
        let mut near = TcpStream::connect(&outside).await.expect("the listener is open");
        let (mut far, _) = listener.accept().await.expect("somebody dialled");
        // Only a connection that the proxy already forwards can be broken.
        near.write_all(&[7]).await.expect("the connection stands");
        far.read_exact(&mut [0]).await.expect("the connection stands");
        [listen(near), listen(far)]
    }

    async fn shows(links: &Links, what: impl Fn(&Count) -> bool) {
        let shown = crate::eventually(LIMIT, async || {
            let count = links.counted(1, 2);
            anyhow::ensure!(what(&count), "{count:?}");
            Ok(())
        });
        shown.await.expect("it shows");
    }

    fn links() -> Links {
        let callers = Callers::default();
        callers.is(1, std::process::id());
        Links::new(callers)
    }

    #[tokio::test]
    async fn half_open_connection_stands_at_the_end_that_dialled_until_it_is_reset() {
        let links = links();
        let [near, far] = dialled(&links).await;
        links.sever(1, 2, Break::HalfOpen);
        assert!(far.await.expect("it listens").is_err(), "the end that was dialled is told");
        shows(&links, |count| count.left_open == 1).await;
        assert!(!near.is_finished(), "the end that has dialled is not");
        links.sever(1, 2, Break::Reset);
        assert_ne!(near.await.expect("it listens").ok(), Some(1), "it ends");
    }

    #[tokio::test]
    async fn connection_that_is_reset_ends_at_both_ends() {
        let links = links();
        let [near, far] = dialled(&links).await;
        links.sever(1, 2, Break::Reset);
        assert!(near.await.expect("it listens").is_err());
        assert!(far.await.expect("it listens").is_err());
        shows(&links, |count| count.resets == 1 && count.left_open == 0).await;
    }
}
