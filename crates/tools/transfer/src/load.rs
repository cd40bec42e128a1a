//! `holdfast load`: reads files, writes their records in batches, and reports rejected lines.
//!
//! Each batch goes to one range (shard), and each record succeeds or fails on its own. Files are
//! loaded one after another, and the lines of a key in their order, so the last one wins.
//!
//! Progress is recorded in `$XDG_STATE_HOME/holdfast` (default `~/.local/state/holdfast`): the
//! number of leading lines whose records are all acknowledged. `--resume` continues there. Loading
//! a line twice is harmless, because all lines after it are loaded again too. In a JSON document,
//! which may be a single line, record numbers replace line numbers.
//!
//! Puts use client sessions, which deduplicate retries, although that costs two more log entries
//! per range. Without a session, a node that was paused could apply an old attempt much later, and
//! overwrite a later line or another client's write.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use anyhow::Result;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use holdfast_client::{Client, Error};
use holdfast_model::{ClusterMap, position};
use holdfast_terminal::exit::{Exit, call_json, refused};
use holdfast_terminal::output::{self, Output};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;

use crate::args::{InputFormat, LoadArgs};
use crate::format::Record;
use crate::progress::Checkpoint;
use crate::queues::{RangeQueues, queue_of};
use crate::send::{BatchResult, is_rejection, send};
use crate::source::{FormatOptions, InputFile, Item, open};

/// Maximum number of chunks of a file in the queue; each may contain one record of any length.
const CHUNKS_READ_AHEAD: usize = 4;
/// Maximum number of lines in a chunk.
const CHUNK_LINES_MAX: usize = 1_000;
/// Size of the records at which a chunk is closed.
const CHUNK_BYTES: usize = 1 << 18;
/// Interval of [`RangeQueues::tick`], which sends the records that wait in the queue of each range.
/// A record waits at most two intervals for its batch to fill.
const TICK_INTERVAL: Duration = Duration::from_millis(500);
/// Number of rejected lines that are reported individually.
const REPORTED_MAX: u64 = 10;
/// Interval at which the progress is recorded.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Counts of the outcomes of all lines.
#[derive(Default)]
struct LoadReport {
    loaded: u64,
    rejected: u64,
    /// Records that may or may not have been written.
    unknown: u64,
    /// Records that had already expired.
    expired: u64,
    /// Records that belonged to a lease.
    leased: u64,
    /// The first rejected lines.
    rejections: Vec<Value>,
    failure: Option<Error>,
    /// The reason why the rest of the file could not be read.
    unread: Option<String>,
    /// Path of the file.
    path: String,
    /// Prefix of line numbers in messages if there are several files.
    file: String,
    /// The unit of the numbers in messages: "line" or "record".
    unit: &'static str,
    /// Whether the file can be read only once.
    is_pipe: bool,
}

impl LoadReport {
    fn reject(&mut self, line: u64, why: &str) {
        self.rejected += 1;
        if self.rejected <= REPORTED_MAX {
            output::note(&format!("{}{} {line} rejected: {why}", self.file, self.unit));
            self.rejections.push(json!({"file": self.path, "line": line, "reason": why}));
        } else if self.rejected == REPORTED_MAX + 1 {
            output::note(&format!("further rejected {}s are counted but not listed", self.unit));
        }
    }

    /// Adds the result of one batch.
    fn take(&mut self, failures: Vec<(u64, Error)>, expired: u64, records: usize) {
        self.expired += expired;
        self.loaded += (records - failures.len()) as u64 - expired;
        for (line, error) in failures {
            if error.is_unknown() {
                self.unknown += 1;
                // This error takes precedence: other exit codes mean that nothing was changed.
                self.failure = Some(error);
            } else if is_rejection(&error) {
                self.reject(line, &error.to_string());
            } else {
                self.failure.get_or_insert(error);
            }
        }
    }
}

fn bar() -> ProgressBar {
    if !output::decorated() || !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::new_spinner();
    let style = ProgressStyle::with_template("{spinner} {pos} records, {per_sec}, {elapsed}");
    bar.set_style(style.expect("the template is constant"));
    bar
}

/// The content of a line, as found by the reading thread.
enum LineContent {
    Record(Record),
    Rejected(String),
    /// The rest of the file cannot be read.
    Failed(String),
    /// There are no more lines.
    End,
}

/// Consecutive lines with their numbers.
type LineChunk = Vec<(u64, LineContent)>;

/// Reads the lines after the first `skip` on a separate thread, so that earlier lines are written
/// while a pipe blocks. Lines that arrive together are sent as one chunk, because each send wakes a
/// thread.
fn read(mut source: InputFile, file: String, skip: u64) -> mpsc::Receiver<LineChunk> {
    let (sender, receiver) = mpsc::channel(CHUNKS_READ_AHEAD);
    std::thread::spawn(move || {
        let mut chunk = LineChunk::new();
        let mut bytes = 0;
        loop {
            let found = match source.next(skip) {
                Ok(Item::End) => Some(LineContent::End),
                Ok(Item::Skipped) => None,
                // `InvalidFile` would fail a whole file, but in a pipe it rejects only this line.
                Ok(Item::Rejected(why) | Item::InvalidFile(why)) => {
                    Some(LineContent::Rejected(why))
                }
                Ok(Item::Record(record)) => {
                    bytes += record.key.len() + record.value.len();
                    Some(LineContent::Record(record))
                }
                Err(why) => Some(LineContent::Failed(why)),
            };
            source.warnings().for_each(|warning| output::note(&format!("{file}{warning}")));
            let is_last = matches!(found, Some(LineContent::Failed(_) | LineContent::End));
            chunk.extend(found.map(|found| (source.number(), found)));
            let is_full = chunk.len() >= CHUNK_LINES_MAX || bytes >= CHUNK_BYTES;
            let is_whole = is_last || !source.is_next_buffered() || is_full;
            if is_whole {
                bytes = 0;
            }
            let is_due = is_whole && !chunk.is_empty();
            // Without a receiver, loading has ended.
            if is_due && sender.blocking_send(std::mem::take(&mut chunk)).is_err() || is_last {
                return;
            }
        }
    });
    receiver
}

/// The state of one file's loading.
struct FileLoad<'w> {
    client: Client,
    /// The clients of the additional writers, created on demand.
    forks: &'w mut Vec<Client>,
    /// A key of each range in which a session is yet to be opened.
    unopened: Vec<Bytes>,
    /// The cluster map at the start of the load. It only decides which records share a batch.
    map: ClusterMap,
    queues: RangeQueues,
    tally: LoadReport,
    /// Number of lines that have been read.
    read: u64,
    /// Whether records that belonged to a lease are loaded too, without an expiry.
    with_leased: bool,
}

impl<'w> FileLoad<'w> {
    /// Begins a file of which `read` lines are skipped.
    fn new(
        client: &Client,
        forks: &'w mut Vec<Client>,
        tally: LoadReport,
        read: u64,
        with_leased: bool,
    ) -> Self {
        let map = client.map();
        let ranges = map.ranges_of(client.keyspace_name());
        let queues = RangeQueues::new(ranges.map_or(usize::MAX, |ranges| ranges.len()));
        Self {
            client: client.clone(),
            forks,
            unopened: Vec::new(),
            map,
            queues,
            tally,
            read,
            with_leased,
        }
    }

    /// Returns the client of a writer.
    fn client(&mut self, writer: usize) -> Client {
        while self.forks.len() < writer {
            self.forks.push(self.client.fork());
        }
        let fork = writer.checked_sub(1).and_then(|index| self.forks.get(index));
        fork.unwrap_or(&self.client).clone()
    }

    /// Processes a chunk of the file; returns whether it is the last one.
    fn take_chunk(&mut self, chunk: LineChunk) -> bool {
        let is_last = matches!(chunk.last(), Some((_, LineContent::End | LineContent::Failed(_))));
        for (line, found) in chunk {
            self.take(line, found);
        }
        if is_last {
            self.queues.complete();
        }
        is_last
    }

    /// Processes a line.
    fn take(&mut self, line: u64, found: LineContent) {
        self.read = line;
        match found {
            LineContent::Record(record) if record.lease.is_some() && !self.with_leased => {
                self.tally.leased += 1;
            }
            LineContent::Record(record) => {
                let hash = position(&record.key);
                let range = queue_of(&self.map, self.client.keyspace_name(), hash);
                let key = record.key.clone();
                if self.queues.push(range, line, record) {
                    self.unopened.push(key);
                }
            }
            LineContent::Rejected(why) => self.tally.reject(line, &why),
            // The error is reported after the preceding records have been written.
            LineContent::Failed(why) => self.tally.unread = Some(why),
            LineContent::End => {}
        }
    }

    /// Processes the end of a batch.
    fn ended(&mut self, sent: BatchResult) {
        let failed = sent.failures.iter().filter(|(_, error)| !is_rejection(error));
        self.queues.ended(sent.range, sent.writer, failed.map(|(line, _)| *line).min());
        if sent.was_throttled {
            self.queues.slow_down();
        }
        self.tally.take(sent.failures, sent.expired, sent.records);
    }

    /// Writes all records that arrive on `found`; calls `progress` after each batch.
    async fn run(
        &mut self,
        mut found: mpsc::Receiver<LineChunk>,
        mut progress: impl FnMut(&Self),
    ) -> Result<()> {
        let (mut in_flight, mut is_read) = (FuturesUnordered::new(), false);
        // Sessions are opened while the first batches are still being read.
        let mut opening = FuturesUnordered::new();
        let mut ticker = tokio::time::interval(TICK_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_healthy = self.tally.failure.is_none();
            for key in self.unopened.drain(..) {
                let client = self.client.clone();
                opening.push(async move { client.open_session(&key).await });
            }
            self.queues.opening = opening.len();
            while is_healthy && let Some(batch) = self.queues.take() {
                in_flight.push(send(self.client(batch.writer), batch));
            }
            if in_flight.is_empty() && (is_read || !is_healthy) {
                let unread = self.tally.unread.take().map(Error::Invalid);
                self.tally.failure = self.tally.failure.take().or(unread);
                return Ok(());
            }
            let may_read = is_healthy && !is_read && !self.queues.is_full();
            tokio::select! {
                Some(sent) = in_flight.next(), if !in_flight.is_empty() => {
                    self.ended(sent);
                    progress(&*self);
                }
                chunk = found.recv(), if may_read => match chunk {
                    Some(chunk) => is_read = self.take_chunk(chunk),
                    // The reading thread has died before the end of the file.
                    None => return Err(refused("reading stopped before end of file".to_owned())),
                },
                // After an error, the first batch of the range tries again, and reports it.
                Some(_) = opening.next(), if !opening.is_empty() => {}
                _ = ticker.tick() => self.queues.tick(),
            }
        }
    }
}

/// Returns the format options of the command line.
///
/// # Errors
/// They contradict each other.
fn format_options(arguments: &LoadArgs) -> Result<FormatOptions> {
    let decision = |yes: bool, no: bool| yes.then_some(true).or(no.then_some(false));
    let is_csv = arguments.delimiter.is_some() || arguments.columns.is_some();
    if is_csv && arguments.format.is_some_and(|format| format != InputFormat::Csv) {
        return Err(refused("--delimiter and --columns apply only to CSV; omit --format"));
    }
    Ok(FormatOptions {
        format: arguments.format.or(is_csv.then_some(InputFormat::Csv)),
        delimiter: arguments.delimiter,
        columns: arguments.columns,
        has_header: decision(arguments.header, arguments.no_header),
        has_crlf: decision(arguments.crlf, arguments.no_crlf),
        is_quoted: decision(arguments.quoted, arguments.no_quoted),
        has_empty_values: arguments.empty_values,
    })
}

/// Returns the ids of the cluster and of its keyspace `name`. Progress is recorded by id, because a
/// recreated cluster or keyspace with the same name lacks the records loaded earlier.
fn target(map: &ClusterMap, name: &str) -> String {
    let keyspace = map.keyspace(name).map_or(0, |keyspace| keyspace.id.0);
    format!("{} {keyspace}", map.cluster)
}

/// Loads the files one after another into `keyspace`, which is that of `client`.
///
/// # Errors
/// A file cannot be read or loaded, or no node responds.
pub async fn run(
    client: &Client,
    keyspace: &str,
    form: Output,
    arguments: &LoadArgs,
) -> Result<Exit> {
    let mut forks = Vec::new();
    let exit = load_files(client, &mut forks, keyspace, form, arguments).await;
    join_all(forks.into_iter().map(Client::close)).await;
    exit
}

async fn load_files(
    client: &Client,
    forks: &mut Vec<Client>,
    keyspace: &str,
    form: Output,
    arguments: &LoadArgs,
) -> Result<Exit> {
    let started = Instant::now();
    let options = format_options(arguments)?;
    let mut files = Vec::new();
    for file in &arguments.files {
        let name = file.display();
        let (source, warnings) =
            open(file, options).map_err(|e| refused(format!("{name}: {e}")))?;
        warnings.iter().for_each(|warning| output::note(&format!("{name}: {warning}")));
        files.push((file, source));
    }
    // Records are assigned to queues by the map.
    client.ready().await?;
    let target = target(&client.map(), keyspace);
    let checkpoints: Vec<Checkpoint> =
        files.iter().map(|(file, _)| Checkpoint::of(file, &target)).collect();
    if !arguments.resume {
        checkpoints.iter().for_each(Checkpoint::remove);
    }
    let mut tally = LoadReport::default();
    let mut skipped = 0;
    let bar = bar();
    for (index, ((file, source), checkpoint)) in files.into_iter().zip(&checkpoints).enumerate() {
        tally.path = file.display().to_string();
        tally.unit = source.unit();
        tally.is_pipe = source.is_pipe();
        if arguments.files.len() > 1 {
            tally.file = format!("{}: ", tally.path);
        }
        let skip = if arguments.resume && !tally.is_pipe { checkpoint.read() } else { 0 };
        skipped += skip;
        let mut loading = FileLoad::new(client, forks, tally, skip, arguments.with_leased);
        let mut saved_at = Instant::now();
        let mut later = checkpoints.iter().skip(index + 1);
        let progress = |loading: &FileLoad<'_>| {
            // This file may have overwritten what later ones have loaded before.
            later.by_ref().for_each(Checkpoint::remove);
            bar.set_position(loading.tally.loaded);
            if saved_at.elapsed() >= PROGRESS_INTERVAL {
                checkpoint.write(loading.queues.settled(loading.read));
                saved_at = Instant::now();
            }
        };
        let found = read(source, loading.tally.file.clone(), skip);
        loading.run(found, progress).await?;
        let settled = loading.queues.settled(loading.read);
        tally = loading.tally;
        if let Some(error) = &tally.failure {
            checkpoint.write(settled);
            bar.finish_and_clear();
            report(form, &tally, skipped, started.elapsed())?;
            return Ok(stopped(form, error, &tally, settled));
        }
        // Loading this file again after a later one has begun would undo a part of the later one.
        if arguments.files.len() > 1 {
            checkpoint.write(settled);
        }
    }
    bar.finish_and_clear();
    report(form, &tally, skipped, started.elapsed())?;
    checkpoints.iter().for_each(Checkpoint::remove);
    Ok(if tally.rejected == 0 { Exit::Done } else { Exit::Usage })
}

/// Reports the error that has ended loading after line `settled`; returns the exit code for it.
fn stopped(form: Output, error: &Error, tally: &LoadReport, settled: u64) -> Exit {
    let line = format!("{}{} {settled}", tally.file, tally.unit);
    // Standard input and pipes cannot be read again.
    let text = match (tally.is_pipe || tally.path == "-", error) {
        (true, _) => format!("stopped after {line}: {error}"),
        (_, Error::UnknownKeyspace(_)) => format!("stopped: {error}"),
        _ => format!("stopped: {error}; `load --resume` continues after {line}"),
    };
    let mut document = json!({"error": call_json(error)});
    document["error"]["message"] = text.as_str().into();
    output::verdict(form, &document, &text);
    error.into()
}

/// Reports how many valid records were left out, and why.
fn explain(tally: &LoadReport) {
    if tally.expired > 0 {
        output::note(&format!("records skipped because they have expired: {}", tally.expired));
    }
    if tally.leased > 0 {
        output::note(&format!(
            "records skipped because they were attached to leases: {}; --with-leased loads them \
             without a lease",
            tally.leased
        ));
    }
}

fn report(form: Output, tally: &LoadReport, skip: u64, took: Duration) -> Result<()> {
    explain(tally);
    let seconds = took.as_secs_f64();
    if form == Output::Json {
        let loaded = tally.loaded;
        let rejected = tally.rejected;
        output::line(
            &json!({
                "loaded": loaded, "rejected": rejected, "unknown": tally.unknown,
                "ended": tally.expired, "leased": tally.leased,
                "lines_skipped": skip, "seconds": seconds, "rejections": tally.rejections,
                "error": tally.failure.as_ref().map(call_json),
            })
            .to_string(),
        )?;
        return Ok(());
    }
    let rate = tally.loaded as f64 / seconds.max(1e-3);
    let skipped =
        if skip > 0 { format!(", {skip} {}s skipped", tally.unit) } else { String::new() };
    output::line(&format!(
        "{} records loaded, {} rejected{skipped} in {seconds:.1} s ({rate:.0}/s)",
        tally.loaded, tally.rejected,
    ))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_outcome_is_what_ends_a_load_whatever_failed_besides() {
        let (full, unknown) = (Error::DiskFull("full".into()), Error::Unknown("lost".into()));
        for failures in [[&full, &unknown], [&unknown, &full]] {
            let mut tally = LoadReport::default();
            tally.take((1..).zip(failures.map(Error::clone)).collect(), 0, 2);
            assert_eq!(tally.failure, Some(unknown.clone()));
        }
    }
}
