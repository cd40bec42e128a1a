//! Moves a connection, with its tasks and its socket, to another *reactor* (a thread with a
//! single-threaded runtime).

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;

use holdfast_env::lock::Mutex;

use crate::{BoxFuture, Handle, spawn};

/// The reactor of a connection's tasks and [socket](crate::net::Stream::following). Clones share
/// it, and each notices a move once.
#[derive(Clone, Debug, Default)]
pub struct Affinity {
    target: Arc<Target>,
    seen_moves: usize,
}

#[derive(Debug, Default)]
struct Target {
    /// Counts the changes of `reactor`, so that a poll needs no lock.
    moves: AtomicUsize,
    reactor: Mutex<Option<Handle>>,
}

impl Affinity {
    /// Runs `task` on the current runtime until a reactor is chosen, and then on that reactor.
    pub fn spawn(&self, task: BoxFuture<'static, ()>) {
        spawn(self.clone().run(task));
    }

    /// Chooses the reactor. Each task continues there when it is next woken, and so does the caller
    /// after [`yield_now`](crate::yield_now).
    pub fn move_to(&self, reactor: &Handle) {
        *self.target.reactor.lock() = Some(reactor.clone());
        self.target.moves.fetch_add(1, Ordering::Release);
    }

    /// Returns the reactor if it has changed since the last call.
    pub(crate) fn take_move(&mut self) -> Option<Handle> {
        let moves = self.target.moves.load(Ordering::Acquire);
        if std::mem::replace(&mut self.seen_moves, moves) == moves {
            return None;
        }
        self.target.reactor.lock().clone()
    }

    fn run(mut self, mut task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let moved = poll_fn(|context| match self.take_move() {
                None => task.as_mut().poll(context).map(|()| None),
                moved => Poll::Ready(moved),
            });
            if let Some(reactor) = moved.await {
                reactor.spawn(self.run(task));
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::net::{Net, RealNet};
    use crate::{Reactors, spawn_on, yield_now};

    #[tokio::test]
    async fn a_moved_connection_outlives_the_reactor_that_accepted_it() {
        let listener = RealNet.bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let mut client = RealNet.connect(&listener.local_address().to_string()).await.unwrap();
        let (first, second) = (Reactors::start("first", 1).unwrap(), Handle::current());
        spawn_on(first.handle(0), async move {
            let affinity = Affinity::default();
            let mut stream = listener.accept().await.unwrap().following(affinity.clone());
            affinity.clone().spawn(Box::pin(async move {
                affinity.move_to(&second);
                yield_now().await;
                while let Ok(byte) = stream.read_u8().await {
                    stream.write_u8(byte).await.unwrap();
                    stream.flush().await.unwrap();
                }
            }));
        });
        for byte in 0..2 {
            client.write_u8(byte).await.unwrap();
            client.flush().await.unwrap();
            assert_eq!(client.read_u8().await.unwrap(), byte);
            first.stop(Duration::from_secs(30)).await.unwrap();
        }
    }

    #[tokio::test]
    async fn connection_follows_every_move() {
        let listener = RealNet.bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let mut client = RealNet.connect(&listener.local_address().to_string()).await.unwrap();
        let (reactors, affinity) = (Reactors::start("test", 2).unwrap(), Affinity::default());
        let mut stream = listener.accept().await.unwrap().following(affinity.clone());
        affinity.spawn(Box::pin(async move {
            while stream.read_u8().await.is_ok() {
                let thread = std::thread::current();
                stream.write_all(thread.name().unwrap().as_bytes()).await.unwrap();
                stream.flush().await.unwrap();
            }
        }));
        for reactor in [1, 0, 1] {
            affinity.move_to(reactors.handle(reactor));
            client.write_u8(0).await.unwrap();
            client.flush().await.unwrap();
            let mut thread = [0; 6];
            client.read_exact(&mut thread).await.unwrap();
            assert_eq!(thread, format!("test-{reactor}").as_bytes());
        }
    }
}
