//! The trace of a run, one line per event: time, machine, text.
//!
//! The lines explain a failure to a person, and their hash tests determinism. In a
//! [deep](Trace::listen) run the hash also covers every byte read from the network, so two runs
//! with the same hash were identical.

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};
use xxhash_rust::xxh3::Xxh3;

/// Maximum number of lines kept; later ones are only hashed and counted.
const LINES_MAX: usize = 400_000;
/// The log target of turmoil.
const NETWORK: &str = "turmoil";

/// The trace of a run. Clones share it.
#[derive(Clone, Default)]
pub struct Trace(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    now: Duration,
    lines: Vec<String>,
    hash: Xxh3,
    events: u64,
    is_deep: bool,
    hosts: Arc<Mutex<Hosts>>,
}

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Trace({} events)", self.events())
    }
}

impl Trace {
    /// Sets the time of the following lines.
    pub(super) fn set_now(&self, now: Duration) {
        self.0.lock().now = now;
    }

    /// Adds a line.
    pub(super) fn say(&self, who: &str, what: impl fmt::Display) {
        let mut inner = self.0.lock();
        let now = inner.now;
        let line = format!("{:>8}.{:03} {who:<4} {what}", now.as_secs(), now.subsec_millis());
        inner.note(line.as_bytes());
        if inner.lines.len() < LINES_MAX {
            inner.lines.push(line);
        }
    }

    /// Adds bytes read from the network to the hash, if the run is deep.
    pub(super) fn hear(&self, bytes: &[u8]) {
        let mut inner = self.0.lock();
        if inner.is_deep && !bytes.is_empty() {
            inner.note(bytes);
        }
    }

    /// Returns the index of the machine whose code is running; `None` for a client, and between the
    /// steps of the simulation.
    pub(super) fn running_machine(&self) -> Option<usize> {
        let inner = self.0.lock();
        let hosts = inner.hosts.lock();
        let name = hosts.names.get(hosts.entered.last()?)?;
        name.strip_prefix('n')?.parse::<usize>().ok()?.checked_sub(1)
    }

    /// Returns the lines so far.
    pub fn lines(&self) -> Vec<String> {
        self.0.lock().lines.clone()
    }

    /// Returns the last `count` lines as one text.
    pub fn tail(&self, count: usize) -> String {
        let lines = &self.0.lock().lines;
        lines[lines.len().saturating_sub(count)..].join("\n")
    }

    /// Returns the hash of everything so far.
    pub fn hash(&self) -> u64 {
        self.0.lock().hash.digest()
    }

    /// Returns the number of events that were hashed.
    pub fn events(&self) -> u64 {
        self.0.lock().events
    }

    /// Runs `f` with the log of the nodes on this thread as part of the trace. If `is_deep`, the
    /// hash covers the network too.
    pub(super) fn listen<T>(&self, is_deep: bool, f: impl FnOnce() -> T) -> T {
        self.0.lock().is_deep = is_deep;
        let hosts = self.0.lock().hosts.clone();
        let subscriber = TraceSubscriber { trace: self.clone(), next: AtomicU64::new(1), hosts };
        tracing::subscriber::with_default(subscriber, f)
    }
}

impl Inner {
    fn note(&mut self, bytes: &[u8]) {
        self.events += 1;
        self.hash.update(&(bytes.len() as u64).to_le_bytes());
        self.hash.update(bytes);
    }
}

/// A subscriber that adds the log to the trace.
struct TraceSubscriber {
    trace: Trace,
    next: AtomicU64,
    hosts: Arc<Mutex<Hosts>>,
}

/// Names of the running hosts: turmoil runs a host inside a span that carries its name.
#[derive(Default)]
struct Hosts {
    names: BTreeMap<u64, String>,
    entered: Vec<u64>,
}

struct Text(String);

impl Visit for Text {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // Writing to a string cannot fail.
        let _ = match field.name() {
            "message" => write!(self.0, "{value:?} "),
            name => write!(self.0, "{name}={value:?} "),
        };
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        let _ = match field.name() {
            "name" => write!(self.0, "{value}"),
            name => write!(self.0, "{name}={value:?} "),
        };
    }
}

impl Subscriber for TraceSubscriber {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let target = metadata.target();
        if metadata.is_span() {
            return metadata.name() == "node" && target.starts_with(NETWORK);
        }
        target.starts_with("holdfast") && *metadata.level() <= Level::INFO
    }

    fn new_span(&self, attributes: &Attributes<'_>) -> Id {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let mut name = Text(String::new());
        attributes.record(&mut name);
        self.hosts.lock().names.insert(id, name.0);
        Id::from_u64(id)
    }

    fn record(&self, _span: &Id, _values: &Record<'_>) {}

    fn record_follows_from(&self, _span: &Id, _follows: &Id) {}

    fn event(&self, event: &Event<'_>) {
        let mut text = Text(String::new());
        event.record(&mut text);
        let metadata = event.metadata();
        let hosts = self.hosts.lock();
        let host = hosts.entered.last().and_then(|id| hosts.names.get(id)).cloned();
        drop(hosts);
        let level = if *metadata.level() < Level::INFO { "! " } else { "" };
        let target = metadata.target().trim_start_matches("holdfast_");
        let what = format!("{level}{target}: {}", text.0.trim_end());
        self.trace.say(host.as_deref().unwrap_or("-"), what);
    }

    fn enter(&self, span: &Id) {
        self.hosts.lock().entered.push(span.into_u64());
    }

    fn exit(&self, _span: &Id) {
        self.hosts.lock().entered.pop();
    }

    fn try_close(&self, span: Id) -> bool {
        self.hosts.lock().names.remove(&span.into_u64()).is_some()
    }
}
