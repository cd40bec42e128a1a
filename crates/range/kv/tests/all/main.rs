//! Tests of the state machine through its public API, on a simulated disk.

mod alarms;
mod backups;
mod batching;
mod bounds;
mod clearing;
mod counts;
mod deletion_times;
mod digests;
mod etcd;
mod exactly_once;
mod formats;
mod history;
mod imports;
mod limits;
mod live;
mod model;
mod prefetch;
mod races;
mod readers;
mod recovery;
mod script;
mod scripts;
mod splits;
mod stream;
mod users;
mod world;
