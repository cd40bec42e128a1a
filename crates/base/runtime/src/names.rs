//! DNS resolution with a cache, on a few dedicated threads.
//!
//! The system's resolver blocks, for half a minute if DNS does not respond. tokio would use one of
//! its threads for every attempt to connect, and panics if the system cannot start another. Here
//! all attempts share one lookup of a name, and its addresses are cached: a lookup that takes
//! longer than an attempt still helps the next one, and DNS may be down for a while.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::{thread, timeout};

/// Maximum number of concurrent lookups. One whose DNS servers do not respond blocks its thread.
const THREADS_MAX: usize = 4;
/// Names that are cached or looked up.
const NAMES_MAX: usize = 4_096;
/// Time for which addresses are used without another lookup.
const FRESH_MAX: Duration = Duration::from_secs(5);
/// Time for which they are used if lookups fail.
const STALE_MAX: Duration = Duration::from_secs(3_600);
/// Longest wait for a lookup if there are cached addresses.
const REFRESH_WAIT_MAX: Duration = Duration::from_millis(200);

type LookupResult = Result<Vec<SocketAddr>, (io::ErrorKind, String)>;
type LookUp = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// The cached addresses of one name, and the callers that wait for it.
#[derive(Default)]
struct CacheEntry {
    found: Option<(Instant, Vec<SocketAddr>)>,
    is_in_flight: bool,
    waiting: Vec<oneshot::Sender<LookupResult>>,
}

#[derive(Default)]
struct Lookups {
    names: BTreeMap<String, CacheEntry>,
    queue: VecDeque<String>,
    threads: usize,
}

/// Looks names up and caches them. Clones share one cache.
#[derive(Clone)]
pub(crate) struct DnsCache {
    state: Arc<Mutex<Lookups>>,
    look_up: Arc<LookUp>,
}

impl DnsCache {
    /// Creates a cache of the names that the system resolves.
    pub(crate) fn of_system() -> Self {
        Self::with(|name| Ok(name.to_socket_addrs()?.collect()))
    }

    fn with(look_up: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static) -> Self {
        Self { state: Arc::default(), look_up: Arc::new(look_up) }
    }

    /// Returns the addresses of `name`, `host:port`; at least one.
    ///
    /// # Errors
    /// Errors of the system; also if it cannot start a thread.
    pub(crate) async fn addresses(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        let (lookup, cached) = {
            let mut state = self.state.lock();
            let found = state.names.get(name).and_then(|name| name.found.clone());
            let cached = found.filter(|(at, _)| at.elapsed() < STALE_MAX);
            if let Some((_, addresses)) = cached.as_ref().filter(|(at, _)| at.elapsed() < FRESH_MAX)
            {
                return Ok(addresses.clone());
            }
            let cached = cached.map(|(_, addresses)| addresses);
            match (self.join_lookup(&mut state, name), cached) {
                (Ok(lookup), cached) => (lookup, cached),
                (Err(_), Some(addresses)) => return Ok(addresses),
                (Err(error), None) => return Err(error),
            }
        };
        let result = match &cached {
            Some(_) => timeout(REFRESH_WAIT_MAX, lookup).await.ok(),
            None => Some(lookup.await),
        };
        match (result, cached) {
            (Some(Ok(Ok(addresses))), _) | (_, Some(addresses)) => Ok(addresses),
            (Some(Ok(Err((kind, problem)))), None) => Err(io::Error::new(kind, problem)),
            (_, None) => Err(io::Error::other("the DNS lookup did not complete")),
        }
    }

    /// Joins the lookup of `name`, or begins it.
    fn join_lookup(
        &self,
        state: &mut Lookups,
        name: &str,
    ) -> io::Result<oneshot::Receiver<LookupResult>> {
        if state.names.len() >= NAMES_MAX && !state.names.contains_key(name) {
            state.names.retain(|_, name| name.is_in_flight);
            if state.names.len() >= NAMES_MAX {
                return Err(io::Error::other("too many DNS lookups are in progress"));
            }
        }
        let (sender, result) = oneshot::channel();
        let entry = state.names.entry(name.to_owned()).or_default();
        entry.waiting.retain(|waiting| !waiting.is_closed());
        entry.waiting.push(sender);
        if !std::mem::replace(&mut entry.is_in_flight, true) {
            state.queue.push_back(name.to_owned());
        }
        if state.threads < THREADS_MAX && !state.queue.is_empty() {
            let names = self.clone();
            match thread("names", move || names.run()) {
                Ok(_) => state.threads += 1,
                // The running threads will get to it.
                Err(_) if state.threads > 0 => {}
                Err(error) => {
                    state.queue.clear();
                    for name in state.names.values_mut() {
                        name.is_in_flight = false;
                        name.waiting.clear();
                    }
                    return Err(error);
                }
            }
        }
        Ok(result)
    }

    /// Looks up the queued names, then exits.
    fn run(&self) {
        loop {
            let mut state = self.state.lock();
            let Some(name) = state.queue.pop_front() else {
                state.threads -= 1;
                return;
            };
            drop(state);
            let found = match (self.look_up)(&name) {
                Ok(addresses) if addresses.is_empty() => Err((
                    io::ErrorKind::NotFound,
                    "the host name does not resolve to any address".to_owned(),
                )),
                Ok(addresses) => Ok(addresses),
                Err(error) => Err((error.kind(), error.to_string())),
            };
            let mut state = self.state.lock();
            let Some(entry) = state.names.get_mut(&name) else { continue };
            entry.is_in_flight = false;
            if let Ok(addresses) = &found {
                entry.found = Some((Instant::now(), addresses.clone()));
            }
            for waiting in std::mem::take(&mut entry.waiting) {
                // A caller that has given up finds the addresses in the cache next time.
                let _ = waiting.send(found.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn all_who_ask_share_one_look_up_and_a_late_answer_is_remembered() {
        let (answers, received) = mpsc::channel::<io::Result<Vec<SocketAddr>>>();
        let (received, lookup) = (Mutex::new(received), Arc::new(AtomicUsize::new(0)));
        let count = lookup.clone();
        let names = DnsCache::with(move |_| {
            count.fetch_add(1, Ordering::Relaxed);
            received.lock().recv().unwrap()
        });
        for _ in 0..100 {
            let given_up = timeout(Duration::from_micros(10), names.addresses("a:1")).await;
            assert!(given_up.is_err());
        }
        let waiting = names.addresses("a:1");
        let address: SocketAddr = "127.0.0.1:1".parse().unwrap();
        answers.send(Ok(vec![address])).unwrap();
        assert_eq!(waiting.await.unwrap(), [address]);
        assert_eq!(names.addresses("a:1").await.unwrap(), [address]);
        assert_eq!(lookup.load(Ordering::Relaxed), 1);
        answers.send(Err(io::ErrorKind::NotFound.into())).unwrap();
        assert_eq!(names.addresses("b:1").await.unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[tokio::test]
    async fn names_are_looked_up_by_a_few_threads() {
        let (running, most) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let seen = most.clone();
        let names = DnsCache::with(move |name| {
            let now = running.fetch_add(1, Ordering::AcqRel) + 1;
            seen.fetch_max(now, Ordering::AcqRel);
            std::thread::yield_now();
            running.fetch_sub(1, Ordering::AcqRel);
            Ok(vec![format!("127.0.0.1:{name}").parse().unwrap()])
        });
        let lookup = (1..=200).map(|port| {
            let names = names.clone();
            async move { names.addresses(&port.to_string()).await.unwrap()[0].port() }
        });
        let found = futures_util::future::join_all(lookup).await;
        assert_eq!(found, (1..=200).collect::<Vec<u16>>());
        assert!(most.load(Ordering::Acquire) <= THREADS_MAX);
    }
}
