//! Snapshot scans and atomic reads, with changes before and between their two rounds.

use futures_util::future::join;
use holdfast_client::{Client, Error, KeyspaceChanges, LimitChanges, Operation, Splits};
use holdfast_env::marks;
use holdfast_model::position;
use holdfast_node::versions::NEWEST;
use holdfast_runtime::{Deadline, sleep, timeout};
use holdfast_testkit::sim::Barrier;
use holdfast_wire::v1::kv_client::KvClient;
use holdfast_wire::v1::{self, txn_operation};

use super::point;
use super::requests::{self, A, ALL, B, C, D, increment, increment_if, number};
use super::scene::{BANK, MOMENT, Pending, SECOND, Scene, play, play_apart, play_at};

/// The point before the requests of a round. The first round of a scan does not pass it.
const READS: &str = "transaction reads";
const ASKS_FOR_CUT: &str = "scan asks for a cut";
/// The last cluster version without snapshots.
const VERSION_BEFORE: u32 = 5;
/// The last cluster version in which a scan of busy keys takes a cut.
const VERSION_WITH_CUTS: u32 = 6;

/// The ways to read A, B and C at one moment.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Form {
    Scan,
    Keys,
    Interval,
}

const FORMS: [Form; 3] = [Form::Scan, Form::Keys, Form::Interval];

/// Starts a read at machine 0, without an SDK's retries. A missing key is 0.
fn read(scene: &mut Scene<'_>, form: Form) -> Pending<[i64; 3]> {
    let get = |key: String, end: &'static str| {
        let get = v1::TxnGet { key: key.into(), range_end: end.into(), ..<_>::default() };
        v1::TxnOperation { operation: Some(txn_operation::Operation::Get(get)) }
    };
    scene.connect(0, async move |channel| {
        let (mut kv, keyspace, mut found) = (KvClient::new(channel), BANK.into(), Vec::new());
        if form == Form::Scan {
            let scan = v1::ScanRequest { keyspace, snapshot: true, page_keys: 1, ..<_>::default() };
            let mut pages = kv.scan(scan).await.unwrap().into_inner();
            while let Some(page) = pages.message().await.unwrap() {
                assert!(page.snapshot);
                found.extend(page.entries);
            }
        } else {
            let success = match form {
                Form::Keys => ALL.map(|key| get(key.name(), "")).into(),
                _ => vec![get("{".into(), "|")],
            };
            let txn = kv.txn(v1::TxnRequest { keyspace, success, ..<_>::default() }).await;
            found.extend(txn.unwrap().into_inner().results.into_iter().flat_map(|one| one.entries));
        }
        ALL.map(|key| {
            let entry = found.iter().find(|entry| entry.key == key.name());
            entry.map_or(0, |entry| String::from_utf8_lossy(&entry.value).parse().unwrap())
        })
    })
}

/// Lets the held round run, and holds the next one.
fn next_round(scene: &Scene<'_>, held: &mut Barrier) {
    *held = scene.hold(READS);
}

/// Starts a read and holds it between its rounds.
fn between_rounds(scene: &mut Scene<'_>, form: Form) -> (Pending<[i64; 3]>, Barrier) {
    let mut held = scene.hold(READS);
    let reading = read(scene, form);
    scene.reach(&held);
    if form != Form::Scan {
        next_round(scene, &mut held);
        scene.reach(&held);
    }
    (reading, held)
}

/// Holds a read whose first round has C from before a transaction, and A from after it.
fn torn(scene: &mut Scene<'_>, form: Form) -> (Pending<[i64; 3]>, Barrier) {
    scene.ask(async |client| {
        client.txn().then(Operation::put(A, "1")).then(Operation::put(C, "1")).await.unwrap()
    });
    let votes = scene.hold(point::HAS_VOTES);
    let sent = scene.send(0, increment(&[C, A]));
    scene.reach(&votes);
    let reading = read(scene, form);
    // After a longer wait, an atomic read would make no further attempt.
    scene.wait(MOMENT / 6);
    let held = scene.hold(READS);
    drop(votes);
    scene.finish(sent).unwrap();
    scene.reach(&held);
    (reading, held)
}

#[test]
fn read_shows_no_half_of_a_transaction() {
    play_apart(C, |scene| {
        for form in FORMS {
            let (reading, held) = torn(scene, form);
            drop(held);
            assert_eq!(scene.finish(reading), [2, 1, 2], "a state that never was: {form:?}");
        }
    });
}

#[test]
fn read_notices_a_value_that_has_changed_back() {
    play(|scene| {
        for form in [Form::Scan, Form::Keys] {
            let (reading, held) = torn(scene, form);
            let votes = scene.hold(point::HAS_VOTES);
            let back = scene.begin(async |client| {
                let txn = client.txn().then(Operation::put(A, "3"));
                txn.then(Operation::put(C, "1")).await.unwrap()
            });
            scene.reach(&votes);
            // A is confirmed before this transaction, and C after it.
            drop(held);
            scene.wait(MOMENT / 2);
            drop(votes);
            scene.finish(back);
            assert_eq!(scene.finish(reading), [3, 1, 1], "a state that never was: {form:?}");
        }
    });
}

#[test]
fn read_waits_for_the_parts_of_a_decided_transaction() {
    play(|scene| {
        let finish = scene.hold(point::PROPOSES_FINISH);
        let _sent = scene.send(0, increment(&ALL));
        scene.reach(&finish);
        let reads = FORMS.map(|form| read(scene, form));
        scene.wait(MOMENT);
        drop(finish);
        assert_eq!(reads.map(|reading| scene.finish(reading)), [[2; 3]; 3]);
    });
}

#[test]
fn read_begins_again_after_a_split_between_its_rounds() {
    play(|scene| {
        let mut expected = [1; 3];
        for (index, (form, key)) in FORMS.into_iter().zip(ALL).enumerate() {
            let (reading, held) = between_rounds(scene, form);
            scene.split(key);
            scene.ask(async move |client| client.delete(key).await.unwrap());
            drop(held);
            expected[index] = 0;
            assert_eq!(scene.finish(reading), expected, "{form:?}");
        }
    });
}

#[test]
fn read_of_keys_that_keep_changing_takes_a_transaction() {
    play_apart(B, |scene| {
        let mut value = 1;
        for (form, rounds_max) in FORMS.into_iter().zip([2, 6, 6]) {
            let mut held = scene.hold(READS);
            let reading = read(scene, form);
            for round in 0.. {
                scene.until("a round or the end", |_| held.arrivals() > 0 || reading.is_finished());
                if reading.is_finished() {
                    assert!((2..=rounds_max).contains(&round), "{form:?} has {round} rounds");
                    break;
                }
                scene.execute(0, increment(&ALL)).unwrap();
                value += 1;
                next_round(scene, &mut held);
            }
            assert_eq!(scene.finish(reading), [value; 3], "{form:?}");
        }
    });
}

/// Starts a scan whose keys change in both optimistic attempts. `change` is the second change.
/// Holds the scan before it makes its keys stand still.
fn busy_scan(
    scene: &mut Scene<'_>,
    change: impl FnOnce(&mut Scene<'_>),
) -> (Pending<[i64; 3]>, Barrier) {
    let (reading, mut held) = between_rounds(scene, Form::Scan);
    scene.execute(0, increment(&[C])).unwrap();
    next_round(scene, &mut held);
    scene.reach(&held);
    change(scene);
    let busy = scene.hold(ASKS_FOR_CUT);
    drop(held);
    scene.reach(&busy);
    (reading, busy)
}

fn give_b_a_ttl(scene: &mut Scene<'_>) {
    scene.ask(async |client| client.put(B, "1").ttl(SECOND).await.unwrap());
}

#[test]
fn busy_scan_hides_no_key_that_a_later_transaction_requires() {
    for (version, mark) in
        [(VERSION_WITH_CUTS, marks::SNAPSHOT_READ_CUT), (NEWEST, marks::SNAPSHOT_READ_CLAIMED)]
    {
        play_at(version, move |scene| {
            let _marks = marks::listen();
            let (reading, busy) = busy_scan(scene, give_b_a_ttl);
            let votes = scene.hold(point::HAS_VOTES);
            let _sent = scene.send(0, increment_if(&[A, B], &[A]));
            scene.reach(&votes);
            scene.wait(SECOND);
            drop(busy);
            scene.wait(MOMENT);
            drop(votes);
            assert_eq!(scene.finish(reading), [2, 0, 2], "a state that never was: {version}");
            assert_eq!(marks::passed(mark), 1, "{}", mark.name);
        });
    }
}

#[test]
fn busy_scan_shows_no_key_with_a_ttl_beside_a_write_after_its_expiry() {
    play(|scene| expire_under_a_scan(scene, give_b_a_ttl));
}

#[test]
fn busy_scan_shows_no_key_with_a_lease_beside_a_write_after_its_expiry() {
    for granted_at in [B, C] {
        play(move |scene| {
            expire_under_a_scan(scene, |scene| {
                scene.ask(async move |client| {
                    let lease = client.grant_lease(granted_at, SECOND).await.unwrap();
                    client.put(B, "1").lease(lease.id()).await.unwrap();
                });
            });
        });
    }
}

/// Lets the time of B run out while a scan has claimed it. A client that finds B missing then
/// writes A, which the scan reads last, because the range of A is its home.
fn expire_under_a_scan(scene: &mut Scene<'_>, limit_b: impl FnOnce(&mut Scene<'_>)) {
    assert_eq!(position(b"") >> 62, A.position() >> 62);
    let (reading, busy) = busy_scan(scene, limit_b);
    let votes = scene.hold_on(0, point::HAS_VOTES);
    drop(busy);
    scene.reach(&votes);
    let observer = scene.begin(async |client| {
        while requests::read(&client, B).await != 0 {
            sleep(MOMENT / 6).await;
        }
        client.put(A, "7").await.unwrap();
    });
    scene.wait(3 * SECOND);
    drop(votes);
    let found = scene.finish(reading);
    assert!(matches!(found, [1, 0 | 1, 2] | [7, 0, 2]), "a state that never was: {found:?}");
    scene.finish(observer);
}

#[test]
fn scans_without_a_pause_and_expiring_keys_do_not_starve_each_other() {
    play(|scene| {
        let _marks = marks::listen();
        let end = 5 * SECOND;
        let writer = scene.begin(async move |client| {
            for (key, granted_at) in [(A, A), (B, C), (D, A)] {
                let lease = client.grant_lease(granted_at, 2 * SECOND).await.unwrap();
                client.put(key.name() + "leased", "0").lease(lease.id()).await.unwrap();
                client.put(key.name() + "timed", "0").ttl(2 * SECOND).await.unwrap();
            }
            let end = Deadline::after(end);
            while !end.has_passed() {
                let transfer = client.txn().then(Operation::increment(B, -1));
                let transfer = transfer.then(Operation::increment(C, 1)).send();
                let (transfer, put) = join(transfer, client.put(D, "0").ttl(SECOND).send()).await;
                transfer.and(put).unwrap();
            }
        });
        let scanners = [(); 2].map(|()| {
            scene.begin(async move |client| {
                let (end, mut count) = (Deadline::after(end), 0);
                while !end.has_passed() {
                    let scan = timeout(2 * SECOND, client.scan("").snapshot().collect()).await;
                    let entries = scan.expect("a scan is starving").unwrap();
                    count = entries.len();
                    assert_eq!(entries.into_iter().map(Some).map(number).sum::<i64>(), 3);
                }
                count
            })
        });
        assert_eq!(scanners.map(|scanner| scene.finish(scanner)), [4, 4], "keys do not expire");
        scene.finish(writer);
        assert!(marks::passed(marks::SNAPSHOT_READ_CLAIMED) > 0);
    });
}

fn limit_bytes_per_second(scene: &mut Scene<'_>, bytes: u64) {
    let limits = LimitChanges { bytes_per_second: Some(bytes), ..<_>::default() };
    let changes = KeyspaceChanges { limits, ..<_>::default() };
    scene.ask(async move |client| {
        client.cluster().alter_keyspace_with(BANK, changes).await.unwrap();
    });
    scene.wait(MOMENT);
}

#[test]
fn busy_scan_waits_for_the_rate_limit_only_once() {
    play(|scene| {
        limit_bytes_per_second(scene, 1_000);
        let (reading, busy) = busy_scan(scene, |scene| {
            scene.execute(0, increment(&ALL)).unwrap();
        });
        // The home range of the scan is now in debt for a minute.
        scene.ask(async |client| client.put(A.sibling(), vec![0; 100_000]).await.unwrap());
        drop(busy);
        assert_eq!(scene.finish(reading), [2, 2, 3]);
    });
}

#[test]
fn scan_that_waits_for_a_leader_leaves_the_rate_to_other_ranges() {
    play_apart(C, |scene| {
        limit_bytes_per_second(scene, 100_000);
        (3..5).for_each(|machine| scene.cluster.kill(machine));
        let reading = read(scene, Form::Scan);
        scene.wait(MOMENT);
        let sent = scene.send(0, increment(&[A]));
        scene.wait(MOMENT);
        assert!(sent.is_finished() && !reading.is_finished());
        scene.finish(sent).unwrap();
        (3..5).for_each(|machine| scene.cluster.start(machine));
        assert_eq!(scene.finish(reading), [2, 1, 1]);
    });
}

#[test]
fn scans_that_have_waited_for_a_leader_together_keep_to_the_rate() {
    play_apart(C, |scene| {
        scene.ask(async |client| client.put(D, vec![0; 50_000]).await.unwrap());
        limit_bytes_per_second(scene, 500);
        (3..5).for_each(|machine| scene.cluster.kill(machine));
        let scans = [(); 4].map(|()| {
            scene.connect(0, async |channel| {
                let scan = v1::ScanRequest { keyspace: BANK.into(), ..<_>::default() };
                KvClient::new(channel).scan(scan).await?.into_inner().message().await
            })
        });
        scene.wait(MOMENT);
        (3..5).for_each(|machine| scene.cluster.start(machine));
        let pages = scans.map(|scan| scene.finish(scan).map(drop));
        assert_eq!(pages.iter().flatten().count(), 1, "{pages:?}");
    });
}

#[test]
fn busy_scan_succeeds_while_the_system_range_has_no_quorum() {
    play_apart(D, |scene| {
        let _marks = marks::listen();
        scene.place(D, [0, 1, 2]);
        // The system range has a replica on each of the five machines.
        (2..5).for_each(|machine| scene.cluster.kill(machine));
        scene.wait(5 * SECOND);
        let (reading, busy) = busy_scan(scene, |scene| {
            scene.execute(0, increment(&ALL)).unwrap();
        });
        drop(busy);
        assert_eq!(scene.finish(reading), [2, 2, 3]);
        assert_eq!(marks::passed(marks::SNAPSHOT_READ_CLAIMED), 1);
        let is_created = scene.ask(async |client| {
            let admin = client.cluster();
            matches!(timeout(SECOND, admin.create_keyspace("new", 1, 1, None)).await, Ok(Ok(_)))
        });
        assert!(!is_created, "the system range has a quorum");
        (2..5).for_each(|machine| scene.cluster.start(machine));
    });
}

#[test]
fn atomic_read_of_one_range_adds_no_log_entry() {
    play(|scene| {
        let before = scene.applied(B);
        scene.ask(async |client| {
            let entries = client.get_together([B, B.sibling()]).await.unwrap();
            assert_eq!(entries.into_iter().map(number).collect::<Vec<_>>(), [1, 0]);
            let read = client.txn().then(Operation::get_prefix(B, 0)).await.unwrap();
            assert_eq!(read.results[0].entries.len(), 1);
            let read = client.transact(|mut tx| async move {
                Ok::<_, Error>((tx.scan(B).await?.len(), tx.get(B.sibling()).await?))
            });
            assert_eq!(read.await.unwrap(), (1, None));
        });
        assert_eq!(scene.applied(B), before);
    });
}

#[test]
fn watch_continues_a_scan_whose_range_split_before_its_claims() {
    play(|scene| {
        let mut held = scene.hold(READS);
        let listing = scene.begin(async |client: Client| {
            let (entries, watch) = client.scan("").snapshot().collect_and_watch().await.unwrap();
            client.put(B, "7").await.unwrap();
            let mut next = watch.start().await.unwrap().next().await.unwrap();
            let sum: i64 = entries.into_iter().map(Some).map(number).sum();
            (sum, number(next.events.pop().map(|event| event.entry)))
        });
        for key in [A, B] {
            scene.reach(&held);
            scene.split(key);
            scene.execute(0, increment(&ALL)).unwrap();
            next_round(scene, &mut held);
        }
        assert_eq!(scene.finish(listing), (9, 7));
    });
}

#[test]
fn atomic_read_of_an_interval_covers_all_ranges_of_a_keyspace_that_never_splits() {
    play(|scene| {
        scene.ask(async |client| {
            let admin = client.cluster().splits(Splits::Never);
            admin.create_keyspace("fixed", 8, 1, None).await.unwrap();
            let client = client.keyspace("fixed");
            (0..40).fold(client.batch(), |batch, n| batch.put(format!("k{n}"), "")).await.unwrap();
        });
        let reading = scene.connect(0, async |channel| {
            let success = [39, 40, 0].map(|limit| {
                let read = v1::TxnGetRange { start: "k".into(), end: "l".into(), limit };
                v1::TxnOperation { operation: Some(txn_operation::Operation::GetRange(read)) }
            });
            let (keyspace, success) = ("fixed".into(), success.into());
            let txn = v1::TxnRequest { keyspace, success, ..<_>::default() };
            KvClient::new(channel).txn(txn).await.unwrap().into_inner()
        });
        let read = scene.finish(reading);
        let found: Vec<_> = read.results.iter().map(|one| (one.entries.len(), one.more)).collect();
        assert_eq!(found, [(39, true), (40, false), (40, false)]);
        assert_eq!((read.revision, read.points.len()), (0, 8));
    });
}

#[test]
fn snapshot_of_several_ranges_is_refused_before_the_upgrade() {
    play_at(VERSION_BEFORE, |scene| {
        scene.wait(SECOND);
        scene.ask(async |client| {
            let error = client.scan("").snapshot().collect().await.unwrap_err();
            assert!(matches!(error, Error::FailedPrecondition(_)), "{error}");
            assert!(error.to_string().contains("requires cluster version 6"), "{error}");
            assert_eq!(client.scan(A).snapshot().collect().await.unwrap().len(), 1);
        });
    });
}

#[test]
fn guard_and_kept_expiry_are_refused_before_the_upgrade() {
    play_at(VERSION_BEFORE, |scene| {
        scene.wait(SECOND);
        scene.ask(async |client| {
            let before = client.get(A).await.unwrap();
            let lock = client.lock(A).acquire().await.unwrap();
            let put = || client.put(A, "changed");
            for result in [put().guard(&lock).await, put().keep_expiry().await] {
                let error = result.unwrap_err();
                assert!(error.to_string().contains("requires cluster version 6"), "{error}");
            }
            assert_eq!(client.get(A).await.unwrap(), before);
        });
    });
}
