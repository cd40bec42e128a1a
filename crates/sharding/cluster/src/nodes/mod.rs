//! The records of nodes in range 0: the admission of new nodes, and the upkeep of this node's own.

mod admission;
mod own_record;

pub(crate) use admission::NodeAdmission;
pub(crate) use own_record::RecordUpdater;
