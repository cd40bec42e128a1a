//! The list itself. Each name is a claim, and the function that checks it.

use anyhow::Result;
use futures_util::future::LocalBoxFuture;

use super::case::Case;
use super::scene::Scene;
use super::{
    cancellation, coordination, credentials, failover, guards, lifecycle, replacement, retries,
    transactions, watches, writes,
};

pub(super) type Check = for<'a> fn(&'a Case<'a>) -> LocalBoxFuture<'a, Result<()>>;

/// A claim about every SDK.
pub(super) struct Behaviour {
    pub name: &'static str,
    /// The scenes in which it is checked.
    pub scenes: &'static [Scene],
    pub check: Check,
}

macro_rules! list {
    ($($scenes:expr => [$($module:ident::$name:ident,)+],)+) => {
        &[$($(Behaviour {
            name: stringify!($name),
            scenes: &$scenes,
            check: |case| Box::pin($module::$name(case)),
        },)+)+]
    };
}

pub(super) const LIST: &[Behaviour] = list![
    [Scene::Healthy] => [
        writes::keep_expiry_keeps_a_ttl_or_lease,
        writes::keep_expiry_requires_the_key_and_no_other_expiry,
        writes::update_loses_nothing_under_contention,
        transactions::callers_of_one_client_take_turns,
        transactions::scan_in_a_transaction_sees_no_phantom,
        transactions::follower_sees_only_whole_replacements,
        transactions::initial_ttl_applies_only_on_creation,
        transactions::lease_takes_keys_of_any_range_with_it,
        guards::guarded_writes_are_applied_until_the_release,
        guards::guard_leaves_conditions_and_branches_as_they_are,
        guards::guard_of_another_sdk_is_accepted,
        guards::guard_of_a_paused_holder_is_refused_after_expiry,
        retries::write_is_applied_once_if_its_response_is_lost,
        retries::retry_of_a_guarded_write_returns_the_first_result,
        coordination::lock_passes_to_its_waiter,
        coordination::candidates_lead_in_order_and_are_observed,
        coordination::all_sdks_share_an_election,
        coordination::semaphore_admits_its_permits_in_order,
        coordination::all_sdks_share_a_semaphore,
        watches::group_is_one_revision_of_one_range,
        watches::resume_token_of_a_group_skips_nothing,
        cancellation::canceled_wait_leaves_nothing,
        cancellation::expired_wait_leaves_nothing,
        cancellation::cancellation_that_races_with_the_grant_leaves_nothing,
        cancellation::canceled_release_still_releases,
        cancellation::canceled_watch_or_observer_leaves_nothing,
        failover::lock_survives_if_only_new_connections_fail,
        lifecycle::close_releases_sessions,
        lifecycle::lost_lock_is_logged,
    ],
    [Scene::NoQuorum] => [
        cancellation::request_without_quorum_can_be_canceled_or_expire,
        failover::failing_requests_cause_no_reconnect_storm,
    ],
    [Scene::CutOffNode, Scene::FrozenNode] => [
        failover::writes_continue_through_a_balancer,
        failover::lock_survives_behind_a_balancer,
        failover::lease_survives_behind_a_balancer,
        failover::lock_waiter_continues_through_a_balancer,
        failover::candidate_continues_through_a_balancer,
        failover::idle_watch_misses_nothing_behind_a_balancer,
    ],
    [Scene::ReplacedCluster] => [
        replacement::requests_fail_in_another_cluster,
        replacement::lock_is_not_granted_again_by_another_cluster,
        replacement::watch_and_observer_fail_in_another_cluster,
        replacement::resume_token_is_refused_by_another_cluster,
    ],
    [Scene::RenewedCertificate, Scene::RenewedToken] => [
        credentials::requests_use_renewed_credentials,
        credentials::watch_survives_renewed_credentials,
        credentials::lease_and_lock_wait_survive_renewed_credentials,
    ],
];
