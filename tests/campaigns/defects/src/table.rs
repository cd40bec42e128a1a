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
        /// The name of the test program.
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
            Self::Storage { .. } => "storage",
        }
    }

    /// Returns one scenario for each seed.
    pub fn seeds(self) -> Vec<Self> {
        match self {
            Self::Test { .. } | Self::Simulation { .. } => vec![self],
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
            Self::Storage { campaign, first, .. } => write!(f, "{campaign} {first}"),
        }
    }
}

const fn kv(module: &'static str, name: &'static str) -> Scenario {
    Scenario::Test { suite: "kv", module, name }
}

const fn replica(module: &'static str, name: &'static str) -> Scenario {
    Scenario::Test { suite: "replica", module, name }
}

const fn node(module: &'static str, name: &'static str) -> Scenario {
    Scenario::Test { suite: "node", module, name }
}

const fn node_long(module: &'static str, name: &'static str) -> Scenario {
    Scenario::Test { suite: "node_long", module, name }
}

const fn placement(module: &'static str, name: &'static str) -> Scenario {
    Scenario::Test { suite: "placement", module, name }
}

const fn client(module: &'static str, name: &'static str) -> Scenario {
    Scenario::Test { suite: "client", module, name }
}

const fn journal(module: &'static str, name: &'static str) -> Scenario {
    Scenario::Test { suite: "journal", module, name }
}

const fn testkit(module: &'static str, name: &'static str) -> Scenario {
    Scenario::Test { suite: "testkit", module, name }
}

const fn lsm(module: &'static str, name: &'static str) -> Scenario {
    Scenario::Test { suite: "lsm", module, name }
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
const RECOVERIES: Scenario = placement(
    "recovery",
    "every_schedule_keeps_what_the_plan_promised_and_ends_fully_replicated",
);
const NEWCOMERS: Scenario = placement(
    "leading",
    "newcomers_are_created_and_enter_in_one_entry_on_the_planned_position_only",
);
const EXPIRED_COUNTS: Scenario =
    kv("counts", "expired_key_is_not_counted_before_or_after_its_removal");
const ONCE: Scenario = kv("exactly_once", "attempts_of_one_number_run_once_and_answer_alike");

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
        &[lsm("model", "any_operations_under_any_options_answer_like_the_model")],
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
        &[replica("reads", "the_bound_holds_what_it_says_while_writes_go_on")],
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
        &or_simulations(replica("watches", "a_watch_that_has_ended_makes_room_for_another")),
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
];
