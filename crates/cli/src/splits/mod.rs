//! `holdfast cluster split`, and waiting for splits to finish.
//!
//! A split divides a range (shard) into two halves, of which the upper one is the *child*. It also
//! increases the range's *epoch*, which is how the cluster map shows that the split has finished.
//!
//! The *cluster map* lists all ranges, each with its *span* of key hashes. A split is *withdrawn*
//! if the cluster drops the request without executing it. `changes` connects for requests that
//! change the cluster, and `say` prints a result as a sentence or as JSON.

pub mod report;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::Result;
use holdfast_admin as admin;
use holdfast_admin::health::health;
use holdfast_client::{Error, Split};
use holdfast_model::{ClusterMap, DEFAULT_KEYSPACE, KeyspaceDescriptor, RangeId, Splits};
use serde_json::json;

use crate::args::Cli;
use crate::cluster::{STATUS_LIMIT, changes, say};
use crate::exit::{Exit, failure, refused, unfinished};
use crate::{moves, output, session};

/// The first cluster version in which ranges split.
pub const VERSION_THAT_SPLITS: u32 = 5;
/// Interval at which the cluster map is polled.
const PAUSE: Duration = Duration::from_millis(200);
/// Interval between two reports of the progress, and of the reasons why splits wait.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Time for which a requested split must be missing from the responses until it counts as
/// withdrawn. A node may briefly respond from a stale copy of the cluster's metadata.
const MISSING_MAX: Duration = Duration::from_secs(5);

/// Requests that a range be split, and waits for that if `waits`.
///
/// # Errors
/// The refusal of the cluster, with the remedy; a request that was withdrawn; the time limit.
pub async fn start(cli: &Cli, range: u64, waits: bool) -> Result<Exit> {
    let cluster = changes(cli, cli.timeout()).await?;
    let map = admin::map(&cli.endpoints, cli.timeout()).await.ok();
    let known = map.as_ref().and_then(|map| map.ranges.get(&RangeId(range)));
    // With the epoch, a retry cannot split the lower half again.
    let split = match cluster.split_range(RangeId(range), known.map(|known| known.epoch)).await {
        // An unknown range has the error code of an unknown keyspace.
        Err(Error::UnknownKeyspace(text)) => return Err(refused(text)),
        split => split?,
    };
    let document = |child: Option<RangeId>| {
        json!({
            "range": range, "keyspace": split.keyspace, "epoch": split.epoch.0,
            "child": child.map(|child| child.0), "finished": waits,
        })
    };
    if !waits {
        let sentence = format!("splitting range {range}: see `holdfast cluster moves`");
        return say(cli, &sentence, &document(split.child));
    }
    let after = until_split(cli, &split).await?;
    let child = known.and_then(|parent| {
        let place = (parent.keyspace, parent.span.halves()?.1.start);
        Some(after.ranges.values().find(|one| (one.keyspace, one.span.start) == place)?.id)
    });
    let sentence = match child {
        Some(RangeId(child)) => format!("split range {range} into ranges {range} and {child}"),
        None => format!("split range {range}"),
    };
    say(cli, &sentence, &document(child))
}

/// Returns the first map that shows the result of `split`.
async fn until_split(cli: &Cli, split: &Split) -> Result<ClusterMap> {
    let cluster = session::client(cli)?.cluster();
    let range = split.range.0;
    let mut wait = Wait::begin(cli);
    while let Some(map) = wait.next_map().await {
        match map.ranges.get(&split.range) {
            Some(now) if now.epoch > split.epoch => return Ok(map),
            Some(_) => {}
            None => return Err(refused(format!("range {range} was dropped with its keyspace"))),
        }
        let Ok((_, splits)) = moves::with_splits(cli, &cluster).await else { continue };
        if wait.is_withdrawn(splits.iter().any(|one| one.range == split.range)) {
            return Err(refused(format!(
                "the split of range {range} was withdrawn; check that `holdfast keyspace list` \
                 still allows splits"
            )));
        }
        wait.report(None, |waiting| waiting == split.range).await;
    }
    Err(unfinished(format!("range {range} has not split yet; the request stays in effect")))
}

/// Waits until `keyspace` has at least `ranges` ranges, and returns it as it is then.
///
/// # Errors
/// The keyspace was dropped, or the request was withdrawn; the time limit.
pub async fn until_ranges(
    cli: &Cli,
    keyspace: &KeyspaceDescriptor,
    ranges: u32,
) -> Result<KeyspaceDescriptor> {
    let name = &keyspace.name;
    let (mut wait, mut present) = (Wait::begin(cli), keyspace.ranges);
    while let Some(map) = wait.next_map().await {
        let Some(now) = map.keyspace_with_id(keyspace.id) else {
            return Err(refused(format!("keyspace {name:?} was dropped")));
        };
        present = now.ranges;
        if present >= ranges {
            return Ok(now.clone());
        }
        if wait.is_withdrawn(report::requested(now).is_some_and(|requested| requested >= ranges)) {
            return Err(refused(format!(
                "keyspace {name:?} was altered meanwhile, and has {present} of {ranges} ranges"
            )));
        }
        let is_own = |range| map.ranges.get(&range).is_some_and(|one| one.keyspace == keyspace.id);
        wait.report(Some(format!("{present} of {ranges} ranges …")), is_own).await;
    }
    Err(unfinished(format!(
        "keyspace {name:?} has {present} of {ranges} ranges so far; the splits continue"
    )))
}

/// A wait for splits, which ends at `--timeout` if that is given.
struct Wait<'a> {
    cli: &'a Cli,
    end: Option<Instant>,
    has_polled: bool,
    /// The time since which every poll has lacked the request.
    missing_since: Option<Instant>,
    reported_at: Instant,
    /// The lines of the last report.
    shown: BTreeSet<String>,
}

impl<'a> Wait<'a> {
    fn begin(cli: &'a Cli) -> Self {
        let now = Instant::now();
        let end = cli.given_timeout.map(|limit| now + limit);
        let shown = BTreeSet::new();
        Self { cli, end, has_polled: false, missing_since: None, reported_at: now, shown }
    }

    /// Returns the current map, or `None` at the time limit. It retries during an outage, because
    /// splits continue afterwards.
    async fn next_map(&mut self) -> Option<ClusterMap> {
        loop {
            if std::mem::replace(&mut self.has_polled, true) {
                if self.end.is_some_and(|end| Instant::now() >= end) {
                    return None;
                }
                tokio::time::sleep(PAUSE).await;
            }
            match admin::map(&self.cli.endpoints, STATUS_LIMIT).await {
                Ok(map) => return Some(map),
                Err(error) => self.show(vec![format!("{error:#}; still waiting")]),
            }
        }
    }

    /// Notes whether the request is still there, and returns whether it is known to be gone.
    fn is_withdrawn(&mut self, is_listed: bool) -> bool {
        self.missing_since = self.missing_since.or(Some(Instant::now())).filter(|_| !is_listed);
        self.missing_since.is_some_and(|since| since.elapsed() >= MISSING_MAX)
    }

    /// If a report is due, prints `progress` on a terminal, and why the selected ranges are
    /// waiting.
    async fn report(&mut self, progress: Option<String>, is_selected: impl Fn(RangeId) -> bool) {
        if self.reported_at.elapsed() < REPORT_INTERVAL {
            return;
        }
        let mut reasons = moves::reasons(&health(&self.cli.endpoints, STATUS_LIMIT).await.answers);
        reasons.retain(|range, _| is_selected(RangeId(*range)));
        let progress = progress.filter(|_| output::is_stderr_terminal());
        self.show(progress.into_iter().chain(moves::lines(&reasons)).collect());
        self.reported_at = Instant::now();
    }

    /// Prints those of `lines` that the last report did not have.
    fn show(&mut self, lines: Vec<String>) {
        lines.iter().filter(|line| !self.shown.contains(*line)).for_each(|line| output::note(line));
        self.shown = lines.into_iter().collect();
    }
}

/// Checks that the keyspace `default` has the setting that was asked for at the bootstrap. A
/// cluster that is not `new` keeps its setting, which only deserves a warning.
///
/// # Errors
/// A new cluster has ignored the setting.
pub async fn confirm_default(endpoint: &str, asked: Option<Splits>, is_new: bool) -> Result<()> {
    let Some(asked) = asked else { return Ok(()) };
    let map = admin::map(&[endpoint.to_owned()], STATUS_LIMIT).await;
    let found = map.ok().and_then(|map| Some(map.keyspace(DEFAULT_KEYSPACE).ok()?.splits));
    let remedy = format!("run `holdfast keyspace alter default --splits {}`", asked.name());
    match found {
        Some(found) if found == asked => {}
        None => output::note("warning: cannot confirm --splits; see `holdfast keyspace list`"),
        Some(_) if is_new => {
            let text = format!(
                "the cluster was bootstrapped, but --splits was ignored because a node runs an \
                 older version; upgrade the cluster, and then {remedy}"
            );
            return Err(failure("Unimplemented", Exit::Usage, text));
        }
        Some(_) => {
            output::note(&format!("warning: --splits applies only to a new cluster; {remedy}"));
        }
    }
    Ok(())
}
