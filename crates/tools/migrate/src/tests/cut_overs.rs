//! Cut-overs under writes, with a failure, a signal or a crash at every step.

use std::future::pending;
use std::time::Duration;

use holdfast_runtime::{sleep, timeout};
use holdfast_wire::v1::EtcdUser;

use super::{Fault, SECOND, STALL, World, assert_says};
use crate::{
    CutOver, CutOverOptions, ErrorKind, ProbeOutcome, Result, Switch, abort, cut_over,
    plan_cut_over,
};

pub const OPTIONS: CutOverOptions = CutOverOptions {
    switch_timeout: Duration::from_secs(20),
    assume_stopped: false,
    has_tls_proxy: false,
};
/// More requests to either side, and more milliseconds, than a cut-over takes.
const REQUESTS: usize = 108;
const MILLISECONDS: u64 = 300;

impl<F: AsyncFn() -> Result<(), String>> Switch for F {
    async fn run(&self) -> Result<(), String> {
        self().await
    }
}

impl World {
    pub async fn stop_etcd(&self, probe_outcome: ProbeOutcome) -> Result<(), String> {
        sleep(Duration::from_millis(10)).await;
        self.etcd.state.borrow_mut().down = Some(probe_outcome);
        sleep(Duration::from_millis(10)).await;
        Ok(())
    }

    pub async fn cut_over_with(
        &self,
        runner: u64,
        options: CutOverOptions,
        switch: impl AsyncFn() -> Result<(), String>,
        interrupt: impl Future<Output = ()>,
    ) -> Result<CutOver> {
        let plan = plan_cut_over(self.migration(runner), options, Some(&[])).await?;
        cut_over(self.migration(runner), &plan, options, Some(&switch), interrupt).await
    }

    pub async fn cut_over(
        &self,
        runner: u64,
        interrupt: impl Future<Output = ()>,
    ) -> Result<CutOver> {
        let switch = async || self.stop_etcd(ProbeOutcome::OtherCluster(0)).await;
        self.cut_over_with(runner, OPTIONS, switch, interrupt).await
    }

    /// Runs `work` while clients use etcd, and checks that never both sides accept writes.
    async fn under_load<T>(&self, work: impl Future<Output = T>) -> T {
        let load = async {
            for round in 0.. {
                assert!(!self.etcd.accepts_writes() || !self.keyspace.is_serving());
                let id = 100 + round % 3;
                self.etcd.revoke(id);
                self.etcd.grant(id, 10 + round);
                self.etcd.write(&[(&format!("load{id}"), Some("x"))], id);
                sleep(if round < 40 { Duration::from_millis(7) } else { 10 * SECOND }).await;
            }
        };
        tokio::select! { biased; () = load => unreachable!(), result = work => result }
    }

    pub fn assert_moved(&self) {
        assert!(self.keyspace.is_serving() && self.etcd.state.borrow().down.is_some());
        self.assert_equal();
    }

    pub fn assert_rolled_back(&self) {
        assert!(self.etcd.accepts_writes() && !self.keyspace.is_serving());
    }
}

#[tokio::test(start_paused = true)]
async fn failure_at_any_request_is_rolled_back_or_reported_and_the_next_run_completes() {
    for (fault, step) in [(Fault::Request, 2), (Fault::Response, 1), (Fault::Outage, 3)] {
        for (at, is_etcd) in (0..REQUESTS).step_by(step).flat_map(|at| [(at, true), (at, false)]) {
            let world = World::new();
            let wire = if is_etcd { &world.etcd.wire } else { &world.keyspace.wire };
            wire.fail_after(at, fault);
            if let Err(error) = world.under_load(world.cut_over(1, pending())).await {
                assert!(at + step < REQUESTS, "a cut-over has more requests");
                match error.kind() {
                    ErrorKind::Unknown if fault == Fault::Outage => {}
                    _ => world.assert_rolled_back(),
                }
                // Holdfast's outage must not keep etcd blocked.
                assert!(
                    is_etcd || world.etcd.accepts_writes() || error.to_string().contains("again")
                );
                wire.fault.set(None);
                world.under_load(world.cut_over(2, pending())).await.unwrap();
            }
            world.assert_moved();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn signal_at_any_time_leaves_exactly_one_side_serving() {
    let mut completed = 0;
    for at in (0..MILLISECONDS).step_by(2) {
        let world = World::new();
        match world.under_load(world.cut_over(1, sleep(Duration::from_millis(at)))).await {
            Ok(_) => {
                completed += 1;
                world.assert_moved();
            }
            Err(_) => world.assert_rolled_back(),
        }
    }
    assert!(completed > 0 && completed < 100, "{completed}");
}

#[tokio::test(start_paused = true)]
async fn crash_at_any_time_is_continued_by_the_next_run() {
    let mut without_etcd = 0;
    for at in (0..MILLISECONDS).step_by(2) {
        let world = World::new();
        let first = timeout(Duration::from_millis(at), world.cut_over(1, pending()));
        if world.under_load(first).await.is_err() && !world.keyspace.is_serving() {
            without_etcd += usize::from(world.etcd.state.borrow().down.is_some());
            world.under_load(world.cut_over(2, pending())).await.unwrap();
        }
        world.assert_moved();
        assert_eq!(world.etcd.state.borrow().alarms.len(), 1);
    }
    assert!(without_etcd > 0);
}

#[tokio::test(start_paused = true)]
async fn follower_yields_to_the_cut_over_and_exits_after_it() {
    let world = World::new();
    let later = async {
        sleep(Duration::from_millis(100)).await;
        let user = EtcdUser { name: "u".into(), password_hash: "hash".into(), ..<_>::default() };
        world.etcd.state.borrow_mut().auth.users.push(user);
        world.cut_over(2, pending()).await
    };
    let both = async { tokio::join!(world.follow(1, false), later) };
    let (followed, done) = world.under_load(both).await;
    assert_eq!(followed.unwrap().revision, done.unwrap().revision);
    assert_eq!(world.keyspace.range().auth.users[0].password_hash, "hash");
    world.assert_moved();
}

#[tokio::test(start_paused = true)]
async fn concurrent_cut_overs_lose_nothing() {
    for delay in (0..MILLISECONDS).step_by(5) {
        let world = World::new();
        let second = async {
            sleep(Duration::from_millis(delay)).await;
            world.cut_over(2, pending()).await
        };
        world.under_load(async { tokio::join!(world.cut_over(1, pending()), second) }).await.0.ok();
        if world.keyspace.is_serving() {
            world.assert_moved();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn outcome_of_a_bad_switch_depends_on_what_responds() {
    let world = World::new();
    let fails = async || Err("it failed".to_owned());
    assert_says(world.cut_over_with(1, OPTIONS, fails, pending()).await, "still responds");
    world.assert_rolled_back();
    assert_says(
        world.cut_over_with(2, OPTIONS, async || pending().await, pending()).await,
        "longer",
    );
    world.assert_rolled_back();
    assert_says(world.cut_over_with(3, OPTIONS, async || Ok(()), pending()).await, "longer");
    world.assert_rolled_back();
    let late = async || world.stop_etcd(ProbeOutcome::Closed).await.and(fails().await);
    let done = world.cut_over_with(4, OPTIONS, late, pending()).await.unwrap();
    assert!(done.warnings[0].contains("it failed"));
    world.assert_moved();
}

#[tokio::test(start_paused = true)]
async fn timeout_does_not_prove_that_etcd_has_stopped() {
    let world = World::new();
    let switch = async || world.stop_etcd(ProbeOutcome::Unclear("timeout".into())).await;
    let error = world.cut_over_with(1, OPTIONS, switch, pending()).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unknown && !world.keyspace.is_serving(), "{error}");
    assert_says(abort(&world.keyspace, None::<&super::FakeEtcd>).await, "the only one");
    let options = CutOverOptions { assume_stopped: true, ..OPTIONS };
    world.cut_over_with(2, options, switch, pending()).await.unwrap();
    world.assert_moved();
}

#[tokio::test(start_paused = true)]
async fn write_after_a_foreign_disarm_prevents_the_resume() {
    let world = World::new();
    let switch = async || {
        world.etcd.state.borrow_mut().alarms.clear();
        world.etcd.write(&[("late", Some("x"))], 0);
        sleep(SECOND).await;
        world.stop_etcd(ProbeOutcome::Closed).await
    };
    assert_says(world.cut_over_with(1, OPTIONS, switch, pending()).await, "accepted a write");
    world.assert_rolled_back();
}

#[tokio::test(start_paused = true)]
async fn alarm_of_a_member_is_respected_and_never_disarmed() {
    let world = World::new();
    let switch = async || {
        world.etcd.state.borrow_mut().alarms.insert(42);
        Err("it failed".to_owned())
    };
    world.cut_over_with(1, OPTIONS, switch, pending()).await.unwrap_err();
    assert_says(world.cut_over(2, pending()).await, "CORRUPT alarm for member 2a");
    abort(&world.keyspace, Some(&world.etcd)).await.unwrap();
    assert_eq!(world.etcd.state.borrow().alarms, [42].into());
}

#[tokio::test(start_paused = true)]
async fn differing_key_or_orphaned_lease_prevents_the_switch() {
    let world = World::new();
    world.follow(1, true).await.unwrap();
    world.keyspace.change(|range| range.versions[1].version = 9);
    assert_says(world.cut_over(2, pending()).await, "key \"b\" differs");
    world.assert_rolled_back();
    world.keyspace.change(|range| range.versions[1].version = 1);
    world.etcd.state.borrow_mut().leases.clear();
    assert_says(world.cut_over(3, pending()).await, "leases no longer exist (7)");
    world.assert_rolled_back();
}

#[tokio::test(start_paused = true)]
async fn stalled_abort_does_not_disarm_a_later_cut_over_behind_its_back() {
    let world = World::new();
    world.etcd.wire.fail_after(0, Fault::Stall);
    let switch = async || {
        sleep(10 * SECOND).await;
        world.etcd.write(&[("late", Some("x"))], 0);
        world.stop_etcd(ProbeOutcome::OtherCluster(0)).await
    };
    let later = async {
        sleep(STALL - 5 * SECOND).await;
        world.cut_over_with(1, OPTIONS, switch, pending()).await
    };
    let (aborted, moved) = tokio::join!(abort(&world.keyspace, Some(&world.etcd)), later);
    assert_eq!(aborted.unwrap().alarms, 1);
    assert!(moved.is_err() && world.keyspace.range().versions.is_empty());
}
