//! Watches: order, continuation after any event, expiry, compaction, long poll.

use serde_json::json;

use super::harness::{Events, Running, WAITING_MAX};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_that_breaks_after_every_event_has_neither_gap_nor_repetition() {
    let running = Running::start().await;
    let first = Events::open(&running, "prefix=w/", "").await.next().await;
    assert_eq!(first.name, "progress");
    let mut written = Vec::new();
    for number in 0..20 {
        let key = format!("w/{number}");
        running.put(&key, "v").await;
        written.push(key);
    }
    // Three events of one revision.
    let put = |n: u32| json!({ "put": { "key": format!("w/{{t}}{n}"), "value": "v" } });
    let txn = json!({ "then": [put(1), put(2), put(3)] });
    running.ask("POST /v1/txn", txn.to_string()).await.expect(200);
    written.extend((1..=3).map(|n| format!("w/{{t}}{n}")));
    running.put("elsewhere", "v").await;
    let (mut last, mut told) = (first.id, Vec::new());
    while told.len() < written.len() {
        let event = Events::open(&running, "prefix=w/", &last).await.change().await;
        assert_eq!((event.name.as_str(), &event.data["value"]), ("put", &json!("v")));
        told.push(event.data["key"].as_str().unwrap().to_owned());
        last = event.id;
    }
    told.sort();
    written.sort();
    assert_eq!(told, written);
    // Nothing is left: the next event is one that happens now.
    let mut events = Events::open(&running, "prefix=w/", &last).await;
    running.put("w/last", "v").await;
    assert_eq!(events.change().await.data["key"], "w/last");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removals_say_whether_the_key_had_expired() {
    let running = Running::start().await;
    let mut events = Events::open(&running, "prefix=x/&previous&keys_only", "").await;
    running.ask("PUT /v1/keys/x/short?ttl=1s", "1").await.expect(200);
    let put = events.change().await;
    assert_eq!((put.name.as_str(), put.data.get("value")), ("put", None));
    let expired = events.change().await;
    assert_eq!((expired.name.as_str(), &expired.data["key"]), ("expire", &json!("x/short")));
    assert_eq!(expired.data["previous"]["value"], "1");
    running.ask("PUT /v1/keys/x/long?ttl=10m", "1").await.expect(200);
    running.json("DELETE /v1/keys/x/long").await;
    events.change().await;
    assert_eq!(events.change().await.name, "delete");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_says_what_a_compaction_has_taken_and_goes_on() {
    let running = Running::start().await;
    running.create_lone("lone").await;
    let put = async |value: &str| {
        let answer = running.ask("PUT /v1/keys/k?keyspace=lone", value.to_owned()).await;
        answer.expect(200).json()["revision"].as_u64().unwrap()
    };
    let begun = Events::open(&running, "keyspace=lone", "").await.next().await;
    put("1").await;
    let newest = put("2").await;
    running.compact("lone", newest).await;
    let mut events = Events::open(&running, "keyspace=lone", &begun.id).await;
    let lost = events.next().await;
    assert_eq!((lost.name.as_str(), &lost.data["code"]), ("compacted", &json!("Compacted")));
    assert_eq!(lost.data["oldest"], newest);
    put("3").await;
    assert_eq!(events.change().await.data["value"], "3");
    let mut again = Events::open(&running, "keyspace=lone", &lost.id).await;
    assert_eq!(again.change().await.data["value"], "3");
    // Clients that name a revision, or poll, get an answer of their own.
    running.ask("GET /v1/watch?keyspace=lone&from=1", "").await.expect(410);
    let poll = format!("GET /v1/watch?keyspace=lone&wait=1s&after={}", begun.id);
    running.ask(&poll, "").await.expect(410);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_poll_returns_what_has_happened_since_the_last_one() {
    let running = Running::start().await;
    let poll = async |after: &str, wait: &str| {
        let query = format!("prefix=p/&wait={wait}&after={after}");
        running.json(&format!("GET /v1/watch?{query}")).await
    };
    let begun = running.json("GET /v1/watch?prefix=p/&wait=0").await;
    assert_eq!(begun["events"], json!([]));
    let mut id = begun["id"].as_str().unwrap().to_owned();
    let (waiting, _) = tokio::join!(poll(&id, "30s"), running.put("p/1", "a"));
    let event = &waiting["events"][0];
    assert_eq!((&event["event"], &event["key"]), (&json!("put"), &json!("p/1")));
    id = waiting["id"].as_str().unwrap().to_owned();
    running.put("p/2", "b").await;
    running.json("DELETE /v1/keys/p/1").await;
    let mut told = Vec::new();
    while told.len() < 2 {
        let next = poll(&id, "30s").await;
        let events = next["events"].as_array().unwrap();
        told.extend(events.iter().map(|event| event["event"].as_str().unwrap().to_owned()));
        id = next["id"].as_str().unwrap().to_owned();
    }
    told.sort();
    assert_eq!(told, ["delete", "put"]);
    assert_eq!(poll(&id, "0").await["events"], json!([]));
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_poll_that_does_not_wait_returns_what_has_happened() {
    let running = Running::start().await;
    let begun = running.json("GET /v1/watch?prefix=p/&wait=0").await;
    let mut id = begun["id"].as_str().unwrap().to_owned();
    for number in 0..20 {
        let key = format!("p/{number}");
        running.put(&key, "v").await;
        let next = running.json(&format!("GET /v1/watch?prefix=p/&wait=0&after={id}")).await;
        assert_eq!(next["events"][0]["key"], key, "{next}");
        id = next["id"].as_str().unwrap().to_owned();
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_poll_returns_the_changes_of_all_ranges_and_reports_when_it_is_full() {
    let running = Running::start().await;
    let begun = running.json("GET /v1/watch?wait=0").await;
    let after = format!("after={}", begun["id"].as_str().unwrap());
    for number in 0..40 {
        running.put(&format!("k{}", number % 20), "v").await;
    }
    for start in [after.as_str(), "from=2"].repeat(10) {
        let all = running.json(&format!("GET /v1/watch?wait=0&{start}")).await;
        assert_eq!((all["events"].as_array().unwrap().len(), all.get("more")), (40, None));
    }
    let entries = (0..1_000).map(|number| json!({ "key": format!("m{number}"), "value": "" }));
    let entries = json!({ "entries": entries.collect::<Vec<_>>() });
    running.ask("POST /v1/mset", entries.to_string()).await.expect(200);
    let full = running.json(&format!("GET /v1/watch?wait=0&{after}")).await;
    assert_eq!((full["events"].as_array().unwrap().len(), &full["more"]), (1_000, &json!(true)));
    let id = full["id"].as_str().unwrap();
    let rest = running.json(&format!("GET /v1/watch?wait=0&after={id}")).await;
    assert_eq!((rest["events"].as_array().unwrap().len(), rest.get("more")), (40, None));
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_id_is_not_taken_for_none() {
    let running = Running::start().await;
    for id in ["é", "AV5j", "?"] {
        let response = running.open("GET /v1/watch", &[("last-event-id", id)], "").await;
        assert_eq!(response.status(), 400, "{id}");
    }
    running.ask("GET /v1/watch?wait=0&after=", "").await.expect(400);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_requests_leave_room_for_others() {
    let running = Running::start().await;
    let mut open = Vec::new();
    for _ in 0..WAITING_MAX {
        open.push(Events::open(&running, "", "").await);
    }
    let refused = running.ask("GET /v1/watch", "").await.expect(429);
    assert_eq!(
        (refused.header("retry-after"), refused.json()["retry"].as_str()),
        ("1", Some("safe"))
    );
    running.put("k", "v").await;
    for watch in &mut open {
        assert_eq!(watch.change().await.data["key"], "k");
    }
    drop(open);
    loop {
        let response = running.open("GET /v1/watch", &[], "").await;
        if response.status() == 200 {
            break;
        }
    }
    running.stop().await;
}
