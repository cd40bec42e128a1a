//! Ranges that split in simulated clusters, each time under load and with all checkers.
//!
//! The workloads use the keyspace [`KEYSPACE`]. Scripts that write by themselves use [`SIDE`].

use std::collections::BTreeSet;
use std::future::pending;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{join, join_all, join3};
use holdfast_backup::Archive;
use holdfast_backup::catalog::Catalog;
use holdfast_backup::create::Job;
use holdfast_backup::format::Scope;
use holdfast_backup::restore::{self, Selection};
use holdfast_backup::store::MemoryStore;
use holdfast_client::{
    Client, Cluster as Admin, KeyspaceChanges, ReadLevel, SplitChanges, Splits, Watch,
};
use holdfast_env::marks;
use holdfast_model::{RangeId, position};
use holdfast_runtime::{sleep, timeout};
use holdfast_testkit::Random;
use holdfast_testkit::check::CUT_PROCESS;
use holdfast_testkit::history::{Operation, Request};
use holdfast_testkit::sim::{
    Cluster, FaultInSplit, FaultKind, Harm, KEYSPACE, LinkState, MajorityLoss, Options, Report,
    SplitParty, SplitStep, Splitting, Stage, Violation, run_scripted, run_with,
};
use holdfast_testkit::workload::Kind;

use crate::runs::{assert_good, assert_recovered, explanation, passed, test_seeds};

/// The keyspace that scripts write to.
pub const SIDE: &str = "side";
pub const SECOND: Duration = Duration::from_secs(1);
/// Interval at which slow conditions are checked.
const LOOK: Duration = Duration::from_millis(250);
/// The first position of the upper half of the ring.
const MIDDLE: u64 = 1 << 63;

pub type Played = Result<(), Violation>;

/// Fails if a request has failed. One for a lock may wait in vain for another holder.
#[track_caller]
fn assert_all_served(report: &Report) {
    let has_failed = |operation: &&Operation| {
        operation.answer().is_none() && !matches!(operation.request, Request::Lock { .. })
    };
    let failed = report.history.operations().find(has_failed);
    assert!(failed.is_none(), "{failed:?}\n{}", explanation(report));
}

#[track_caller]
pub fn play(
    options: Options,
    script: impl FnOnce(&mut Stage<'_>) -> Played + Send + 'static,
) -> Report {
    let report = run_scripted(1, options, script);
    assert_good(&report);
    report
}

/// Returns the options of a script that injects faults, under every kind of work.
fn faulty() -> Options {
    Options { faults: vec![FaultKind::Kill], ..Options::scripted(1) }
}

/// Returns the options of a script that takes long or brings its own requests.
pub fn light() -> Options {
    let workloads = vec![Kind::Registers, Kind::Counters];
    Options { workloads, processes: 1, pause_max: Duration::from_millis(400), ..faulty() }
}

/// Creates [`SIDE`] with `ranges` ranges that may split, and the other settings of `admin`.
pub fn create_side(stage: &mut Stage<'_>, ranges: u32, admin: fn(Admin) -> Admin) -> Played {
    stage.ask(async move |client| {
        let admin = admin(client.cluster().splits(Splits::Manual));
        admin.create_keyspace(SIDE, ranges, 0, None).await.unwrap();
    })
}

/// Splits the first range of `keyspace`, and waits until a map shows that.
fn split(stage: &mut Stage<'_>, keyspace: &str) -> Played {
    let before = stage.map().keyspace(keyspace).unwrap().ranges;
    stage.request_split(keyspace, 0)?;
    stage.await_ranges(keyspace, before + 1)
}

/// Requests the split of the first range of `keyspace`, and runs until `step`. Returns that range
/// and the machines of its voters, the leader first.
pub fn split_until(
    stage: &mut Stage<'_>,
    keyspace: &str,
    step: SplitStep,
) -> Result<(RangeId, Vec<usize>), Violation> {
    let parent = stage.request_split(keyspace, 0)?;
    stage.reach(step, parent)?;
    Ok((parent, stage.voters(parent)?))
}

/// Runs until a node gives a reason with `words` for which `range` waits.
pub fn await_reason(stage: &mut Stage<'_>, range: RangeId, words: &str) -> Played {
    let mut waits = Vec::new();
    for _ in 0..80 {
        stage.wait(LOOK)?;
        let nodes = (0..stage.cluster.nodes()).filter_map(|machine| stage.cluster.node(machine));
        waits = nodes.flat_map(|node| node.status().waits).collect();
        if waits.iter().any(|wait| wait.range_id == range.0 && wait.reason.contains(words)) {
            return Ok(());
        }
    }
    Err(Violation(format!("{range} does not wait for {words:?}: {waits:?}")))
}

/// Returns a key that begins with `prefix`, at one of `positions`.
fn key_at(prefix: &str, positions: Range<u64>) -> String {
    let mut keys = (0..10_000).map(|number| format!("{prefix}{number}"));
    keys.find(|key| positions.contains(&position(key.as_bytes()))).unwrap()
}

fn key(number: u32) -> String {
    format!("k/{number:03}")
}

fn keys(numbers: Range<u32>) -> Vec<String> {
    numbers.map(key).collect()
}

/// Writes the keys with these numbers to [`SIDE`], with values that do not compress.
pub async fn fill(client: &Client, numbers: Range<u32>, value_bytes: usize) {
    let (client, mut random) = (client.keyspace(SIDE), Random::new(1));
    for part in keys(numbers).chunks(8) {
        let puts = part.iter().map(|key| {
            let mut value = vec![0; value_bytes];
            random.fill(&mut value);
            client.put(key.clone(), value).send()
        });
        join_all(puts).await.into_iter().for_each(|written| drop(written.unwrap()));
    }
}

async fn scan(client: &Client) -> Vec<String> {
    let entries = client.scan("k/").keys_only().collect().await.unwrap();
    entries.iter().map(|entry| String::from_utf8_lossy(&entry.key).into_owned()).collect()
}

/// Returns the sorted keys of the next `count` events, and of any that follow within a second.
async fn events(watch: &mut Watch, count: usize) -> Vec<String> {
    let mut found = Vec::new();
    let patience = |found: usize| if found < count { 30 * SECOND } else { SECOND };
    while let Ok(batch) = timeout(patience(found.len()), watch.next()).await {
        let events = batch.unwrap().events;
        found.extend(events.iter().map(|e| String::from_utf8_lossy(&e.entry.key).into_owned()));
    }
    found.sort();
    found
}

/// Returns the machines other than `machine`.
fn others(cluster: &Cluster, machine: usize) -> Vec<usize> {
    (0..cluster.nodes()).filter(|other| *other != machine).collect()
}

/// A signal between a script and its clients.
#[derive(Clone, Default)]
struct Signal(Arc<AtomicBool>);

impl Signal {
    fn give(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    fn is_given(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    async fn wait(&self) {
        while !self.is_given() {
            sleep(Duration::from_millis(10)).await;
        }
    }
}

#[test]
fn one_split_under_load_fails_no_request_and_sends_no_snapshot() {
    let report = play(Options::scripted(1), |stage| {
        let parent = stage.request_split(KEYSPACE, 0)?;
        // A failure then names the first step that is missing.
        stage.reach(SplitStep::Planned, parent)?;
        stage.reach(SplitStep::ChildrenCreated, parent)?;
        stage.reach(SplitStep::Seeded, parent)?;
        stage.reach(SplitStep::Elected, parent)?;
        stage.await_ranges(KEYSPACE, 2)
    });
    assert_all_served(&report);
    let counts = [marks::CHILD_SEEDED, marks::SNAPSHOT_INSTALLED].map(|m| passed(&report, m));
    assert_eq!(counts, [3, 0], "seeds and snapshots\n{}", explanation(&report));
    let child = report.history.ranges().find(|range| range.start == MIDDLE).unwrap();
    assert!(child.revision.is_some(), "the checkers know the revision of the split");
    let served = report.history.operations().filter_map(Operation::answer);
    assert!(served.filter(|answer| answer.point.range == child.range).count() > 10);
}

/// One request in 64 is sampled, so all of 1,200 are missed once in 10⁸ runs.
#[test]
fn locks_and_leases_count_as_load() {
    play(light(), |stage| {
        create_side(stage, 2, |admin| admin)?;
        stage.ask(async |client| {
            let client = &client.keyspace(SIDE);
            let work = async |number: u32| {
                let lower = key_at(&format!("{number}/"), 0..MIDDLE);
                let upper = key_at(&format!("{number}/"), MIDDLE..u64::MAX);
                for _ in 0..10 {
                    client.lock(lower.clone()).acquire().await.unwrap().release().await.unwrap();
                    let lease = client.grant_lease(upper.clone(), 60 * SECOND).await.unwrap();
                    lease.revoke().await.unwrap();
                }
            };
            join_all((0..60).map(work)).await;
        })?;
        let map = stage.map();
        let spans = map.ranges_of(SIDE).unwrap().iter().map(|one| (one.id, one.span)).collect();
        let nodes = (0..stage.cluster.nodes()).filter_map(|machine| stage.cluster.node(machine));
        let loaded = nodes.flat_map(|node| node.gateway().range_requests()(&spans).into_keys());
        assert_eq!(loaded.collect::<BTreeSet<_>>().len(), 2);
        Ok(())
    });
}

#[test]
fn one_range_grows_to_sixteen_and_no_request_fails() {
    let report = play(Options::scripted(1), |stage| {
        stage.ask(async |client| {
            let sixteen = SplitChanges { ranges: Some(16), ..SplitChanges::default() };
            let admin = client.cluster();
            admin
                .alter_keyspace_with_splits(KEYSPACE, KeyspaceChanges::default(), sixteen)
                .await
                .unwrap();
        })?;
        stage.await_ranges(KEYSPACE, 16)
    });
    assert_all_served(&report);
    let starts: BTreeSet<u64> = report.history.ranges().map(|range| range.start).collect();
    assert_eq!(starts, (0..16).map(|number| number << 60).collect());
}

test_seeds! {
    a_split_ends_alike_if_one_of_its_parties_is_struck_at_any_step, strike:
    seed_1 seed_2 seed_3 seed_4 seed_5 seed_6 seed_7
}

/// `make splits` runs more seeds.
fn strike(seed: u64) {
    assert_good(&run_with(seed, Options::with_fault_in_split(seed, FaultInSplit::of(seed))));
}

#[test]
fn children_are_seeded_once_if_all_nodes_lose_power_while_they_seed() {
    let steps = [SplitStep::Staged, SplitStep::Applied];
    for seed in 1..=2 {
        let step = steps[seed as usize - 1];
        let fault = FaultInSplit { step, party: SplitParty::All, harm: Harm::PowerCut };
        let report = run_with(seed, Options::with_fault_in_split(seed, fault));
        assert_good(&report);
        assert_eq!(passed(&report, marks::SNAPSHOT_INSTALLED), 0, "{}", explanation(&report));
    }
}

#[test]
fn random_splits_beside_kills_keep_the_ledger_and_every_promise() {
    let options = Options {
        splits: Some(Splitting::ByHand),
        aims_at_splits: true,
        storm: 10 * SECOND,
        is_audited: true,
        has_offices: true,
        ..light()
    };
    let report = run_with(1, options);
    assert_good(&report);
    assert!(report.history.ranges().count() > 1);
}

#[test]
fn a_follower_that_misses_the_split_seeds_its_child_from_the_log() {
    let report = play(faulty(), |stage| {
        let (_, voters) = split_until(stage, KEYSPACE, SplitStep::ChildrenCreated)?;
        stage.cluster.kill(voters[2]);
        stage.await_ranges(KEYSPACE, 2)?;
        stage.wait(SECOND)?;
        stage.cluster.start(voters[2]);
        Ok(())
    });
    let counts = [marks::CHILD_SEEDED, marks::SNAPSHOT_INSTALLED].map(|m| passed(&report, m));
    assert_eq!(counts, [3, 0], "seeds and snapshots\n{}", explanation(&report));
}

#[test]
fn a_follower_that_misses_the_split_and_the_log_gets_both_halves_by_snapshots() {
    let options = Options {
        memtable_bytes: 16 << 10,
        segment_bytes: 256 << 10,
        retention_bytes: 16 << 10,
        ..light()
    };
    let report = play(options, |stage| {
        create_side(stage, 1, |admin| admin)?;
        let (parent, voters) = split_until(stage, SIDE, SplitStep::ChildrenCreated)?;
        stage.cluster.kill(voters[2]);
        stage.await_ranges(SIDE, 2)?;
        stage.ask(async |client| fill(&client, 0..96, 8 << 10).await)?;
        stage.until("the log of the parent lacks the split", |cluster| {
            voters[..2].iter().filter_map(|machine| cluster.node(*machine)).all(|node| {
                let hosted = node.registry().hosted();
                let purged = hosted[&parent].journal.log_state(hosted[&parent].group).purged;
                // The split is among the first ten entries.
                purged.is_some_and(|purged| purged.index > 10)
            })
        })?;
        stage.cluster.start(voters[2]);
        Ok(())
    });
    assert_eq!(passed(&report, marks::CHILD_SEEDED), 2, "{}", explanation(&report));
    assert!(passed(&report, marks::SNAPSHOT_INSTALLED) >= 2, "{}", explanation(&report));
}

#[test]
fn a_split_is_void_if_a_voter_is_lost_before_it_has_a_child() {
    let report = play(light(), |stage| {
        let (_, voters) = split_until(stage, KEYSPACE, SplitStep::Planned)?;
        stage.cluster.dismiss(voters[2]);
        stage.until("the split is void", |_| marks::passed(marks::SPLIT_VOID) > 0)
    });
    assert_eq!(passed(&report, marks::SPLIT_APPLIED), 0, "{}", explanation(&report));
}

#[test]
fn a_split_is_published_if_a_voter_is_lost_after_it_while_another_is_away() {
    play(faulty(), |stage| {
        let (parent, voters) = split_until(stage, KEYSPACE, SplitStep::ChildrenCreated)?;
        stage.cluster.kill(voters[2]);
        stage.reach_on(SplitStep::Staged, parent, voters[1])?;
        stage.cluster.dismiss(voters[1]);
        stage.wait(2 * SECOND)?;
        assert_eq!(stage.map().keyspace(KEYSPACE).unwrap().ranges, 1, "one node has the child");
        stage.cluster.start(voters[2]);
        stage.await_ranges(KEYSPACE, 2)
    });
}

#[test]
fn the_upper_half_accepts_writes_while_range_zero_cannot_publish_it() {
    play(Options { nodes: 5, ..faulty() }, |stage| {
        let (parent, voters) = split_until(stage, KEYSPACE, SplitStep::ChildrenCreated)?;
        // Range 0 has five voters, and the parent keeps two of its three.
        let victims: Vec<usize> = (0..5).filter(|machine| !voters[..2].contains(machine)).collect();
        victims.iter().for_each(|machine| stage.cluster.kill(*machine));
        stage.reach(SplitStep::Elected, parent)?;
        let revision = |cluster: &Cluster| {
            let hosted = cluster.node(voters[0])?.registry().hosted();
            let child = hosted.values().find(|h| h.descriptor.parent_range_id == parent.0)?;
            child.range_config().map(|_| child.replica.reader().point().revision.0)
        };
        stage.until("the child is seeded", |cluster| revision(cluster).is_some())?;
        let due = revision(stage.cluster).map(|born| born + 10);
        stage.until("the child has ten more revisions", |cluster| revision(cluster) >= due)?;
        assert_eq!(stage.map().keyspace(KEYSPACE).unwrap().ranges, 1);
        victims.iter().for_each(|machine| stage.cluster.start(*machine));
        stage.await_ranges(KEYSPACE, 2)
    });
}

#[test]
fn no_read_is_stale_while_the_leader_is_the_last_to_seed() {
    play(Options { is_audited: true, faults: vec![FaultKind::HungDisk], ..light() }, |stage| {
        let (parent, voters) = split_until(stage, KEYSPACE, SplitStep::ChildrenCreated)?;
        stage.reach_on(SplitStep::Staged, parent, voters[0])?;
        stage.cluster.hang(voters[0], 3 * SECOND);
        stage.wait(3 * SECOND)?;
        stage.await_ranges(KEYSPACE, 2)
    });
}

#[test]
fn a_drain_overtakes_a_split_which_then_happens_on_the_new_nodes() {
    let report = play(Options { nodes: 4, ..light() }, |stage| {
        let (_, voters) = split_until(stage, KEYSPACE, SplitStep::Planned)?;
        let drained = stage.cluster.node(voters[2]).unwrap().gateway().node();
        stage.cluster.kill(voters[2]);
        stage.ask(async move |client| {
            while client.cluster().drain_node(drained).await.is_err() {
                sleep(LOOK).await;
            }
        })?;
        stage.await_ranges(KEYSPACE, 2)?;
        assert_eq!(stage.map().lookup(KEYSPACE, MIDDLE).unwrap().replica_on(drained), None);
        stage.cluster.start(voters[2]);
        stage.ask(async move |client| client.cluster().cancel_drain(drained).await.unwrap())
    });
    assert_eq!(passed(&report, marks::SPLIT_VOID), 1, "{}", explanation(&report));
}

#[test]
fn a_keyspace_that_is_dropped_during_a_split_leaves_nothing() {
    play(light(), |stage| {
        for step in [SplitStep::Planned, SplitStep::Staged] {
            create_side(stage, 1, |admin| admin)?;
            stage.ask(async |client| fill(&client, 0..16, 1 << 10).await)?;
            let (_, voters) = split_until(stage, SIDE, step)?;
            let dropped = stage.begin(async |client| client.cluster().drop_keyspace(SIDE).await);
            // This keeps the split from finishing there.
            stage.cluster.hang(voters[2], 2 * SECOND);
            stage.finish(dropped)?.unwrap();
            stage.settle()?;
        }
        Ok(())
    });
}

#[test]
fn a_split_waits_with_a_reason_until_every_node_has_disk_space() {
    play(Options { faults: vec![FaultKind::DiskFull], ..light() }, |stage| {
        stage.cluster.leave_space(2, 20 << 20);
        // The node has to notice that, and to report it.
        stage.wait(4 * SECOND)?;
        let parent = stage.request_split(KEYSPACE, 0)?;
        await_reason(stage, parent, "free disk space")?;
        assert_eq!(marks::passed(marks::SPLIT_PLANNED), 0);
        stage.cluster.disk(2).set_capacity(None);
        stage.await_ranges(KEYSPACE, 2)
    });
}

#[test]
fn a_split_does_not_use_up_a_quota() {
    play(light(), |stage| {
        create_side(stage, 1, |admin| admin.quota(600 << 10))?;
        stage.ask(async |client| fill(&client, 0..48, 8 << 10).await)?;
        let enough = Signal::default();
        let is_enough = enough.clone();
        let writer = stage.begin(async move |client| {
            while !is_enough.is_given() {
                // Each of these writes must succeed.
                fill(&client, 100..104, 1).await;
                sleep(Duration::from_millis(20)).await;
            }
        });
        split(stage, SIDE)?;
        stage.settle()?;
        stage.wait(2 * SECOND)?;
        enough.give();
        stage.finish(writer)
    });
}

#[test]
fn a_keyspace_that_has_reached_its_quota_still_splits() {
    play(light(), |stage| {
        create_side(stage, 1, |admin| admin.quota(64 << 10))?;
        stage.ask(async |client| {
            fill(&client, 0..1, 96 << 10).await;
            while client.keyspace(SIDE).put("more", "v").await.is_ok() {
                sleep(LOOK).await;
            }
        })?;
        split(stage, SIDE)?;
        stage.ask(async |client| drop(client.keyspace(SIDE).delete(key(0)).await.unwrap()))
    });
}

#[test]
fn a_lock_and_a_lease_outlast_a_split_under_a_leader_with_a_wrong_wall_clock() {
    play(Options { faults: vec![FaultKind::ClockJump], ..light() }, |stage| {
        create_side(stage, 1, |admin| admin)?;
        let (held, has_split) = (Signal::default(), Signal::default());
        let signals = (held.clone(), has_split.clone());
        let holder = stage.begin(async move |client| {
            let (client, ttl) = (client.keyspace(SIDE), 2 * SECOND);
            let name = key_at("lock", MIDDLE..u64::MAX);
            let guard = client.lock(name.clone()).ttl(ttl).acquire().await.unwrap();
            let (token, lease) = (guard.fencing_token(), client.grant_lease(name.clone(), ttl));
            let lease = lease.await.unwrap();
            client.put(name.clone(), "v").lease(lease.id()).await.unwrap();
            let alive = lease.keep_alive();
            let hold = async {
                signals.0.give();
                signals.1.wait().await;
                sleep(2 * ttl).await;
                assert!(!guard.is_lost() && !alive.is_lost());
                assert!(client.get(name.clone()).send().await.unwrap().entry.is_some());
                guard.release().await.unwrap();
            };
            let ((), next) = join(hold, client.fork().lock(name.clone()).ttl(ttl).acquire()).await;
            assert!(next.unwrap().fencing_token() > token);
        });
        stage.until("the lock is held", |_| held.is_given())?;
        let (_, voters) = split_until(stage, SIDE, SplitStep::Planned)?;
        let clock = stage.cluster.clock(voters[0]);
        clock.jump_wall_ahead(3_600 * SECOND);
        stage.await_ranges(SIDE, 2)?;
        has_split.give();
        stage.finish(holder)?;
        clock.jump_wall_back(3_600 * SECOND);
        Ok(())
    });
}

#[test]
fn writes_whose_responses_are_lost_in_a_split_run_once() {
    play(light(), |stage| {
        create_side(stage, 1, |admin| admin)?;
        let (ready, deaf) = (Signal::default(), Signal::default());
        let signals = (ready.clone(), deaf.clone());
        let writer = stage.begin(async move |client| {
            fill(&client, 0..16, 1).await;
            let client = client.keyspace(SIDE);
            let add = |positions| client.increment(key_at("n", positions), 1).send();
            signals.0.give();
            signals.1.wait().await;
            let delete = client.delete_prefix("k/").send();
            let (lower, upper, deleted) =
                join3(add(0..MIDDLE), add(MIDDLE..u64::MAX), delete).await;
            (lower.unwrap().value, upper.unwrap().value, deleted.unwrap())
        });
        stage.until("the writer has a session", |_| ready.is_given())?;
        stage.cluster.set_links(&[writer.end], &[0, 1, 2], LinkState::OneWay { to: writer.end });
        deaf.give();
        stage.wait(LOOK)?;
        split(stage, SIDE)?;
        stage.cluster.repair_links();
        assert_eq!(stage.finish(writer)?, (1, 1, 16));
        Ok(())
    });
}

#[test]
fn a_watch_and_a_scan_that_began_before_two_splits_get_every_key_once() {
    play(light(), |stage| {
        create_side(stage, 1, |admin| admin)?;
        let (watch, page) = stage.ask(async |client| {
            let side = client.keyspace(SIDE);
            let watch = side.watch_prefix("k/").start().await.unwrap();
            fill(&client, 0..24, 1).await;
            let mut pages = side.scan("k/").page_keys(4).start().unwrap();
            (watch.resume_token().clone(), pages.next_page().await.unwrap().unwrap())
        })?;
        split(stage, SIDE)?;
        stage.ask(async |client| fill(&client, 24..48, 1).await)?;
        split(stage, SIDE)?;
        stage.settle()?;
        stage.ask(async move |client| {
            let side = client.keyspace(SIDE);
            let rest = side.scan("k/").resume(page.resume_token).collect().await.unwrap();
            let found = page.entries.iter().chain(&rest).map(|entry| entry.key.clone());
            assert_eq!(found.collect::<Vec<_>>(), keys(0..24), "the scan keeps its point");
            let mut watch = side.watch_prefix("k/").resume(watch).start().await.unwrap();
            assert_eq!(events(&mut watch, 48).await, keys(0..48));
        })
    });
}

#[test]
fn a_node_that_has_missed_a_split_serves_no_token_or_read_point_of_the_halves_from_the_whole() {
    play(Options { faults: vec![FaultKind::Isolate], ..light() }, |stage| {
        create_side(stage, 1, |admin| admin)?;
        stage.ask(async |client| fill(&client, 0..8, 1).await)?;
        let (_, voters) = split_until(stage, SIDE, SplitStep::ChildrenCreated)?;
        let (old, rest) = (voters[2], others(stage.cluster, voters[2]));
        stage.cluster.set_links(&[old], &rest, LinkState::Cut);
        stage.await_ranges(SIDE, 2)?;
        let upper = key_at("upper", MIDDLE..u64::MAX);
        let written = upper.clone();
        let writer = stage.begin(async move |client| {
            let side = client.keyspace(SIDE);
            let mut watch = side.watch_prefix("k/").start().await.unwrap();
            // The halves get different revisions.
            let mut point = None;
            for _ in 0..8 {
                point = Some(side.put(written.clone(), "new").await.unwrap().origin.point);
            }
            fill(&client, 8..24, 1).await;
            events(&mut watch, 16).await;
            fill(&client, 24..40, 1).await;
            (watch.resume_token().clone(), point.unwrap())
        });
        stage.cluster.set_links(&[writer.end], &[old], LinkState::Cut);
        let (token, point) = stage.finish(writer)?;
        let reader = stage.begin(async move |client| {
            let side = client.keyspace(SIDE);
            let get = side.get(upper).level(ReadLevel::Follower).at_least(point).send();
            let watch = async {
                events(&mut side.watch_prefix("k/").resume(token).start().await.unwrap(), 16).await
            };
            let (got, watched, scanned) = join3(get, watch, scan(&side)).await;
            assert!(got.unwrap().entry.is_some(), "the read has reached its point");
            assert_eq!((watched, scanned), (keys(24..40), keys(0..40)));
        });
        // The reader can reach only the node with the old map, before and after that catches up.
        stage.cluster.set_links(&[reader.end], &rest, LinkState::Cut);
        stage.wait(2 * SECOND)?;
        stage.cluster.set_links(&[old], &rest, LinkState::Up);
        stage.wait(3 * SECOND)?;
        stage.cluster.repair_links();
        stage.finish(reader)
    });
}

#[test]
fn a_restore_to_every_cut_during_splits_equals_the_history_at_that_cut() {
    let splits = Some(Splitting::ToRanges);
    let options =
        Options { splits, has_backups: true, storm: 5 * SECOND, faults: vec![], ..light() };
    let report = run_with(1, options);
    assert_good(&report);
    assert!(report.history.ranges().count() > 1);
    assert!(report.history.operations().any(|operation| operation.process == CUT_PROCESS));
}

#[test]
fn an_incremental_chain_continues_across_splits() {
    play(light(), |stage| {
        create_side(stage, 1, |admin| admin)?;
        let (environment, _) = stage.cluster.client_parts();
        stage.ask(async move |client| {
            let archive = Archive::new(Arc::new(MemoryStore::default()), Vec::new());
            let scope = Scope { keyspaces: vec![SIDE.into()], ..Scope::default() };
            let source = Arc::new(client.backups());
            let job = Job::new(source, archive, scope, environment.clock, environment.entropy);
            let admin = client.cluster();
            for round in 0..3 {
                fill(&client, 16 * round..16 * (round + 1), 100).await;
                client.keyspace(SIDE).delete(key(round)).await.unwrap();
                let more = SplitChanges { ranges: Some(2 << round), ..SplitChanges::default() };
                let altered =
                    admin.alter_keyspace_with_splits(SIDE, KeyspaceChanges::default(), more);
                altered.await.unwrap();
                let summary = job.create(Default::default(), pending()).await.unwrap().summary;
                assert_eq!(summary.keyspaces[0].is_base, round == 0, "{summary:?}");
                while admin.map().await.unwrap().keyspace(SIDE).unwrap().ranges < 2 << round {
                    sleep(LOOK).await;
                }
            }
            let cluster = job.archive.choose_cluster(None).await.unwrap();
            let catalog = Catalog::load(&job.archive, &cluster).await.unwrap();
            let copy = Selection { keyspace: SIDE.into(), name: "copy".into(), ..<_>::default() };
            let options = restore::Options { selection: Some(copy), ..Default::default() };
            let plan = restore::plan(&client, &catalog, &options, &*job.clock).await;
            restore::run(&client, &catalog, &mut plan.unwrap(), &()).await.unwrap();
            assert_eq!(scan(&client.keyspace("copy")).await, keys(3..48));
        })
    });
}

#[test]
fn a_cluster_that_loses_its_majority_during_a_split_is_recovered() {
    let steps = [SplitStep::ChildrenCreated, SplitStep::Seeded, SplitStep::Elected];
    for seed in 1..=3 {
        let loss = MajorityLoss {
            nodes: if seed == 2 { 5 } else { 3 },
            lost: 2,
            in_move: None,
            in_split: Some(steps[seed as usize - 1]),
            interrupted_at: None,
            awaits_repair: false,
        };
        assert_recovered(seed, loss);
    }
}

#[test]
fn a_range_that_exceeds_its_size_splits_by_itself() {
    play(light(), |stage| {
        create_side(stage, 1, |admin| admin.splits(Splits::Auto).range_bytes(1 << 20))?;
        stage.ask(async |client| fill(&client, 0..40, 16 << 10).await)?;
        stage.wait(3 * SECOND)?;
        assert_eq!(marks::passed(marks::SPLIT_PLANNED), 0, "the range is small");
        stage.ask(async |client| fill(&client, 40..96, 16 << 10).await)?;
        stage.await_ranges(SIDE, 2)?;
        stage.settle()?;
        assert_eq!(stage.ask(async |client| scan(&client.keyspace(SIDE)).await)?, keys(0..96));
        Ok(())
    });
}

#[test]
fn a_range_with_transactions_on_untagged_keys_splits_by_itself() {
    play(light(), |stage| {
        create_side(stage, 8, |admin| admin.splits(Splits::Auto).range_bytes(1 << 20))?;
        let transact = async |client: Client| {
            let put = |positions| holdfast_client::Operation::put(key_at("t", positions), "v");
            let txn = client.keyspace(SIDE).txn().then(put(0..1 << 60));
            txn.then(put(1 << 60..1 << 61)).await.is_ok()
        };
        assert!(stage.ask(transact)?);
        stage.ask(async |client| {
            let numbers = (0..).filter(|number| position(key(*number).as_bytes()) < 1 << 61);
            let mut random = Random::new(1);
            for number in numbers.take(96) {
                let mut value = vec![0; 16 << 10];
                random.fill(&mut value);
                client.keyspace(SIDE).put(key(number), value).await.unwrap();
            }
        })?;
        stage.await_ranges(SIDE, 9)?;
        assert!(stage.ask(transact)?);
        Ok(())
    });
}

#[test]
fn a_small_keyspace_spreads_over_six_nodes_and_then_stays() {
    play(Options { nodes: 6, ..light() }, |stage| {
        create_side(stage, 64, |admin| admin)?;
        stage.ask(async |client| {
            let eight = SplitChanges { ranges: Some(8), ..SplitChanges::default() };
            let admin = client.cluster();
            let altered =
                admin.alter_keyspace_with_splits(KEYSPACE, KeyspaceChanges::default(), eight);
            altered.await.unwrap();
        })?;
        stage.wait(45 * SECOND)?;
        let map = stage.map();
        let ranges = map.ranges_of(KEYSPACE).unwrap();
        for node in map.nodes.keys() {
            let replicas = ranges.iter().flat_map(|range| &range.replicas);
            let held = replicas.filter(|replica| replica.node == *node).count();
            let led = ranges.iter().filter(|range| range.leader == Some(*node)).count();
            assert!((3..=5).contains(&held) && led <= 2, "{node} has {held} and leads {led}");
        }
        stage.wait(12 * SECOND)?;
        assert_eq!(stage.map().ranges, map.ranges);
        Ok(())
    });
}

#[test]
fn a_range_splits_and_spreads_by_itself_when_three_nodes_grow_to_five() {
    play(Options { spares: 2, ..light() }, |stage| {
        // A quarter of this size is large enough to split for other nodes.
        create_side(stage, 1, |admin| admin.splits(Splits::Auto).range_bytes(2 << 20))?;
        stage.ask(async |client| fill(&client, 0..56, 16 << 10).await)?;
        stage.wait(2 * SECOND)?;
        assert_eq!(marks::passed(marks::SPLIT_PLANNED), 0, "every node has the range");
        (3..5).for_each(|machine| stage.cluster.take_in(machine));
        stage.await_ranges(SIDE, 2)?;
        // Ranges this small are balanced by number, so a node may get only those of other
        // keyspaces. The trial `spread` checks every node's share of the bytes.
        stage.until("a new node has a half", |cluster| {
            (3..5).any(|machine| {
                let Some(node) = cluster.node(machine) else { return false };
                let hosted = node.registry().hosted();
                let mut own = hosted.values().filter(|hosted| hosted.descriptor.keyspace == SIDE);
                own.any(|hosted| hosted.range_config().is_some())
            })
        })?;
        assert_eq!(stage.ask(async |client| scan(&client.keyspace(SIDE)).await)?, keys(0..56));
        Ok(())
    });
}
