//! Reports operations that an operator has begun and that only another command finishes.
//!
//! These operations *suspend* ranges (the shards of a keyspace), which then reject all clients. If
//! the operator's command is interrupted, the ranges stay suspended, so the health report has to
//! name the cause and the remedy:
//! * A *recovery* from a lost majority recreates lost ranges, and *fills* them from a backup.
//! * A *replacement* gives a keyspace's name to another one, its *successor*. For example, a
//!   restored copy of `shop` becomes the new `shop`.
//! * An *export* stops a keyspace so that etcd can take over its clients.
//!
//! A keyspace is *in service* unless the cluster's metadata marks all of it as suspended. That
//! metadata is stored in range 0, and `map` and `system_range` are this node's copies of it.
//! `HostedReplica` is a replica on this node.

use holdfast_health::awaits_restore;
use holdfast_model::{KeyspaceKind, RangeId};
use holdfast_replica::HostedReplica;
use holdfast_wire::v1::SuspensionCause;

use super::Health;

const FILL_REMEDY: &str = "a recovery is restoring data from a backup; if it was interrupted, \
                           continue it with `holdfast cluster recover --from STORE`";

/// The cause of the suspension of a range whose keyspace is in service.
pub(super) enum Suspension {
    /// A recovery is restoring data from a backup.
    Recovery,
    /// The keyspace takes part in a replacement.
    Replacement,
    /// The keyspace was exported as an etcd snapshot, and suspended so that etcd can take over its
    /// clients. This is intended, and can last.
    Export { keyspace: String },
    /// No operation is recorded that would resume the range.
    Unexplained,
}

impl Suspension {
    pub(super) fn code(&self) -> SuspensionCause {
        match self {
            Self::Recovery => SuspensionCause::Recovery,
            Self::Replacement | Self::Unexplained => SuspensionCause::Replacement,
            Self::Export { .. } => SuspensionCause::Export,
        }
    }

    /// Describes the cause for operators, with the remedy. Clients of version 0.3.0 ignore
    /// [`Self::code`], and look for the words "it was exported" and "cluster recover".
    pub(super) fn describe(self) -> String {
        match self {
            Self::Recovery => FILL_REMEDY.into(),
            Self::Replacement => "a replacement of the keyspace is in progress".into(),
            Self::Export { keyspace } => format!(
                "it was exported; only if no etcd is serving its data, run `holdfast --keyspace \
                 {keyspace} etcd resume`"
            ),
            Self::Unexplained => {
                "repeat `holdfast keyspace replace`, or run `holdfast restore --replace`".into()
            }
        }
    }
}

impl Health {
    /// Returns for each kind of operation whether this node knows of one that is not finished.
    pub fn unfinished_operations(&self) -> [(&'static str, bool); 2] {
        [
            ("recovery", self.context.own.unfinished_recovery().is_some() || self.awaits_fill()),
            ("restore", self.context.map.peek().keyspaces.values().any(awaits_restore)),
        ]
    }

    /// Returns the number of ranges led here that are suspended in a keyspace that is in service,
    /// other than by an export.
    pub fn suspended(&self) -> usize {
        let is_unfinished = |cause| !matches!(cause, Suspension::Export { .. });
        self.count(|hosted| hosted.leads() && self.suspension(hosted).is_some_and(is_unfinished))
    }

    /// Returns why a range is suspended although its keyspace is in service.
    pub(super) fn suspension(&self, hosted: &HostedReplica) -> Option<Suspension> {
        if !hosted.replica.reader().is_suspended() {
            return None;
        }
        let map = self.context.map.load();
        let keyspace = map.keyspace_of_range(hosted.group.range).filter(|one| !one.suspended)?;
        let records = self.context.system_range.load();
        let record = &records.keyspaces.get(&keyspace.name)?.value;
        // A recovery is checked first: it may also be filling this keyspace's successor, and this
        // one stays suspended until then.
        Some(if self.awaits_fill() {
            Suspension::Recovery
        // It is taking another keyspace's name, or its successor is taking its own.
        } else if record.replacement.is_some() || record.successor_id != 0 {
            Suspension::Replacement
        } else if keyspace.kind == KeyspaceKind::Etcd {
            Suspension::Export { keyspace: keyspace.name.clone() }
        } else {
            Suspension::Unexplained
        })
    }

    /// Describes a recovery that has not restored all data, on the node that leads range 0.
    pub(super) fn unfinished_fill(&self) -> Option<String> {
        let leads =
            self.context.registry.hosted().get(&RangeId(0)).is_some_and(|hosted| hosted.leads());
        (leads && self.awaits_fill()).then(|| FILL_REMEDY.into())
    }

    /// Whether a keyspace in service has a recreated range whose data is not restored yet.
    fn awaits_fill(&self) -> bool {
        let map = self.context.map.load();
        let is_needed = |id: &RangeId| map.keyspace_of_range(*id).is_some_and(|one| !one.suspended);
        self.context.system_range.peek().unfilled.iter().any(is_needed)
    }
}
