//! Large values among many small keys free their disk space when they are deleted or replaced.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Options, scenario, until};
use holdfast_wire::etcd::etcdserverpb::kv_client::KvClient;
use holdfast_wire::etcd::etcdserverpb::lease_client::LeaseClient;
use holdfast_wire::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_wire::etcd::etcdserverpb::request_op::Request as Step;
use holdfast_wire::etcd::etcdserverpb::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest,
    RequestOp, TxnRequest,
};
use tonic::Code;
use tonic::transport::Channel;

use crate::fixtures::incompressible;
use crate::support::etcd::{channel, kv, one, put};

type Kv = KvClient<Channel>;

const MIB: u64 = 1 << 20;

async fn put_small_keys(client: &mut Kv) -> Result<()> {
    for batch in 0..200 {
        let put = |n| Step::RequestPut(put(&format!("small/{batch}/{n}"), "x"));
        let success = (0..100).map(|n| RequestOp { request: Some(put(n)) }).collect();
        client.txn(TxnRequest { success, ..Default::default() }).await?;
    }
    Ok(())
}

/// Returns a put of 1 MiB that cannot be compressed.
fn large(n: u64) -> PutRequest {
    PutRequest { value: incompressible(n, MIB as usize), ..put(&format!("large/{n}"), "") }
}

async fn delete_large(client: &mut Kv) -> Result<()> {
    let (key, range_end) = ("large/".into(), "large0".into());
    client.delete_range(DeleteRangeRequest { key, range_end, ..Default::default() }).await?;
    Ok(())
}

async fn revision(client: &mut Kv) -> Result<i64> {
    Ok(client.range(one("any")).await?.into_inner().header.context("no header")?.revision)
}

/// Compacts the whole history, and returns the revision.
async fn compact(client: &mut Kv) -> Result<i64> {
    let revision = revision(client).await?;
    client.compact(CompactionRequest { revision, physical: false }).await?;
    Ok(revision)
}

/// Returns the bytes of all files under `path`. Files may be deleted meanwhile.
fn bytes_under(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| bytes_under(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |file| file.len()),
    }
}

#[test]
fn space_is_free_on_each_member_when_its_defragmentation_returns() {
    scenario(Options::nodes(3).slow_elections(), async |cluster| {
        let mut client = kv(&cluster.node(1).client).await?;
        put_small_keys(&mut client).await?;
        for n in 0..40 {
            client.put(large(n)).await?;
        }
        for n in 0..40 {
            client.put(put(&format!("large/{n}"), "short")).await?;
        }
        compact(&mut client).await?;
        for node in [3, 2, 1].map(|i| cluster.node(i)) {
            let mut maintenance = MaintenanceClient::new(channel(&node.client).await?);
            maintenance.defragment(DefragmentRequest {}).await?;
            let left = bytes_under(&node.data().join("ranges"));
            ensure!(left < 2 * MIB, "{left} bytes are left");
        }
        Ok(())
    });
}

#[test]
fn expired_values_free_their_space_after_a_restart_without_a_request() {
    scenario(Options::single(), async |cluster| {
        let address = cluster.node(1).client.clone();
        let mut client = kv(&address).await?;
        let mut leases = LeaseClient::new(channel(&address).await?);
        put_small_keys(&mut client).await?;
        let ranges = cluster.node(1).data().join("ranges");
        let mut count = 0;
        until(async || {
            count += 1;
            let grant = LeaseGrantRequest { ttl: 2, id: 0 };
            let lease = leases.lease_grant(grant).await?.into_inner().id;
            client.put(PutRequest { lease, ..large(count) }).await?;
            ensure!(count >= 30 && bytes_under(&ranges) > 16 * MIB, "the values are not in files");
            Ok(())
        })
        .await?;
        cluster.node_mut(1).stop().await?;
        let stored = bytes_under(&ranges);
        ensure!(stored > 4 * MIB, "only {stored} bytes are in files");
        cluster.node_mut(1).start()?;
        let mut compacted = 0;
        until(async || {
            // Only if more keys have expired: a range that is written to takes longer.
            let mut client = kv(&address).await?;
            if revision(&mut client).await? > compacted {
                compacted = compact(&mut client).await?;
            }
            let left = bytes_under(&ranges);
            ensure!(left < 2 * MIB, "{left} bytes are left");
            Ok(())
        })
        .await
    });
}

/// Writes until the disk is full, and checks that deleting and compacting makes it writable. If it
/// `is_taken`, another program has used the rest of the disk before that.
#[allow(clippy::print_stdout)] // It is the body of two tests.
fn recovers_by_deleting(is_taken: bool) {
    let options = Options::single()
        .small_disk(1, 1_536 * MIB)
        .set(format!("disk.read_only_below_bytes={}", 64 * MIB))
        .set(format!("disk.recover_above_bytes={}", 96 * MIB))
        .set("disk.check_interval_ms=50");
    scenario(options, async |cluster| {
        let Some(disk) = cluster.node(1).small_disk() else {
            println!("SKIPPED: no disk can be mounted here");
            return Ok(());
        };
        let mut client = kv(&cluster.node(1).client).await?;
        put_small_keys(&mut client).await?;
        for n in 0..200 {
            until(async || Ok(client.put(large(n)).await?)).await?;
        }
        let mut next = 200;
        // The node allocates space at the same time, so an attempt can fail.
        until(async || disk.fill(70 * MIB)).await?;
        until(async || {
            next += 1;
            let refused = client.put(large(next)).await.err().context("the disk is not full")?;
            ensure!(refused.code() == Code::ResourceExhausted, "{refused}");
            ensure!(cluster.status(1).await?.disk_full, "{refused}");
            Ok(())
        })
        .await?;
        if is_taken {
            until(async || disk.fill(0)).await?;
        }
        let (free, begun) = (disk.free()?, Instant::now());
        delete_large(&mut client).await?;
        compact(&mut client).await?;
        until(async || {
            client.put(put("again", "x")).await?;
            let left = bytes_under(&cluster.node(1).data().join("ranges"));
            ensure!(left < 2 * MIB, "{left} bytes are left");
            Ok(())
        })
        .await?;
        println!("with {free} bytes free, writes were back after {:?}", begun.elapsed());
        ensure!(client.range(one("small/7/7")).await?.into_inner().count == 1);
        Ok(())
    });
}

#[test]
fn disk_that_writes_have_filled_accepts_them_again_after_deletes() {
    recovers_by_deleting(false);
}

#[test]
fn disk_without_a_free_byte_accepts_writes_again_after_deletes() {
    recovers_by_deleting(true);
}

#[test]
fn journal_returns_its_space_on_a_full_disk() {
    scenario(Options::single().small_disk(1, 2_048 * MIB), async |cluster| {
        let Some(disk) = cluster.node(1).small_disk() else {
            println!("SKIPPED: no disk can be mounted here");
            return Ok(());
        };
        let mut client = kv(&cluster.node(1).client).await?;
        for n in 0..120 {
            client.put(large(n)).await?;
        }
        until(async || {
            disk.fill(400 * MIB)?;
            let problems = cluster.status(1).await?.problems.concat();
            ensure!(problems.contains("until 806 MB are free"), "{problems}");
            // Two short segments in use, and two spares.
            let left = bytes_under(&cluster.node(1).data().join("journal"));
            ensure!(left < 97 * MIB, "{left} bytes are left");
            Ok(())
        })
        .await
    });
}
