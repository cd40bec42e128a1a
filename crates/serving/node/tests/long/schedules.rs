//! Backup schedules on three nodes: one runner at a time, late backups, and their limits.

use std::time::Duration;

use holdfast_env::Clock;
use holdfast_env::real::RealClock;
use holdfast_model::RangeId;
use holdfast_testnode::eventually;
use holdfast_wire::v1::backup_schedules_client::BackupSchedulesClient;
use holdfast_wire::v1::{self, ClaimScheduleRequest, ErrorCode};
use tonic::{Code, Status};

use super::cluster::three;
use super::cuts::{await_cuts, cut, kept_marks};
use super::harness::{Running, refused};

/// A hold that does not expire during a test.
const LONG_MS: u64 = 600_000;
const HOUR_MS: u64 = 3_600_000;

fn request(name: &str, runner: u8, hold_ms: u64) -> ClaimScheduleRequest {
    ClaimScheduleRequest {
        name: name.to_owned(),
        runner_id: vec![runner; 16].into(),
        runner: format!("runner {runner}"),
        hold_ms,
        ..ClaimScheduleRequest::default()
    }
}

/// Returns a claim that reports a backup of `age_ms` ago, with one expected every hour.
fn success(runner: u8, age_ms: u64) -> ClaimScheduleRequest {
    let cut_wall_ms = u64::try_from(RealClock.wall().as_millis()).unwrap() - age_ms;
    let success = Some(v1::BackupSuccess { backup: "b".into(), cut_wall_ms, bytes: 1, full: true });
    ClaimScheduleRequest { success, interval_ms: Some(HOUR_MS), ..request("main", runner, LONG_MS) }
}

async fn try_claim(
    node: &Running,
    request: ClaimScheduleRequest,
) -> Result<(bool, v1::BackupSchedule), Status> {
    let response = BackupSchedulesClient::new(node.channel().await).claim(request).await?;
    let response = response.into_inner();
    Ok((response.granted, response.schedule.unwrap()))
}

async fn claim(node: &Running, request: ClaimScheduleRequest) -> (bool, v1::BackupSchedule) {
    try_claim(node, request).await.unwrap()
}

async fn forget(node: &Running, name: &str) -> Result<bool, Status> {
    let request = v1::ForgetScheduleRequest { name: name.to_owned() };
    Ok(BackupSchedulesClient::new(node.channel().await).forget(request).await?.into_inner().existed)
}

async fn list(node: &Running) -> Vec<v1::BackupSchedule> {
    let mut schedules = BackupSchedulesClient::new(node.channel().await);
    schedules.list(v1::ListSchedulesRequest {}).await.unwrap().into_inner().schedules
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schedule_has_one_runner_and_is_reported_when_it_is_late() {
    let (_turn, nodes) = three().await;
    await_cuts(&nodes).await;
    check_runners(&nodes).await;
    check_lateness(&nodes).await;
    check_forgetting(&nodes).await;
    check_limit(&nodes).await;
    for node in nodes {
        node.stop().await;
    }
}

/// Such a node cannot ask all nodes for their version.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_restarts_while_another_is_down_takes_cuts() {
    let (_turn, mut nodes) = three().await;
    await_cuts(&nodes).await;
    nodes.remove(2).stop().await;
    let restarted = nodes.remove(1).stopped().await.start(false).await;
    nodes.push(restarted);
    await_cuts(&nodes).await;
    for node in nodes {
        node.stop().await;
    }
}

async fn check_runners(nodes: &[Running]) {
    let (one, two) = tokio::join!(
        claim(&nodes[0], request("main", 1, LONG_MS)),
        claim(&nodes[1], request("main", 2, LONG_MS)),
    );
    assert_ne!(one.0, two.0, "exactly one is granted");
    let (runner, standby) = if one.0 { (1, 2) } else { (2, 1) };
    let (granted, schedule) = claim(&nodes[2], success(standby, 0)).await;
    assert!(!granted);
    assert_eq!((schedule.runner, schedule.last), (format!("runner {runner}"), None));
    assert!(!claim(&nodes[2], request("main", standby, 0)).await.0, "only the runner releases");

    // Changes of leaders also write to range 0.
    let system = nodes[0].node.registry().replica(RangeId(0)).unwrap();
    eventually("a renewal makes no revision", || async {
        let before = system.reader().point().revision;
        for node in nodes {
            assert!(claim(node, request("main", runner, LONG_MS)).await.0);
        }
        list(&nodes[0]).await;
        system.reader().point().revision == before
    })
    .await;

    assert!(claim(&nodes[0], request("main", runner, 0)).await.0);
    assert!(claim(&nodes[1], request("main", standby, 1)).await.0);
    let takes_over = || async { claim(&nodes[2], request("main", 3, LONG_MS)).await.0 };
    eventually("a claim that is not renewed expires", takes_over).await;
    assert!(!claim(&nodes[1], success(standby, 0)).await.0, "a deposed runner records nothing");
}

async fn check_lateness(nodes: &[Running]) {
    let (_, schedule) = claim(&nodes[0], success(3, 3 * HOUR_MS)).await;
    assert!(schedule.late && schedule.age_ms >= 3 * HOUR_MS, "{schedule:?}");
    for node in nodes {
        let is_late = || async { node.node.status().backups.iter().any(|schedule| schedule.late) };
        eventually("every node reports it", is_late).await;
        assert_eq!(node.node.readiness(), Ok(()));
    }
    claim(&nodes[1], success(3, 0)).await;
    claim(&nodes[1], success(3, 3 * HOUR_MS)).await;
    let listed = list(&nodes[2]).await;
    assert!(!listed[0].late, "a late retry does not replace a newer success: {listed:?}");
    assert_eq!(listed[0].due_wall_ms, listed[0].last.as_ref().unwrap().cut_wall_ms + HOUR_MS);
}

async fn check_forgetting(nodes: &[Running]) {
    let held = v1::CutRequest { holder: "main".into(), ..<_>::default() };
    cut(&nodes[0], held, Duration::from_secs(50)).await.unwrap();
    let error = forget(&nodes[0], "main").await.unwrap_err();
    refused(&error, Code::FailedPrecondition, ErrorCode::FailedPrecondition);
    assert!(error.message().contains("runner 3"), "{error:?}");
    let kept = kept_marks(nodes);
    assert!(!kept.is_empty() && !kept.contains_key(&0), "{kept:?}");

    claim(&nodes[0], request("main", 3, 0)).await;
    assert!(forget(&nodes[1], "main").await.unwrap());
    eventually("the marks are released", || async { kept_marks(nodes).is_empty() }).await;
    claim(&nodes[0], request("main", 3, 0)).await;
    assert!(!forget(&nodes[2], "main").await.unwrap(), "a late release creates nothing");
}

async fn check_limit(nodes: &[Running]) {
    for number in 0..31 {
        claim(&nodes[number % 3], request(&format!("s{number}"), 1, LONG_MS)).await;
    }
    let (one, two) = tokio::join!(
        try_claim(&nodes[0], request("one", 1, LONG_MS)),
        try_claim(&nodes[1], request("two", 1, LONG_MS)),
    );
    let error = one.and(two).unwrap_err();
    assert!(error.message().contains("limit of 32 schedules"), "{error:?}");
    assert_eq!(list(&nodes[2]).await.len(), 32);
}
