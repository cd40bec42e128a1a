//! `holdfast dump`: writes records to standard output in key order.
//!
//! Each range (shard) is read as of its own point in time. With `--snapshot`, all ranges are read
//! as of the same one.

use anyhow::Result;
use holdfast_client::{Client, Error, Scan, ScanPage};
use holdfast_terminal::exit::Exit;
use holdfast_terminal::output;

use crate::args::DumpArgs;
use crate::format::{Format, Record, write};
use crate::{THROTTLED_RETRIES_MAX, throttle_delay};

/// Size at which the buffer is written out.
const BUFFER_BYTES: usize = 1 << 18;
/// Number of omitted records that are reported individually.
const REPORTED_MAX: u64 = 10;

/// Counts for the final report.
#[derive(Default)]
struct Counts {
    /// Records that are attached to a lease.
    leased: u64,
    /// Records with a TTL and no lease.
    with_ttl: u64,
    left_out: u64,
}

impl Counts {
    fn leave_out(&mut self, why: &str) {
        self.left_out += 1;
        if self.left_out <= REPORTED_MAX {
            output::note(&format!("skipped: {why}"));
        }
    }

    fn conclude(&self, format: Option<Format>) -> Exit {
        let leased = self.leased;
        let with_ttl = self.with_ttl;
        if format == Some(Format::Tsv) && leased + with_ttl > 0 {
            output::note(&format!(
                "records with a TTL or a lease: {}; TSV stores neither, so these records would \
                 never expire after `load`; to keep TTLs and leases, use --format jsonl or omit \
                 --format",
                leased + with_ttl
            ));
        } else if leased > 0 {
            output::note(&format!(
                "records attached to leases: {leased}; `load` skips them unless you pass \
                 --with-leased"
            ));
        }
        if self.left_out == 0 {
            return Exit::Done;
        }
        output::note(&format!(
            "records skipped because TSV cannot hold them: {}; to include them, use --format \
             jsonl or omit --format",
            self.left_out
        ));
        Exit::Usage
    }
}

/// Returns the next page. If the cluster throttles the scan, waits and retries.
async fn next_page(scan: &mut Scan) -> Result<Option<ScanPage>, Error> {
    for _ in 1..THROTTLED_RETRIES_MAX {
        let page = scan.next_page().await;
        match page.as_ref().err().and_then(throttle_delay) {
            Some(wait) => tokio::time::sleep(wait).await,
            None => return page,
        }
    }
    scan.next_page().await
}

/// Writes the records whose keys start with a prefix to standard output.
///
/// # Errors
/// The scan fails. Records that TSV cannot hold are not an error: they are skipped, and the exit
/// code is 2.
pub async fn run(client: &Client, arguments: &DumpArgs) -> Result<Exit> {
    let scan = client.scan(arguments.prefix.clone());
    let mut scan = if arguments.snapshot { scan.snapshot() } else { scan }.start()?;
    let mut out = Vec::with_capacity(2 * BUFFER_BYTES);
    let mut counts = Counts::default();
    while let Some(page) = next_page(&mut scan).await? {
        for entry in page.entries {
            let record = Record {
                // Convert to wall time, because the reader of a dump does not have the ranges'
                // clocks.
                expires_at_ms: scan.expires_at_wall_ms(&entry),
                lease: entry.lease.map(|lease| lease.to_string()),
                key: entry.key,
                value: entry.value,
            };
            counts.leased += u64::from(record.lease.is_some());
            counts.with_ttl += u64::from(record.expires_at_ms.is_some() && record.lease.is_none());
            if let Err(why) = write(arguments.format, &record, &mut out) {
                counts.leave_out(&why);
            }
            if out.len() >= BUFFER_BYTES {
                output::emit_text(&out)?;
                out.clear();
            }
        }
    }
    output::emit_text(&out)?;
    Ok(counts.conclude(arguments.format))
}
