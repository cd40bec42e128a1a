//! Reads machine-readable conditions from a node's status response.
//!
//! A status describes each condition in a sentence, and those that programs act on also in a typed
//! field. Nodes before version 0.4.0 send only the sentence. The methods here read the field, and
//! without it compare the sentence with the text of those releases. A *range* is one shard.

use crate::v1::{RangeWait, ReplicaStatus, StatusResponse, SuspensionCause};

impl StatusResponse {
    /// Whether the node cannot append to its Raft logs, which are all stored in its *journal*.
    pub fn has_stalled(&self) -> bool {
        const TEXTS: [&str; 2] = [
            "the disk is not responding: writes to the journal are stalled",
            "replication is stalled: the journal is full",
        ];
        let by_text = || self.problems.iter().any(|text| TEXTS.contains(&text.as_str()));
        self.is_stalled.unwrap_or_else(by_text)
    }

    /// Whether `warning`, one of the node's, says that the node is not ready only because ranges
    /// are still adding voters.
    pub fn is_growth_warning(&self, warning: &str) -> bool {
        match &self.growth_warning {
            Some(growth) => warning == growth,
            None => warning.starts_with("not ready: "),
        }
    }
}

impl RangeWait {
    /// Whether the operation that is waiting is a split of the range, and not the move of a
    /// replica.
    pub fn concerns_split(&self) -> bool {
        self.is_split.unwrap_or_else(|| self.reason.starts_with("cannot split yet: "))
    }
}

impl ReplicaStatus {
    /// Returns why the range is suspended, that is, rejects all clients: its keyspace was exported
    /// to etcd (`Export`) or is being swapped with another (`Replacement`), or a disaster recovery
    /// is restoring its data (`Recovery`).
    pub fn cause_of_suspension(&self) -> SuspensionCause {
        match (self.suspension_cause(), self.suspension.as_str()) {
            (SuspensionCause::Unspecified, "") => SuspensionCause::Unspecified,
            (SuspensionCause::Unspecified, text) if text.starts_with("it was exported") => {
                SuspensionCause::Export
            }
            (SuspensionCause::Unspecified, text) if text.contains("cluster recover") => {
                SuspensionCause::Recovery
            }
            (SuspensionCause::Unspecified, _) => SuspensionCause::Replacement,
            (cause, _) => cause,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalls_growth_and_splits_are_recognized_by_text_only_without_a_code() {
        let old = StatusResponse {
            problems: vec!["replication is stalled: the journal is full".into()],
            ..StatusResponse::default()
        };
        assert!(old.has_stalled() && old.is_growth_warning("not ready: 2 ranges grow"));
        let new =
            StatusResponse { is_stalled: Some(false), growth_warning: Some("grows".into()), ..old };
        assert!(!new.has_stalled() && !new.is_growth_warning("not ready: 2 ranges grow"));
        assert!(new.is_growth_warning("grows"));
        let wait =
            RangeWait { range_id: 1, reason: "cannot split yet: full".into(), is_split: None };
        assert!(wait.concerns_split());
        assert!(!RangeWait { is_split: Some(false), ..wait }.concerns_split());
    }

    #[test]
    fn suspension_is_recognized_by_text_only_without_a_code() {
        use SuspensionCause::{Export, Recovery, Replacement, Unspecified};
        for (code, text, expected) in [
            (Recovery, "it was exported", Recovery),
            (Export, "any other words", Export),
            (Unspecified, "it was exported; only if no etcd is serving its data", Export),
            (Unspecified, "continue it with `holdfast cluster recover --lost 2`", Recovery),
            (Unspecified, "a replacement of the keyspace is in progress", Replacement),
            (Unspecified, "", Unspecified),
        ] {
            let status = ReplicaStatus {
                suspension: text.into(),
                suspension_cause: code.into(),
                ..ReplicaStatus::default()
            };
            assert_eq!(status.cause_of_suspension(), expected, "{code:?} {text}");
        }
    }
}
