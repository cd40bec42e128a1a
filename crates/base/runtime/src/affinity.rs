//! Moves a connection to the *reactor* (a thread with a single-threaded runtime) that serves its
//! requests, once the first request shows which one that is. Later requests then cross no threads.

use std::future::poll_fn;
use std::sync::{Arc, OnceLock};
use std::task::Poll;

use crate::{BoxFuture, Handle, spawn, yield_now};

/// The reactor of a connection's tasks and [socket](crate::net::Stream::following).
#[derive(Clone, Debug, Default)]
pub struct Affinity(Arc<OnceLock<Handle>>);

impl Affinity {
    /// Runs `task` on the current runtime until a reactor is chosen, and then on that reactor.
    pub fn spawn(&self, mut task: BoxFuture<'static, ()>) {
        let affinity = self.clone();
        spawn(async move {
            let chosen = poll_fn(|context| match affinity.reactor() {
                None => task.as_mut().poll(context).map(|()| None),
                chosen => Poll::Ready(chosen),
            });
            if let Some(reactor) = chosen.await {
                reactor.spawn(task);
            }
        });
    }

    /// Chooses the reactor, unless one is chosen already. The calling task continues there, and the
    /// others follow when they are next woken.
    pub async fn move_to(&self, reactor: &Handle) {
        self.0.get_or_init(|| reactor.clone());
        yield_now().await;
    }

    pub(crate) fn reactor(&self) -> Option<&Handle> {
        self.0.get()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::net::{Net, RealNet};
    use crate::{Reactors, spawn_on};

    #[tokio::test]
    async fn a_moved_connection_outlives_the_reactor_that_accepted_it() {
        let listener = RealNet.bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
        let mut client = RealNet.connect(&listener.local_address().to_string()).await.unwrap();
        let (first, second) = (Reactors::start("first", 1).unwrap(), Handle::current());
        spawn_on(first.handle(0), async move {
            let affinity = Affinity::default();
            let mut stream = listener.accept().await.unwrap().following(affinity.clone());
            affinity.clone().spawn(Box::pin(async move {
                affinity.move_to(&second).await;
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
}
