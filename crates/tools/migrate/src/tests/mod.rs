//! Migrations between an etcd and a keyspace in memory, with failures injected at every request.

mod clients;
mod cut_overs;
mod fake_etcd;
mod fake_keyspace;
mod files;
mod follows;
mod settings;
mod ways_out;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use holdfast_runtime::sleep;
use holdfast_wire::v1::KeyVersion;

use crate::{Followed, Migration, Observer, Result, Step, follow, plan_follow};
use fake_etcd::FakeEtcd;
use fake_keyspace::FakeKeyspace;

const SECOND: Duration = Duration::from_secs(1);
const STALL: Duration = Duration::from_secs(40);

/// The way in which a request fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// It is not executed.
    Request,
    /// It is executed, but its response is lost.
    Response,
    /// It and all later ones are not executed.
    Outage,
    /// It is executed after [`STALL`], unless the caller has given up.
    Stall,
}

/// The latency of a server, and the one request at which it fails.
#[derive(Default)]
struct Wire {
    requests: Cell<usize>,
    fault: Cell<Option<(usize, Fault)>>,
}

impl Wire {
    /// Returns the response, or `None` if there is none.
    async fn carry<T>(&self, execute: impl FnOnce() -> T) -> Option<T> {
        let number = self.requests.replace(self.requests.get() + 1);
        sleep(Duration::from_millis(1)).await;
        if self.fault.get() == Some((number, Fault::Stall)) {
            sleep(STALL).await;
        }
        let response = match self.fault.get() {
            Some((at, Fault::Outage)) if number >= at => None,
            Some((at, Fault::Request)) if number == at => None,
            Some((at, Fault::Response)) if number == at => Some(execute()).filter(|_| false),
            _ => Some(execute()),
        };
        sleep(Duration::from_millis(1)).await;
        response
    }

    fn fail_after(&self, requests: usize, fault: Fault) {
        self.fault.set(Some((self.requests.get() + requests, fault)));
    }
}

#[derive(Default)]
struct World {
    etcd: FakeEtcd,
    keyspace: FakeKeyspace,
    warnings: RefCell<Vec<String>>,
}

impl Observer for World {
    fn step(&self, _: Step) {}

    fn warn(&self, text: &str) {
        self.warnings.borrow_mut().push(text.to_owned());
    }
}

impl World {
    /// Returns an etcd with a few keys and leases, and no keyspace.
    fn new() -> Self {
        let world = Self::default();
        world.etcd.grant(7, 60);
        world.etcd.grant(8, 30);
        for key in ["a", "b", "c"] {
            world.etcd.write(&[(key, Some("old"))], 0);
        }
        world.etcd.write(&[("leased", Some("x"))], 7);
        world
    }

    fn migration(&self, runner: u64) -> Migration<'_, FakeEtcd, FakeKeyspace> {
        Migration { etcd: &self.etcd, destination: &self.keyspace, observer: self, runner }
    }

    async fn follow(&self, runner: u64, is_once: bool) -> Result<Followed> {
        let migration = self.migration(runner);
        follow(migration, &plan_follow(migration).await?, is_once).await
    }

    fn assert_equal(&self) {
        let (etcd, keyspace) = (self.etcd.state.borrow(), self.keyspace.range());
        assert_eq!(live(&keyspace.versions, u64::MAX), live(&etcd.log, u64::MAX));
        assert_eq!((keyspace.revision, &keyspace.leases), (etcd.revision(), &etcd.leases));
    }
}

/// Returns the live keys at `revision`, without their ordinals.
fn live(versions: &[KeyVersion], revision: u64) -> BTreeMap<Bytes, KeyVersion> {
    let versions = versions.iter().filter(|version| version.revision <= revision);
    let versions = versions.map(|version| KeyVersion { ordinal: 0, ..version.clone() });
    let mut newest = BTreeMap::new();
    newest.extend(versions.map(|version| (version.key.clone(), version)));
    newest.retain(|_, version| version.version > 0);
    newest
}

#[track_caller]
fn assert_says<T>(result: Result<T>, text: &str) {
    let error = result.err().expect("it must fail").to_string();
    assert!(error.contains(text), "{error}");
}
