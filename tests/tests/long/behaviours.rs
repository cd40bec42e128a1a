//! The list of behaviours in `src/sdk/behaviours`, for all SDKs: one test for each scene.

use holdfast_tests::sdk::behaviours::{Scene, check};

#[test]
fn sdks_agree_on_a_healthy_cluster() {
    check(Scene::Healthy);
}

#[test]
fn sdks_give_up_cleanly_without_a_quorum() {
    check(Scene::NoQuorum);
}

#[test]
fn sdks_leave_a_cut_off_node_behind_a_balancer() {
    check(Scene::CutOffNode);
}

#[test]
fn sdks_leave_a_frozen_node_behind_a_balancer() {
    check(Scene::FrozenNode);
}

#[test]
fn sdks_refuse_a_replaced_cluster() {
    check(Scene::ReplacedCluster);
}

#[test]
fn sdks_use_a_renewed_certificate() {
    check(Scene::RenewedCertificate);
}

#[test]
fn sdks_use_a_renewed_token() {
    check(Scene::RenewedToken);
}
