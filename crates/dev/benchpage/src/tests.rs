//! The page and the charts, generated from made-up results.

use serde_json::{Value, json};

use crate::results::{RANGES, WORKLOADS};
use crate::sections::number;
use crate::{Results, charts, page};

const PAGE: &str = include_str!("../../../../docs/benchmarks.md");

/// Holdfast takes a quarter of etcd's CPU time, and four times as much for watches.
fn comparison() -> Value {
    let medians = |cpu_us: f64| {
        json!({"cpu_us": cpu_us, "per_second": 12_345, "p99_ms": 5, "memory_bytes": 1 << 30,
            "disk_bytes": 1 << 20})
    };
    let cells = WORKLOADS.map(|(_, workload, clients)| {
        let ratio = if workload == "watch" { 4.0 } else { 0.25 };
        json!({"workload": workload, "clients": clients, "at_leader": clients == 1,
            "etcd": medians(400.0), "holdfast": medians(400.0 * ratio),
            "cpu_ratio": vec![ratio; 3]})
    });
    let outages = ["leader killed", "all killed and started again"].map(|fault| {
        ["etcd", "Holdfast"].map(|system| json!({"fault": fault, "system": system, "seconds": 1}))
    });
    json!({"holdfast_version": "9.9.9", "etcd_version": "etcd 3", "cores": 2, "processor": "CPU",
        "rounds": 3, "seconds": 4, "cells": cells, "outages": outages.concat(), "failed": 0})
}

fn suite(errors: u64) -> Value {
    let names = [
        "CPU per put",
        "puts",
        "records loaded",
        "idle node",
        "memory of a new node",
        "memory of another empty range",
        "first read of a range",
        "first write to a range",
    ];
    let figures = RANGES.into_iter().chain([10, 266]).flat_map(|ranges| {
        names.map(|what| json!({"what": what, "ranges": ranges, "value": 50, "errors": errors}))
    });
    json!({"figures": figures.collect::<Vec<_>>()})
}

fn results(comparison: &Value, suite: &Value) -> anyhow::Result<Results> {
    Results::parse(&comparison.to_string(), &suite.to_string())
}

#[test]
fn figures_are_replaced_and_prose_is_kept() {
    let results = results(&comparison(), &suite(0)).unwrap();
    let updated = page(PAGE, &results).unwrap();
    assert!(updated.contains("| Put | 100 µs / 400 µs | 0.25 (0.25–0.25) | 12,300 / 12,300 |"));
    assert!(updated.contains("| Watch event | 1.60 ms / 400 µs | 4.00 "));
    assert_eq!(updated.matches("| Put |").count(), 1);
    assert!(PAGE.lines().filter(|line| line.starts_with('#')).all(|line| updated.contains(line)));
    assert_eq!(page(&updated, &results).unwrap(), updated);
}

#[test]
fn wins_and_losses_by_the_same_factor_have_equal_bars() {
    let [(_, chart), _] = charts(&results(&comparison(), &suite(0)).unwrap()).unwrap();
    assert_eq!(chart.matches("width=\"210.0\" height=\"20\" fill=\"#1f6feb\"").count(), 6);
    assert_eq!(chart.matches("width=\"210.0\" height=\"20\" fill=\"#c2570c\"").count(), 1);
}

#[test]
fn failed_and_missing_measurements_are_rejected() {
    let (mut failed, mut missing) = (comparison(), comparison());
    failed["failed"] = 1.into();
    missing["cells"].as_array_mut().unwrap().pop();
    assert!(results(&failed, &suite(0)).is_err());
    assert!(page(PAGE, &results(&missing, &suite(0)).unwrap()).is_err());
    assert!(page(PAGE, &results(&comparison(), &suite(1)).unwrap()).is_err());
}

#[test]
fn numbers_have_up_to_three_significant_digits() {
    let values = [0.224, 9.996, 99.96, 999.6, 12_345.0, 123_456.0, 1_234_567.0];
    let expected = ["0.22", "10.0", "100", "1,000", "12,300", "123,000", "1,230,000"];
    assert_eq!(values.map(number), expected);
}
