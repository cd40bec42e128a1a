//! Scenarios in which the deadline of a call falls on every moment of an event.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_client::{Client, Error, KeyspaceOptions, ReadLevel};
use holdfast_runtime::{Deadline, sleep};
use holdfast_testkit::sim::{Cluster, KEYSPACE};
use parking_lot::Mutex;

use crate::scenes::play;

/// Deadline of every call, and the time for which the nodes are down.
const DEADLINE: Duration = Duration::from_secs(2);
/// Time between the starts of two calls, far less than a pause between attempts.
const SPACING: Duration = Duration::from_millis(20);
/// Number of calls: the last ones have time to succeed.
const CALLS: u32 = 120;
/// Longest time that a call may end after its deadline: a few ticks.
const LATE_MAX: Duration = Duration::from_millis(5);

/// Makes calls with clients that have no map yet, while the nodes are down and come back. `call`
/// gets a client and a number of its own.
fn call_while_nodes_return<F>(call: fn(Client, u32) -> F)
where
    F: Future<Output = Result<(), Error>> + 'static,
{
    play(move |cluster| {
        // The nodes save their maps.
        cluster.run_for(DEADLINE)?;
        (0..cluster.nodes()).for_each(|machine| cluster.kill(machine));
        let ended = Arc::new(Mutex::new(Vec::new()));
        let (told, new_client) = (ended.clone(), cluster.client_maker(DEADLINE));
        cluster.run_client("scripts", DEADLINE, move |_| async move {
            let new_client = &new_client;
            let calls = (0..CALLS).map(|number| async move {
                sleep(SPACING * number).await;
                let latest = Deadline::after(DEADLINE + LATE_MAX);
                let result = call(new_client().keyspace(KEYSPACE), number).await;
                (result, latest.has_passed())
            });
            let results = join_all(calls).await;
            *told.lock() = results;
        });
        cluster.run_for(DEADLINE + 10 * SPACING)?;
        (0..cluster.nodes()).for_each(|machine| cluster.start(machine));
        cluster.run_until("all calls end", 5 * DEADLINE, |_| !ended.lock().is_empty())?;
        let ended = ended.lock();
        let late: Vec<_> = ended.iter().filter(|(_, is_late)| *is_late).collect();
        assert!(late.is_empty(), "{late:#?}");
        assert!(!format!("{ended:?}").contains("has no range"), "a map was ignored: {ended:?}");
        assert!(matches!(ended.first(), Some((Err(Error::Deadline { .. }), _))), "{ended:?}");
        assert!(matches!(ended.last(), Some((Ok(()), _))), "{ended:?}");
        Ok(())
    });
}

#[test]
fn a_read_ends_by_its_deadline_whenever_the_first_map_arrives() {
    call_while_nodes_return(|client, _| async move { client.get("key").await.map(drop) });
}

#[test]
fn a_scan_ends_by_its_deadline_whenever_the_first_map_arrives() {
    call_while_nodes_return(|client, _| async move {
        client.scan("key").start()?.next_page().await.map(drop)
    });
}

#[test]
fn a_try_for_a_permit_ends_by_its_deadline_whenever_the_nodes_return() {
    call_while_nodes_return(|client, number| async move {
        client.semaphore(format!("name-{number}"), 1).try_acquire().await.map(drop)
    });
}

/// Whether a machine's node leads the range that was created last.
fn leads_newest(cluster: &Cluster, machine: usize) -> bool {
    let Some(hosted) = cluster.node(machine).map(|node| node.registry().hosted()) else {
        return false;
    };
    hosted.iter().max_by_key(|(id, _)| **id).is_some_and(|(_, newest)| newest.replica.is_leader())
}

/// Reads from a keyspace that the client's map lacks, while `silent` nodes do not answer.
fn find_new_keyspace(silent: usize, level: ReadLevel) {
    play(move |cluster| {
        let (is_created, read) = (Arc::new(Mutex::new(false)), Arc::new(Mutex::new(None)));
        let (created, told) = (is_created.clone(), read.clone());
        // Less than a leader's lease, and than the time for which a client waits for a map.
        let new_client = cluster.client_maker(Duration::from_millis(300));
        cluster.run_client("reader", 5 * DEADLINE, move |creator| async move {
            let reader = new_client();
            reader.ready().await.expect("the nodes are up");
            let options = KeyspaceOptions { ranges: 1, ..KeyspaceOptions::default() };
            creator.cluster().create_keyspace_with("new", options).await.expect("it is created");
            creator.keyspace("new").put("key", "value").await.expect("it has a leader");
            *created.lock() = true;
            sleep(SPACING).await;
            let is_known = reader.map().keyspace("new").is_ok();
            let reader = reader.keyspace("new").with_read_level(level);
            let result = reader.get("key").await.map(drop);
            *told.lock() = Some((is_known, result));
        });
        cluster.run_until("the keyspace is created", 5 * DEADLINE, |_| *is_created.lock())?;
        let others = (0..cluster.nodes()).filter(|machine| !leads_newest(cluster, *machine));
        let silent: Vec<_> = others.take(silent).collect();
        silent.iter().for_each(|machine| cluster.pause(*machine, DEADLINE));
        cluster.run_for(DEADLINE)?;
        silent.iter().for_each(|machine| cluster.resume(*machine));
        assert!(matches!(*read.lock(), Some((false, Ok(())))), "{:?}", read.lock());
        Ok(())
    });
}

#[test]
fn a_new_keyspace_is_found_in_time_although_a_node_does_not_answer() {
    find_new_keyspace(1, ReadLevel::Linearizable);
}

#[test]
fn a_new_keyspace_is_found_in_time_although_most_nodes_do_not_answer() {
    find_new_keyspace(2, ReadLevel::Lease);
}
