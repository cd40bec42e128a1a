//! The cause of a range's suspension, which is a code beside the text in a replica's status.

use crate::v1::{ReplicaStatus, SuspensionCause};

impl ReplicaStatus {
    /// Returns why the range is suspended. Unlike the field, this also covers nodes of version
    /// 0.3.0, which send only a text. The texts below are those of that release.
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
    fn code_decides_and_the_text_only_without_one() {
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
