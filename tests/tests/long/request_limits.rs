//! The limits that a keyspace sets for transactions, deletions, watches and lists.
#![allow(clippy::print_stdout, clippy::print_stderr)]

use std::net::TcpListener;
use std::ops::Range;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use futures_util::stream;
use holdfast_tests::{Cluster, Options, PATIENCE, Running, http_get, scenario, until};
use holdfast_wire::etcd::etcdserverpb as pb;
use holdfast_wire::v1;
use pb::request_op::Request as Step;
use pb::watch_request::RequestUnion;
use tokio::sync::oneshot;
use tonic::{Request, Streaming};

use crate::support::etcd;

const OPERATIONS: usize = 4_096;
const VALUE: [u8; 100] = [7; 100];
/// Keys that share a lease.
const LEASE_KEYS: usize = 50_000;

/// Addresses a request to the keyspace `big`.
fn big<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(PATIENCE);
    request
        .metadata_mut()
        .insert("holdfast-keyspace", "big".parse().expect("the name is valid metadata"));
    request
}

fn key(number: usize) -> Bytes {
    format!("/registry/secrets/tenant/{number:07}").into()
}

/// Returns the transaction that stores keys. Those below `leased` get a lease.
fn puts(numbers: Range<usize>, leased: usize) -> pb::TxnRequest {
    let step = |number| {
        let lease = if number < leased { 1 + (number / LEASE_KEYS) as i64 } else { 0 };
        let value = Bytes::from_static(&VALUE);
        let put = pb::PutRequest { key: key(number), value, lease, ..<_>::default() };
        pb::RequestOp { request: Some(Step::RequestPut(put)) }
    };
    pb::TxnRequest { success: numbers.map(step).collect(), ..<_>::default() }
}

/// Creates the keyspace `big` with further `flags`, and stores `keys`.
async fn fill(cluster: &Cluster, flags: &str, keys: usize, leased: usize) -> Result<()> {
    let create = format!("keyspace create big --kind etcd --transaction-operations {OPERATIONS}");
    cluster.cli().ok(&format!("{create} {flags}"))?;
    let address = &cluster.node(1).client;
    let mut leases = pb::lease_client::LeaseClient::new(etcd::channel(address).await?);
    for id in 1..=leased.div_ceil(LEASE_KEYS) as i64 {
        leases.lease_grant(big(pb::LeaseGrantRequest { id, ttl: 3_600 })).await?;
    }
    let mut kv = etcd::kv(address).await?;
    for first in (0..keys).step_by(OPERATIONS) {
        let txn = puts(first..keys.min(first + OPERATIONS), leased);
        until(async || Ok(kv.txn(big(txn.clone())).await?)).await?;
    }
    Ok(())
}

fn all() -> pb::RangeRequest {
    pb::RangeRequest { key: "/".into(), range_end: "0".into(), ..<_>::default() }
}

fn delete_all(prev_kv: bool) -> Request<pb::DeleteRangeRequest> {
    big(pb::DeleteRangeRequest { key: all().key, range_end: all().range_end, prev_kv })
}

/// A watch of the etcd API.
struct Watch {
    responses: Streaming<pb::WatchResponse>,
    numbers: Range<usize>,
    options: pb::WatchCreateRequest,
}

impl Watch {
    async fn open(
        address: &str,
        numbers: Range<usize>,
        options: pb::WatchCreateRequest,
    ) -> Result<Self> {
        let create = pb::WatchCreateRequest {
            key: key(numbers.start),
            range_end: key(numbers.end),
            ..options.clone()
        };
        let requests = stream::iter([etcd::request(RequestUnion::CreateRequest(create))]);
        let mut request = big(requests);
        request.metadata_mut().remove("grpc-timeout");
        let client = pb::watch_client::WatchClient::new(etcd::channel(address).await?);
        let mut responses =
            client.max_decoding_message_size(1 << 30).watch(request).await?.into_inner();
        let created = etcd::next(&mut responses).await?;
        ensure!(!created.canceled, "{}", created.cancel_reason);
        Ok(Self { responses, numbers, options })
    }

    /// Expects the deletion of all its keys as one response, and returns its revision.
    async fn deletion(mut self) -> Result<i64> {
        loop {
            let response = self.responses.message().await?.context("the watch has ended")?;
            let revision = response.header.unwrap_or_default().revision;
            for event in response.events {
                let kv = event.kv.unwrap_or_default();
                ensure!(Some(kv.key) == self.numbers.next().map(key), "{:?}", self.numbers);
                ensure!(kv.mod_revision == revision && kv.version == 0);
                ensure!(
                    event.prev_kv.is_some_and(|old| *old.value == VALUE) == self.options.prev_kv
                );
            }
            if !(response.fragment && self.options.fragment) {
                ensure!(self.numbers.is_empty(), "{:?} {}", self.numbers, response.cancel_reason);
                return Ok(revision);
            }
        }
    }
}

/// Returns the number of events that a native watch gets for the revision `from`.
async fn native_events(cluster: &Cluster, from: i64, parts: bool) -> Result<usize> {
    let create = v1::WatchCreate {
        keyspace: "big".into(),
        prefix: true,
        from_revision: from.cast_unsigned(),
        parts,
        ..<_>::default()
    };
    let request = v1::WatchRequest { request: Some(v1::watch_request::Request::Create(create)) };
    let mut responses =
        cluster.rpc(1).await?.kv().watch(stream::iter([request])).await?.into_inner();
    let mut events = 0;
    loop {
        let response = responses.message().await?.context("the watch has ended")?;
        ensure!(!response.canceled, "{:?}", response.cancel_error);
        events += response.events.len();
        if events > 0 && !response.more {
            return Ok(events);
        }
    }
}

#[test]
fn limits_apply_without_a_restart_and_survive_restores_and_imports() {
    scenario(Options::nodes(1), async |cluster| {
        let (cli, node) = (cluster.cli().within(cluster.folder()), cluster.node(1));
        cli.reports("keyspace alter default --deleted-keys 200000", 2, "native keyspace")?;
        cli.reports("keyspace create no --transaction-operations 200", 2, "native keyspace")?;
        cli.reports("keyspace alter etcd --transaction-operations 10241", 2, "1 to 10240")?;
        cli.reports("keyspace alter etcd --deleted-keys 5", 2, "100000 to 4000000")?;
        cli.ok("keyspace create big --kind etcd --deleted-keys 200000 --watches 1")?;
        let mut kv = etcd::kv(&node.client).await?;
        for (flag, limit) in [(10_240, 10_240), (0, 128), (5, 5)] {
            let altered =
                cli.json(&format!("keyspace alter big --transaction-operations {flag}"))?;
            ensure!(altered["transaction_operations"] == flag && altered["watches"] == 1);
            kv.txn(big(puts(0..limit, 0))).await?;
            for above in [big(puts(0..limit + 1, 0)), Request::new(puts(0..129, 0))] {
                let refusal = kv.txn(above).await.err().context("accepted")?;
                ensure!(refusal.message() == "etcdserver: too many operations in txn request");
            }
        }

        let open = async || Watch::open(&node.client, 0..1, <_>::default()).await;
        let only = open().await?;
        for refusal in [open().await.err(), native_events(cluster, 0, true).await.err()] {
            let text = refusal.context("accepted")?.to_string();
            ensure!(text.contains("limit of 1 watches") && text.contains("--watches"), "{text}");
        }
        let poll = |name| http_get(&node.http, &format!("/v1/watch?key=k&keyspace={name}&wait=0"));
        ensure!(poll("big")?.body.contains("limit of 1 watches"), "{}", poll("big")?.body);
        ensure!(poll("etcd")?.status == 200);
        drop(only);
        until(open).await?;

        kv.delete_range(delete_all(false)).await?;
        cli.ok("etcd export empty.db")?;
        cli.ok("--keyspace big etcd import empty.db --yes")?;
        cli.ok("backup create store")?;
        cli.ok("restore store --keyspace big --as copy --yes")?;
        cli.ok("keyspace replace etcd --with copy --yes")?;
        let shown = cli.ok("keyspace show etcd")?.text();
        let limits = "5 operations/transaction, 200000 keys/deletion, 1 watches/node";
        ensure!(shown.contains(limits), "{shown}");
        Ok(())
    });
}

#[test]
fn deletion_above_the_default_limit_reaches_every_kind_of_watch_as_one_revision() {
    const KEYS: usize = 106_000;
    scenario(Options::nodes(2).slow_elections(), async |cluster| {
        // One of the nodes forwards its watches.
        fill(cluster, "--replication-factor 1", KEYS, 100).await?;
        let [one, two] = [1, 2].map(|number| &cluster.node(number).client);
        let mut kv = etcd::kv(two).await?;
        let refusal = kv.delete_range(delete_all(false)).await.err().context("accepted")?;
        ensure!(refusal.message().contains("keyspace alter big --deleted-keys"), "{refusal}");
        cluster.cli().ok(&format!("keyspace alter big --deleted-keys {KEYS}"))?;
        let with = |prev_kv, fragment, start_revision| pb::WatchCreateRequest {
            prev_kv,
            fragment,
            start_revision,
            ..<_>::default()
        };
        let mut watches = vec![
            Watch::open(one, 0..KEYS, with(false, false, 0)).await?,
            Watch::open(two, 1..KEYS - 1, with(true, true, 0)).await?,
            Watch::open(two, 500..503, with(true, false, 0)).await?,
        ];
        let deleted = kv.delete_range(delete_all(false)).await?.into_inner();
        ensure!(deleted.deleted == KEYS as i64);
        let revision = deleted.header.unwrap_or_default().revision;
        watches.push(Watch::open(one, 70_000..70_001, with(true, false, revision)).await?);
        ensure!(try_join_all(watches.into_iter().map(Watch::deletion)).await? == [revision; 4]);
        ensure!(native_events(cluster, revision, true).await? == KEYS);
        let refusal = native_events(cluster, revision, false).await.err().context("accepted")?;
        ensure!(refusal.to_string().contains("`parts`"), "{refusal}");
        Ok(())
    });
}

#[test]
fn concurrent_lists_exceed_a_rate_limit_by_only_one_list() {
    scenario(Options::nodes(1), async |cluster| {
        fill(cluster, "--quota 1GiB", OPERATIONS, 0).await?;
        // One list uses up what the rate allows in a minute.
        cluster.cli().ok("keyspace alter big --rate-bytes 1000 --watches 1")?;
        let kv = etcd::kv(&cluster.node(1).client).await?;
        let lists = join_all((0..32).map(async |_| kv.clone().range(big(all())).await)).await;
        let refusals = lists.iter().filter_map(|list| list.as_ref().err());
        let refused = refusals.filter(|status| status.message().contains("too many requests"));
        ensure!(refused.count() == 31);
        Ok(())
    });
}

#[test]
fn only_one_list_that_is_too_large_for_one_read_exceeds_a_rate_limit() {
    scenario(Options::nodes(1), async |cluster| {
        fill(cluster, "--quota 1GiB", 0, 0).await?;
        let mut kv = etcd::kv(&cluster.node(1).client).await?.max_decoding_message_size(1 << 30);
        for number in 0..18 {
            let put = pb::PutRequest {
                key: key(number),
                value: vec![7; 1_000_000].into(),
                ..<_>::default()
            };
            until(async || Ok(kv.put(big(put.clone())).await?)).await?;
        }
        let paged = pb::RangeRequest { limit: 500, ..all() };
        let sorted =
            pb::RangeRequest { sort_order: pb::range_request::SortOrder::Descend.into(), ..all() };
        let success = vec![pb::RequestOp { request: Some(Step::RequestRange(all())) }];
        let txn = pb::TxnRequest { success, ..<_>::default() };
        for (rate, range) in [(1_000, Some(paged)), (1_001, Some(sorted)), (1_002, None)] {
            // Another rate starts without debt.
            cluster.cli().ok(&format!("keyspace alter big --rate-bytes {rate} --watches 1"))?;
            let list = async |_| match range.clone() {
                Some(range) => kv.clone().range(big(range)).await.err(),
                None => kv.clone().txn(big(txn.clone())).await.err(),
            };
            let refusals: Vec<_> = join_all((0..8).map(list)).await.into_iter().flatten().collect();
            ensure!(refusals.len() == 7, "{range:?}: {refusals:?}");
            ensure!(refusals.iter().all(|status| status.message().contains("too many requests")));
        }
        Ok(())
    });
}

#[test]
fn transaction_may_fill_its_compares_and_both_branches() {
    scenario(Options::nodes(1), async |cluster| {
        fill(cluster, "--quota 1GiB", 1, 1).await?;
        let compare = |number| pb::Compare {
            key: key(number),
            result: pb::compare::CompareResult::Less.into(),
            target: pb::compare::CompareTarget::Mod.into(),
            target_union: Some(pb::compare::TargetUnion::ModRevision(99)),
            ..<_>::default()
        };
        let put = |number| {
            let put =
                pb::PutRequest { key: key(number), lease: 1, prev_kv: true, ..etcd::put("", "v") };
            pb::RequestOp { request: Some(Step::RequestPut(put)) }
        };
        let txn = pb::TxnRequest {
            compare: (0..OPERATIONS).map(compare).collect(),
            success: (0..OPERATIONS).map(put).collect(),
            failure: (0..OPERATIONS).map(put).collect(),
        };
        let done = etcd::kv(&cluster.node(1).client).await?.txn(big(txn)).await?.into_inner();
        ensure!(done.succeeded && done.responses.len() == OPERATIONS);
        Ok(())
    });
}

/// Starts an etcd with raised limits, if there is one in the `PATH`, and returns its address.
async fn real_etcd(cluster: &Cluster) -> Result<Option<(Running, String)>> {
    if Command::new("etcd").arg("--version").output().is_err() {
        eprintln!("SKIPPED: etcd is not installed");
        return Ok(None);
    }
    let (host, _) = cluster.node(1).client.rsplit_once(':').context("no port")?;
    let ports = [TcpListener::bind((host, 0))?, TcpListener::bind((host, 0))?];
    let (client, peer) = (ports[0].local_addr()?.to_string(), ports[1].local_addr()?);
    drop(ports);
    let flags = format!(
        "--listen-client-urls=http://{client} --advertise-client-urls=http://{client} \
         --listen-peer-urls=http://{peer} --initial-advertise-peer-urls=http://{peer} \
         --initial-cluster=default=http://{peer} --max-txn-ops={OPERATIONS} \
         --max-request-bytes=3000000 --logger=zap --log-level=error"
    );
    let mut command = Command::new("etcd");
    command.current_dir(cluster.folder()).args(flags.split(' '));
    let running = Running::start(command, &[])?;
    until(async || Ok(etcd::kv(&client).await?.range(all()).await?)).await?;
    Ok(Some((running, client)))
}

/// Follows a real etcd that stores `keys` in large transactions, and deletes them at once.
fn follow_real_etcd(keys: usize) {
    scenario(Options::nodes(1), async |cluster| {
        let Some((_running, address)) = real_etcd(cluster).await? else { return Ok(()) };
        let (cli, mut kv) = (cluster.cli(), etcd::kv(&address).await?);
        let follow = format!("etcd follow http://{address} --once --yes");
        kv.put(etcd::put("first", "")).await?;
        kv.compact(pb::CompactionRequest { revision: 2, physical: true }).await?;
        let plan = cli.json(&format!("etcd follow http://{address} --dry-run"))?.to_string();
        for remedy in ["--transaction-operations 4096`", "--history 1h`", "bytes_max=3000000`"] {
            ensure!(plan.contains(remedy), "{plan}");
        }
        ensure!(cli.json(&follow)?["revision"] == 2, "the plan has changed etcd");
        for first in (0..keys).step_by(OPERATIONS) {
            kv.txn(puts(first..keys.min(first + OPERATIONS), 0)).await?;
        }
        let warnings = cli.json(&follow)?["warnings"].to_string();
        ensure!(warnings.contains("--deleted-keys") == (keys > 100_000), "{warnings}");
        // etcd may report a timeout although it deletes them.
        let deleted = until(async || Ok(kv.delete_range(delete_all(false)).await?)).await?;
        let revision = deleted.into_inner().header.unwrap_or_default().revision;
        let followed = cli.ok(&format!("{follow} -o json"))?;
        ensure!(followed.json()?["revision"] == revision, "{followed:?}");
        ensure!(!followed.stderr.contains("starting again"), "{followed:?}");
        Ok(())
    });
}

#[test]
fn plan_finds_the_limits_of_a_real_etcd_and_its_large_revisions_are_followed() {
    follow_real_etcd(2 * OPERATIONS);
}

/// These print their measurements.
mod extended {
    use super::*;

    const KEYS: usize = 1_000_000;
    const QUIET: Duration = Duration::from_secs(10);

    /// Returns a figure of each node's `/proc/PID/status`, in MiB.
    fn memory(cluster: &Cluster, name: &str) -> Result<Vec<u64>> {
        let of_node = |number| {
            let pid = cluster.node(number).pid().context("stopped")?;
            let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
            let kib =
                status.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().nth(1));
            Ok(kib.context("no such figure")?.parse::<u64>()? >> 10)
        };
        (1..=cluster.size()).map(of_node).collect()
    }

    /// Runs `work` beside puts to another keyspace, none of which may fail. No node's peak memory
    /// may exceed its memory before by more than `growth_mib_max`.
    async fn measured<T>(
        cluster: &Cluster,
        what: &str,
        growth_mib_max: u64,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let address = cluster.node(1).client.clone();
        let (done, mut is_done) = oneshot::channel::<()>();
        // It has its own thread, so that it does not wait for the clients of `work`.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let putting = async move {
            let mut kv = etcd::kv(&address).await?;
            let mut latencies = Vec::new();
            while latencies.is_empty()
                || is_done.try_recv() == Err(oneshot::error::TryRecvError::Empty)
            {
                let start = Instant::now();
                kv.put(etcd::put("beside", "x")).await?;
                latencies.push(start.elapsed());
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            anyhow::Ok(latencies)
        };
        let neighbor = tokio::task::spawn_blocking(move || runtime.block_on(putting));
        for pid in (1..=cluster.size()).filter_map(|number| cluster.node(number).pid()) {
            // It resets the peak.
            std::fs::write(format!("/proc/{pid}/clear_refs"), "5")?;
        }
        let before = memory(cluster, "VmRSS")?;
        let start = Instant::now();
        let result = work.await?;
        drop(done);
        let peaks = memory(cluster, "VmHWM")?;
        let mut puts = neighbor.await??;
        puts.sort();
        let [p50, p99, max] = [50, 99, 100].map(|percent| puts[(puts.len() - 1) * percent / 100]);
        println!("{what}: {:.1?}, from {before:?} to a peak of {peaks:?} MiB", start.elapsed());
        println!("  {} other puts: p50 {p50:.1?}, p99 {p99:.1?}, max {max:.1?}", puts.len());
        ensure!(before.iter().zip(peaks).all(|(before, peak)| peak <= before + growth_mib_max));
        Ok(result)
    }

    async fn idle() -> Result<()> {
        tokio::time::sleep(QUIET).await;
        Ok(())
    }

    fn delete_a_million(leased: usize, prev_kv: bool, growth_mib_max: u64) {
        scenario(Options::nodes(3).slow_elections(), async |cluster| {
            fill(cluster, "--deleted-keys 1000000 --quota 1GiB", KEYS, leased).await?;
            let cli = cluster.cli().within(cluster.folder());
            cli.ok("backup create store")?;
            let mut watches = Vec::new();
            for number in 0..12 {
                let options = pb::WatchCreateRequest {
                    prev_kv: prev_kv && number == 0,
                    fragment: number != 1,
                    ..<_>::default()
                };
                let address = &cluster.node(1 + number % 3).client;
                watches.push(Watch::open(address, 0..KEYS, options).await?.deletion());
            }
            measured(cluster, "idle", growth_mib_max, idle()).await?;
            let mut kv =
                etcd::kv(&cluster.node(2).client).await?.max_decoding_message_size(1 << 30);
            let deletion = async {
                let start = Instant::now();
                let deleted = kv.delete_range(delete_all(prev_kv)).await?.into_inner();
                println!("the response took {:.1?}", start.elapsed());
                ensure!(deleted.deleted == KEYS as i64);
                ensure!(deleted.prev_kvs.len() == if prev_kv { KEYS } else { 0 });
                Ok(deleted.header.unwrap_or_default().revision)
            };
            let both = async { tokio::try_join!(deletion, try_join_all(watches)) };
            let (revision, seen) =
                measured(cluster, "with 12 watches", growth_mib_max, both).await?;
            ensure!(seen == [revision; 12]);

            cluster.kill(1..=3)?;
            cluster.start_all().await?;
            cluster.healthy().await?;
            println!("restart: a peak of {:?} MiB", memory(cluster, "VmHWM")?);
            let history = native_events(cluster, revision, true);
            ensure!(measured(cluster, "history", growth_mib_max, history).await? == KEYS);
            let backup = cli.json_async("backup create store");
            measured(cluster, "backup", growth_mib_max, backup).await?;
            cli.ok("restore store --keyspace big --as copy --yes")?;
            for name in ["big", "copy"] {
                let shown = cli.json(&format!("keyspace show {name} --timeout 60s"))?;
                ensure!(shown["live_keys"] == 0 && shown["live_bytes"] == 0, "{shown}");
            }
            cli.ok("check --keyspace big").map(drop)
        });
    }

    #[test]
    fn million_keys_are_deleted_in_bounded_memory() {
        delete_a_million(0, false, 500);
    }

    #[test]
    fn million_leased_keys_are_deleted_and_returned_in_bounded_memory() {
        delete_a_million(KEYS, true, 800);
    }

    #[test]
    fn deletion_of_a_million_keys_in_etcd_is_followed() {
        follow_real_etcd(KEYS);
    }
}
