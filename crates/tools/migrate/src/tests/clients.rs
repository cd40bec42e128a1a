//! The protection of clients in a cut-over: their access, their leases and their users.

use std::future::pending;
use std::time::Duration;

use holdfast_model::migration::{Switch, etcd_cluster_id};
use holdfast_model::{ClusterId, KeyspaceId};
use holdfast_runtime::{sleep, timeout};
use holdfast_wire::v1::{EtcdUser, WhoamiResponse};

use super::cut_overs::OPTIONS;
use super::fake_etcd::accepted;
use super::{SECOND, World, assert_says};
use crate::{
    ConnectionTest, CutOver, CutOverOptions, ProbeOutcome, Result, TenantEndpoints, cut_over,
    plan_cut_over,
};

impl World {
    /// Cuts over with a switch that returns before etcd has exited.
    async fn cut_over_early(&self) -> Result<CutOver> {
        self.etcd.state.borrow_mut().is_draining = true;
        self.cut_over(1, pending()).await
    }

    async fn until_alarm(&self) {
        while self.etcd.accepts_writes() {
            sleep(Duration::from_millis(1)).await;
        }
    }

    fn add_user(&self) {
        let user = EtcdUser { name: "u".into(), password_hash: "hash".into(), ..<_>::default() };
        self.etcd.state.borrow_mut().auth.users.push(user);
    }
}

#[tokio::test(start_paused = true)]
async fn plan_refuses_a_keyspace_that_clients_could_not_use() {
    let world = World::new();
    let plan = async |test_result| {
        world.etcd.state.borrow_mut().test_result = Some(test_result);
        let plan = plan_cut_over(world.migration(1), OPTIONS, Some(&[])).await;
        plan.map(|plan| plan.warnings.concat())
    };
    assert_eq!(plan(accepted(true, true)).await.unwrap(), "");
    assert!(plan(accepted(true, false)).await.unwrap().contains("lacks the permission admin"));
    assert!(plan(ConnectionTest::Unreachable).await.unwrap().contains("not checked"));
    assert_says(plan(accepted(false, true)).await, "may not read, write and watch");
    assert_says(plan(ConnectionTest::Rejected("unknown CA".into())).await, "unknown CA");
    world.keyspace.served.set(Some("other"));
    assert_says(plan(accepted(true, true)).await, "no port serves");
    plan_cut_over(world.migration(1), OPTIONS, None).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn shared_port_counts_only_if_the_client_selects_the_tenant() {
    let world = World::new();
    let plan = async |test_result, url: &str, has_tls_proxy| {
        world.etcd.state.borrow_mut().test_result = Some(test_result);
        let options = CutOverOptions { has_tls_proxy, ..OPTIONS };
        let plan = plan_cut_over(world.migration(1), options, Some(&[url.into()])).await;
        plan.map(|plan| plan.warnings.concat())
    };
    let of = |tenant: &str| {
        ConnectionTest::Accepted(WhoamiResponse { tenant: tenant.into(), ..<_>::default() })
    };
    let (by_name, by_address) = ("https://Blue.test:2379", "https://127.0.0.1:2379");
    let (server_names, shared_ports) = (vec!["blue.test:443".into()], vec!["shared:7401".into()]);
    *world.keyspace.tenant_endpoints.borrow_mut() =
        Some(TenantEndpoints { server_names, shared_ports });
    let beside_own_port = plan(accepted(true, true), by_address, false).await.unwrap();
    assert!(beside_own_port.contains("cannot connect to shared:7401"), "{beside_own_port}");

    world.keyspace.served.set(Some("other"));
    let name = crate::Destination::name(&world.keyspace);
    assert_eq!(plan(of(name), by_address, false).await.unwrap(), "");
    assert_eq!(plan(accepted(true, true), by_name, false).await.unwrap(), "");
    assert_eq!(plan(accepted(true, true), by_address, true).await.unwrap(), "");
    assert_says(plan(accepted(true, true), by_address, false).await, "selects the tenant");
    assert_says(plan(of("green"), by_name, false).await, "belongs to tenant \"green\"");
}

#[tokio::test(start_paused = true)]
async fn users_of_etcd_replace_the_permission_check_only_if_they_are_enforced() {
    let world = World::new();
    world.add_user();
    world.etcd.state.borrow_mut().test_result = Some(accepted(false, false));
    assert_says(world.cut_over(1, pending()).await, "may not read, write and watch");
    world.assert_rolled_back();
}

#[tokio::test(start_paused = true)]
async fn address_of_another_keyspace_prevents_the_resume() {
    let world = World::new();
    let switch = async || world.stop_etcd(ProbeOutcome::OtherCluster(42)).await;
    assert_says(world.cut_over_with(1, OPTIONS, switch, pending()).await, "another keyspace");
    assert_says(world.cut_over(2, pending()).await, "point the address at node:7401");
    assert!(!world.keyspace.is_serving());
    world.stop_etcd(ProbeOutcome::Closed).await.unwrap();
    world.cut_over(3, pending()).await.unwrap();
    world.assert_moved();
}

#[tokio::test(start_paused = true)]
async fn client_url_that_stays_closed_is_an_error() {
    let world = World::new();
    let urls = ["http://balancer:2379".to_owned()];
    let plan = plan_cut_over(world.migration(1), OPTIONS, Some(&urls)).await.unwrap();
    let switch = async || world.stop_etcd(ProbeOutcome::Closed).await;
    let done = cut_over(world.migration(1), &plan, OPTIONS, Some(&switch), pending()).await;
    assert_says(done, "http://balancer:2379 does not lead to it");
    world.assert_moved();
}

#[tokio::test(start_paused = true)]
async fn copy_confirms_renewals_and_stays_suspended_until_etcd_has_exited() {
    let world = World::new();
    let exit = async {
        sleep(7 * SECOND).await;
        assert!(!world.keyspace.is_serving());
        assert!(Switch::of(&world.keyspace.range().cursor).unwrap().renews_until_ms > 0);
        world.etcd.state.borrow_mut().is_draining = false;
    };
    assert!(tokio::join!(world.cut_over_early(), exit).0.unwrap().switch < 8 * SECOND);
    world.assert_moved();
}

#[tokio::test(start_paused = true)]
async fn repeated_cut_over_waits_for_etcd_even_if_it_is_assumed_to_have_stopped() {
    let world = World::new();
    let options = CutOverOptions { assume_stopped: true, ..OPTIONS };
    let again =
        async |runner| world.cut_over_with(runner, options, async || Ok(()), pending()).await;
    assert_says(world.cut_over_early().await, "still running");
    assert_says(again(2).await, "still running");
    world.etcd.state.borrow_mut().is_draining = false;
    assert!(again(3).await.unwrap().switch > 14 * SECOND);
    world.assert_moved();
}

#[tokio::test(start_paused = true)]
async fn client_url_may_hide_its_keyspace_only_if_the_right_port_does() {
    let id =
        |keyspace| ProbeOutcome::OtherCluster(etcd_cluster_id(ClusterId(0), KeyspaceId(keyspace)));
    for is_stranger in [false, true] {
        let world = World::new();
        let urls = ["balancer:2379".to_owned()];
        let plan = plan_cut_over(world.migration(1), OPTIONS, Some(&urls)).await.unwrap();
        let switch = async || world.stop_etcd(ProbeOutcome::Closed).await;
        let balancer = async {
            sleep(5 * SECOND).await;
            let own = id(if is_stranger { 0 } else { world.keyspace.range().settings.id });
            let addresses = [("balancer:2379", id(0)), ("node:7401", own)];
            world.etcd.state.borrow_mut().addresses = addresses.into();
        };
        let done = cut_over(world.migration(1), &plan, OPTIONS, Some(&switch), pending());
        match tokio::join!(done, balancer).0 {
            done if is_stranger => assert!(done.unwrap().warnings[0].contains("make sure")),
            done => assert_says(done, "does not lead to it"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn change_of_users_under_the_alarm_fails_the_cut_over() {
    let world = World::new();
    let change = async {
        world.until_alarm().await;
        world.add_user();
    };
    assert_says(tokio::join!(world.cut_over(1, pending()), change).0, "review them");
    world.assert_rolled_back();
    assert!(world.keyspace.range().auth.users.is_empty());
}

#[tokio::test(start_paused = true)]
async fn change_of_users_after_a_crash_fails_the_next_cut_over() {
    for delay in [Duration::ZERO, SECOND] {
        let world = World::new();
        let mut first =
            Box::pin(world.cut_over_with(1, OPTIONS, async || pending().await, pending()));
        tokio::select! { _ = &mut first => unreachable!(), () = world.until_alarm() => {} }
        assert!(timeout(delay, first).await.is_err());
        world.add_user();
        assert_says(world.cut_over(2, pending()).await, "review them");
        world.assert_rolled_back();
        assert!(world.keyspace.range().auth.users.is_empty());
        world.cut_over(3, pending()).await.unwrap();
    }
}
