//! Scans over one and over all ranges.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use holdfast_gateway::api::{CallContext, Scan};
use holdfast_gateway::auth::Identity;
use holdfast_runtime::Deadline;
use holdfast_testnode::eventually;
use holdfast_wire::v1::{self, ErrorCode};
use prost::Message;
use tonic::Code;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::harness::{Kv, Running, put, refused};

async fn pages(kv: &mut Kv, request: v1::ScanRequest) -> Vec<v1::ScanResponse> {
    let mut stream = kv.scan(request).await.unwrap().into_inner();
    let mut pages = Vec::new();
    while let Some(page) = stream.message().await.unwrap() {
        pages.push(page);
    }
    pages
}

async fn keys(kv: &mut Kv, request: v1::ScanRequest) -> Vec<Bytes> {
    let pages = pages(kv, request).await;
    pages.into_iter().flat_map(|page| page.entries).map(|entry| entry.key).collect()
}

fn key(index: usize) -> Bytes {
    format!("key-{index:04}").into()
}

async fn filled(count: usize) -> (Running, Kv) {
    let running = Running::single().await;
    let mut kv = running.kv().await;
    for index in 0..count {
        kv.put(put(key(index), format!("value-{index}"))).await.unwrap();
    }
    kv.put(put("other", "x")).await.unwrap();
    (running, kv)
}

fn prefix() -> v1::ScanRequest {
    v1::ScanRequest { prefix: "key-".into(), ..Default::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_values_have_their_place_among_the_keys_of_all_ranges() {
    let (running, mut kv) = filled(60).await;
    // Each of the eight ranges is read in parts of 512 KiB.
    let long = "v".repeat(600 << 10);
    for index in (0..60).step_by(5) {
        kv.put(put(key(index), long.clone())).await.unwrap();
    }
    let expected: Vec<Bytes> = (0..60).map(key).collect();
    assert_eq!(keys(&mut kv, prefix()).await, expected);
    let found = pages(&mut kv, v1::ScanRequest { reverse: true, ..prefix() }).await;
    let entries: Vec<_> = found.into_iter().flat_map(|page| page.entries).collect();
    let backwards: Vec<Bytes> = entries.iter().rev().map(|entry| entry.key.clone()).collect();
    assert_eq!(backwards, expected);
    assert_eq!(entries.iter().filter(|entry| entry.value.len() == long.len()).count(), 12);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn folders_of_long_values_have_their_place_among_the_keys_in_either_direction() {
    let running = Running::single().await;
    let mut kv = running.kv().await;
    let (long, plain) = ("v".repeat(100 << 10), |number: i32| format!("c{number:02}"));
    for folder in ["a/", "b/", "", "d/"] {
        for number in 0..12 {
            let key = format!("{folder}{}", plain(number));
            kv.put(put(key, long.clone())).await.unwrap();
        }
    }
    for reverse in [false, true] {
        let deadline = Deadline::after(Duration::from_secs(60));
        let call = CallContext { identity: Identity::ANONYMOUS, deadline, direct: false };
        let scan = Scan { delimiter: "/".into(), reverse, ..Scan::default() };
        let (mut folders, mut keys) = (Vec::new(), Vec::new());
        let mut pages = running.node.gateway().scan(&call, scan);
        while let Some(page) = pages.next().await {
            let page = page.unwrap();
            folders.extend(page.prefixes);
            keys.extend(page.entries.into_iter().map(|entry| entry.key));
        }
        if reverse {
            folders.reverse();
            keys.reverse();
        }
        assert_eq!(folders, ["a/", "b/", "d/"]);
        assert_eq!(keys, (0..12).map(plain).collect::<Vec<_>>());
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_fit_what_a_client_accepts_that_sets_no_limit() {
    let running = Running::single().await;
    let mut kv = Kv::new(running.channel().await);
    let value = Bytes::from(vec![b'v'; 5_000]);
    for part in 0..10 {
        let puts = (0..100).map(|index| {
            let (mut kv, value) = (kv.clone(), value.clone());
            async move { kv.put(put(key(100 * part + index), value)).await }
        });
        futures_util::future::try_join_all(puts).await.unwrap();
    }
    let found = pages(&mut kv, prefix()).await;
    assert_eq!(found.iter().map(|page| page.entries.len()).sum::<usize>(), 1_000);
    let first = found[0].encoded_len();
    assert!((4_000_000..4 << 20).contains(&first), "{first} bytes");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_over_all_ranges_is_ordered_whole_and_paged_in_both_directions() {
    let (running, mut kv) = filled(300).await;
    let expected: Vec<Bytes> = (0..300).map(key).collect();
    let request = v1::ScanRequest { page_keys: 7, ..prefix() };
    let found = pages(&mut kv, request.clone()).await;
    assert!(found.iter().all(|page| page.entries.len() <= 7));
    assert_eq!(found[0].points.len(), 8);
    assert!(found[1].points.is_empty() && found.last().unwrap().resume_token.is_empty());
    assert_eq!(keys(&mut kv, request.clone()).await, expected);
    let reverse = v1::ScanRequest { reverse: true, ..request };
    let backwards: Vec<Bytes> = expected.iter().rev().cloned().collect();
    assert_eq!(keys(&mut kv, reverse).await, backwards);
    let middle =
        v1::ScanRequest { start: key(100), end: key(110), keys_only: true, ..Default::default() };
    assert_eq!(keys(&mut kv, middle).await, expected[100..110]);
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_tells_the_present_time_of_its_ranges_while_nothing_is_written() {
    let (running, kv) = filled(1).await;
    eventually("all ranges are ahead of their read points", || {
        let mut kv = kv.clone();
        async move {
            let first = pages(&mut kv, prefix()).await.remove(0);
            assert_eq!(first.now_ms.len(), first.points.len());
            let mut clocks = first.points.iter().zip(&first.now_ms);
            clocks.all(|(point, now_ms)| *now_ms > point.clock_ms + 200)
        }
    })
    .await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resumed_scan_goes_on_at_the_pinned_points_without_gap_or_double() {
    for reverse in [false, true] {
        let (running, mut kv) = filled(100).await;
        let request = v1::ScanRequest { page_keys: 30, limit: 30, reverse, ..prefix() };
        let first = pages(&mut kv, request.clone()).await.remove(0);
        assert_eq!(first.entries.len(), 30);
        // Changes after the first page are not part of the scan.
        kv.put(put("key-0050x", "later")).await.unwrap();
        for index in [20, 55, 80] {
            kv.put(put(key(index), "later")).await.unwrap();
        }
        let rest = v1::ScanRequest { resume_token: first.resume_token, limit: 0, ..request };
        let rest = pages(&mut kv, rest).await.into_iter().flat_map(|page| page.entries);
        let all: Vec<v1::Entry> = first.entries.into_iter().chain(rest).collect();
        let mut expected: Vec<Bytes> = (0..100).map(key).collect();
        if reverse {
            expected.reverse();
        }
        assert_eq!(all.iter().map(|entry| entry.key.clone()).collect::<Vec<_>>(), expected);
        assert!(all.iter().all(|entry| entry.value != "later"), "reverse {reverse}");
        running.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_of_another_scan_or_a_changed_one_is_refused() {
    let (running, mut kv) = filled(20).await;
    let request = v1::ScanRequest { page_keys: 5, limit: 5, ..prefix() };
    let token = pages(&mut kv, request.clone()).await.remove(0).resume_token;
    let mut changed = token.to_vec();
    changed[20] ^= 1;
    let other = v1::ScanRequest { prefix: "key".into(), ..request.clone() };
    let bad = [
        v1::ScanRequest { resume_token: changed.into(), ..request.clone() },
        v1::ScanRequest { resume_token: token.clone(), ..other },
        v1::ScanRequest { resume_token: token, reverse: true, ..request },
    ];
    for request in bad {
        let mut stream = kv.scan(request).await.unwrap().into_inner();
        let error = stream.message().await.unwrap_err();
        refused(&error, Code::InvalidArgument, ErrorCode::Malformed);
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forged_token_leads_to_no_key_outside_of_the_asked_interval() {
    let (running, mut kv) = filled(20).await;
    for (reverse, outside) in [(false, "a"), (true, "z")] {
        let request = v1::ScanRequest { page_keys: 5, limit: 5, reverse, ..prefix() };
        let token = pages(&mut kv, request.clone()).await.remove(0).resume_token;
        let length = usize::from(u16::from_le_bytes([token[12], token[13]]));
        let spans = &token[16 + length..token.len() - 8];
        let mut forged =
            [&token[..12], &[1, 0], &token[14..16], outside.as_bytes(), spans].concat();
        forged.extend(xxh3_64_with_seed(&forged, 0x686f_6c64).to_le_bytes());
        let request = v1::ScanRequest { resume_token: forged.into(), limit: 0, ..request };
        let mut stream = kv.scan(request).await.unwrap().into_inner();
        let error = stream.message().await.unwrap_err();
        refused(&error, Code::InvalidArgument, ErrorCode::Malformed);
        assert!(error.message().contains("outside the requested keys"), "{error:?}");
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_page_of_large_values_stays_below_its_bytes() {
    let running = Running::single().await;
    let mut kv = running.kv().await;
    for index in 0..12 {
        kv.put(put(key(index), vec![7; 1 << 20])).await.unwrap();
    }
    let found = pages(&mut kv, prefix()).await;
    assert_eq!(found.iter().map(|page| page.entries.len()).sum::<usize>(), 12);
    for page in &found {
        let bytes: usize = page.entries.iter().map(|entry| entry.value.len()).sum();
        assert!(bytes <= 4 << 20, "{bytes}");
    }
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prefix_with_a_tag_asks_one_range() {
    let running = Running::single().await;
    let mut kv = running.kv().await;
    for index in 0..10 {
        kv.put(put(format!("{{t}}{index}"), "x")).await.unwrap();
    }
    let request = v1::ScanRequest { prefix: "{t}".into(), ..Default::default() };
    let found = pages(&mut kv, request).await;
    assert_eq!(found[0].points.len(), 1);
    assert_eq!(found[0].entries.len(), 10);
    assert_eq!(found[0].header.as_ref().unwrap().range_id, found[0].points[0].range_id);
    running.stop().await;
}
