//! Migration between etcd and a Holdfast keyspace that serves etcd's API.
//!
//! * `import` loads a snapshot file into the keyspace, and `export` writes one from it.
//! * `follow` keeps the keyspace equal to a running etcd.
//! * `cut-over` blocks etcd's writes with an alarm, copies the rest, and replaces etcd.
//!
//! While it is filled, the keyspace is called the *copy*. It is *suspended*, so it rejects clients,
//! until it is *resumed*. Its *cursor* is a record in its range with the state of the migration.
//!
//! Owns: the client of etcd's API, the cursor of a copy, the checks against Holdfast's limits, and
//! the order of the steps of a cut-over.
//! Must never know: terminals, signals, file names, the internals of the server.
//! Invariants:
//! * A keyspace that holds data of its own is never changed, and a partial copy is never served.
//! * Every change of a copy is a compare-and-swap on its cursor, so any process can continue.
//! * A copy is resumed only while etcd's alarm blocks writes, and after no member responds.
//! * A copy with leases is resumed only after etcd has exited, as far as that can be observed.
//! * Only alarms that a cut-over to the same keyspace has raised are disarmed.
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
mod settings;
mod survey;
#[cfg(test)]
mod tests;
mod undo;

pub use copy::{Existing, existing};
pub use cut_over::{CutOver, CutOverOptions, CutOverPlan, Switch, cut_over, plan_cut_over};
pub use destination::{ClusterFacts, ClusterKeyspace, Destination, KeyspaceRef, Tenancy};
pub use error::{Error, ErrorKind, Result};
pub use etcd::{
    AuthState, Credentials, Encrypt, Etcd, EtcdClient, Identity, Networks, Presence, Reception,
    WatchStream,
};
pub use export::{ExportOptions, Exported, export};
pub use follow::{FollowPlan, Followed, Migration, follow, plan_follow};
pub use holdfast_etcdfile::{Snapshot, Source};
pub use import::{ImportPlan, import, plan_import};
pub use progress::{Observer, Step};
pub use settings::SourceSettings;
pub use survey::Contents;
pub use undo::{Aborted, abort, resume};
