//! `holdfast dump`: all records in key order, as of one point in time per range or for all.

use anyhow::Result;
use holdfast_client::{Client, Error, Scan, ScanPage};
use holdfast_terminal::exit::Exit;
use holdfast_terminal::output;

use crate::args::DumpArgs;
use crate::format::{Format, Record, write};
use crate::{TURNS_MAX, next_turn};

/// Size at which the buffer is written out.
const BUFFER_BYTES: usize = 1 << 18;
/// Number of omitted records that are reported individually.
const REPORTED_MAX: u64 = 10;

/// Counts for the final report.
#[derive(Default)]
struct Tally {
    leased: u64,
    ending: u64,
    left_out: u64,
}

impl Tally {
    fn leave_out(&mut self, why: &str) {
        self.left_out += 1;
        if self.left_out <= REPORTED_MAX {
            output::note(&format!("skipped: {why}"));
        }
    }

    fn conclude(&self, format: Option<Format>) -> Exit {
        let leased = self.leased;
        let ending = self.ending;
        if format == Some(Format::Tsv) && leased + ending > 0 {
            output::note(&format!(
                "records with a TTL or a lease: {}; TSV stores neither, so these records would \
                 never expire after `load`; to keep TTLs and leases, use --format jsonl or omit \
                 --format",
                leased + ending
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

/// Returns the next page, as soon as the keyspace has a turn for it.
async fn next_page(scan: &mut Scan) -> Result<Option<ScanPage>, Error> {
    for _ in 1..TURNS_MAX {
        let page = scan.next_page().await;
        match page.as_ref().err().and_then(next_turn) {
            Some(wait) => tokio::time::sleep(wait).await,
            None => return page,
        }
    }
    scan.next_page().await
}

/// Writes the records whose keys start with a prefix to standard output.
///
/// # Errors
/// Those of the scan. Records that TSV cannot hold are left out, and the exit code is 2 then.
pub async fn run(client: &Client, arguments: &DumpArgs) -> Result<Exit> {
    let scan = client.scan(arguments.prefix.clone());
    let mut scan = if arguments.snapshot { scan.snapshot() } else { scan }.start()?;
    let mut out = Vec::with_capacity(2 * BUFFER_BYTES);
    let mut tally = Tally::default();
    while let Some(page) = next_page(&mut scan).await? {
        for entry in page.entries {
            let record = Record {
                // The reader of a dump does not know the clocks of the ranges.
                expires_at_ms: scan.expires_at_wall_ms(&entry),
                lease: entry.lease.map(|lease| lease.to_string()),
                key: entry.key,
                value: entry.value,
            };
            tally.leased += u64::from(record.lease.is_some());
            tally.ending += u64::from(record.expires_at_ms.is_some() && record.lease.is_none());
            if let Err(why) = write(arguments.format, &record, &mut out) {
                tally.leave_out(&why);
            }
            if out.len() >= BUFFER_BYTES {
                output::emit_text(&out)?;
                out.clear();
            }
        }
    }
    output::emit_text(&out)?;
    Ok(tally.conclude(arguments.format))
}
