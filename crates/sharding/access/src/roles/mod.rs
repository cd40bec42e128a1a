//! The users of the cluster, their roles and their credentials.
//!
//! Range 0, the shard with the cluster's metadata, stores them in one record. Every node follows
//! its changes, and keeps a copy as [`Rules`]: all users and what they may do. So a node
//! authenticates and authorizes requests from memory, without contacting another node. The record
//! also lists the *tenants*: etcd keyspaces with their own CA.
//!
//! Owns: the rules as of one revision of the users, API keys and tokens, the effects of changes,
//! the table of the permission that each gRPC method requires.
//! Must never know: how range 0 is read and written.
//! Invariants:
//! * While authentication is enabled, an unauthenticated caller may do nothing, and learns nothing
//!   about what exists.
//! * There are tenants only while authentication is enabled.
//! * Only hashes of passwords and API keys are stored.

mod change;
mod credentials;
mod export;
mod import;
mod methods;
mod queues;
mod rules;
mod tenants;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::{ArcSwapOption, Guard};
use holdfast_model::{ClusterMap, Revision, millis};
use holdfast_runtime::tls::Tenants;
use holdfast_wire::system::v1::AuthRecord;
use tokio::sync::watch;

use crate::auth::Identity;

pub use change::{ChangeInputs, UserChange, apply, listed};
pub(crate) use credentials::is_cluster_credential;
pub use credentials::{LOGIN_TTL, NewKey, api_key_id};
pub use export::{ExportedUsers, export, exported};
pub use methods::{METHODS, Requirement, is_for_tenants, is_listed};
pub use rules::{ROOT, Rules, check_administrator};
pub use tenants::{check_tenant_size, settings_of};

/// The newest rules that this node has seen: cheap to load, with a channel that signals changes.
#[derive(Debug)]
pub struct Roles {
    /// Absent until the users were read for the first time since the node started.
    current: ArcSwapOption<Rules>,
    /// Whether authentication is enabled. This copies a field of the rules, which cost more to
    /// load.
    are_enabled: AtomicBool,
    changes: watch::Sender<u64>,
    /// The first revision of range 0 whose users this node has not seen. It is 0 until the users
    /// were read, so that every list of keyspaces (cluster map) counts as newer than the users,
    /// even that of a new cluster at revision 0.
    unseen_from: AtomicU64,
    /// The time for which the rules are valid after range 0 has confirmed them; `None` is no limit.
    staleness_max: Option<Duration>,
    /// The end of that time on the monotonic clock, milliseconds.
    fresh_until_ms: AtomicU64,
    tenants: Arc<Tenants>,
}

impl Default for Roles {
    fn default() -> Self {
        Self::new(None)
    }
}

impl Roles {
    /// Creates the copy of a node that has not read the users yet. It is valid for `staleness_max`
    /// after each [`Roles::confirm`], or always.
    pub fn new(staleness_max: Option<Duration>) -> Self {
        Self {
            current: ArcSwapOption::empty(),
            are_enabled: AtomicBool::default(),
            changes: watch::Sender::new(0),
            unseen_from: AtomicU64::default(),
            staleness_max,
            fresh_until_ms: AtomicU64::default(),
            tenants: Arc::default(),
        }
    }

    /// Replaces the rules, unless they are as new as `record`, which range 0 has at revision
    /// `as_of`. Without a record there are no users.
    ///
    /// Only one caller at a time may publish.
    pub fn publish(&self, record: Option<&AuthRecord>, as_of: u64) {
        let revision = record.map_or(0, |record| record.revision);
        let is_newer = self.rules().as_deref().is_none_or(|known| known.revision() < revision);
        if is_newer {
            let rules = record.map(Rules::of).unwrap_or_default();
            let are_enabled = rules.is_enabled();
            self.current.store(Some(Arc::new(rules)));
            self.are_enabled.store(are_enabled, Ordering::Release);
            let tenants = record.into_iter().flat_map(|record| &record.tenants);
            // The hashes of the CAs that tenants no longer use.
            let retired = record.into_iter().flat_map(|record| &record.retired_cas);
            let retired = retired.filter_map(|hash| hash[..].try_into().ok()).collect();
            self.tenants.replace(&tenants.map(settings_of).collect::<Vec<_>>(), retired);
        }
        // This must follow the store of the rules, which from now on count as those of that
        // revision.
        self.unseen_from.fetch_max(as_of.saturating_add(1), Ordering::AcqRel);
        if is_newer {
            self.changes.send_replace(revision);
        }
    }

    /// The rules; `None` while this node does not know them.
    pub fn rules(&self) -> Guard<Option<Arc<Rules>>> {
        self.current.load()
    }

    /// The tenants, as the ports of this node recognize them.
    pub fn tenants(&self) -> &Arc<Tenants> {
        &self.tenants
    }

    /// Whether the users were read since the node started.
    pub fn are_known(&self) -> bool {
        self.rules().is_some()
    }

    /// The time for which the copy is valid after range 0 has confirmed it; `None` is no limit.
    pub fn staleness_max(&self) -> Option<Duration> {
        self.staleness_max
    }

    /// Records that these were the newest users at the monotonic time `at`.
    pub fn confirm(&self, at: Duration) {
        if let Some(staleness_max) = self.staleness_max {
            self.fresh_until_ms
                .fetch_max(millis(at.saturating_add(staleness_max)), Ordering::AcqRel);
        }
    }

    /// Whether the copy has expired at the monotonic time `now`.
    pub fn is_stale(&self, now: Duration) -> bool {
        let is_limited = self.staleness_max.is_some();
        is_limited && millis(now) >= self.fresh_until_ms.load(Ordering::Acquire)
    }

    /// Makes all open streams check their permissions again.
    pub fn recheck_streams(&self) {
        self.changes.send_modify(|_| {});
    }

    /// Returns why this node must not rely on its rules; `None` if it may. Its `map` can come from
    /// another node, and so from a later time at which authentication was enabled. `now` returns
    /// the monotonic time.
    pub fn unreliable_reason(
        &self,
        map: &ClusterMap,
        now: impl FnOnce() -> Duration,
    ) -> Option<&'static str> {
        if self.staleness_max.is_some() && map.cluster.0 != 0 && self.is_stale(now()) {
            return Some(
                "this node has not confirmed the users and roles within \
                 cluster.auth_max_staleness_ms",
            );
        }
        let is_newer = || map.revision.0 >= self.unseen_from.load(Ordering::Acquire);
        let is_in_doubt = map.has_users && !self.are_enabled() && is_newer();
        is_in_doubt.then_some("this node does not know the cluster's users yet")
    }

    /// Whether every caller may do everything, given a map of this revision: there is no
    /// [`Roles::unreliable_reason`], and authentication is disabled. Cost: two atomic loads.
    pub fn allow_everything(&self, map: Revision) -> bool {
        let is_known = map.0 < self.unseen_from.load(Ordering::Acquire);
        is_known && self.staleness_max.is_none() && !self.are_enabled()
    }

    /// Returns a channel that signals changes.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Whether authentication is enabled. Cost: an atomic load.
    pub fn are_enabled(&self) -> bool {
        self.are_enabled.load(Ordering::Acquire)
    }

    /// Whether the method at `path`, `/package.Service/Method`, may be called at all. If the
    /// cluster has users, the table must list the permission that callers need.
    pub fn serve(&self, path: &str) -> bool {
        !self.are_enabled() || path.strip_prefix('/').is_some_and(is_listed)
    }

    /// The number of changes that led to the rules; 0 while this node does not know them.
    pub fn revision(&self) -> u64 {
        self.rules().as_deref().map_or(0, Rules::revision)
    }

    /// Authenticates a caller by its token or API key, at the time `wall`. These take precedence
    /// over a certificate, and an invalid one makes the caller anonymous. Tokens of etcd keyspaces
    /// are ignored here. A tenant's client remains one, whatever it presents.
    pub fn identify(&self, caller: Identity, wall: Duration) -> Identity {
        let token = caller
            .token()
            .filter(|token| is_cluster_credential(token) && caller.tenant().is_none());
        let Some(token) = token else { return caller };
        let authenticated_user =
            self.rules().as_deref().and_then(|rules| rules.authenticated_user(token, wall));
        match authenticated_user {
            Some((user, auth_method)) => caller.proven(user, auth_method),
            None => caller.without_user(),
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_model::ClusterId;

    use super::*;

    #[test]
    fn what_is_shown_counts_more_than_a_certificate_unless_it_is_a_token_of_a_keyspace() {
        let roles = Roles::default();
        roles.publish(Some(&AuthRecord { enabled: true, revision: 1, ..<_>::default() }), 1);
        let name_of = |shown: &[u8]| {
            let caller = Identity::named("anna").presenting_token(shown);
            roles.identify(caller, Duration::ZERO).name().to_owned()
        };
        assert_eq!(name_of(b"a token of a keyspace"), "anna");
        assert_eq!((name_of(b"hfk_0_wrong"), name_of(b"hft_wrong")), Default::default());
        assert!(roles.serve("/holdfast.v1.Kv/Get") && !roles.serve("/holdfast.v1.Kv/Forgotten"));
        assert!(Roles::default().serve("/holdfast.v1.Kv/Forgotten"), "everybody may call anything");
    }

    #[test]
    fn older_users_never_replace_newer_ones_and_no_users_are_better_than_none_known() {
        let record = |revision, enabled| AuthRecord { revision, enabled, ..<_>::default() };
        let roles = Roles::default();
        let mut changes = roles.changes();
        assert!(!roles.are_known());
        roles.publish(None, 1);
        assert!(roles.are_known() && !roles.are_enabled());
        roles.publish(Some(&record(2, true)), 2);
        assert!(roles.are_enabled() && changes.has_changed().unwrap());
        changes.mark_unchanged();
        for old in [None, Some(record(1, false)), Some(record(2, false))] {
            roles.publish(old.as_ref(), 3);
            assert!(roles.are_enabled() && !changes.has_changed().unwrap());
        }
    }

    #[test]
    fn a_map_with_users_counts_more_than_older_rules_without() {
        let map = |revision, has_users| {
            let mut map = ClusterMap::new(ClusterId(1), Revision(revision));
            map.has_users = has_users;
            map
        };
        let roles = Roles::default();
        let unreliable_reason = |map| roles.unreliable_reason(&map, || Duration::ZERO);
        assert!(unreliable_reason(map(1, true)).is_some(), "nothing was read since the start");
        assert!(unreliable_reason(map(0, true)).is_some(), "the bootstrap enables authentication");
        assert_eq!(unreliable_reason(map(1, false)), None);
        roles.publish(None, 5);
        assert!(unreliable_reason(map(6, true)).is_some(), "another node has told of users");
        assert_eq!(unreliable_reason(map(5, true)), None, "they were disabled since");
        let record = AuthRecord { enabled: true, revision: 1, ..<_>::default() };
        roles.publish(Some(&record), 6);
        assert_eq!(unreliable_reason(map(7, true)), None);
    }

    #[test]
    fn nothing_is_open_while_callers_have_to_be_users_or_may_have_to_be() {
        let record = |revision, enabled| AuthRecord { revision, enabled, ..<_>::default() };
        let roles = Roles::default();
        assert!(!roles.allow_everything(Revision(0)), "a bootstrap may enable authentication");
        assert!(!roles.allow_everything(Revision(1)), "nothing was read since the start");
        roles.publish(None, 5);
        assert!(roles.allow_everything(Revision(5)) && !roles.allow_everything(Revision(6)));
        roles.publish(Some(&record(1, true)), 6);
        assert!(!roles.allow_everything(Revision(5)) && !roles.allow_everything(Revision(6)));
        roles.publish(Some(&record(2, false)), 7);
        assert!(roles.allow_everything(Revision(7)));
        let limited = Roles::new(Some(Duration::from_secs(10)));
        limited.publish(None, 5);
        assert!(
            !limited.allow_everything(Revision(5)),
            "that there are no users counts for a while only"
        );
    }

    #[test]
    fn users_count_for_a_limited_time_after_they_were_confirmed_if_that_is_configured() {
        let at = Duration::from_secs;
        let roles = Roles::new(Some(at(10)));
        let unreliable_reason = |cluster, now| {
            let map = ClusterMap::new(ClusterId(cluster), Revision(1));
            roles.unreliable_reason(&map, || at(now)).is_some()
        };
        assert!(unreliable_reason(1, 3), "they were never confirmed");
        assert!(!unreliable_reason(0, 3), "a node without a cluster can be founded");
        roles.confirm(at(5));
        roles.confirm(at(4));
        assert!(!unreliable_reason(1, 14) && unreliable_reason(1, 15));
        let changes = roles.changes();
        roles.recheck_streams();
        assert!(changes.has_changed().unwrap(), "what is open is judged again");
        assert!(!Roles::default().is_stale(Duration::MAX), "without a limit they always count");
    }
}
