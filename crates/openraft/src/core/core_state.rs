// Changed by Holdfast: see README.md.
use crate::RaftTypeConfig;
#[cfg(doc)]
use crate::core::RaftCore;
use crate::type_config::alias::LogIdOf;

/// State for [`RaftCore`] that does not directly affect consensus.
///
/// Handles behavior not in [`Engine`](crate::engine::Engine), such as snapshot triggering and log
/// purging.
#[derive(Debug, Default, Clone)]
pub(crate) struct CoreState<C>
where C: RaftTypeConfig
{
    /// LogId of the last snapshot attempt.
    ///
    /// Prevents repeated attempts when the state machine declines to build a snapshot.
    pub(crate) snapshot_tried_at: Option<LogIdOf<C>>,

    /// The progress that was last published. Comparing it here spares the lock of its channel.
    pub(crate) published_log: Option<crate::raft_state::IOId<C>>,
    pub(crate) published_commit: Option<LogIdOf<C>>,
    pub(crate) published_apply: Option<LogIdOf<C>>,
    pub(crate) published_snapshot: Option<LogIdOf<C>>,
}
