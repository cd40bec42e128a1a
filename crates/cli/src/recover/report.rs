//! Formats the plan and the result of `holdfast cluster recover`, as text and as JSON.
//!
//! A range (shard) that has lost its majority is rebuilt from its *survivor*, the remaining replica
//! with the newest log (the action `Force`), or is created empty and filled from a backup (`Fill`).
//! The action `Finish` completes a range that an interrupted recovery has already rebuilt. The
//! *store* holds the backups, and a *salvage* is a backup of the survivors. Range 0 has the
//! cluster's own metadata.

use std::collections::BTreeSet;

use holdfast_backup::format::format_time;
use holdfast_backup::recover::{self, lacks_data};
use holdfast_client::{RangeId, RangeRecovery, RecoveryAction, RecoveryPlan};
use holdfast_health::count;
use holdfast_wire::v1::BackupComparison;
use serde_json::{Value, json};

use crate::confirm::Plan;
use crate::output::Table;

/// A plan, with what is known about backups.
pub(super) struct Report {
    /// The cluster's plan (`cluster`), and the backup from which each range is filled (`sources`).
    pub(super) plan: recover::Plan,
    pub(super) has_store: bool,
    /// The ID of the salvage that the command has created.
    pub(super) salvage: Option<String>,
    /// The consequences that need the operator's attention.
    pub(super) warnings: Vec<String>,
}

/// Returns the lost nodes as `--lost` takes them.
pub(super) fn lost_nodes(plan: &RecoveryPlan) -> String {
    plan.lost.iter().map(|node| node.0.to_string()).collect::<Vec<_>>().join(",")
}

/// Returns the sentence about the keyspaces that come back although they were dropped.
fn dropped(plan: &recover::Plan) -> Option<String> {
    let names = plan.dropped.join(", ");
    (!names.is_empty()).then(|| {
        format!("the last backup shows that these keyspaces were dropped; drop them again: {names}")
    })
}

impl Report {
    pub(super) fn new(plan: recover::Plan, has_store: bool) -> Self {
        let warnings = Vec::from_iter(dropped(&plan));
        Self { plan, has_store, salvage: None, warnings }
    }

    /// Returns the plan that the operator confirms.
    pub(super) fn to_confirm(&self) -> Plan {
        let mut table = Table::new(["range", "keyspace", "from", "kept until", "lost"]);
        for range in &self.plan.cluster.ranges {
            let source = match (range.survivor, self.plan.sources.get(&range.range)) {
                (_, Some(_)) => "backup".into(),
                (Some(kept), None) if self.system_backup_ms(range).is_some() => {
                    format!("node {} and backup", kept.node.0)
                }
                (Some(survivor), None) => format!("node {}", survivor.node.0),
                (None, None) => "-".into(),
            };
            let kept_until = self.kept_until_ms(range).map_or("-".into(), format_time);
            let (id, keyspace) = (range.range.0.to_string(), range.keyspace.clone());
            table.row(vec![id, keyspace, source, kept_until, self.loss(range)]);
        }
        let table =
            if self.plan.cluster.ranges.is_empty() { String::new() } else { table.render() };
        let text = format!("{}\n{table}{}", self.introduction(), self.consequences());
        Plan { text, document: self.json() }
    }

    /// Returns a sentence about the lost nodes, in the singular or plural. It is empty if there are
    /// none.
    fn about_lost(&self, [singular, plural]: [&str; 2], rest: &str) -> String {
        let nodes = lost_nodes(&self.plan.cluster).replace(',', ", ");
        match self.plan.cluster.lost.len() {
            0 => String::new(),
            1 => format!("Node {nodes} {singular} {rest}."),
            _ => format!("Nodes {nodes} {plural} {rest}."),
        }
    }

    /// For range 0, returns the time of the backup that supplies its users and settings, if any.
    fn system_backup_ms(&self, range: &RangeRecovery) -> Option<u64> {
        self.plan.system_backup_ms.filter(|_| range.range == RangeId(0))
    }

    fn introduction(&self) -> String {
        let plan = &self.plan.cluster;
        let is_continued = plan.ranges.iter().any(|range| range.action == RecoveryAction::Fill);
        let situation = if plan.is_unfinished || is_continued {
            "An earlier recovery was interrupted, and is continued.".to_owned()
        } else if plan.lost.is_empty() {
            "All nodes respond, but replicas are corrupt.".to_owned()
        } else if plan.silent_for.is_zero() {
            self.about_lost(["is", "are"], "not part of the cluster")
        } else {
            let time = match usize::try_from(plan.silent_for.as_secs()).unwrap_or(usize::MAX) {
                seconds @ ..120 => count(seconds, "second"),
                seconds => count(seconds / 60, "minute"),
            };
            self.about_lost(["has", "have"], &format!("been unreachable for {time}"))
        };
        format!("{situation} Ranges to recover: {} of {}.", plan.ranges.len(), plan.range_count)
    }

    /// Returns the time up to which the writes of `range` are kept, if it is known.
    fn kept_until_ms(&self, range: &RangeRecovery) -> Option<u64> {
        match range.action {
            RecoveryAction::Force => self.system_backup_ms(range).or(range.survivor?.kept_until_ms),
            _ => self.plan.sources.get(&range.range).map(|source| source.wall_ms),
        }
    }

    /// Describes the writes that `range` loses. `lost_revisions` counts those that other nodes are
    /// known to have seen.
    fn loss(&self, range: &RangeRecovery) -> String {
        let later = match range.range {
            RangeId(0) => "later changes of keyspaces, nodes, users and tenants, if any",
            _ => "later writes, if any",
        };
        match range.action {
            RecoveryAction::Finish => "nothing more: it is already rebuilt".into(),
            _ if range.is_lossless => "nothing".into(),
            _ if self.plan.sources.contains_key(&range.range) => "writes after the backup".into(),
            _ if lacks_data(range) => "ALL DATA: no replica remains".into(),
            _ if range.lost_revisions == 0 => later.into(),
            _ => format!(
                "{later}; other nodes have seen {} more",
                count(usize::try_from(range.lost_revisions).unwrap_or(usize::MAX), "revision")
            ),
        }
    }

    /// Whether the last backup has or may have writes that the survivor of `range` lacks.
    fn is_backup_newer(&self, range: &RangeRecovery) -> bool {
        let may_lose = range.action == RecoveryAction::Force && !range.is_lossless;
        // An unknown time may be earlier too.
        let is_later = may_lose && self.kept_until_ms(range) < self.plan.backup_ms;
        // `is_newer` has the ranges for which the comparison is known. Otherwise the times decide.
        self.plan.is_newer.get(&range.range).copied().unwrap_or(is_later)
    }

    /// Returns the keyspaces that the remaining nodes have forgotten, and the store has.
    fn restored_keyspaces(&self) -> BTreeSet<&str> {
        let ranges = self.plan.cluster.ranges.iter();
        let restored = ranges.filter(|range| range.backup == BackupComparison::OnlyCopy);
        restored.map(|range| range.keyspace.as_str()).collect()
    }

    /// Returns the sentences on the comparison with the store.
    fn comparison(&self) -> Vec<String> {
        let time = self.plan.backup_ms.map(format_time);
        if !self.has_store {
            let known = time.map(|time| format!(" The remaining nodes know of one of {time}."));
            return vec![format!(
                "It is unknown whether a backup is newer than the survivors.{} Add --from STORE to \
                 compare them, which is impossible after the recovery.",
                known.unwrap_or_default()
            )];
        }
        let ranges = self.plan.cluster.ranges.iter();
        let survivors = ranges.filter(|one| one.survivor.is_some() && one.range != RangeId(0));
        let replaced = survivors.clone().filter(|one| lacks_data(one)).count();
        let unknown = survivors.filter(|one| !self.plan.is_newer.contains_key(&one.range)).count();
        let restored = Vec::from_iter(self.restored_keyspaces()).join(", ");
        let sentences =
            [
                Some(time.map_or(
                    "The store has no readable backup, apart from salvages.".into(),
                    |time| format!("The last backup is of {time}."),
                )),
                (replaced > 0).then(|| {
                    format!(
                        "The store is newer than the survivors of {}, and replaces them.",
                        count(replaced, "range")
                    )
                }),
                (unknown > 0).then(|| {
                    format!(
                        "For {}, it is unknown whether the store is newer.",
                        count(unknown, "range")
                    )
                }),
                (!restored.is_empty()).then(|| {
                    format!("Only the store has these keyspaces, which are restored: {restored}.")
                }),
                dropped(&self.plan).map(|text| format!("Warning: {text}.")),
            ];
        sentences.into_iter().flatten().collect()
    }

    fn missing(&self) -> impl Iterator<Item = String> {
        self.plan.verdict.gaps.iter().map(|gap| format!("MISSING: {}.", gap.text))
    }

    fn consequences(&self) -> String {
        let mut lines: Vec<String> = self.comparison().into_iter().chain(self.missing()).collect();
        let text = "Ranges may be kept until different times. Watches must start over, and locks \
                    that were granted later are lost. A transaction with a key in a range that \
                    lost writes may survive in part.";
        lines.push(text.into());
        lines.push(
            self.about_lost(["will"; 2], "be refused permanently, and must stay switched off"),
        );
        lines.join("\n").trim_end().to_owned()
    }

    /// Returns the sentences that end a recovery.
    pub(super) fn result_text(&self) -> String {
        let RecoveryPlan { ranges, lost, .. } = &self.plan.cluster;
        let has_forced_system_range = ranges.iter().any(|one| one.range == RangeId(0));
        let mut first = vec![format!("Recovered {}.", count(ranges.len(), "range"))];
        first.extend((!lost.is_empty()).then(|| self.about_lost(["is", "are"], "removed")));
        first.extend(has_forced_system_range.then(|| "Users must log in again.".to_owned()));
        first.extend(self.salvage.iter().map(|id| format!("The survivors are saved as {id}.")));
        let next = if lost.is_empty() { "Run" } else { "Replace the lost nodes, and run" };
        let last = format!(
            "Each recovered range has one replica until the cluster has added more. {next} \
             `holdfast cluster wait`."
        );
        let lines = [first.join(" ")].into_iter().chain(self.missing()).chain([last]);
        lines.collect::<Vec<_>>().join("\n")
    }

    /// Returns the document that ends a recovery.
    pub(super) fn result_json(&self) -> Value {
        let mut document = self.json();
        document["warnings"] = json!(self.warnings);
        document["salvage"] = json!(self.salvage);
        document
    }

    fn json(&self) -> Value {
        let range = |range: &RangeRecovery| {
            let action = match range.action {
                RecoveryAction::Recreate => "recreate",
                RecoveryAction::Finish => "finish",
                RecoveryAction::Fill => "fill",
                _ => "force",
            };
            let source = self.plan.sources.get(&range.range);
            let revision = range.survivor.map(|survivor| survivor.revision.0);
            let comparison = match self.plan.is_newer.get(&range.range) {
                Some(true) => "newer",
                Some(false) => "not_newer",
                None => "unknown",
            };
            json!({
                "range": range.range.0, "keyspace": range.keyspace, "action": action,
                "survivor": range.survivor.map(|survivor| survivor.node.0),
                "backup": source.map(|source| &source.backup),
                "kept_until_ms": self.kept_until_ms(range),
                "kept_revision": source.map(|source| source.revision).or(revision),
                "lossless": range.is_lossless, "lost_revisions": range.lost_revisions,
                "backup_is_newer": self.is_backup_newer(range), "backup_comparison": comparison,
            })
        };
        json!({
            "lost": self.plan.cluster.lost.iter().map(|node| node.0).collect::<Vec<_>>(),
            "unfinished": self.plan.cluster.is_unfinished,
            "range_count": self.plan.cluster.range_count,
            "last_backup_ms": self.plan.backup_ms,
            "restored_keyspaces": self.restored_keyspaces(), "missing": self.plan.verdict.texts(),
            "ranges": self.plan.cluster.ranges.iter().map(range).collect::<Vec<_>>(),
        })
    }
}

#[cfg(test)]
mod tests {
    use holdfast_backup::restore::RangeSource;
    use holdfast_wire::v1;

    use super::*;

    #[test]
    fn plan_says_what_each_range_keeps_and_loses() {
        let range = |range_id, action: v1::RecoveryAction, kept_until_ms| v1::RangeRecovery {
            range_id,
            keyspace: "shop".into(),
            action: action.into(),
            survivor: (kept_until_ms > 0).then_some(v1::Survivor {
                node_id: 1,
                kept_until_ms,
                ..<_>::default()
            }),
            ..v1::RangeRecovery::default()
        };
        let force = v1::RecoveryAction::Force;
        let ranges = vec![
            v1::RangeRecovery { lost_revisions: 12, ..range(4, force, 1_250) },
            v1::RangeRecovery { lossless: true, ..range(5, force, 1_000) },
            range(6, v1::RecoveryAction::Recreate, 0),
            range(7, v1::RecoveryAction::Recreate, 0),
        ];
        let (lost_node_ids, silent_ms, range_count) = (vec![2, 3], 840_000, 10);
        let plan =
            v1::RecoveryPlan { lost_node_ids, silent_ms, range_count, ranges, ..<_>::default() };
        let source = RangeSource {
            backup: "b".into(),
            wall_ms: 2_000,
            revision: 9,
            revision_min: 9,
            hash: 0,
            parts: Vec::new(),
            skipped: Vec::new(),
        };
        let sources = [(RangeId(7), source)].into();
        let plan =
            recover::Plan { sources, backup_ms: Some(2_000), ..RecoveryPlan::from(plan).into() };
        let plan = Report::new(plan, false).to_confirm();
        let lines: Vec<_> = plan.text.lines().map(|line| line.split_whitespace()).collect();
        let lines: Vec<_> =
            lines.into_iter().map(|line| line.collect::<Vec<_>>().join(" ")).collect();
        let expected = [
            "Nodes 2, 3 have been unreachable for 14 minutes. Ranges to recover: 4 of 10.",
            "range keyspace from kept until lost",
            "4 shop node 1 1970-01-01T00:00:01.250Z later writes, if any; other nodes have seen 12 \
             revisions more",
            "5 shop node 1 1970-01-01T00:00:01.000Z nothing",
            "6 shop - - ALL DATA: no replica remains",
            "7 shop backup 1970-01-01T00:00:02.000Z writes after the backup",
        ];
        assert_eq!(lines[..6], expected);
        assert!(lines[6].contains("It is unknown whether a backup is newer"));
        assert!(lines[7].ends_with("a range that lost writes may survive in part."));
        assert_eq!(plan.document["ranges"][0]["backup_is_newer"], true);
        assert_eq!(plan.document["ranges"][3]["kept_revision"], 9);
    }
}
