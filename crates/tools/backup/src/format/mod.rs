//! The format of backups in a *store*, a directory or bucket whose files are called *objects*.
//!
//! ```text
//! <cluster ID>/<backup ID>/000001.data …   the runs
//! <cluster ID>/<backup ID>/MANIFEST        written last
//! <cluster ID>/<backup ID>.verified        the backup was read back, with those that it needs
//! <cluster ID>/<backup ID>.damaged         a check found the damage that this text describes
//! ```
//!
//! A *run* is a sorted sequence of records of one span (the interval of key hashes that a shard
//! owns): versions of keys, leases, or the authentication records of an etcd keyspace. A run is
//! stored as compressed *frames*. They lie in *extents*, contiguous parts of the data objects,
//! which all runs of a backup share. `frame.rs` draws the layout of an object. The *manifest* lists
//! the runs and objects of a backup. A *cut* is a consistent state of all shards that a backup has
//! recorded.

mod cuts;
mod frame;
mod key;
mod manifest;
mod name;
mod reader;
mod record;
mod writer;

pub use cuts::{PackedCut, SpanPoint, pack_cuts};
pub use key::{Key, KeyId};
pub use manifest::{
    Contents, CutSummary, Extent, KeyspaceBackup, KeyspaceSummary, Manifest, Object, Run, Scope,
    SpanBackup, Summary,
};
pub use name::{
    DAMAGED_SUFFIX, MANIFEST, VERIFIED_SUFFIX, backup_id, backup_time_ms, cluster_name,
    format_time, is_cluster_name, is_object_name, object_name,
};
pub use reader::{Objects, RunReader};
pub use record::Record;
pub use writer::Writer;

pub(crate) use manifest::{MANIFEST_BYTES_MAX, ManifestReader};

/// Maximum number of increments that follow a full backup.
pub const INCREMENTS_MAX: u32 = 500;
/// The size of the records in a frame. A larger value has a frame of its own.
pub const FRAME_BYTES: usize = 256 * 1024;
/// Maximum size of an object that is written.
pub const OBJECT_BYTES: usize = 16 * 1024 * 1024;
