//! The *switch* of a cut-over from etcd to Holdfast: runs the operator's command that stops etcd
//! and points its addresses at Holdfast, and then probes those addresses until no member of etcd
//! responds.
//!
//! The outcome depends on the probes alone, not on the exit status of the command.
//!
//! A probe finds a [`ProbeOutcome`]: a member of etcd with its revision, another cluster with its
//! ID, a closed port, or an unclear failure. The *copy* is the keyspace that replaces etcd, and its
//! [`Cursor`] has etcd's addresses and last revision.
//!
//! Before the switch, the cut-over has raised an etcd *alarm*, which blocks writes. With
//! `assume_stopped`, the operator vouches that no member runs at an address whose probe is unclear.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{FusedFuture, join_all};
use holdfast_runtime::{Deadline, sleep};

use super::{CutOverOptions, Switch};
use crate::cursor::Cursor;
use crate::{Error, Etcd, ProbeOutcome};

/// The pause between two rounds of probes, during and after the switch command.
const PAUSE_DURING: Duration = Duration::from_millis(250);
pub const PAUSE_AFTER: Duration = Duration::from_millis(50);
/// The grace period for members to finish stopping after the switch command has failed, and for an
/// address to stop leading to another keyspace.
const GRACE: Duration = Duration::from_secs(2);

/// The responses at all addresses of etcd.
pub struct ProbeResults(pub Vec<(String, ProbeOutcome)>);

/// The state of etcd after the switch.
pub enum SwitchOutcome {
    /// No member responds. The switch command may have had the given problem.
    Stopped(Option<Error>),
    /// A member responds, or may be running.
    Running(Error),
    /// etcd has accepted a write, which the copy lacks.
    Changed,
    /// No member responds, but this URL leads to another keyspace or cluster.
    Misdirected(String),
}

impl ProbeResults {
    pub async fn collect(etcd: &impl Etcd, urls: &[String]) -> Self {
        let outcomes = join_all(urls.iter().map(|url| etcd.probe(url))).await;
        Self(urls.iter().cloned().zip(outcomes).collect())
    }

    pub fn has_member(&self) -> bool {
        self.0.iter().any(|(_, outcome)| matches!(outcome, ProbeOutcome::Member(_)))
    }

    /// Returns whether a member that does not respond may be shutting down.
    pub fn may_be_stopping(&self, assume_stopped: bool) -> bool {
        self.0.iter().any(|(_, outcome)| match outcome {
            ProbeOutcome::Member(_) => false,
            ProbeOutcome::Unclear(_) => !assume_stopped,
            ProbeOutcome::OtherCluster(_) | ProbeOutcome::Closed => true,
        })
    }

    /// Describes the addresses at which a member responds or may be running.
    pub fn obstacles(&self, assume_stopped: bool) -> Vec<String> {
        let obstacle = |(url, outcome): &(String, ProbeOutcome)| match outcome {
            ProbeOutcome::Member(_) => Some(format!("etcd still responds at {url}")),
            ProbeOutcome::Unclear(why) if !assume_stopped => Some(unclear(url, why)),
            ProbeOutcome::Unclear(_) | ProbeOutcome::OtherCluster(_) | ProbeOutcome::Closed => None,
        };
        self.0.iter().filter_map(obstacle).collect()
    }

    /// Refuses an etcd that is running again after a switch at `revision`.
    pub fn check_still_stopped(&self, revision: u64, assume_stopped: bool) -> crate::Result<()> {
        let obstacles = self.obstacles(assume_stopped).join("; ");
        let text = if self.is_beyond(revision) {
            "etcd has accepted writes since the switch, so the copy is outdated; discard it by \
             running `holdfast etcd abort` with etcd's URLs"
                .to_owned()
        } else if !obstacles.is_empty() {
            format!(
                "a cut-over has switched, but {obstacles}. Either stop all members without \
                 disarming the alarm and run this command again, with --assume-stopped if an \
                 address times out, or run `etcdctl alarm disarm` and then `holdfast etcd abort` \
                 with etcd's URLs"
            )
        } else {
            return Ok(());
        };
        Err(Error::Invalid(text))
    }

    /// Returns a URL at which neither etcd nor the cluster with the ID `target` responds.
    fn misdirected(&self, target: u64) -> Option<&String> {
        // The ID 0 means that it is unknown.
        let is_wrong = |found: &ProbeOutcome| match found {
            ProbeOutcome::OtherCluster(id) => ![0, target].contains(id),
            _ => false,
        };
        self.0.iter().find(|(_, found)| is_wrong(found)).map(|(url, _)| url)
    }

    /// Returns whether a member has accepted a write after `revision`.
    fn is_beyond(&self, revision: u64) -> bool {
        self.0
            .iter()
            .any(|(_, outcome)| matches!(outcome, ProbeOutcome::Member(at) if *at > revision))
    }
}

pub fn unclear(url: &str, why: &str) -> String {
    format!("it is unknown whether etcd runs at {url} ({why})")
}

/// Runs the switch, and determines the outcome from probes, even if the command has failed.
/// `target` is the cluster ID that the copy reports to etcd's clients; with it, addresses that lead
/// to another ID are reported.
pub async fn switch_over(
    etcd: &impl Etcd,
    cursor: &Cursor,
    target: Option<u64>,
    options: CutOverOptions,
    switch: Option<&impl Switch>,
    mut interrupt: impl FusedFuture<Output = ()> + Unpin,
) -> SwitchOutcome {
    let deadline = Deadline::after(options.switch_timeout);
    let timed_out =
        || Error::Failed(format!("the switch took longer than {:?}", options.switch_timeout));
    let mut problem = None;
    if let Some(switch) = switch {
        let supervise = async {
            while !ProbeResults::collect(etcd, &cursor.members).await.is_beyond(cursor.revision) {
                sleep(PAUSE_DURING).await;
            }
        };
        problem = tokio::select! {
            biased;
            () = &mut interrupt => Some(Error::Interrupted),
            result = switch.run() => result.err().map(Error::Failed),
            () = supervise => return SwitchOutcome::Changed,
            () = deadline.wait() => Some(timed_out()),
        };
    }
    let deadline = match problem {
        None => deadline,
        Some(Error::Interrupted) => Deadline::after(Duration::ZERO),
        Some(_) => Deadline::after(GRACE),
    };
    let mut grace = None;
    loop {
        let probes = ProbeResults::collect(etcd, &cursor.members).await;
        if probes.is_beyond(cursor.revision) {
            return SwitchOutcome::Changed;
        }
        let obstacles = probes.obstacles(options.assume_stopped);
        if obstacles.is_empty() {
            let Some(url) = target.and_then(|target| probes.misdirected(target)) else {
                return SwitchOutcome::Stopped(problem);
            };
            if grace.get_or_insert_with(|| Deadline::after(GRACE)).has_passed() {
                return SwitchOutcome::Misdirected(url.clone());
            }
            sleep(PAUSE_AFTER).await;
            continue;
        }
        let mut pause = pin!(sleep(PAUSE_AFTER));
        let cause = tokio::select! {
            biased;
            () = &mut interrupt => Error::Interrupted,
            () = deadline.wait() => problem.unwrap_or_else(timed_out),
            () = &mut pause => continue,
        };
        return SwitchOutcome::Running(Error::Failed(format!("{cause}; {}", obstacles.join("; "))));
    }
}
