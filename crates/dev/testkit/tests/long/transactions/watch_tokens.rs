//! Listing a prefix and then watching it, while its ranges have different revisions and split.

use std::collections::BTreeSet;

use bytes::Bytes;
use holdfast_client::{Client, Error, Revision, ScanBuilder, Splits, WatchBuilder};
use holdfast_model::position;
use holdfast_runtime::timeout;

use super::requests::{A, B};
use super::scene::{MOMENT, play};

/// Returns 40 keys of all ranges, and two with the tag of A.
fn keys() -> BTreeSet<String> {
    let tagged = ["x", "y"].map(|name| format!("cfg/{}{name}", A.name()));
    (0..40).map(|number| format!("cfg/{number}")).chain(tagged).collect()
}

async fn write(client: &Client, keys: impl IntoIterator<Item = String>, value: &'static str) {
    let batch = keys.into_iter().fold(client.batch(), |batch, key| batch.put(key, value));
    assert!(batch.send().await.unwrap().iter().all(Result::is_ok));
}

async fn token_of(scan: ScanBuilder) -> Result<Bytes, Error> {
    let mut scan = scan.start()?;
    scan.next_page().await?;
    scan.watch_token()
}

/// Returns the sorted keys and values of all events until the watch is quiet.
async fn events(watch: WatchBuilder) -> Result<Vec<(Bytes, Bytes)>, Error> {
    let (mut watch, mut found) = (watch.start().await?, Vec::new());
    while let Ok(batch) = timeout(MOMENT, watch.next()).await {
        found.extend(batch?.events.into_iter().map(|event| (event.entry.key, event.entry.value)));
    }
    found.sort();
    Ok(found)
}

#[test]
fn watch_from_the_token_of_a_scan_has_exactly_the_later_changes() {
    play(|scene| {
        let (range, tag) = (scene.range(A), || format!("cfg/{}", A.name()));
        let tokens = scene.ask(async move |client| {
            // The last range stays empty.
            let early = keys().into_iter().filter(|key| position(key.as_bytes()) >> 62 < 3);
            write(&client, early, "listed").await;
            assert!(token_of(client.scan_range("cfg/", "cfg0")).await.is_err());
            let mut tokens = Vec::new();
            for (prefix, is_named, scan) in [
                ("cfg/".into(), false, client.scan("cfg/")),
                ("cfg/".into(), false, client.scan("cfg/").limit(1).reverse().keys_only()),
                ("cfg/".into(), false, client.scan("cfg/").snapshot().page_keys(2)),
                ("cfg/".into(), true, client.scan("cfg/").range_id(range)),
                (String::new(), false, client.scan("")),
                (tag(), false, client.scan(tag())),
            ] {
                tokens.push((prefix, is_named, token_of(scan).await.unwrap()));
            }
            write(&client, keys(), "1").await;
            tokens
        });
        scene.split(A);
        scene.ask(async move |client| {
            write(&client, keys(), "2").await;
            for (prefix, is_named, token) in tokens {
                let other = events(client.watch_prefix("other").resume(token.clone())).await;
                assert!(other.unwrap_err().to_string().contains("another request"));
                let watch = client.watch_prefix(prefix.clone()).resume(token);
                let watch = if is_named { watch.range_id(range) } else { watch.previous() };
                let mut keys = keys();
                keys.retain(|key| key.starts_with(&prefix));
                keys.retain(|key| !is_named || position(key.as_bytes()) >> 62 == 0);
                let both = |key: String| ["1", "2"].map(|value| (key.clone().into(), value.into()));
                let expected: Vec<(Bytes, Bytes)> = keys.into_iter().flat_map(both).collect();
                assert_eq!(events(watch.no_deletes()).await.unwrap(), expected, "{prefix:?}");
            }
        });
    });
}

#[test]
fn watch_from_a_revision_fails_only_if_it_would_skip_events() {
    play(|scene| {
        let range = scene.range(B);
        scene.ask(async move |client| {
            write(&client, keys(), "listed").await;
            let page = client.scan("cfg/").start().unwrap().next_page().await.unwrap().unwrap();
            let next = || page.points.iter().map(|point| Revision(point.revision.0 + 1));
            let (lowest, highest) = (next().min().unwrap(), next().max().unwrap());
            let from = |revision| client.watch_prefix("cfg/").from_revision(revision);
            for revision in [highest, Revision(lowest.0 + 1)] {
                let error = events(from(revision)).await.unwrap_err();
                assert!(matches!(error, Error::FutureRevision { .. }), "{error}");
                assert!(error.to_string().contains("token"), "{error}");
            }
            let (token, far) = (token_of(client.scan("cfg/")).await, Revision(highest.0 + 100));
            let admin = client.cluster().splits(Splits::Never);
            admin.create_keyspace("fixed", 2, 1, None).await.unwrap();
            let fixed = events(client.keyspace("fixed").watch_prefix("").from_revision(far)).await;
            assert!(matches!(fixed, Err(Error::FutureRevision { .. })), "{fixed:?}");
            for valid in [
                from(lowest),
                // SDKs keep the first revision in the request with which they resume.
                from(far).resume(token.unwrap()),
                from(far).range_id(range),
                client.watch_prefix(A).from_revision(far),
            ] {
                events(valid).await.unwrap();
            }
        });
    });
}
