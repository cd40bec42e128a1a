//! Cuts beside transactions: each has all of a transaction or nothing of it.

use std::time::Duration;

use futures_util::future::join_all;
use holdfast_client::{Client, Operation, Revision};
use holdfast_runtime::sleep;
use holdfast_wire::v1::{CutRequest, CutResponse};

use super::point;
use super::requests::{ALL, Key, increment, number};
use super::scene::{BANK, MOMENT, play};

/// Number of transactions in a steady stream, and the time between two of them.
const STREAM_COUNT: u32 = 90;
const STREAM_GAP: Duration = Duration::from_millis(12);

async fn cut(client: &Client) -> CutResponse {
    let request = CutRequest { keyspaces: vec![BANK.into()], ..CutRequest::default() };
    client.backups().cut(request).await.expect("the cut succeeds")
}

/// Returns the value that the counter `suffix` with the tag of `key` has in `cut`.
async fn value_in(client: &Client, cut: &CutResponse, key: Key, suffix: &str) -> i64 {
    let span = cut.spans.iter().rfind(|span| span.start <= key.position()).unwrap();
    let get = client.get(key.name() + suffix).at_revision(Revision(span.point.unwrap().revision));
    number(get.send().await.unwrap().entry)
}

#[test]
fn cuts_succeed_while_transactions_never_pause() {
    play(|scene| {
        let stream = scene.begin(async |client| {
            let write = async |number: u32| {
                sleep(number * STREAM_GAP).await;
                let steps = ALL.map(|key| Operation::put(format!("{}{number}", key.name()), "1"));
                steps.into_iter().fold(client.txn(), |txn, step| txn.then(step)).await.unwrap();
            };
            join_all((0..STREAM_COUNT).map(write)).await;
        });
        let taken = scene.begin(async |client| {
            sleep(STREAM_COUNT / 3 * STREAM_GAP).await;
            cut(&client).await
        });
        // The two parts are delayed in overlapping periods, so that some decided transaction is
        // always unfinished.
        let mut delays = [1, 2].map(|machine| scene.hold_on(machine, point::PROPOSES_FINISH));
        for turn in 0..STREAM_COUNT as usize / 2 {
            scene.wait(2 * STREAM_GAP);
            delays[turn % 2] = scene.hold_on(1 + turn % 2, point::PROPOSES_FINISH);
        }
        assert!(taken.is_finished(), "cuts fail as long as transactions run");
        drop(delays);
        scene.finish(stream);
        let cut = scene.finish(taken);
        let [home, second, third] = scene.ask(async move |client| {
            let mut shares = [const { Vec::new() }; 3];
            for (share, key) in shares.iter_mut().zip(ALL) {
                let read =
                    async |number: u32| value_in(&client, &cut, key, &number.to_string()).await;
                *share = join_all((0..STREAM_COUNT).map(read)).await;
            }
            shares
        });
        assert!(home.contains(&0) && home.contains(&1), "the cut is within the stream");
        assert_eq!([&second, &third], [&home; 2]);
    });
}

#[test]
fn cut_is_repeated_if_a_transaction_is_decided_after_the_hold_has_run_out() {
    play(|scene| {
        let drained = scene.hold_on(0, point::HAS_DRAINED);
        let finish = scene.hold(point::PROPOSES_FINISH);
        let values = scene.begin(async |client| {
            let cut = cut(&client).await;
            join_all(ALL.map(|key| value_in(&client, &cut, key, ""))).await
        });
        scene.reach(&drained);
        let _sent = scene.send(0, increment(&ALL));
        scene.reach(&finish);
        drop(drained);
        scene.wait(MOMENT);
        drop(finish);
        assert_eq!(scene.finish(values), [2, 2, 2], "the cut has the whole transaction");
    });
}
