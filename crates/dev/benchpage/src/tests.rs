//! The page and the charts, generated from made-up results.

use serde_json::{Value, json};

use crate::format::number;
use crate::results::{APPLICATIONS, DISTANT, EQUAL_RATES, LOADS, RANGES, RATES, WORKLOADS, put_on};
use crate::{Results, files};

const PAGES: [&str; 3] = [
    include_str!("../../../../docs/benchmarks.md"),
    include_str!("../../../../docs/how-to/plan-capacity.md"),
    include_str!("../../../../README.md"),
];

/// Holdfast takes a quarter of etcd's CPU time, and four times as much for watches.
fn comparison() -> Value {
    let medians = |cpu_us: f64| {
        json!({"cpu_us": cpu_us, "per_second": 12_345, "p99_ms": 5, "memory_bytes": 1 << 30,
            "disk_bytes": 1 << 20})
    };
    let equal = EQUAL_RATES.map(|workload| ("", workload, 512));
    let cells = equal.into_iter().chain(WORKLOADS).map(|(_, workload, clients)| {
        let ratio = match workload {
            "watch" => 4.0,
            "put, rate 75 %" => 0.75,
            _ => 0.25,
        };
        json!({"workload": workload, "clients": clients, "at_leader": clients == 1,
            "etcd": medians(400.0), "holdfast": medians(400.0 * ratio),
            "cpu_ratio": vec![ratio; 3]})
    });
    let outages = ["leader killed", "all killed and started again"].map(|fault| {
        ["etcd", "Holdfast"].map(|system| json!({"fault": fault, "system": system, "seconds": 1}))
    });
    json!({"holdfast_version": "9.9.9", "etcd_version": "etcd 3", "cores": 2, "processor": "CPU",
        "built": "make", "cells": cells.collect::<Vec<_>>(),
        "outages": outages.concat(), "failed": 0})
}

fn suite(errors: u64) -> Value {
    let names = [
        "idle node",
        "memory of a new node",
        "memory of another empty range",
        "first read of a range",
        "first write to a range",
    ];
    let figures = [10, 266].into_iter().flat_map(|ranges| {
        names.map(|what| json!({"what": what, "ranges": ranges, "value": 50, "errors": errors}))
    });
    json!({"figures": figures.collect::<Vec<_>>()})
}

/// Every figure is 100 µs, every baseline 50 µs, and every ratio misses its target.
fn sdk() -> Value {
    let others = [
        "Peak memory with 100,000 key watches",
        "Peak memory with 5,000 prefix watches",
        "Memory per key watch",
        "Latency of a lone renewal",
        "Renewals on one stream",
        "Batched get of cold keys",
        "Forwarded get",
        "Forwarded put",
        "Idle node among 12",
        "Put p99 during a backup",
    ];
    let large = [
        "keys",
        "load",
        "put",
        "get",
        "batch put",
        "batch get",
        "peak memory",
        "restart after SIGKILL",
        "restart after a graceful stop",
        "table files of the largest node",
        "batch put, written to disk",
        "get, network traffic",
        "batch get, network traffic",
    ];
    let mut names: Vec<String> = APPLICATIONS.into_iter().chain(others).map(String::from).collect();
    names.extend(large.map(|name| format!("Large node, {name}")));
    names.extend(RATES.map(String::from));
    names.extend(DISTANT.map(|name| format!("{name}, median in round trips")));
    names.extend(RANGES.map(|(ranges, clients)| put_on(ranges, clients)));
    for nodes in ["3 nodes", "6 nodes", "12 nodes", "12 nodes, busiest node"] {
        names.extend(LOADS.map(|load| format!("{load}, {nodes}")));
    }
    let baselines = "etcd,no watches,a put,1 range,direct,among 3,no backup,3 nodes,\
                     a million keys,cached,rate,per entry,per sync";
    let time = |name: &str, us: u32| {
        json!({"name": name, "unit": "µs",
            "value": us, "low": us, "high": us})
    };
    let mut figures = Vec::new();
    for name in names {
        figures.push(time(&name, 100));
        for baseline in baselines.split(',') {
            figures.push(time(&format!("{name}: {baseline}"), 50));
            figures.push(json!({"name": format!("{name} / {baseline}"), "unit": "×", "value": 2,
                "low": 1, "high": 3, "at_most": 1.5, "verdict": "missed"}));
        }
    }
    json!({"figures": figures})
}

/// Returns the pages and charts, with the results of one part replaced if it is given.
fn generate(pages: [&str; 3], replaced: Option<(&str, Value)>) -> anyhow::Result<[String; 5]> {
    let part = |name: &str| match (name, &replaced) {
        (_, Some((part, results))) if *part == name => results.clone(),
        ("etcd", _) => comparison(),
        ("suite", _) => suite(0),
        ("capacity", _) => sdk(),
        _ => json!({"figures": []}),
    };
    let results = Results::read(|name| Ok(part(name).to_string()))?;
    let number =
        |path: &str| ["benchmarks", "plan", "README"].iter().position(|it| path.contains(it));
    let files = files(&results, |path| Ok(pages[number(path).unwrap()].to_owned()))?;
    Ok(files.map(|(_, text)| text))
}

#[test]
fn figures_are_replaced_and_prose_is_kept() {
    let updated = generate(PAGES, None).unwrap();
    let [page, plan, readme, ..] = &updated;
    assert!(page.contains("| Put | 100 µs / 400 µs | 0.25 (0.25–0.25) | 12,300 / 12,300 |"));
    assert_eq!(page.matches("| Put |").count(), 1);
    assert!(PAGES[0].lines().filter(|line| line.starts_with('#')).all(|line| page.contains(line)));
    assert!(readme.contains("At equal rates, a put takes 0.25 to 0.75 of etcd's CPU time."));
    assert_eq!(generate([page, plan, readme], None).unwrap(), updated);
}

#[test]
fn losses_and_missed_targets_are_bold() {
    let [page, ..] = generate(PAGES, None).unwrap();
    assert!(page.contains("| Watch event, 64 watches | 1.60 ms / 400 µs | **4.00** "));
    assert!(page.contains("| Lone renewal | 100 µs | 50.0 µs | **2.00** (1.00–3.00) |"));
    assert!(page.contains("| Forwarded get ÷ direct | **2.00** | ≤1.5 |"));
}

#[test]
fn example_adds_replication_and_forwarding_to_single_requests() {
    let [_, plan, ..] = generate(PAGES, None).unwrap();
    assert!(plan.contains("| Busy cores | 1,300 | 1,800 | 1,200 |"));
    assert!(plan.contains("| Nodes with 12 cores | 273 | 375 | 252 |"));
}

#[test]
fn wins_and_losses_by_the_same_factor_have_equal_bars() {
    let [.., chart, _] = generate(PAGES, None).unwrap();
    assert_eq!(chart.matches("width=\"189.0\" height=\"20\" fill=\"#1f6feb\"").count(), 6);
    assert_eq!(chart.matches("width=\"189.0\" height=\"20\" fill=\"#c2570c\"").count(), 1);
}

#[test]
fn failed_and_missing_measurements_are_rejected() {
    let (mut failed, mut missing) = (comparison(), comparison());
    failed["failed"] = 1.into();
    missing["cells"].as_array_mut().unwrap().pop();
    for part in [
        ("etcd", failed),
        ("etcd", missing),
        ("suite", suite(1)),
        ("capacity", json!({"figures": []})),
        ("queue", json!({"figures": [], "failure": "wrong head"})),
    ] {
        assert!(generate(PAGES, Some(part)).is_err());
    }
}

#[test]
fn numbers_have_up_to_three_significant_digits() {
    let values = [0.224, 9.996, 99.96, 999.6, 12_345.0, 123_456.0, 1_234_567.0];
    let expected = ["0.22", "10.0", "100", "1,000", "12,300", "123,000", "1,230,000"];
    assert_eq!(values.map(number), expected);
}
