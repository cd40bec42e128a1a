//! Listings: pages, folders, both directions.

use std::collections::BTreeSet;

use serde_json::Value;

use super::harness::Running;

/// Returns everything that a listing has, page by page: keys, then folders.
async fn list(running: &Running, query: &str) -> (Vec<String>, Vec<String>) {
    let (mut keys, mut folders, mut page) = (Vec::new(), Vec::new(), String::new());
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    for _ in 0..1_000 {
        let found = running.json(&format!("GET /v1/keys?{query}{page}")).await;
        keys.extend(found["entries"].as_array().unwrap().iter().map(|entry| text(&entry["key"])));
        folders.extend(found["prefixes"].as_array().unwrap().iter().map(text));
        match found["next"].as_str() {
            Some(next) => page = format!("&page={next}"),
            None => return (keys, folders),
        }
    }
    panic!("{query} never ends");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn folders_appear_once_whatever_the_page_and_the_direction() {
    let running = Running::start().await;
    let mut stored = BTreeSet::new();
    for folder in ["a/", "a/x/", "b/", "c!", ""] {
        for number in 0..40 {
            stored.insert(format!("{folder}{number:02}"));
        }
    }
    stored.extend(["a", "b/x/1", "d/"].map(str::to_owned));
    for key in &stored {
        running.put(key, "v").await;
    }
    for prefix in ["", "a", "a/", "b/x", "nothing"] {
        let below =
            stored.iter().filter_map(|key| key.strip_prefix(prefix).map(|rest| (key, rest)));
        let (folded, plain): (Vec<_>, Vec<_>) = below.partition(|(_, rest)| rest.contains('/'));
        let folder =
            |(_, rest): (&String, &str)| format!("{prefix}{}/", rest.split_once('/').unwrap().0);
        let folders: BTreeSet<String> = folded.into_iter().map(folder).collect();
        let keys: Vec<String> = plain.into_iter().map(|(key, _)| key.clone()).collect();
        let folders: Vec<String> = folders.into_iter().collect();
        for limit in [1, 7, 1_000] {
            let query = format!("prefix={prefix}&delimiter=/&limit={limit}");
            assert_eq!(list(&running, &query).await, (keys.clone(), folders.clone()), "{query}");
            let (mut back, mut folders_back) = list(&running, &format!("{query}&reverse")).await;
            back.reverse();
            folders_back.reverse();
            assert_eq!((&back, &folders_back), (&keys, &folders), "{query} in reverse");
        }
    }
    let (keys, folders) = list(&running, "limit=50").await;
    assert_eq!((keys, folders.len()), (stored.into_iter().collect(), 0));
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_are_left_out_on_request_and_a_page_belongs_to_its_listing() {
    let running = Running::start().await;
    for key in ["k/1", "k/2", "k/3"] {
        running.put(key, "value").await;
    }
    let found = running.json("GET /v1/keys?prefix=k/&keys_only=true&limit=1").await;
    assert!(found["entries"][0].get("value").is_none());
    assert_eq!(found["entries"][0]["version"], 1);
    let next = found["next"].as_str().unwrap();
    running.ask(&format!("GET /v1/keys?prefix=k&page={next}"), "").await.expect(400);
    running.ask("GET /v1/keys?page=x", "").await.expect(400);
    running.ask("GET /v1/keys?limit=0", "").await.expect(400);
    running.ask("GET /v1/keys?limit=1001", "").await.expect(400);
    running.stop().await;
}
