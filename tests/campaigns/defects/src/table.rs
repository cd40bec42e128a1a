//! The scenarios that must catch each defect.
//!
//! The first scenario that fails with a defect has caught it. The others are reserves, in case the
//! first one no longer reaches the defect. Campaigns are tried with several seeds.

use std::fmt;

use holdfast_env::defects as d;
use holdfast_env::defects::Defect;

/// A test that passes, and fails in the presence of certain defects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scenario {
    /// A test of a crate.
    Test {
        /// The test program, as `crate:target`. That of unit tests is the name of their library.
        suite: &'static str,
        /// The module of the test.
        module: &'static str,
        /// The name of the test in that module.
        name: &'static str,
    },
    /// Random faults in simulated nodes, not tailored to any defect.
    Simulation {
        /// The seed.
        seed: u64,
    },
    /// Seeds of the swarm, which are not tailored to any defect either.
    Swarm {
        /// The first seed.
        first: u64,
        /// The last seed.
        last: u64,
    },
    /// A seed of the model-based test of backups, which runs the real binaries.
    Disasters {
        /// The seed.
        seed: u64,
    },
    /// Crash images and faults of the engine and the journal.
    Storage {
        /// The campaign.
        campaign: &'static str,
        /// The first seed.
        first: u64,
        /// The last seed.
        last: u64,
    },
}

impl Scenario {
    /// Returns the layer of tests that the scenario belongs to.
    pub fn layer(self) -> &'static str {
        match self {
            Self::Test { suite, .. } => suite,
            Self::Simulation { .. } | Self::Swarm { .. } => "simulation",
            Self::Disasters { .. } => "processes",
            Self::Storage { .. } => "storage",
        }
    }

    /// Returns one scenario for each seed.
    pub fn seeds(self) -> Vec<Self> {
        match self {
            Self::Test { .. } | Self::Simulation { .. } | Self::Disasters { .. } => vec![self],
            Self::Swarm { first, last } => {
                (first..=last).map(|seed| Self::Swarm { first: seed, last: seed }).collect()
            }
            Self::Storage { campaign, first, last } => (first..=last)
                .map(|seed| Self::Storage { campaign, first: seed, last: seed })
                .collect(),
        }
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Test { module, name, .. } => write!(f, "{module}::{name}"),
            Self::Simulation { seed } => write!(f, "simulation {seed}"),
            Self::Swarm { first, .. } => write!(f, "swarm {first}"),
            Self::Disasters { seed } => write!(f, "disasters {seed}"),
            Self::Storage { campaign, first, .. } => write!(f, "{campaign} {first}"),
        }
    }
}

const fn swarm(seed: u64) -> Scenario {
    Scenario::Swarm { first: seed, last: seed }
}

const fn disasters(seed: u64) -> Scenario {
    Scenario::Disasters { seed }
}

const fn kv(module: &'static str, name: &'static str) -> Scenario {
    Scenario::Test { suite: "kv:all", module, name }
}

const fn replica(module: &'static str, name: &'static str) -> Scenario {
    Scenario::Test { suite: "replica:long", module, name }
}

const fn node(module: &'static str, name: &'static str) -> Scenario {
    Scenario::Test { suite: "node:all", module, name }
}

const fn node_long(module: &'static str, name: &'static str) -> Scenario {
    Scenario::Test { suite: "node:long", module, name }
}

const fn placement(module: &'static str, name: &'static str) -> Scenario {
    Scenario::Test { suite: "placement:all", module, name }
}

const fn client(module: &'static str, name: &'static str) -> Scenario {
    Scenario::Test { suite: "client:all", module, name }
}

const fn journal(module: &'static str, name: &'static str) -> Scenario {
    Scenario::Test { suite: "journal:all", module, name }
}

const fn testkit(module: &'static str, name: &'static str) -> Scenario {
    Scenario::Test { suite: "testkit:long", module, name }
}

const fn lsm(module: &'static str, name: &'static str) -> Scenario {
    Scenario::Test { suite: "lsm:long", module, name }
}

const fn gateway(module: &'static str, name: &'static str) -> Scenario {
    Scenario::Test { suite: "holdfast_gateway", module, name }
}

const fn cluster(module: &'static str, name: &'static str) -> Scenario {
    Scenario::Test { suite: "holdfast_cluster", module, name }
}

const fn health(name: &'static str) -> Scenario {
    Scenario::Test { suite: "holdfast_health", module: "tests", name }
}

const fn storage(campaign: &'static str, last: u64) -> Scenario {
    Scenario::Storage { campaign, first: 1, last }
}

const fn simulation(seed: u64) -> Scenario {
    Scenario::Simulation { seed }
}

/// Two seeds with faults that last for minutes, then others.
const SIMULATIONS: [Scenario; 6] =
    [simulation(6), simulation(16), simulation(1), simulation(2), simulation(3), simulation(8)];

/// A test, and the simulations in reserve. Their schedules change with the product, and with them
/// the defects that they notice.
const fn or_simulations(test: Scenario) -> [Scenario; 7] {
    let [a, b, c, d, e, f] = SIMULATIONS;
    [test, a, b, c, d, e, f]
}

const SCRIPTS: Scenario = kv("scripts", "every_script_gives_what_it_claims");
const EVIDENCE: Scenario = placement("leading", "evidence_is_written_after_the_position_has_moved");
const RECOVERIES: Scenario =
    placement("recovery", "every_schedule_keeps_what_the_plan_promised_and_ends_fully_replicated");
const NEWCOMERS: Scenario = placement(
    "leading",
    "newcomers_are_created_and_enter_in_one_entry_on_the_planned_position_only",
);
const EXPIRED_COUNTS: Scenario =
    kv("counts", "expired_key_is_not_counted_before_or_after_its_removal");
const ONCE: Scenario = kv("exactly_once", "attempts_of_one_number_run_once_and_answer_alike");
const HELD_SNAPSHOT: Scenario =
    replica("splits", "snapshot_of_the_parent_waits_for_the_map_and_not_for_an_entry");
const LATE_SEEDS: Scenario =
    replica("splits", "late_seeds_join_the_leader_that_empty_children_have_elected");
const EPOCHS: Scenario = gateway(
    "local::epochs::tests",
    "planned_request_is_served_only_at_its_epoch_and_none_by_an_empty_replica",
);
const DIVIDED_WATCH: Scenario = gateway(
    "testing::splits",
    "watch_delivers_each_event_once_across_a_split_and_a_node_with_an_old_map",
);
const MISSED_SPLIT: Scenario = testkit(
    "splits",
    "a_node_that_has_missed_a_split_serves_no_token_or_read_point_of_the_halves_from_the_whole",
);
/// The modules of the seeds that compare the progress of one range with that of many.
const PROGRESS: &str = "differential::progress::progress_does_not_depend_on_ranges";
const MORE_PROGRESS: &str = "differential::progress::extended::progress_does_not_depend_on_ranges";
const CLAIMED_TTL: Scenario =
    testkit("transactions::claims", "key_with_a_ttl_outlasts_the_transaction_that_requires_it");
const SLOW_COORDINATOR: Scenario =
    testkit("transactions::decisions", "parts_wait_for_a_slow_coordinator_whatever_the_clocks_say");
const WRITTEN_KEY: Scenario =
    testkit("transactions::sessions", "session_at_a_written_key_serves_a_transaction_once");
const SUSPENDED_PARTS: Scenario =
    testkit("transactions::keyspaces", "replacement_waits_until_the_suspended_parts_have_finished");
const LOST_PREPARE: Scenario = testkit(
    "transactions::recovery",
    "share_whose_prepare_is_lost_is_neither_acknowledged_nor_awaited",
);

/// Every defect, with the scenarios that must catch it.
pub const CAUGHT_BY: &[(Defect, &[Scenario])] = &[
    (d::SKIP_DIRECTORY_FSYNC, &[storage("journal", 3)]),
    (d::ACKNOWLEDGE_BEFORE_FSYNC, &[storage("journal", 3)]),
    (d::ACCEPT_TORN_RECORD, &[storage("journal", 12)]),
    (d::CHECKSUM_WITHOUT_POSITION, &[storage("platter", 3)]),
    (
        d::ENGINE_AHEAD_OF_JOURNAL,
        &[storage("node", 40), lsm("crash", "nothing_becomes_durable_before_the_journal_is")],
    ),
    (d::RENAME_BEFORE_SYNC, &[storage("engine", 3)]),
    (d::BLOOM_FALSE_NEGATIVE, &[storage("engine", 3)]),
    (
        d::TOMBSTONE_DROPPED_EARLY,
        &[
            storage("engine", 3),
            lsm("model", "any_operations_under_any_options_answer_like_the_model"),
        ],
    ),
    (
        d::SURVIVOR_KEEPS_ITS_BIT,
        &[
            lsm("model", "any_operations_under_any_options_answer_like_the_model"),
            kv("counts", "counts_equal_scans_before_and_after_the_upgrade"),
        ],
    ),
    (
        d::INCREMENT_SKIPS_DELETIONS,
        &[kv("backups", "an_increment_has_the_deletions_of_prefixes_leases_and_ttls")],
    ),
    (
        d::HISTORY_DROPPED_EARLY,
        &[
            lsm(
                "compaction",
                "versions_stay_until_the_entry_that_gave_them_up_is_durable_which_is_seen_to",
            ),
            kv(
                "history",
                "a_transaction_that_read_too_much_is_refused_again_after_history_was_given_up",
            ),
        ],
    ),
    (
        d::FAILED_FSYNC_RETRIED,
        &[storage("flight", 30), journal("commit", "a_failed_sync_poisons_the_journal")],
    ),
    (d::RETRY_APPLIED_AGAIN, &[ONCE, SCRIPTS]),
    (d::SESSION_OPENED_ANEW, &[SCRIPTS]),
    (d::CLOSED_SESSION_REOPENED, &[SCRIPTS]),
    (d::SESSION_ANSWERS_NOT_STORED, &[ONCE, SCRIPTS]),
    (
        d::SESSIONS_KEPT_OVER_SNAPSHOT,
        &[kv(
            "recovery",
            "a_replica_that_takes_a_snapshot_answers_the_retries_of_what_its_sender_did",
        )],
    ),
    (d::LOCK_GRANTED_AFTER_EXPIRY, &[SCRIPTS]),
    (d::LOCK_GRANTED_TO_TWO, &[SCRIPTS]),
    (d::LEASE_ENDS_AT_FIRST_EXPIRY, &[SCRIPTS]),
    (
        d::WATCH_LOSES_COMPACTED,
        &[
            replica(
                "watches",
                "a_watcher_whose_history_is_compacted_while_it_sleeps_is_told_the_oldest_revision",
            ),
            SCRIPTS,
        ],
    ),
    (d::EXPIRED_KEY_STILL_COUNTED, &or_simulations(EXPIRED_COUNTS)),
    (d::HIDDEN_KEYS_COUNTED, &[EXPIRED_COUNTS]),
    (d::EXPIRY_INDEX_KEPT, &[kv("model", "keys_behave_like_a_map_with_a_clock"), SCRIPTS]),
    (
        d::CAMPAIGN_ABANDONED,
        &[replica("slowness", "slow_disks_on_all_nodes_elect_a_leader"), swarm(2_041)],
    ),
    (
        d::VOTER_FORGETS_LEASE,
        &[
            replica(
                "elections",
                "no_read_is_stale_while_the_voter_that_alone_heard_the_leader_restarts",
            ),
            replica("elections", "a_restarted_voter_keeps_its_vote_until_old_leases_have_run_out"),
        ],
    ),
    (
        d::LEASE_WITHOUT_DRIFT_MARGIN,
        &[replica(
            "elections",
            "no_read_is_stale_while_the_leaders_clock_is_slow_and_the_others_fast",
        )],
    ),
    (
        d::FOLLOWER_READ_BEFORE_APPLY,
        &[replica("reads", "a_read_on_a_follower_that_learns_of_entries_late_waits_for_them")],
    ),
    (
        d::READ_INDEX_WITHOUT_QUORUM,
        &[replica("elections", "no_linearizable_read_is_stale_where_a_leaders_clock_stands_still")],
    ),
    (
        d::READ_JOINS_ROUND_UNDER_WAY,
        &[replica("reads", "a_read_never_takes_the_answer_of_a_round_that_began_before_it")],
    ),
    (
        d::BOUND_FROM_END_OF_ROUND,
        &[replica("reads", "staleness_bound_includes_the_delay_of_the_read_index")],
    ),
    (
        d::VOTE_PUBLISHED_LATE,
        &[replica("confirmations", "voter_of_a_later_leader_does_not_confirm_the_previous_one")],
    ),
    (
        d::LEARNER_COUNTED,
        &[replica("confirmations", "learner_does_not_count_toward_the_majority_of_a_read")],
    ),
    (
        d::TOKEN_NOT_AWAITED,
        &[replica("reads", "a_token_is_served_only_where_its_point_is_reached")],
    ),
    (
        d::TTL_BY_LOCAL_CLOCK,
        &[replica("elections", "a_step_of_the_leaders_wall_clock_ends_no_time_to_live")],
    ),
    (d::VOTE_NOT_DURABLE, &[replica("elections", "no_vote_is_taken_back_wherever_the_power_goes")]),
    (
        d::PRE_VOTE_STUB,
        &[replica("elections", "a_voter_that_does_not_hear_the_leader_deposes_nobody")],
    ),
    (
        d::DEPOSED_LEADER_HEARD,
        &[replica("elections", "what_a_deposed_leader_says_keeps_nobody_from_campaigning")],
    ),
    (
        d::PURGE_BEFORE_DURABLE,
        &[
            replica("snapshots", "nothing_is_purged_that_is_not_durable_in_the_engine"),
            replica("power", "nothing_acknowledged_is_lost_wherever_the_power_goes"),
        ],
    ),
    (
        d::SNAPSHOT_INSTALL_NOT_ATOMIC,
        &[lsm("crash", "power_cut_during_a_snapshot_install_leaves_the_old_state_or_the_new")],
    ),
    (
        d::WATCH_REPLAYS_AFTER_SNAPSHOT,
        &[replica("snapshots", "a_watch_tells_nothing_twice_over_a_snapshot")],
    ),
    (
        d::WATCH_LOSES_WHEN_FULL,
        &[replica("watches", "a_slow_watcher_costs_bounded_memory_and_misses_nothing")],
    ),
    (
        d::RENEWAL_BEYOND_LOG,
        &[replica(
            "renewals",
            "after_a_leader_change_nothing_expires_before_what_an_answer_promised",
        )],
    ),
    (
        d::SLEEPER_TRUSTS_LEASE,
        &[replica("sleep", "no_lease_read_is_stale_after_a_sleeping_leader_was_replaced")],
    ),
    (
        d::SLEEPER_DEPOSED,
        &[replica("sleep", "a_voter_that_does_not_hear_a_sleeping_leader_deposes_nobody")],
    ),
    (
        d::SLEEPER_TELLS_NO_TIME,
        &[replica("sleep", "no_key_expires_early_because_its_range_has_slept")],
    ),
    (d::READY_WITHOUT_DATA, &[Scenario::Swarm { first: 1_039, last: 1_079 }]),
    (
        d::HUNG_DISK_COUNTS,
        &[
            testkit("margins", "node_whose_disk_hangs_leaves_the_margin_until_the_disk_responds"),
            swarm(2_006),
        ],
    ),
    (
        d::SLOW_NODE_LEADS,
        &[testkit("leaders", "a_distant_node_leads_nothing_until_it_is_near"), swarm(2_053)],
    ),
    (d::UNREACHABLE_LEADER_STAYS, &[Scenario::Swarm { first: 1_000, last: 1_030 }]),
    (
        d::NAME_FREED_BEFORE_CLOSE,
        &[testkit("names", "a_dropped_name_stays_reserved_while_a_minority_can_serve_it")],
    ),
    (
        d::SWAP_BEFORE_SUSPEND,
        &[node_long("replacement", "node_with_an_old_map_acknowledges_no_lost_write")],
    ),
    (
        d::RANGE_TIME_STARTS_AT_ZERO,
        &[replica("clocks", "a_range_clock_near_1970_expires_nothing_early")],
    ),
    (
        d::TERM_SETTLED_BEFORE_APPLY,
        &[replica("clocks", "a_new_leader_never_shows_what_expired_before_it_applied_it")],
    ),
    (
        d::BOUND_FROM_WALL_CLOCK,
        &[replica("clocks", "a_staleness_bound_holds_after_clocks_were_stepped_back")],
    ),
    (
        d::VOID_JOB_COMMITS,
        &[lsm("compaction", "tables_of_a_replaced_generation_do_not_move_into_the_next_one")],
    ),
    (d::DROPPED_DATA_KEPT, &SIMULATIONS),
    (
        d::HISTORY_CUT_SHORT,
        &or_simulations(replica(
            "history",
            "history_is_kept_for_its_time_and_compacted_soon_after",
        )),
    ),
    (
        d::STAGED_PARTS_KEPT,
        &or_simulations(replica(
            "snapshots",
            "parts_of_a_snapshot_wait_ten_minutes_for_their_sender_and_are_removed_then",
        )),
    ),
    (
        d::WATCH_KEEPS_ITS_PLACE,
        &[gateway("watch_budget::tests", "closed_and_refused_watches_return_their_memory")],
    ),
    (
        d::POOL_REFUSAL_ENDS_REPLICA,
        &or_simulations(replica(
            "writes",
            "a_write_that_takes_long_waits_until_its_thread_has_room_for_it",
        )),
    ),
    (
        d::RECONNECT_PAUSE_UNBOUNDED,
        &or_simulations(node(
            "transport",
            "a_node_is_called_every_second_however_long_it_has_been_away",
        )),
    ),
    (
        d::FLUSH_WAITS_ITS_TURN,
        &or_simulations(lsm("pace", "a_flush_goes_before_the_compactions_of_other_engines")),
    ),
    (
        d::INSTALL_GIVEN_UP_EARLY,
        &or_simulations(node("transport", "a_snapshot_may_take_minutes_to_be_installed")),
    ),
    (
        d::CREATION_NOT_REPEATABLE,
        &[node_long("cluster", "a_creation_that_failed_half_way_is_completed_by_the_next_one")],
    ),
    (
        d::WIPED_FOUNDER_FOUNDS_AGAIN,
        &[node_long("cluster", "a_wiped_founder_founds_no_second_cluster_beside_its_own")],
    ),
    (
        d::REPLICA_DELETED_ON_NEGATIVE_EVIDENCE,
        &[testkit("scheduled", "a_node_cut_off_while_the_cluster_is_founded_keeps_its_replicas")],
    ),
    (
        d::NODE_ID_REUSED,
        &[node(
            "transport",
            "a_node_with_another_directory_under_an_old_id_is_told_so_whoever_calls_first",
        )],
    ),
    (
        d::FOUNDING_RESUMED_LATE,
        &[node_long(
            "returning",
            "a_founding_whose_end_was_not_noted_does_not_bring_back_replicas_that_have_moved",
        )],
    ),
    (d::DEPOSED_LEADER_CONDEMNS, &[EVIDENCE]),
    (d::EVIDENCE_WITHOUT_FENCE, &[EVIDENCE]),
    (d::POSITIONS_NOT_ORDERED, &[NEWCOMERS]),
    (
        d::REMOVED_ID_FORGOTTEN,
        &[placement("evidence", "a_removed_replica_is_never_created_again_nor_an_older_one")],
    ),
    (
        d::OUTGOING_LEADER_FINISHES,
        &[placement("leading", "a_joint_membership_is_finished_by_a_leader_that_stays")],
    ),
    (
        d::SILENT_NEWCOMER_VOTES,
        &[placement("leading", "voters_change_once_newcomers_are_fresh_and_enough_others_answer")],
    ),
    (d::FORCE_BEFORE_FENCE, &[RECOVERIES]),
    (d::SURVIVOR_BY_INDEX, &[RECOVERIES]),
    (
        d::LOG_END_DROPPED,
        &[
            replica("force", "a_survivor_keeps_the_entries_that_it_does_not_know_to_be_committed"),
            RECOVERIES,
        ],
    ),
    (d::IDS_NOT_RAISED, &[RECOVERIES]),
    (d::RECOVERY_IGNORES_BACKUP, &[disasters(50)]),
    (d::SALVAGE_WINS_BY_TIME, &[disasters(4)]),
    (d::UNDELETE_TRUSTS_SETTING, &[disasters(82)]),
    (d::DAMAGE_FORGOTTEN, &[disasters(75)]),
    (d::RESTORE_SKIPS_CUTS, &[disasters(48)]),
    (d::SETBACK_ACCEPTED, &[disasters(8)]),
    (d::RECOVERY_KEEPS_USERS, &[disasters(50)]),
    (d::RESTORE_CONTINUES_OUTDATED, &[disasters(40)]),
    (d::RESTORE_SKIPS_USERS, &[disasters(13)]),
    (d::GRANTS_OUTLIVE_TENANT, &[disasters(25)]),
    (d::COPY_LOSES_OWNER, &[disasters(80)]),
    (
        d::ZONE_HOLDS_MAJORITY,
        &[
            placement("margins", "no_zone_holds_a_majority_once_a_lost_zone_has_returned"),
            health("zone_with_a_majority_is_named_and_is_a_problem_if_the_nodes_allow_better"),
            swarm(2_043),
        ],
    ),
    (d::LEARNERS_ADDED_SINGLY, &[NEWCOMERS]),
    (
        d::REMOVED_BY_COPIES,
        &[placement(
            "shrinking",
            "a_node_that_no_copy_names_stays_while_a_replica_may_still_be_there",
        )],
    ),
    (
        d::REMOVED_REPLICA_READ,
        &[node_long("outside", "a_node_asks_others_for_what_its_own_replica_is_no_member_of")],
    ),
    (
        d::MARKS_RELEASED_EARLY,
        &[testkit("backups", "an_increment_follows_a_failed_backup_however_short_the_history")],
    ),
    (
        d::FLOOR_FROM_BACKUP,
        &[testkit("backups", "no_revision_repeats_even_if_a_backup_is_restored_twice")],
    ),
    (
        d::UNKNOWN_OUTCOME_REPEATED,
        &[client("retries", "a_put_without_session_is_never_sent_again_after_an_unknown_outcome")],
    ),
    (
        d::REFUSAL_DECIDES_UNKNOWN,
        &[client("retries", "a_refusal_after_an_unknown_attempt_leaves_the_outcome_unknown")],
    ),
    (
        d::SPLIT_BEFORE_CHILDREN,
        &[placement("splitting", "split_is_proposed_only_when_every_node_has_its_child")],
    ),
    (
        d::APPLY_CREATES_CHILD,
        &[testkit(
            "split_faults",
            "a_child_that_was_destroyed_before_its_seed_is_not_created_again",
        )],
    ),
    (
        d::SEED_AFTER_APPLY,
        &[LATE_SEEDS, replica("splits", "seed_waits_for_disk_space_and_leaves_no_links_behind")],
    ),
    (
        d::CLOSED_CHILD_SKIPPED,
        &[testkit(
            "split_faults",
            "a_parent_waits_for_a_child_that_failed_to_open_and_seeds_it_after_a_repair",
        )],
    ),
    (
        d::SEEDED_TWICE,
        &[
            testkit(
                "split_faults",
                "a_parent_that_applies_its_split_again_leaves_its_seeded_child_alone",
            ),
            testkit("splits", "children_are_seeded_once_if_all_nodes_lose_power_while_they_seed"),
        ],
    ),
    (
        d::CHILD_FOUNDED_EMPTY,
        &[
            replica("splits", "empty_children_are_never_bootstrapped"),
            testkit("splits", "one_split_under_load_fails_no_request_and_sends_no_snapshot"),
        ],
    ),
    (d::SNAPSHOT_BEFORE_PUBLISHED, &[HELD_SNAPSHOT]),
    (
        d::MOVE_BEFORE_PUBLISHED,
        &[replica("splits", "no_leader_changes_the_members_between_a_split_and_its_publication")],
    ),
    (
        d::PUBLISHED_BEFORE_COMMIT,
        &[placement("splitting", "child_publishes_only_after_it_has_committed_an_entry")],
    ),
    (d::RELEASED_BY_ENTRY, &[HELD_SNAPSHOT]),
    (
        d::EMPTY_CHILD_ABSTAINS,
        &[replica("splits", "seeded_children_keep_their_votes_of_a_higher_term"), LATE_SEEDS],
    ),
    (
        d::SPLIT_IGNORES_MEMBERS,
        &[kv("splits::state", "split_is_refused_after_a_change_of_members_or_epoch")],
    ),
    (
        d::VOID_BY_UNCOMMITTED,
        &[placement(
            "splitting",
            "split_is_void_only_after_a_newer_membership_is_applied_at_the_old_epoch",
        )],
    ),
    (
        d::LEASE_READ_SKIPS_APPLY,
        &[
            replica(
                "splits",
                "parent_that_waits_for_a_seed_serves_no_lease_read_and_can_be_stopped",
            ),
            testkit("splits", "no_read_is_stale_while_the_leader_is_the_last_to_seed"),
        ],
    ),
    (
        d::NEWER_EPOCH_SERVED,
        &[
            EPOCHS,
            gateway(
                "testing::splits",
                "requests_for_many_keys_reach_each_key_once_while_the_split_is_not_published",
            ),
        ],
    ),
    (d::OLDER_EPOCH_SERVED, &[EPOCHS]),
    (d::CHILD_FROM_SPLIT, &[DIVIDED_WATCH]),
    (
        d::TOKEN_FITTED_TO_MAP,
        &[
            DIVIDED_WATCH,
            gateway(
                "testing::splits",
                "scan_continues_in_both_halves_from_a_cursor_and_from_any_token",
            ),
            gateway(
                "testing::splits",
                "scans_of_both_halves_by_id_do_not_overlap_at_a_node_with_an_old_map",
            ),
            MISSED_SPLIT,
        ],
    ),
    (
        d::UNKNOWN_POINT_IGNORED,
        &[
            gateway(
                "testing::splits",
                "follower_read_with_a_point_of_an_unknown_range_is_linearizable",
            ),
            MISSED_SPLIT,
        ],
    ),
    (
        d::CHILD_FORGETS_ANSWERS,
        &[
            kv("splits::sessions", "retry_is_answered_by_the_half_that_has_its_key"),
            kv("splits::sessions", "transaction_whose_keys_were_divided_is_still_recognised"),
        ],
    ),
    (
        d::INHERITED_OPENED,
        &[kv("splits::sessions", "young_child_refuses_to_open_an_inherited_session_but_serves_it")],
    ),
    (
        d::EXPIRED_AT_ONCE,
        &[gateway(
            "testing::splits",
            "session_that_a_new_child_lacks_expires_only_after_its_publication",
        )],
    ),
    (
        d::STALE_STAYS_STALE,
        &[kv("splits::sessions", "only_a_young_child_reports_a_stale_number_as_expired")],
    ),
    (
        d::SDK_IGNORES_EPOCH,
        &[
            client(
                "splits",
                "session_opened_after_a_split_leads_to_the_planned_child_until_it_is_published",
            ),
            client("splits", "session_opened_after_a_split_waits_for_a_map_that_shows_it"),
        ],
    ),
    (
        d::WRONG_SPAN_REMEMBERED,
        &[
            kv("splits::sessions", "foreign_command_leaves_the_session_alone"),
            kv("splits::sessions", "wrong_span_is_remembered_only_by_older_behaviours"),
        ],
    ),
    (
        d::DELETED_TWICE,
        &[
            kv("splits::sessions", "deleted_keys_are_reported_once_over_generations"),
            kv("splits::sessions", "child_reports_that_an_inherited_deletion_left_keys"),
        ],
    ),
    (
        d::FOREIGN_LEASE_RENEWED,
        &[kv("splits::state", "renewal_reports_a_foreign_lease_and_renews_the_others")],
    ),
    (d::LINKED_FILE_SHORTENED, &[lsm("links", "removing_one_sibling_leaves_the_other_intact")]),
    (
        d::CHILD_EPOCH_RESTARTS,
        &[
            lsm("links", "rewrite_continues_after_restarts_and_further_splits"),
            lsm("links", "both_halves_drop_all_foreign_records_without_a_write_in_twice_the_space"),
        ],
    ),
    (
        d::FOREIGN_ENTRY_COUNTED,
        &[kv("splits::foreign", "foreign_entries_do_not_count_towards_the_limit_of_expire")],
    ),
    (
        d::CHILD_CLOCK_FROM_WALL,
        &[
            replica("splits", "child_continues_the_range_time_of_its_parent_and_renews_its_leases"),
            testkit(
                "splits",
                "a_lock_and_a_lease_outlast_a_split_under_a_leader_with_a_wrong_wall_clock",
            ),
        ],
    ),
    (d::PARENT_PUBLISHED_ALONE, &[cluster("splits::tests", "parent_is_never_published_alone")]),
    (
        d::HALVES_COUNT_DOUBLE,
        &[
            testkit("quotas", "usage_stays_exact_through_splits_restarts_and_deletions"),
            testkit("splits", "a_split_does_not_use_up_a_quota"),
        ],
    ),
    (
        d::COMPARE_UNCLAIMED,
        &[testkit(
            "transactions::claims",
            "only_one_of_two_transactions_that_check_each_others_key_succeeds",
        )],
    ),
    (
        d::WRITE_IGNORES_CLAIM,
        &[testkit(
            "transactions::claims",
            "write_waits_for_a_claim_and_changes_nothing_if_its_deadline_passes",
        )],
    ),
    (
        d::READ_IGNORES_CLAIM,
        &[testkit(
            "transactions::claims",
            "only_a_follower_read_shows_the_old_value_of_a_part_after_the_new_one_of_the_home",
        )],
    ),
    (
        d::LATER_CLAIM_IGNORED,
        &[testkit(
            "transactions::claims",
            "scan_that_shows_a_put_also_shows_the_transaction_before_it",
        )],
    ),
    (d::CLAIMED_KEY_EXPIRES, &[CLAIMED_TTL]),
    (d::TTL_CLAIM_SHARED, &[CLAIMED_TTL]),
    (
        d::CLAIMED_LEASE_ENDS,
        &[testkit(
            "transactions::claims",
            "key_with_a_lease_outlasts_the_transaction_that_requires_it",
        )],
    ),
    (
        d::ABORT_AFTER_UNKNOWN,
        &[testkit(
            "transactions::decisions",
            "decision_that_the_next_leader_commits_reaches_all_parts",
        )],
    ),
    (d::ABORT_WHILE_RUNNING, &[SLOW_COORDINATOR]),
    (
        d::DECIDE_IN_LATER_TERM,
        &[testkit(
            "transactions::decisions",
            "coordinator_that_is_elected_again_does_not_decide_its_earlier_attempt",
        )],
    ),
    (
        d::DECIDE_FORWARDED,
        &[testkit("transactions::splits", "attempt_of_a_parent_is_not_decided_at_its_child")],
    ),
    (d::ATTEMPT_ENDS_BY_CLOCK, &[SLOW_COORDINATOR]),
    (
        d::FORGOTTEN_EARLY,
        &[testkit("transactions::decisions", "decision_is_kept_for_a_part_that_misses_its_finish")],
    ),
    (
        d::NO_RESOLVER,
        &[testkit(
            "transactions::decisions",
            "claims_end_within_three_seconds_if_the_coordinator_is_killed_at_any_step",
        )],
    ),
    (
        d::PREPARE_RESENT,
        &[testkit(
            "transactions::decisions",
            "delayed_prepare_does_not_write_again_after_the_transaction",
        )],
    ),
    (
        d::DECIDE_IGNORES_SESSION,
        &[testkit(
            "transactions::sessions",
            "retry_returns_the_results_and_revisions_of_the_first_attempt",
        )],
    ),
    (
        d::REFUSAL_NOT_DECIDED,
        &[testkit(
            "transactions::sessions",
            "retry_of_a_commit_succeeds_although_a_part_would_refuse_it_now",
        )],
    ),
    (d::HOME_FOLLOWS_SESSION, &[WRITTEN_KEY]),
    (d::SESSION_NOT_PROVIDED, &[WRITTEN_KEY]),
    (
        d::END_NOT_PASSED_ON,
        &[testkit(
            "transactions::sessions",
            "session_that_has_ended_at_the_home_ends_at_the_written_key",
        )],
    ),
    (
        d::ANSWER_BEFORE_FINISH,
        &[testkit(
            "transactions::decisions",
            "neither_a_request_nor_its_retry_is_acknowledged_before_all_parts_have_finished",
        )],
    ),
    (
        d::NO_WOUND,
        &[testkit(
            "transactions::hot_keys",
            "older_transaction_breaks_a_deadlock_by_wounding_the_younger_one",
        )],
    ),
    (
        d::LOSER_TAKES_TURN,
        &[
            testkit(MORE_PROGRESS, "seed_2"),
            testkit(
                "transactions::refutations",
                "failed_compare_at_the_home_adds_no_log_entry_to_other_ranges",
            ),
        ],
    ),
    (d::PREPARE_GIVES_WAY, &[testkit(MORE_PROGRESS, "seed_10"), testkit(MORE_PROGRESS, "seed_13")]),
    (d::OUTAGE_FORGOTTEN, &[testkit(PROGRESS, "seed_11"), testkit(MORE_PROGRESS, "seed_16")]),
    (
        d::REFUTED_UNRECORDED,
        &[
            testkit(
                "transactions::refutations",
                "retry_of_a_commit_succeeds_although_its_compares_fail_now",
            ),
            testkit(
                "transactions::refutations",
                "delayed_copy_of_a_refuted_transaction_does_not_commit",
            ),
        ],
    ),
    (
        d::INTERVAL_UNCLAIMED,
        &[
            testkit("campaigns", "undirected_seeds_have_no_phantom_and_sweep_their_leases"),
            Scenario::Swarm { first: 2_000, last: 2_060 },
        ],
    ),
    (
        d::REMOTE_KEYS_FORGOTTEN,
        &[testkit(
            "transactions::leases",
            "every_form_of_put_attaches_a_key_that_the_revocation_deletes",
        )],
    ),
    (
        d::UNBOUND_BLINDLY,
        &[testkit("transactions::leases", "keys_that_have_left_their_lease_survive_it")],
    ),
    (
        d::UNBOUND_WHILE_LIVE,
        &[testkit(
            "transactions::leases",
            "sweep_of_a_previous_leader_spares_a_lease_that_was_granted_again",
        )],
    ),
    (
        d::PRUNED_UNCOMPARED,
        &[testkit(
            "transactions::leases",
            "key_that_returns_to_its_lease_during_the_pruning_stays_attached",
        )],
    ),
    (
        d::NO_REPAIR,
        &[testkit(
            "transactions::leases",
            "restored_keys_are_attached_to_their_lease_again_in_any_number_of_ranges",
        )],
    ),
    (
        d::SPLIT_WHILE_PREPARED,
        &[testkit("transactions::splits", "split_waits_for_a_prepared_part")],
    ),
    (
        d::RESOLVED_BY_PARENT,
        &[testkit("transactions::splits", "attempt_of_a_child_is_not_resolved_by_its_parent")],
    ),
    (d::NO_DRAIN, &[testkit("transactions::cuts", "cuts_succeed_while_transactions_never_pause")]),
    (
        d::MARKS_NOT_COMPARED,
        &[testkit(
            "transactions::cuts",
            "cut_is_repeated_if_a_transaction_is_decided_after_the_hold_has_run_out",
        )],
    ),
    (d::SUSPENDED_REFUSES, &[SUSPENDED_PARTS]),
    (
        d::NARROWED_KEEPS_PART,
        &[testkit(
            "transactions::recovery",
            "survivor_from_before_a_finish_and_a_split_aborts_its_part",
        )],
    ),
    (d::MISSING_PART_AWAITED, &[LOST_PREPARE]),
    (d::MISSING_PART_SUCCEEDS, &[LOST_PREPARE]),
    (
        d::REPLAYED_AFTER_TERM,
        &[testkit(
            "transactions::recovery",
            "coordinator_that_outlives_its_decision_does_not_acknowledge_the_aborted_parts",
        )],
    ),
    (d::SWAP_WITH_PARTS, &[SUSPENDED_PARTS]),
    (
        d::READ_CHECKS_ONE_RANGE,
        &[testkit("transactions::snapshots", "read_shows_no_half_of_a_transaction")],
    ),
    (
        d::READ_COMPARES_VALUES,
        &[testkit("transactions::snapshots", "read_notices_a_value_that_has_changed_back")],
    ),
];
