//! One generated sequence of requests gets the same responses from any number of ranges.
//!
//! Each keyspace has a [`Program`] with the same seed, which uses the public gRPC API of all nodes.
//! Their transcripts must be equal. These omit what identifies a range or a time, and have names
//! for revisions and leases. Revisions and the order of events are compared only within a key,
//! because ranges have no common order. [`progress`] compares concurrent clients.

mod coordination;
mod keys;
mod names;
mod program;
mod progress;
mod requests;
mod streams;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_client::{Client, KeyspaceChanges, SplitChanges, Splits};
use holdfast_runtime::{net, sleep};
use holdfast_testkit::sim::Options;
use tonic::transport::{Channel, Endpoint};

use crate::runs::{assert_holds, test_seeds};
use crate::splits::SECOND;
use program::{Program, Transcript};

/// The keyspaces, with their numbers of ranges at the end of each part of the sequence.
const KEYSPACES: [(&str, [u32; 5]); 4] = [
    ("ranges-1", [1; 5]),
    ("ranges-8", [8; 5]),
    ("ranges-64", [64; 5]),
    ("splitting", [1, 2, 4, 8, 16]),
];
/// Text that every transcript contains, unless the sequence has become too weak.
const EXPECTED: [&str; 14] = [
    "interval holds: true",
    "interval holds: false",
    "digest: Some",
    "succeeded: true",
    "succeeded: false",
    "applied: false",
    "more: true",
    "acquired: true",
    "WatchEvent",
    "DuplicateKey",
    "Invalid",
    "LeaseNotFound",
    "NotANumber",
    "TooLarge",
];
/// Maximum number of differences that a failure shows for each keyspace.
const SHOWN_MAX: usize = 10;
const DEADLINE: Duration = Duration::from_secs(60);
/// Limit of simulated time, within the default history.
const RUN_MAX: Duration = Duration::from_secs(540);

test_seeds!(responses_do_not_depend_on_ranges, compare: seed_1(1));

mod extended {
    use super::*;

    test_seeds!(
        responses_do_not_depend_on_ranges,
        compare: seed_2(1) seed_3(1) seed_4(1) seed_5(1) seed_6(2)
    );
}

/// Compares the keyspaces over a sequence whose parts have `rounds` rounds of all request forms.
fn compare(seed: u64, rounds: usize) {
    assert_holds(seed, Options::scripted(seed), move |cluster| {
        cluster.bootstrap(1)?;
        let (environment, addresses) = cluster.client_parts();
        let is_done = Rc::new(Cell::new(false));
        let done = is_done.clone();
        cluster.run_client("programs", DEADLINE, async move |client| {
            let connect = |address| {
                let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
                net::channel(environment.net.clone(), &endpoint, DEADLINE)
            };
            let nodes: Vec<Channel> = addresses.iter().map(connect).collect();
            for (name, [ranges, ..]) in KEYSPACES {
                let admin = client.cluster().splits(Splits::Auto);
                admin.create_keyspace(name, ranges, 0, None).await.unwrap();
            }
            let runs = KEYSPACES.map(|(name, ranges)| {
                run(&client, Program::new(seed, name, nodes.clone()), ranges, rounds)
            });
            assert_equal(&join_all(runs).await);
            done.set(true);
        });
        cluster.run_until("the programs finish", RUN_MAX, |_| is_done.get())
    });
}

/// Runs `program` while its keyspace grows to each of `ranges`, and returns the transcript.
async fn run(client: &Client, mut program: Program, ranges: [u32; 5], rounds: usize) -> Transcript {
    let name = program.keyspace;
    let current = || client.map().keyspace(name).unwrap().ranges;
    for wanted in ranges {
        if current() < wanted {
            let more = SplitChanges { ranges: Some(wanted), ..SplitChanges::default() };
            let admin = client.cluster();
            admin.alter_keyspace_with_splits(name, KeyspaceChanges::default(), more).await.unwrap();
        }
        for _ in 0..rounds {
            program.round().await;
        }
        while current() < wanted {
            sleep(SECOND / 10).await;
        }
        assert_eq!(current(), wanted, "{name}");
    }
    program.transcript
}

fn assert_equal(transcripts: &[Transcript]) {
    let reference = &transcripts[0];
    let is_missing = |text: &&&str| !reference.iter().any(|(_, one)| one.contains(**text));
    let missing = EXPECTED.iter().filter(is_missing);
    let mut faults: Vec<String> = missing.map(|text| format!("no response has {text}")).collect();
    for ((name, _), transcript) in KEYSPACES.iter().zip(transcripts) {
        let different = reference.iter().zip(transcript).filter(|(one, many)| one.1 != many.1);
        for ((_, one), (request, many)) in different.take(SHOWN_MAX) {
            faults.push(format!("{request}\none range: {one}\n{name}: {many}"));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n\n"));
    assert!(transcripts.iter().all(|transcript| transcript.len() == reference.len()));
}
