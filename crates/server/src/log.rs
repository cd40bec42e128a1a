//! The log of the process, written to standard error.
//!
//! Lines are queued and written by a thread of their own. A write blocks while the reader pauses,
//! and fails if the reader is gone or its disk is full. Neither may delay or stop a node.
//!
//! Invariants:
//! * A caller that logs never waits and never learns that writing failed.
//! * At most [`QUEUE_BYTES_MAX`] are queued; further lines are dropped, and their count is logged.
//! * A warning that repeats is written a few times, then once per [`WINDOW`] with its count.

use std::collections::{HashMap, VecDeque};
use std::ffi::OsStr;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};

use holdfast_runtime::thread;
use parking_lot::{Condvar, Mutex};
use tracing::callsite::Identifier;
use tracing::{Level, Metadata};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;

/// Maximum size of the lines that wait, bytes.
const QUEUE_BYTES_MAX: usize = 4 << 20;
/// Maximum number of warnings from one call site that are written within a [`WINDOW`].
const REPEATS_MAX: u64 = 20;
/// Period in which the warnings from one call site are counted together.
const WINDOW: Duration = Duration::from_secs(10);
/// Maximum time that an exiting process waits for the last lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before writing again to a descriptor that accepts nothing now.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The log. Clones are the same log.
#[derive(Clone)]
pub(crate) struct Log(Arc<Shared>);

struct Shared {
    // Held for the time of a push or a swap, never while anything is written.
    queue: Mutex<Queue>,
    /// Notified when lines wait.
    lines: Condvar,
    /// Notified when everything was written.
    idle: Condvar,
}

#[derive(Default)]
struct Queue {
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
    /// Lines that were lost since their number was last logged.
    lost: u64,
    is_writing: bool,
    repeats: HashMap<Identifier, RepeatedWarnings>,
}

/// The warnings from one call site, within one window.
struct RepeatedWarnings {
    since: Instant,
    suppressed: u64,
    written: u64,
    last: Vec<u8>,
}

impl Queue {
    fn push(&mut self, line: Vec<u8>) {
        if self.bytes + line.len() > QUEUE_BYTES_MAX {
            self.lost += 1;
            return;
        }
        self.bytes += line.len();
        self.lines.push_back(line);
    }

    /// Queues a warning, or only counts it after [`REPEATS_MAX`] from its call site in this window.
    fn push_warning(&mut self, call_site: Identifier, line: Vec<u8>, now: Instant) {
        let new = || RepeatedWarnings { since: now, suppressed: 0, written: 0, last: Vec::new() };
        let repeats = self.repeats.entry(call_site).or_insert_with(new);
        if repeats.written < REPEATS_MAX {
            repeats.written += 1;
            self.push(line);
        } else {
            repeats.suppressed += 1;
            repeats.last = line;
        }
    }

    /// Queues a summary of the lines that were suppressed in the windows that have ended.
    fn summarize(&mut self, now: Instant) {
        let is_over =
            |repeats: &RepeatedWarnings| now.saturating_duration_since(repeats.since) >= WINDOW;
        let over: Vec<_> = self.repeats.extract_if(|_, repeats| is_over(repeats)).collect();
        for (_, repeats) in over.into_iter().filter(|(_, repeats)| repeats.suppressed > 0) {
            let count = repeats.suppressed;
            let summary = format!("similar warnings suppressed: {count}; the last one was:\n");
            self.push(summary.into_bytes());
            self.push(repeats.last);
        }
    }

    /// Returns all waiting lines in one piece, and their number.
    fn take(&mut self) -> (Vec<u8>, u64) {
        let count = self.lines.len() as u64;
        self.bytes = 0;
        (self.lines.drain(..).flatten().collect(), count)
    }
}

impl Log {
    /// Starts a log with a thread that writes it to `out`.
    ///
    /// # Errors
    /// Fails if the thread cannot be started.
    pub(crate) fn start(mut out: impl Write + Send + 'static) -> io::Result<Self> {
        let queue = Mutex::default();
        let log = Self(Arc::new(Shared { queue, lines: Condvar::new(), idle: Condvar::new() }));
        let shared = log.0.clone();
        thread("log", move || {
            loop {
                shared.write_next(&mut out);
            }
        })?;
        Ok(log)
    }

    /// Writes `text` just before the process exits. Waits until it and all earlier lines are
    /// written, but not for a reader that pauses.
    pub(crate) fn write_and_finish(&self, text: &str) {
        // The thread that ends the process may be the one that holds the queue.
        let Some(mut queue) = self.0.queue.try_lock_for(FLUSH_TIMEOUT) else { return };
        queue.push(format!("{text}\n").into_bytes());
        drop(queue);
        self.finish();
    }

    /// Waits until everything is written, but not for a reader that pauses.
    pub(crate) fn finish(&self) {
        let mut queue = self.0.queue.lock();
        self.0.lines.notify_one();
        let end = Instant::now() + FLUSH_TIMEOUT;
        while (queue.is_writing || !queue.lines.is_empty())
            && !self.0.idle.wait_until(&mut queue, end).timed_out()
        {}
    }
}

impl Shared {
    /// Waits for lines and writes them.
    fn write_next(&self, out: &mut impl Write) {
        let mut queue = self.queue.lock();
        queue.is_writing = false;
        if queue.lines.is_empty() {
            self.idle.notify_all();
            if queue.repeats.is_empty() {
                self.lines.wait(&mut queue);
            } else {
                // Suppressed lines are summarized even if no other line follows.
                self.lines.wait_for(&mut queue, WINDOW / 10);
            }
        }
        queue.summarize(Instant::now());
        let (text, count) = queue.take();
        if text.is_empty() {
            return;
        }
        queue.is_writing = true;
        let lost = std::mem::take(&mut queue.lost);
        drop(queue);
        let reported = match lost {
            0 => Ok(()),
            _ => out.write_all(format!("log lines lost: {lost}\n").as_bytes()),
        };
        if reported.and_then(|()| out.write_all(&text)).is_err() {
            self.queue.lock().lost += lost + count;
        }
    }
}

/// Writer of one line.
pub(crate) struct Line<'a> {
    log: &'a Log,
    /// The call site, if its lines may be suppressed.
    call_site: Option<Identifier>,
}

impl Write for Line<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut queue = self.log.0.queue.lock();
        match self.call_site.take() {
            Some(call_site) => queue.push_warning(call_site, line.to_vec(), Instant::now()),
            None => queue.push(line.to_vec()),
        }
        self.log.0.lines.notify_one();
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for Log {
    type Writer = Line<'a>;

    fn make_writer(&'a self) -> Line<'a> {
        Line { log: self, call_site: None }
    }

    fn make_writer_for(&'a self, meta: &Metadata<'_>) -> Line<'a> {
        let call_site = (*meta.level() == Level::WARN).then(|| meta.callsite());
        Line { log: self, call_site }
    }
}

/// Standard error, without the lock that panics and other threads may want while a write waits.
pub(crate) struct Stderr;

impl Write for Stderr {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        loop {
            match rustix::io::write(io::stderr(), text) {
                Err(rustix::io::Errno::INTR) => {}
                // Another user of the descriptor has made it non-blocking.
                Err(rustix::io::Errno::AGAIN) => std::thread::sleep(RETRY_DELAY),
                written => return Ok(written?),
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Changes the log level while the process runs.
pub(crate) type SetLevel = Box<dyn Fn(&str) + Send + Sync>;

/// Targets that a log level may name, and those that it then covers as well, unless it names them
/// itself: code that has moved is still found under its previous name.
const MOVED_TARGETS: &[(&str, &str)] = &[
    ("holdfast_cluster::admit", "holdfast_cluster::nodes::admission"),
    ("holdfast_cluster::check", "holdfast_cluster::consistency::check"),
    ("holdfast_cluster::check", "holdfast_cluster::consistency::schedule"),
    ("holdfast_cluster::divergence", "holdfast_cluster::consistency::divergence"),
    ("holdfast_cluster::divergence", "holdfast_cluster::consistency::quarantine"),
    ("holdfast_cluster::driver", "holdfast_cluster::moves::planner"),
    ("holdfast_cluster::dropping", "holdfast_cluster::keyspaces::dropping"),
    ("holdfast_cluster::finish", "holdfast_cluster::keyspaces::reconciler"),
    ("holdfast_cluster::follow", "holdfast_cluster::system_range::follow"),
    ("holdfast_cluster::follow", "holdfast_cluster::system_range::map_file"),
    ("holdfast_cluster::founding", "holdfast_cluster::bootstrap"),
    ("holdfast_cluster::join", "holdfast_cluster::bootstrap::join"),
    ("holdfast_cluster::led", "holdfast_cluster::moves::local_range"),
    ("holdfast_cluster::maps", "holdfast_cluster::system_range::map_discovery"),
    ("holdfast_cluster::quota", "holdfast_cluster::quotas"),
    ("holdfast_cluster::record", "holdfast_cluster::nodes::own_record"),
    ("holdfast_cluster::refound", "holdfast_cluster::keyspaces::first_leader"),
    ("holdfast_cluster::removed", "holdfast_cluster::moves::cleanup"),
    ("holdfast_cluster::room", "holdfast_cluster::leaders::evacuation"),
    ("holdfast_cluster::seeds", "holdfast_cluster::bootstrap::seeds"),
    ("holdfast_cluster::steward", "holdfast_cluster::leaders"),
    ("holdfast_cluster::steward", "holdfast_cluster::upkeep"),
    ("holdfast_cluster::tally", "holdfast_cluster::quotas::count"),
    ("holdfast_grpc::accept", "holdfast_grpc::transport::accept"),
    ("holdfast_grpc::connection", "holdfast_grpc::transport::connection"),
    ("holdfast_grpc::leaving", "holdfast_grpc::transport::paced"),
    ("holdfast_grpc::transport::leaving", "holdfast_grpc::transport::paced"),
    ("holdfast_node", "holdfast_access"),
    ("holdfast_node", "holdfast_cluster"),
    ("holdfast_node", "holdfast_gateway"),
    ("holdfast_node", "holdfast_grpc"),
    ("holdfast_node::lifecycle::accept", "holdfast_grpc::transport::accept"),
    ("holdfast_node::router", "holdfast_gateway::router"),
    ("holdfast_node::services", "holdfast_grpc"),
    ("holdfast_node::system", "holdfast_cluster"),
    ("holdfast_node::users", "holdfast_access::users"),
    ("holdfast_replica", "holdfast_watch"),
    ("holdfast_replica::keeper", "holdfast_replica::background"),
    ("holdfast_replica::watch", "holdfast_watch"),
    ("holdfast_runtime::tls::complaints", "holdfast_runtime::tls::refusal_log"),
];

/// Returns the filter for `level`. openraft and the transport log every step at `info`; to see
/// that, `level` has to name them. A change of the level itself is logged at every level.
fn filter(level: &str) -> EnvFilter {
    let others = "openraft=error,h2=warn,hyper=warn,tonic=warn,tower=warn";
    // A list may have blanks after its commas, which the filter itself refuses.
    let named: Vec<&str> = level.split(',').map(str::trim).collect();
    let mut moved = String::new();
    for (from, to) in MOVED_TARGETS {
        let rests = named.iter().filter_map(|one| one.strip_prefix(from));
        let is_module = from.contains("::");
        let is_end = |rest: &&str| {
            rest.is_empty() || rest.starts_with(['=', '[']) || is_module && rest.starts_with("::")
        };
        for rest in rests.filter(is_end) {
            moved.push_str(&format!("{to}{rest},"));
        }
    }
    let named = named.join(",");
    let level = format!("{others},holdfast_server::log=info,{moved}{named}");
    EnvFilter::try_new(level).unwrap_or_else(|_| EnvFilter::new("info"))
}

/// Whether `NO_COLOR` forbids colour: an empty value does not (no-color.org).
fn forbids_colour(no_color: Option<&OsStr>) -> bool {
    no_color.is_some_and(|value| !value.is_empty())
}

/// Starts the log of the process.
///
/// # Errors
/// Fails if the thread of the log cannot be started.
pub(crate) fn start(level: &str) -> io::Result<(Log, SetLevel)> {
    let log = Log::start(Stderr)?;
    let is_terminal = io::IsTerminal::is_terminal(&io::stderr());
    let has_colour = is_terminal && !forbids_colour(std::env::var_os("NO_COLOR").as_deref());
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter(level))
        .with_writer(log.clone())
        .with_ansi(has_colour)
        .with_filter_reloading();
    let handle = builder.reload_handle();
    builder.init();
    let set_level: SetLevel = Box::new(move |level| match handle.reload(filter(level)) {
        Ok(()) => tracing::info!(level, "log level changed"),
        Err(error) => tracing::error!(%error, "cannot change the log level"),
    });
    Ok((log, set_level))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tracing::callsite::Callsite;
    use tracing::subscriber::Interest;

    use super::*;

    /// A reader that takes one piece at a time, when the test tells it to.
    struct Slow {
        turns: mpsc::Receiver<io::Result<()>>,
        taken: mpsc::Sender<String>,
    }

    impl Write for Slow {
        fn write(&mut self, text: &[u8]) -> io::Result<usize> {
            // Without further turns it fails like a pipe whose reader is gone.
            self.turns.recv().unwrap_or_else(|_| Err(io::ErrorKind::BrokenPipe.into()))?;
            let _ = self.taken.send(String::from_utf8_lossy(text).into_owned());
            Ok(text.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn slow() -> (Log, mpsc::Sender<io::Result<()>>, mpsc::Receiver<String>) {
        let ((turn, turns), (taken, texts)) = (mpsc::channel(), mpsc::channel());
        (Log::start(Slow { turns, taken }).unwrap(), turn, texts)
    }

    #[test]
    fn the_level_of_a_node_is_that_of_its_parts_unless_they_have_their_own() {
        let filter = filter("info,holdfast_node=debug,holdfast_grpc=warn").to_string();
        let directives: Vec<_> = filter.split(',').collect();
        for one in ["holdfast_node=debug", "holdfast_gateway=debug", "holdfast_grpc=warn", "info"] {
            assert!(directives.contains(&one), "{one} in {filter}");
        }
        assert!(!directives.contains(&"holdfast_grpc=debug"), "{filter}");
    }

    #[test]
    fn a_level_may_name_modules_by_former_names_and_have_blanks() {
        let filter =
            filter("info, holdfast_node::router::write=error, holdfast_node=warn").to_string();
        let directives: Vec<_> = filter.split(',').collect();
        let moved = "holdfast_gateway::router::write=error";
        for one in [moved, "holdfast_access=warn", "holdfast_cluster=warn", "openraft=error"] {
            assert!(directives.contains(&one), "{one} in {filter}");
        }
    }

    #[test]
    fn previous_name_of_a_cluster_module_selects_only_its_successors() {
        let level = "warn,holdfast_cluster::dropping=debug,holdfast_cluster::check=off";
        let filter = filter(level).to_string();
        assert!(filter.contains("holdfast_cluster::keyspaces::dropping=debug"), "{filter}");
        assert!(filter.contains("holdfast_cluster::consistency::check=off"), "{filter}");
        assert!(!filter.contains("consistency=off") && !filter.contains("divergence"), "{filter}");
    }

    #[test]
    fn a_level_may_name_spans_and_fields_and_one_that_cannot_be_read_is_info() {
        for (level, directive) in [
            ("warn,[call{keyspace=a}]=debug", "[call{keyspace=a}]=debug"),
            ("warn,h2[Connection]=info", "h2[Connection]=info"),
            ("warn,holdfast_grpc[{code}]=debug", "holdfast_grpc[{code}]=debug"),
            ("warn,holdfast_node[{code}]=debug", "holdfast_gateway[{code}]=debug"),
            ("warn,holdfast_lsm=off", "holdfast_lsm=off"),
        ] {
            let filter = filter(level).to_string();
            let directives: Vec<_> = filter.split(',').collect();
            assert!(directives.contains(&directive) && directives.contains(&"warn"), "{filter}");
        }
        assert_eq!(filter("a=b=debug").to_string(), "info");
    }

    #[test]
    fn lines_that_nobody_reads_are_dropped_and_counted() {
        let (log, turn, texts) = slow();
        let line = vec![b'x'; 1 << 20];
        log.make_writer().write_all(&line).unwrap();
        while !log.0.queue.lock().is_writing {
            std::thread::sleep(RETRY_DELAY);
        }
        // Four fit, and none of them waits for the reader.
        for _ in 0..10 {
            log.make_writer().write_all(&line).unwrap();
        }
        let lost = log.0.queue.lock().lost;
        assert_eq!(lost, 6);
        for _ in 0..3 {
            turn.send(Ok(())).unwrap();
        }
        let reported = texts.iter().find(|text| !text.starts_with('x')).unwrap();
        assert_eq!(reported, format!("log lines lost: {lost}\n"));
    }

    #[test]
    fn lines_that_cannot_be_written_are_lost_and_the_log_goes_on() {
        let (log, turn, texts) = slow();
        turn.send(Err(io::ErrorKind::StorageFull.into())).unwrap();
        log.make_writer().write_all(b"one\n").unwrap();
        while log.0.queue.lock().lost == 0 {
            std::thread::yield_now();
        }
        turn.send(Ok(())).unwrap();
        turn.send(Ok(())).unwrap();
        log.write_and_finish("two");
        assert_eq!(texts.recv().unwrap(), "log lines lost: 1\n");
        assert_eq!(texts.recv().unwrap(), "two\n");
    }

    #[test]
    fn an_empty_no_color_forbids_nothing() {
        let reported =
            [None, Some(""), Some("0")].map(|value| forbids_colour(value.map(OsStr::new)));
        assert_eq!(reported, [false, false, true]);
    }

    struct Place;

    impl Callsite for Place {
        fn set_interest(&self, _: Interest) {}

        fn metadata(&self) -> &Metadata<'_> {
            unreachable!("only its identity counts")
        }
    }

    static PLACE: Place = Place;

    #[test]
    fn repeated_warnings_are_summed_up_when_their_window_is_over() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        for i in 0..REPEATS_MAX + 3 {
            queue.push_warning(Identifier(&PLACE), format!("{i}\n").into_bytes(), now);
        }
        assert_eq!(queue.take().1, REPEATS_MAX);
        queue.summarize(now + WINDOW / 2);
        assert!(queue.lines.is_empty());
        queue.summarize(now + WINDOW);
        let (text, _) = queue.take();
        assert_eq!(text, b"similar warnings suppressed: 3; the last one was:\n22\n");
        queue.push_warning(Identifier(&PLACE), b"again\n".to_vec(), now + WINDOW);
        assert_eq!(queue.take().0, b"again\n");
    }

    #[test]
    fn moved_targets_lead_to_modules_that_exist() {
        let crates = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        for (_, target) in MOVED_TARGETS {
            let (name, modules) = target.split_once("::").unwrap_or((target, "lib"));
            let path = format!("{}/src/{}", &name["holdfast_".len()..], modules.replace("::", "/"));
            let exists = std::fs::read_dir(&crates).unwrap().any(|group| {
                let module = group.unwrap().path().join(&path);
                module.is_dir() || module.with_extension("rs").is_file()
            });
            assert!(exists, "{target}");
        }
    }
}
