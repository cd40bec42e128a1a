//! Migration between etcd and a Holdfast keyspace that serves etcd's API.
//!
//! * `import` loads an etcd snapshot file into the keyspace, and `export` writes one from it.
//! * `follow` keeps the keyspace equal to a running etcd.
//! * `cut-over` replaces that etcd. It blocks etcd's writes by raising an etcd *alarm*, and copies
//!   the last changes. The operator's `Switch` then stops etcd and points its addresses at
//!   Holdfast.
//! * `abort` abandons a migration.
//!
//! While it is filled, the keyspace is called the *copy*. It is *suspended*, so it rejects clients,
//! until it is *resumed*. The copy also stores the stage and progress of the migration, in a record
//! called the *cursor*. `Etcd` is the interface to the source, and `Destination` to the keyspace.
//!
//! Owns: the client of etcd's API, the cursor of a copy, the checks against Holdfast's limits, and
//! the order of the steps of a cut-over.
//! Must never know: terminals, signals, file names, the internals of the server.
//! Invariants:
//! * A keyspace that holds data of its own is never changed, and a partial copy is never served.
//! * Every change of a copy is a compare-and-swap on its cursor, so any process can continue.
//! * A copy is resumed only while the alarm blocks etcd's writes, and after no member of etcd
//!   responds. So at most one side accepts writes.
//! * A copy with leases is resumed only after etcd has exited, as far as that can be observed,
//!   because etcd could otherwise still renew them.
//! * An alarm is cleared only if a cut-over to the same keyspace has raised it.
//! Source: `docs/internals/migration.md`.

// The futures run on the thread of the command, so they need no `Send` bound.
#![allow(async_fn_in_trait)]

mod compare;
mod copy;
mod cursor;
mod cut_over;
mod destination;
mod error;
mod etcd;
mod export;
mod follow;
mod import;
mod limits;
mod load;
mod progress;
mod retry;
mod scan;
mod settings;
#[cfg(test)]
mod tests;
mod undo;

// `Existing` is the state of the keyspace before a command.
pub use copy::{Existing, existing};
pub use cut_over::{CutOver, CutOverOptions, CutOverPlan, Switch, cut_over, plan_cut_over};
pub use destination::{ClusterInfo, ClusterKeyspace, Destination, KeyspaceRef, TenantEndpoints};
pub use error::{Error, ErrorKind, Result};
pub use etcd::{
    AuthState, ConnectionTest, Credentials, Encrypt, Etcd, EtcdClient, Identity, Networks,
    ProbeOutcome, WatchStream,
};
pub use export::{ExportOptions, Exported, export};
pub use follow::{FollowPlan, Followed, Migration, follow, plan_follow};
pub use holdfast_etcdfile::{Snapshot, Source};
pub use import::{ImportPlan, import, plan_import};
pub use progress::{Observer, Step};
pub use scan::Contents;
pub use settings::SourceSettings;
pub use undo::{Aborted, abort, resume};
