//! Seeded defects: deliberate bugs that can be switched on, to prove that the tests detect them.
//!
//! Code checks `if holdfast_env::defect!(SKIP_DIRECTORY_FSYNC) { … }` where it could go wrong.
//! Without the feature `defects` this is a constant `false` and leaves no code behind. With the
//! feature it reads a process-wide set that is filled at run time, by [`enable`] and by the
//! variable `HOLDFAST_DEFECTS` (names separated by commas).
//!
//! The process also records which checks were executed ([`reached`]), because a run that never
//! reaches a defect cannot detect it.
//!
//! To add one, add a line to the table below, the `defect!` check, the feature `defects =
//! ["holdfast-env/defects"]` of its crate, and a line in the table of `tests/campaigns/defects`
//! with the scenario that catches it.
//!
//! The table's sentences use the project's terms; see the glossary in `docs/README.md`. The
//! *journal* is a node's write-ahead log, the *engine* is its LSM tree, and a *range* is a shard
//! with its own Raft group. A *session* stores the results (*answers*) of a client's writes, to
//! recognize retries.
//!
//! Invariants:
//! * No default feature and no ordinary dependency switches the feature on (`crates/dev/tidy`).
//! * Every name is in [`ALL`], once, with a sentence that says what goes wrong.

/// The environment variable with the names of defects that are switched on at the first check.
pub const VARIABLE: &str = "HOLDFAST_DEFECTS";

/// Whether this binary can have defects at all.
pub const COMPILED_IN: bool = cfg!(feature = "defects");

/// One bug that can be switched on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Defect {
    /// The name that [`enable`] and [`VARIABLE`] use.
    pub name: &'static str,
    /// The bug, in one sentence.
    pub sentence: &'static str,
    /// The part of the product that has the bug.
    pub part: Part,
    number: u32,
}

/// The parts of the product that defects are in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// Engine and journal: the data on a disk.
    Storage,
    /// The state machine of a range.
    Range,
    /// A replica: consensus, reads, watches.
    Replica,
    /// A node: bootstrap, the replicas it hosts, the nodes it talks to.
    Node,
    /// Nodes that come and go, and replicas that move.
    Moves,
    /// The client library.
    Client,
    /// Backups, restores, and recovery after a lost majority.
    Backup,
    /// Ranges that split.
    Splits,
    /// Transactions and snapshots across ranges.
    Transactions,
}

/// A name that no defect has, or a defect requested from a binary built without them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unknown(pub String);

impl std::fmt::Display for Unknown {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let why = if COMPILED_IN { "there is no such" } else { "built without" };
        write!(f, "{why} defect: {:?}", self.0)
    }
}

impl std::error::Error for Unknown {}

macro_rules! table {
    ($($part:ident { $($constant:ident = $name:literal: $sentence:literal;)* })*) => {
        #[allow(non_camel_case_types, clippy::upper_case_acronyms)]
        enum Number { $($($constant),*),* }

        $($(
            #[doc = $sentence]
            pub const $constant: Defect = Defect {
                name: $name,
                sentence: $sentence,
                part: Part::$part,
                number: Number::$constant as u32,
            };
        )*)*

        /// Every defect there is.
        pub const ALL: &[Defect] = &[$($($constant),*),*];
    };
}

table! {
    // A memtable's *gate* is the journal position that must be durable before it is flushed. The
    // *weight* of a version is +1 if it creates its key and -1 if it deletes it; keys are counted
    // by adding weights. A *job* is a flush or a compaction.
    Storage {
        SKIP_DIRECTORY_FSYNC = "skip-directory-fsync":
            "The engine and the journal do not sync a directory after creating or renaming in it.";
        ACKNOWLEDGE_BEFORE_FSYNC = "acknowledge-before-fsync":
            "The journal calls back and counts as durable what it has written but not synced.";
        ACCEPT_TORN_RECORD = "accept-torn-record":
            "Recovery of the journal skips an invalid record and continues after it.";
        CHECKSUM_WITHOUT_POSITION = "checksum-without-position":
            "Checksums of the engine do not cover the file and the offset a block belongs to.";
        ENGINE_AHEAD_OF_JOURNAL = "engine-ahead-of-journal":
            "The engine flushes a memtable although the journal is not durable up to its gate.";
        RENAME_BEFORE_SYNC = "rename-before-sync":
            "A new manifest gets its name before its content is synced.";
        BLOOM_FALSE_NEGATIVE = "bloom-false-negative":
            "The filter denies one key in sixty-four that was added to it.";
        TOMBSTONE_DROPPED_EARLY = "tombstone-dropped-early":
            "A compaction drops a tombstone although an older version lies beneath it.";
        SURVIVOR_KEEPS_ITS_BIT = "survivor-keeps-its-bit":
            "A version whose older versions are dropped does not take over their weight.";
        HISTORY_DROPPED_EARLY = "history-dropped-early":
            "Old versions are dropped before the entry that gave them up is durable.";
        VOID_JOB_COMMITS = "void-job-commits":
            "A job that began before its engine was replaced or destroyed commits all the same.";
        DROPPED_DATA_KEPT = "dropped-data-kept":
            "What a destroyed engine held stays on the disk.";
        FAILED_FSYNC_RETRIED = "failed-fsync-retried":
            "A sync of the journal that failed is tried again, and the second one is believed.";
    }
    Range {
        RETRY_APPLIED_AGAIN = "retry-applied-again":
            "A retried mutation is carried out again, although its session remembers the answer.";
        SESSION_OPENED_ANEW = "session-opened-anew":
            "Opening a session that is open begins it anew and forgets its answers.";
        CLOSED_SESSION_REOPENED = "closed-session-reopened":
            "The id of a session that has ended can be opened again.";
        SESSION_ANSWERS_NOT_STORED = "session-answers-not-stored":
            "Answers of sessions are kept in memory alone and are gone after a restart.";
        SESSIONS_KEPT_OVER_SNAPSHOT = "sessions-kept-over-snapshot":
            "A replica that has installed a snapshot keeps its previous sessions.";
        LOCK_GRANTED_AFTER_EXPIRY = "lock-granted-after-expiry":
            "A lock is handed on to a waiter whose own time has run out.";
        LOCK_GRANTED_TO_TWO = "lock-granted-to-two":
            "A stale token releases a lock that its owner was granted anew.";
        LEASE_ENDS_AT_FIRST_EXPIRY = "lease-ends-by-its-first-expiry":
            "A renewed lease ends when it would have ended without renewals.";
        WATCH_LOSES_COMPACTED = "watch-loses-compacted":
            "History that was compacted away is told as if nothing had happened in it.";
        EXPIRY_INDEX_KEPT = "expiry-index-kept":
            "A later put leaves the earlier expiry of its key in the index.";
        EXPIRED_KEY_STILL_COUNTED = "expired-key-still-counted":
            "The removal of an expired key is stored as if the key had not existed.";
        HIDDEN_KEYS_COUNTED = "hidden-keys-counted":
            "A count uses the engine's sums although expired keys are hidden.";
    }
    Replica {
        CAMPAIGN_ABANDONED = "campaign-abandoned":
            "A candidate starts its next campaign while the votes of the last are being synced.";
        VOTER_FORGETS_LEASE = "voter-forgets-lease":
            "A restarted voter votes at once, whatever lease it granted before.";
        LEASE_WITHOUT_DRIFT_MARGIN = "lease-without-drift-margin":
            "A leader trusts its lease to the end, as if all clocks ran alike.";
        FOLLOWER_READ_BEFORE_APPLY = "follower-read-before-apply":
            "A linearizable read knows its index and does not wait until it is applied.";
        READ_INDEX_WITHOUT_QUORUM = "read-index-without-quorum":
            "A leader gives out read indexes without asking a quorum whether it still leads.";
        READ_JOINS_ROUND_UNDER_WAY = "read-joins-round-under-way":
            "A read takes the answer of a round that began before it arrived.";
        BOUND_FROM_END_OF_ROUND = "bound-from-end-of-round":
            "A staleness bound counts from the end of the round that proves it.";
        VOTE_PUBLISHED_LATE = "vote-published-late":
            "A replica still confirms a leader after it has voted for the next one.";
        LEARNER_COUNTED = "learner-counted":
            "A learner counts toward the majority that confirms a read.";
        TOKEN_NOT_AWAITED = "token-not-awaited":
            "A read that brings a read point is answered before the point is reached.";
        TTL_BY_LOCAL_CLOCK = "ttl-by-local-clock":
            "A leader stamps entries with its own wall clock.";
        VOTE_NOT_DURABLE = "vote-not-durable":
            "A vote is given before it is on the disk.";
        PRE_VOTE_STUB = "pre-vote-stub":
            "Every pre-vote is granted.";
        DEPOSED_LEADER_HEARD = "deposed-leader-heard":
            "A message of a deposed leader counts as one of the leader.";
        PURGE_BEFORE_DURABLE = "purge-before-durable":
            "What is applied counts as durable when the log is purged.";
        SNAPSHOT_INSTALL_NOT_ATOMIC = "snapshot-install-not-atomic":
            "The engine names a snapshot's files as its own before they are in place.";
        WATCH_REPLAYS_AFTER_SNAPSHOT = "watch-replays-after-snapshot":
            "A watch that reads history again, as after a snapshot, begins at its beginning.";
        WATCH_LOSES_WHEN_FULL = "watch-loses-when-full":
            "Events that find the buffer of a watch full are dropped.";
        RENEWAL_BEYOND_LOG = "renewal-beyond-log":
            "A lease renewed a moment ago is answered with its whole time again, without an entry.";
        HISTORY_CUT_SHORT = "history-cut-short":
            "History is compacted an hour before its time.";
        STAGED_PARTS_KEPT = "staged-parts-kept":
            "Parts of a snapshot whose sender has given up are never removed.";
        WATCH_KEEPS_ITS_PLACE = "watch-keeps-its-place":
            "A watch that has ended counts as one forever.";
        POOL_REFUSAL_ENDS_REPLICA = "pool-refusal-ends-replica":
            "A replica that finds no thread free to apply long entries ends.";
        SLEEPER_TRUSTS_LEASE = "sleeper-trusts-lease":
            "A leader that has slept serves lease reads without asking a quorum first.";
        SLEEPER_DEPOSED = "sleeper-deposed":
            "A follower votes for any candidate while its leader sleeps.";
        SLEEPER_TELLS_NO_TIME = "sleeper-tells-no-time":
            "The followers of a sleeping leader do not hear its range time.";
        RANGE_TIME_STARTS_AT_ZERO = "range-time-starts-at-zero":
            "Under a leader whose wall clock is off, range time starts in 1970 and jumps later.";
        TERM_SETTLED_BEFORE_APPLY = "term-settled-before-apply":
            "A new leader serves reads before it has expired what the previous term left it.";
        BOUND_FROM_WALL_CLOCK = "bound-from-wall-clock":
            "A staleness bound that only wall clocks support satisfies `max_staleness`.";
    }
    Node {
        WIPED_FOUNDER_FOUNDS_AGAIN = "wiped-founder-founds-again":
            "An empty node bootstraps a cluster although its seeds belong to one.";
        READY_WITHOUT_DATA = "ready-without-data":
            "A node is ready once its voters hear a leader, even if it is empty or far behind.";
        REPLICA_DELETED_ON_NEGATIVE_EVIDENCE = "replica-deleted-on-negative-evidence":
            "A node destroys replicas that its copy of range 0 does not name.";
        NODE_ID_REUSED = "node-id-reused":
            "A node with another data directory is taken for the one whose id it has.";
        RECONNECT_PAUSE_UNBOUNDED = "reconnect-pause-unbounded":
            "The longer a node was cut off, the later is it called again.";
        FLUSH_WAITS_ITS_TURN = "flush-waits-its-turn":
            "Compactions go before flushes.";
        INSTALL_GIVEN_UP_EARLY = "install-given-up-early":
            "A snapshot is given up unless it is installed within seconds.";
        CREATION_NOT_REPEATABLE = "creation-not-repeatable":
            "A replica whose creation broke off half way cannot be created any more.";
        FOUNDING_RESUMED_LATE = "founding-resumed-late":
            "A node that did not record the completion of a bootstrap repeats it.";
        NAME_FREED_BEFORE_CLOSE = "name-freed-before-close":
            "The name of a dropped keyspace is reused while its ranges can still serve requests.";
        UNREACHABLE_LEADER_STAYS = "unreachable-leader-stays":
            "A node that the other nodes cannot connect to keeps its leaderships.";
        SLOW_NODE_LEADS = "slow-node-leads":
            "A node whose commits would be much slower than another's is given leaderships.";
        HUNG_DISK_COUNTS = "hung-disk-counts":
            "A voter whose disk hangs counts towards the margin of its range.";
    }
    Moves {
        ZONE_HOLDS_MAJORITY = "zone-holds-majority":
            "Placement and health count the zones of a range, not the voters in its fullest zone.";
        DEPOSED_LEADER_CONDEMNS = "deposed-leader-condemns":
            "A leader that was deposed writes evidence against replicas that came after it.";
        EVIDENCE_WITHOUT_FENCE = "evidence-without-fence":
            "There is evidence against a replica that can still become a member.";
        POSITIONS_NOT_ORDERED = "positions-not-ordered":
            "A leader takes a move that is newer than its members for one that is out of date.";
        REMOVED_ID_FORGOTTEN = "removed-id-forgotten":
            "A node creates a replica that it has destroyed.";
        OUTGOING_LEADER_FINISHES = "outgoing-leader-finishes":
            "A leader finishes the change of voters by which it leaves.";
        SILENT_NEWCOMER_VOTES = "silent-newcomer-votes":
            "A newcomer that does not answer counts as caught up if nothing was written since.";
        LEARNERS_ADDED_SINGLY = "learners-added-singly":
            "Replicas that are to be added together enter one after the other.";
        REMOVED_BY_COPIES = "removed-by-copies":
            "A node is removed as soon as no published copy names it.";
        REMOVED_REPLICA_READ = "removed-replica-read":
            "A node answers from its own replica although that is no member of its range.";
    }
    Client {
        UNKNOWN_OUTCOME_REPEATED = "unknown-outcome-repeated":
            "A call whose outcome is unknown is made again though no range would recognise it.";
        REFUSAL_DECIDES_UNKNOWN = "refusal-decides-unknown":
            "A refusal of a later attempt is told as the outcome of an earlier unknown one.";
    }
    Backup {
        MARKS_RELEASED_EARLY = "marks-released-early":
            "The marks of the previous backup are released before the next one is complete.";
        INCREMENT_SKIPS_DELETIONS = "increment-skips-deletions":
            "An incremental backup leaves out deletions.";
        FLOOR_FROM_BACKUP = "floor-from-backup":
            "Revisions continue right above those of the backup, not at the wall time.";
        SWAP_BEFORE_SUSPEND = "swap-before-suspend":
            "Two keyspaces swap their names while the replaced one still accepts writes.";
        FORCE_BEFORE_FENCE = "force-before-fence":
            "A survivor is made the only voter before all nodes refuse the lost ones.";
        SURVIVOR_BY_INDEX = "survivor-by-index":
            "The replica with the longest log survives, whatever the term of its last entry.";
        LOG_END_DROPPED = "log-end-dropped":
            "A survivor discards the entries that it does not know to be committed.";
        IDS_NOT_RAISED = "ids-not-raised":
            "After a recovery, range 0 hands out IDs that nodes have already stored.";
        RECOVERY_IGNORES_BACKUP = "recovery-ignores-backup":
            "A recovery keeps a survivor although the store has newer data of its range.";
        SALVAGE_WINS_BY_TIME = "salvage-wins-by-time":
            "A restore takes a salvage in place of a backup, because it was made later.";
        RESTORE_SKIPS_CUTS = "restore-skips-cuts":
            "A restore to a time silently passes over the cuts that lack a new keyspace.";
        SETBACK_ACCEPTED = "setback-accepted":
            "The backup of a cluster that was set back becomes the newest one without consent.";
        RECOVERY_KEEPS_USERS = "recovery-keeps-users":
            "A recovery keeps the users of a survivor although the store has newer ones.";
        RESTORE_CONTINUES_OUTDATED = "restore-continues-outdated":
            "An interrupted restore is continued although the store has gained newer data.";
        RESTORE_SKIPS_USERS = "restore-skips-users":
            "A restore silently leaves out all users and tenants if the cluster has one user.";
        GRANTS_OUTLIVE_TENANT = "grants-outlive-tenant":
            "The permissions for a removed tenant's keyspace apply to the next owner of the name.";
        COPY_LOSES_OWNER = "copy-loses-owner":
            "The etcd users in a copy of a tenant's keyspace admit namesakes of the cluster's CA.";
        UNDELETE_TRUSTS_SETTING = "undelete-trusts-setting":
            "An undelete takes the configured history for the retained one.";
        DAMAGE_FORGOTTEN = "damage-forgotten":
            "Damage to a backup is not recorded, and older ones are pruned without reading it.";
    }
    Splits {
        SPLIT_BEFORE_CHILDREN = "split-before-children":
            "A split is proposed before every voter's node has an empty child.";
        APPLY_CREATES_CHILD = "apply-creates-child":
            "Applying a split creates the child if the node does not have it.";
        SEED_AFTER_APPLY = "seed-after-apply":
            "A replica applies a split before it has seeded the child.";
        CLOSED_CHILD_SKIPPED = "closed-child-skipped":
            "A child that is still opening is not seeded.";
        SEEDED_TWICE = "seeded-twice":
            "A split that is applied again seeds a child that has data.";
        CHILD_FOUNDED_EMPTY = "child-founded-empty":
            "An empty child bootstraps its range like the replica of a new keyspace.";
        SNAPSHOT_BEFORE_PUBLISHED = "snapshot-before-published":
            "A parent sends a snapshot from after its split before the map has the child.";
        MOVE_BEFORE_PUBLISHED = "move-before-published":
            "A parent changes its members before the map has the child.";
        PUBLISHED_BEFORE_COMMIT = "published-before-commit":
            "A split is published before the child has committed an entry.";
        RELEASED_BY_ENTRY = "released-by-entry":
            "A parent holds back snapshots until it commits an entry after the publication.";
        EMPTY_CHILD_ABSTAINS = "empty-child-abstains":
            "An empty child does not vote.";
        SPLIT_IGNORES_MEMBERS = "split-ignores-members":
            "A split is applied although the members have changed since it was planned.";
        VOID_BY_UNCOMMITTED = "void-by-uncommitted":
            "A membership entry that is not committed makes a split void.";
        LEASE_READ_SKIPS_APPLY = "lease-read-skips-apply":
            "A lease read does not wait until the commit index is applied.";
        NEWER_EPOCH_SERVED = "newer-epoch-served":
            "A replica serves a request that was planned before its last split.";
        OLDER_EPOCH_SERVED = "older-epoch-served":
            "A replica serves a request that was planned after a split that it lacks.";
        CHILD_FROM_SPLIT = "child-from-split":
            "A divided watch continues in the child at the split, not at its own revision.";
        TOKEN_FITTED_TO_MAP = "token-fitted-to-map":
            "A token with a border that the map lacks is fitted to the map's spans.";
        UNKNOWN_POINT_IGNORED = "unknown-point-ignored":
            "A read ignores the read point of a range that the map lacks.";
        CHILD_FORGETS_ANSWERS = "child-forgets-answers":
            "A child inherits sessions without their stored results.";
        INHERITED_OPENED = "inherited-opened":
            "A young child lets a client open an inherited session again.";
        EXPIRED_AT_ONCE = "expired-at-once":
            "A session that a new child does not know is reported as expired at once.";
        STALE_STAYS_STALE = "stale-stays-stale":
            "A young child reports a stale sequence number as stale, not as expired.";
        SDK_IGNORES_EPOCH = "sdk-ignores-epoch":
            "The SDK ignores a newer epoch in the response that opens its session.";
        WRONG_SPAN_REMEMBERED = "wrong-span-remembered":
            "A session is asked before the span is checked, and stores that refusal.";
        DELETED_TWICE = "deleted-twice":
            "Both halves report the keys that a prefix deletion removed before the split.";
        FOREIGN_LEASE_RENEWED = "foreign-lease-renewed":
            "A parent renews a lease that belongs to its child.";
        LINKED_FILE_SHORTENED = "linked-file-shortened":
            "A removed replica shortens files that its sibling still uses.";
        CHILD_EPOCH_RESTARTS = "child-epoch-restarts":
            "The engine of a child counts the epochs of its span from the beginning.";
        FOREIGN_ENTRY_COUNTED = "foreign-entry-counted":
            "Expiry counts the index entries of the other half towards its limit.";
        CHILD_CLOCK_FROM_WALL = "child-clock-from-wall":
            "The clock of a child starts at the wall time, not at the time of its parent.";
        PARENT_PUBLISHED_ALONE = "parent-published-alone":
            "A parent publishes its lower half before the map has the child.";
        HALVES_COUNT_DOUBLE = "halves-count-double":
            "Both halves report the size of the whole range.";
    }
    Transactions {
        COMPARE_UNCLAIMED = "compare-unclaimed":
            "A part does not claim the keys that it only compares.";
        WRITE_IGNORES_CLAIM = "write-ignores-claim":
            "A write is applied although a transaction has claimed its key.";
        READ_IGNORES_CLAIM = "read-ignores-claim":
            "A linearizable read does not wait for an exclusive claim on its key.";
        LATER_CLAIM_IGNORED = "later-claim-ignored":
            "A read of one range waits only for the claims that it finds first.";
        CLAIMED_KEY_EXPIRES = "claimed-key-expires":
            "A key is removed by its TTL although a transaction has claimed it.";
        TTL_CLAIM_SHARED = "ttl-claim-shared":
            "The claim on a key with a TTL that was read lets readers pass.";
        CLAIMED_LEASE_ENDS = "claimed-lease-ends":
            "A lease expires although a transaction has claimed it.";
        ABORT_AFTER_UNKNOWN = "abort-after-unknown":
            "A coordinator aborts its parts although its decision may still be applied.";
        ABORT_WHILE_RUNNING = "abort-while-running":
            "The home resolves an attempt that is still running.";
        DECIDE_IN_LATER_TERM = "decide-in-later-term":
            "A decision is applied in a later term than that of its attempt.";
        DECIDE_FORWARDED = "decide-forwarded":
            "A coordinator that no longer leads sends its decision to the new leader.";
        ATTEMPT_ENDS_BY_CLOCK = "attempt-ends-by-clock":
            "An attempt counts as aborted after some time, although it can still decide.";
        FORGOTTEN_EARLY = "forgotten-early":
            "A decision is deleted before all parts have finished.";
        NO_RESOLVER = "no-resolver":
            "A part never asks its home for the decision.";
        PREPARE_RESENT = "prepare-resent":
            "A coordinator repeats a prepare whose outcome is unknown.";
        DECIDE_IGNORES_SESSION = "decide-ignores-session":
            "A decision is applied without asking the session.";
        REFUSAL_NOT_DECIDED = "refusal-not-decided":
            "A coordinator returns the refusal of a part without asking the session.";
        HOME_FOLLOWS_SESSION = "home-follows-session":
            "The home of a transaction is whichever of its ranges has the session.";
        SESSION_NOT_PROVIDED = "session-not-provided":
            "A session that is open at a written key is not opened at the home.";
        END_NOT_PASSED_ON = "end-not-passed-on":
            "A session that has ended at the home stays open at the written keys.";
        ANSWER_BEFORE_FINISH = "answer-before-finish":
            "A transaction is acknowledged before all of its parts have finished.";
        NO_WOUND = "no-wound":
            "A request waits for the claims of a younger attempt without aborting it.";
        LOSER_TAKES_TURN = "loser-takes-turn":
            "A transaction whose compares have failed still waits for its turn and takes claims.";
        PREPARE_GIVES_WAY = "prepare-gives-way":
            "An attempt aborts if any read or write is queued for its keys, whatever its age.";
        OUTAGE_FORGOTTEN = "outage-forgotten":
            "A transaction is prepared although one of its ranges is known to be unavailable.";
        REFUTED_UNRECORDED = "refuted-unrecorded":
            "A failed compare is reported without asking the session whether the request has run.";
        REMOTE_KEYS_FORGOTTEN = "remote-keys-forgotten":
            "A lease ends without deleting its keys in other ranges.";
        UNBOUND_BLINDLY = "unbound-blindly":
            "The end of a lease deletes a key of another range that has left the lease.";
        UNBOUND_WHILE_LIVE = "unbound-while-live":
            "A sweep deletes keys without checking that their lease has ended.";
        PRUNED_UNCOMPARED = "pruned-uncompared":
            "A stale attachment is dropped without checking that its key still has another lease.";
        NO_REPAIR = "no-repair":
            "After a restore or a recovery, keys are not checked against leases of other ranges.";
        INTERVAL_UNCLAIMED = "interval-unclaimed":
            "An interval that a part only compares is not claimed.";
        SPLIT_WHILE_PREPARED = "split-while-prepared":
            "A range splits while it stores a part.";
        RESOLVED_BY_PARENT = "resolved-by-parent":
            "A parent resolves an attempt whose home is its child.";
        NO_DRAIN = "no-drain":
            "A cut does not wait until decided transactions have finished.";
        MARKS_NOT_COMPARED = "marks-not-compared":
            "A cut is accepted although it has a decision and a part of one attempt.";
        SUSPENDED_REFUSES = "suspended-refuses":
            "A suspended range refuses to finish transactions.";
        NARROWED_KEEPS_PART = "narrowed-keeps-part":
            "A range that a recovery narrows keeps its parts.";
        MISSING_PART_AWAITED = "missing-part-awaited":
            "A range does not confirm the finish of a part that it does not have.";
        MISSING_PART_SUCCEEDS = "missing-part-succeeds":
            "A transaction is acknowledged although the results of a part are missing.";
        REPLAYED_AFTER_TERM = "replayed-after-term":
            "Replayed results are returned although the home is in a later term.";
        SWAP_WITH_PARTS = "swap-with-parts":
            "A keyspace is replaced while one of its ranges stores a part.";
        READ_CHECKS_ONE_RANGE = "read-checks-one-range":
            "The second round of a snapshot asks only one range.";
        READ_COMPARES_VALUES = "read-compares-values":
            "The second round of a snapshot compares values instead of versions.";
    }
}

/// The defects of one part of the product.
pub fn of(part: Part) -> impl Iterator<Item = Defect> {
    ALL.iter().copied().filter(move |defect| defect.part == part)
}

/// Returns the defect called `name`.
///
/// # Errors
/// [`Unknown`].
pub fn named(name: &str) -> Result<Defect, Unknown> {
    let found = ALL.iter().find(|defect| COMPILED_IN && defect.name == name);
    found.copied().ok_or_else(|| Unknown(name.to_owned()))
}

/// Switches the defect called `name` on, for the whole process.
///
/// # Errors
/// [`Unknown`].
pub fn enable(name: &str) -> Result<(), Unknown> {
    set::change(named(name)?, true);
    Ok(())
}

/// Switches the defect called `name` off.
///
/// # Errors
/// [`Unknown`].
pub fn disable(name: &str) -> Result<(), Unknown> {
    set::change(named(name)?, false);
    Ok(())
}

/// The defects whose check the process has reached so far, on or off; none without the feature.
pub fn reached() -> impl Iterator<Item = Defect> {
    ALL.iter().copied().filter(|defect| set::was_reached(*defect))
}

/// Whether `defect` is switched on; called by [`defect!`](crate::defect).
#[cfg(feature = "defects")]
pub fn is_on(defect: Defect) -> bool {
    set::reach(defect);
    set::is_on(defect)
}

/// Whether `defect` is switched on: never, in a binary built without the feature.
#[cfg(not(feature = "defects"))]
#[inline(always)]
pub const fn is_on(_: Defect) -> bool {
    false
}

#[cfg(feature = "defects")]
mod set {
    //! The defects that are on, and those that were reached: one flag each.

    use std::sync::OnceLock;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::{ALL, Defect, VARIABLE, named};

    type Flags = [AtomicBool; ALL.len()];

    static SET: OnceLock<Flags> = OnceLock::new();
    static REACHED: Flags = [const { AtomicBool::new(false) }; ALL.len()];

    fn flag(defect: Defect) -> &'static AtomicBool {
        let set = SET.get_or_init(|| {
            let set: Flags = [const { AtomicBool::new(false) }; ALL.len()];
            let names = std::env::var(VARIABLE).unwrap_or_default();
            for name in names.split(',').map(str::trim).filter(|name| !name.is_empty()) {
                match named(name) {
                    Ok(defect) => set[defect.number as usize].store(true, Ordering::Relaxed),
                    // A misspelt name would make a run that shows nothing look like proof.
                    Err(unknown) => panic!("{VARIABLE}: {unknown}"),
                }
            }
            set
        });
        &set[defect.number as usize]
    }

    pub(super) fn is_on(defect: Defect) -> bool {
        flag(defect).load(Ordering::Relaxed)
    }

    pub(super) fn was_reached(defect: Defect) -> bool {
        REACHED[defect.number as usize].load(Ordering::Relaxed)
    }

    pub(super) fn reach(defect: Defect) {
        // Written once only, so that threads do not contend for it.
        if !was_reached(defect) {
            REACHED[defect.number as usize].store(true, Ordering::Relaxed);
        }
    }

    pub(super) fn change(defect: Defect, is_on: bool) {
        flag(defect).store(is_on, Ordering::Relaxed);
    }
}

#[cfg(not(feature = "defects"))]
mod set {
    //! Nothing can be switched on.

    pub(super) const fn was_reached(_: super::Defect) -> bool {
        false
    }

    pub(super) fn change(defect: super::Defect, _: bool) {
        unreachable!("{} was found although it is not compiled in", defect.name);
    }
}

/// Whether the seeded defect `NAME` of [`defects`](crate::defects) is switched on; a constant
/// `false` without the feature `defects`.
#[macro_export]
macro_rules! defect {
    ($name:ident) => {
        $crate::defects::is_on($crate::defects::$name)
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique_and_every_defect_says_what_goes_wrong() {
        for (at, defect) in ALL.iter().enumerate() {
            assert_eq!(defect.number as usize, at);
            assert!(ALL.iter().skip(at + 1).all(|other| other.name != defect.name));
            assert!(defect.sentence.ends_with('.'), "{}", defect.name);
        }
    }

    #[test]
    #[cfg(not(feature = "defects"))]
    fn nothing_can_be_switched_on_without_the_feature() {
        for defect in ALL {
            assert_eq!(enable(defect.name), Err(Unknown(defect.name.to_owned())));
            assert!(!is_on(*defect));
        }
    }
}
