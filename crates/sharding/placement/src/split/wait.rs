//! The reasons why a range (one shard) that should split has to wait, each with its message for
//! operators.
//!
//! A split divides a range's *span*, its interval of key hashes, into two *halves*. They share the
//! range's LSM tables until each has *rewritten* them without the other's keys. A *keyspace* is a
//! named set of keys, sharded into ranges. Keys with the same *hash tag*, the `{tag}` part of a
//! key, always stay in one range.

use std::fmt;

use holdfast_model::NodeId;
use holdfast_model::limits::RANGES_AFTER_SPLITS_MAX;

/// A reason to wait. Its text is for operators, and includes the remedy if they have to act.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SplitWait {
    /// The keyspace is being created, is suspended (rejects all clients), or is being replaced by
    /// another one, as in a restore.
    KeyspaceIsUnsettled,
    /// The keyspace has as many ranges as it may.
    TooManyRanges,
    /// The halves would have fewer key hashes than the minimum.
    TooNarrow,
    /// One half would get less than a quarter of the keys, in the next few splits as well.
    Uneven,
    /// A disaster recovery has created the range again without data, and it is not restored from a
    /// backup yet.
    Unfilled,
    /// A consistency check has found that the data of its replicas differs.
    ReplicasDiffer,
    /// It has one voter and one learner.
    ThirdNodeIsMissing,
    /// It gets or loses replicas, or is about to.
    Moving,
    /// Its leader has not reported its state since the last split.
    NoReport,
    /// The replica on this node is disconnected or behind.
    Behind(NodeId),
    /// The replica on this node has yet to measure the size of each half, which the keyspace's
    /// quota needs.
    Counting(NodeId),
    /// This many keys and locks could end up in another range than their leases, which is not
    /// allowed.
    LooseAttachments(u64),
    /// Transactions have used keys that could end up in different ranges, and may rely on a single
    /// range. So it splits only on request. Only ranges whose state machine is before version 4
    /// record this, and they keep the record afterwards.
    LooseTransactions,
    /// It or the other half of its last split still has to rewrite the tables that they share.
    Rewriting,
    /// The node lacks the disk space to rewrite the halves.
    NoSpace {
        node: NodeId,
        /// The bytes that this split and the unfinished ones need there.
        needed_bytes: u64,
        /// The bytes that it has.
        free_bytes: u64,
    },
    /// This many planned splits in a row have not happened, and the next one waits for a pause.
    Failed(u32),
    /// The maximum number of splits is in progress.
    Queued,
}

impl fmt::Display for SplitWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sentence: &str = match self {
            Self::KeyspaceIsUnsettled => "its keyspace is suspended, or being created or replaced",
            Self::TooManyRanges => &format!(
                "its keyspace has reached the limit of {RANGES_AFTER_SPLITS_MAX} ranges; raise \
                 `--range-size`, or use another keyspace"
            ),
            Self::TooNarrow => "its span is too narrow to be halved",
            Self::Uneven => {
                "one half would get less than a quarter of the data; use more distinct {tag}s, \
                 raise `--range-size`, or run `holdfast cluster split`"
            }
            Self::Unfilled => "it has not been restored since the recovery",
            Self::ReplicasDiffer => "its replicas differ; run `holdfast check`",
            Self::ThirdNodeIsMissing => {
                "its second replica becomes a voter only once there is a third; add a node"
            }
            Self::Moving => "its replicas are being moved or repaired",
            Self::Rewriting => "the halves of its last split are still being rewritten",
            Self::NoReport => "its leader has not reported its state yet",
            Self::Behind(NodeId(node)) => {
                &format!("its replica on node {node} is unreachable or still catching up")
            }
            Self::Counting(NodeId(node)) => &format!(
                "node {node} is counting its keys for the quota; this needs free disk space, and \
                 runs at `engine.check_bytes_per_second`"
            ),
            Self::LooseAttachments(count) => &format!(
                "{count} of its keys and locks could be separated from their leases; wait until \
                 these leases expire, or give each lease and its keys the same {{tag}}"
            ),
            Self::LooseTransactions => {
                "transactions have used keys without a common {tag} before cluster version 6, and \
                 may rely on a single range; finish the upgrade, then run `holdfast cluster split`"
            }
            Self::NoSpace { node: NodeId(node), needed_bytes, free_bytes } => &format!(
                "node {node} has {} MB of free disk space beyond its reserve, but needs more than \
                 {} MB for this split and the unfinished ones; free up disk space or add a node",
                free_bytes / 1_000_000,
                needed_bytes / 1_000_000
            ),
            Self::Failed(1) => "its last split was cancelled; retrying in a few seconds",
            Self::Failed(count) => &format!(
                "its last {count} splits were cancelled; retrying within 10 minutes; see the log \
                 of its leader for the reason"
            ),
            Self::Queued => "queued behind the splits of other ranges",
        };
        f.write_str(sentence)
    }
}
