//! The records of nodes in the system range (range 0): admits new nodes, and keeps this node's own
//! record up to date.

mod admission;
mod own_record;

pub(crate) use admission::NodeAdmission;
pub(crate) use own_record::RecordUpdater;
