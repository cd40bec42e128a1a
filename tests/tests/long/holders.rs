//! Clients that keep running through a restore, a replacement or a recovery: holders learn of their
//! loss, and the revisions of etcd keyspaces grow without exceeding 14 digits.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::{join_all, try_join_all};
use holdfast_client::{Client, Error, Lease};
use holdfast_runtime::sleep;
use holdfast_tests::{Cluster, Options, scenario, until};
use holdfast_wire::etcd::etcdserverpb::lease_client::LeaseClient;
use holdfast_wire::etcd::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest};
use holdfast_wire::etcd::v3electionpb::{CampaignRequest, election_client::ElectionClient};
use holdfast_wire::etcd::v3lockpb::{LockRequest, lock_client::LockClient};
use holdfast_wire::v1;
use serde_json::Value;

use crate::support::etcd;

const TTL: Duration = Duration::from_secs(2);
const HOUR: Duration = Duration::from_secs(3_600);
/// The interval at which a holder asks whether it still is one.
const LOOK: Duration = Duration::from_millis(20);
/// The first number that Lua clients round.
const LUA_END: u64 = 100_000_000_000_000;

/// Runs a command at node 1, and returns its JSON. Other futures continue meanwhile.
async fn run(cluster: &Cluster, line: &str) -> Result<Value> {
    cluster.cli_at(1).json_async(&format!("--timeout 60s {line}")).await
}

/// Returns a client without sessions or a map from before a restore.
async fn connect(cluster: &Cluster, keyspace: &str) -> Result<Client> {
    Ok(cluster.client_at(1).keyspace(keyspace).connect().await?)
}

async fn write(cluster: &Cluster, keyspace: &str) -> Result<u64> {
    Ok(connect(cluster, keyspace).await?.put("tick", "").await?.revision.0)
}

async fn register(client: &Client, key: &str) -> Result<Lease> {
    let lease = client.grant_lease(key.to_owned(), HOUR).await?;
    client.put(key.to_owned(), "").lease(lease.id()).await?;
    Ok(lease)
}

async fn is_renewable(lease: &Lease) -> Result<bool> {
    match lease.renew().await {
        Err(Error::LeaseNotFound(_)) => Ok(false),
        renewed => Ok(renewed.map(|_| true)?),
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Office {
    Lock,
    Permit,
    Leader,
    EtcdLock,
    EtcdLeader,
}

const OFFICES: [Office; 5] =
    [Office::Lock, Office::Permit, Office::Leader, Office::EtcdLock, Office::EtcdLeader];

/// A period in which a client believed that it held an office.
#[derive(Debug)]
struct Term {
    office: Office,
    start: Instant,
    end: Instant,
}

/// Clients that compete for the offices, and give one up only when they learn of its loss.
struct Contest {
    client: Client,
    address: String,
    /// In the order of their starts.
    terms: RefCell<Vec<Term>>,
}

impl Contest {
    async fn compete(&self, office: Office) {
        loop {
            // Requests fail while the keyspace is replaced.
            let _ = self.serve(office).await;
            sleep(LOOK).await;
        }
    }

    async fn serve(&self, office: Office) -> Result<()> {
        match office {
            Office::Lock => {
                let held = self.client.lock("lock").ttl(TTL).acquire().await?;
                self.record(office, || held.is_lost()).await;
            }
            Office::Permit => {
                let held = self.client.semaphore("pool", 1).ttl(TTL).acquire().await?;
                self.record(office, || held.is_lost()).await;
            }
            Office::Leader => {
                let held = self.client.election("leader").ttl(TTL).campaign("").await?;
                self.record(office, || held.is_lost()).await;
            }
            Office::EtcdLock | Office::EtcdLeader => self.serve_in_etcd(office).await?,
        }
        Ok(())
    }

    /// Watches only its lease, as a session of etcd's clients does.
    async fn serve_in_etcd(&self, office: Office) -> Result<()> {
        let channel = etcd::channel(&self.address).await?;
        let mut leases = LeaseClient::new(channel.clone());
        let end = Cell::new(Instant::now() + TTL);
        let grant = LeaseGrantRequest { ttl: TTL.as_secs().cast_signed(), id: 0 };
        let lease = leases.lease_grant(grant).await?.into_inner().id;
        let session = async {
            while Instant::now() < end.get() {
                sleep(TTL / 8).await;
                let sent = Instant::now();
                let request = tokio_stream::once(LeaseKeepAliveRequest { id: lease });
                let Ok(responses) = leases.lease_keep_alive(request).await else { continue };
                if let Ok(Some(renewed)) = responses.into_inner().message().await {
                    // The TTL in the response is rounded to seconds.
                    end.set(if renewed.ttl > 0 { sent + TTL * 3 / 4 } else { sent });
                }
            }
        };
        let term = async {
            if office == Office::EtcdLock {
                LockClient::new(channel).lock(LockRequest { name: "lock".into(), lease }).await?;
            } else {
                let request = CampaignRequest { name: "leader".into(), lease, ..<_>::default() };
                ElectionClient::new(channel).campaign(request).await?;
            }
            self.record(office, || Instant::now() >= end.get()).await;
            Ok(())
        };
        tokio::select! {
            () = session => Ok(()),
            served = term => served,
        }
    }

    async fn record(&self, office: Office, is_lost: impl Fn() -> bool) {
        let mut now = Instant::now();
        let index = self.terms.borrow().len();
        self.terms.borrow_mut().push(Term { office, start: now, end: now });
        while !is_lost() {
            self.terms.borrow_mut()[index].end = now;
            sleep(LOOK).await;
            now = Instant::now();
        }
    }

    /// Waits until every office has had a holder after `time`.
    async fn held_after(&self, time: Instant) -> Result<()> {
        until(async || {
            for office in OFFICES {
                let is_later = |one: &Term| one.office == office && one.end > one.start.max(time);
                ensure!(self.terms.borrow().iter().any(is_later), "{office:?} has no holder");
            }
            Ok(())
        })
        .await
    }

    /// Returns the offices that had two holders at any time outside `from..=to`.
    fn shared_outside(&self, from: Instant, to: Instant) -> Vec<Office> {
        let terms = self.terms.borrow();
        let mut shared = Vec::new();
        for (index, later) in terms.iter().enumerate() {
            for earlier in terms[..index].iter().filter(|one| one.office == later.office) {
                let end = earlier.end.min(later.end);
                if later.start < end && (later.start < from || end > to) {
                    shared.push(later.office);
                }
            }
        }
        shared
    }
}

#[test]
fn holders_learn_of_a_restore_within_their_ttl() {
    scenario(Options::nodes(1), async |cluster| {
        run(cluster, "keyspace create shop --ranges 1 --splits never").await?;
        run(cluster, "backup create store").await?;
        let cuts =
            [("shop", write(cluster, "shop").await?), ("etcd", write(cluster, "etcd").await?)];
        let client = connect(cluster, "shop").await?;
        let address = cluster.node(1).client.clone();
        let contest = Contest { client, address, terms: RefCell::default() };
        let clients = join_all(OFFICES.repeat(3).into_iter().map(|office| contest.compete(office)));
        let operator = async {
            contest.held_after(Instant::now()).await?;
            // This backup lists the leases of the holders, whose keys are newer than the cuts.
            run(cluster, "backup create store").await?;
            let from = Instant::now();
            for (keyspace, revision) in cuts {
                let choice = format!("--keyspace {keyspace} --revision {revision}");
                run(cluster, &format!("restore store {choice} --replace --yes")).await?;
            }
            let to = Instant::now() + TTL;
            contest.held_after(to + TTL / 4).await?;
            let shared = contest.shared_outside(from, to);
            ensure!(shared.is_empty(), "two clients hold {shared:?}");
            Ok(())
        };
        tokio::select! {
            _ = clients => unreachable!(),
            checked = operator => checked,
        }
    });
}

#[test]
fn holder_notices_that_its_key_is_deleted() {
    scenario(Options::nodes(1), async |cluster| {
        let client = connect(cluster, "default").await?;
        let permit = client.semaphore("pool", 1).ttl(TTL).acquire().await?;
        let leadership = client.election("leader").ttl(TTL).campaign("").await?;
        client.delete("semaphore/{pool}/slots/0").await?;
        client.delete("election/{leader}/slots/0").await?;
        let are_lost = || permit.is_lost() && leadership.is_lost();
        until(async || are_lost().then_some(()).context("one is still held")).await
    });
}

#[test]
fn lease_survives_a_replacement_only_with_the_same_keys() {
    scenario(Options::nodes(3), async |cluster| {
        run(cluster, "keyspace create shop --ranges 2").await?;
        // The native copy has other ranges, and the leases of the etcd keyspace fill two pages.
        for (name, ranges, count) in [("shop", " --ranges 4", 20), ("etcd", "", 1_050)] {
            let client = connect(cluster, name).await?;
            let mut same = Vec::new();
            for keys in (0..count).map(|at| format!("same/{at}")).collect::<Vec<_>>().chunks(150) {
                same.extend(try_join_all(keys.iter().map(|key| register(&client, key))).await?);
            }
            same.push(client.grant_lease("unused", HOUR).await?);
            let changed = client.grant_lease("lock", HOUR).await?;
            run(cluster, "backup create store").await?;
            let choice = format!("--keyspace {name} --as {name}-copy{ranges}");
            run(cluster, &format!("restore store {choice} --yes")).await?;

            // The copy is complete before this write.
            client.put("lock", "").lease(changed.id()).await?;
            let swap = format!("keyspace replace {name} --with {name}-copy --yes");
            run(cluster, &swap).await?;
            ensure!(!is_renewable(&changed).await?, "{name}: the lease outlives its lock");
            for leases in same.chunks(150) {
                try_join_all(leases.iter().map(Lease::renew)).await.context(name)?;
            }

            // The swap back returns an older place in a queue, which can displace any holder.
            let client = connect(cluster, name).await?;
            client.put("lock", "").lease(changed.id()).await?;
            run(cluster, &swap).await?;
            let renewable = try_join_all([&changed, &same[0]].map(is_renewable)).await?;
            ensure!(renewable == [false; 2], "{name}: {renewable:?} can be renewed");
            ensure!(client.get("lock").await?.is_some(), "a key is deleted before its time");
            register(&connect(cluster, name).await?, "later").await?.renew().await?;
        }
        Ok(())
    });
}

#[test]
fn restore_under_a_free_name_ends_all_leases_and_counts_missing_keys() {
    scenario(Options::nodes(1), async |cluster| {
        run(cluster, "keyspace create shop --ranges 1 --splits never").await?;
        run(cluster, "backup create store").await?;
        for name in ["shop", "etcd"] {
            let client = connect(cluster, name).await?;
            let early = register(&client, "early").await?;
            let brief = register(&client, "brief").await?;
            let revision = write(cluster, name).await?;
            brief.revoke().await?;
            let late = register(&client, "late").await?;
            run(cluster, "backup create store").await?;
            let choice = format!("--keyspace {name} --revision {revision} --as {name}-copy");
            let restored = run(cluster, &format!("restore store {choice} --yes")).await?;
            let copy = connect(cluster, &format!("{name}-copy")).await?;
            let leases = [early, late].map(|lease| copy.lease(lease.id()));
            let renewable = try_join_all(leases.iter().map(is_renewable)).await?;
            ensure!(renewable == [false; 2], "{name}: {renewable:?} can be renewed");
            let restored = &restored["keyspaces"][0];
            ensure!(restored["keys"] == 2 && restored["keys_left_out"] == 1, "{restored}");
        }
        Ok(())
    });
}

#[test]
fn keyspace_that_begins_at_the_floor_has_its_whole_history() {
    scenario(Options::nodes(1), async |cluster| {
        write(cluster, "default").await?;
        run(cluster, "backup create store").await?;
        run(cluster, "restore store --replace --yes").await?;
        for (kind, end) in [("native", 1 << 53), ("etcd", LUA_END)] {
            let name = format!("new-{kind}");
            run(cluster, &format!("keyspace create {name} --kind {kind}")).await?;
            let revision = write(cluster, &name).await?;
            ensure!((1 << 40..end).contains(&revision), "{name} begins at {revision}");
            let client = connect(cluster, &name).await?;
            client.delete("tick").await?;
            run(cluster, &format!("--keyspace {name} undelete --prefix t --since 1h --yes"))
                .await?;
            ensure!(client.get("tick").await?.is_some(), "{name}: the key is still deleted");
        }
        Ok(())
    });
}

/// Advances an etcd keyspace with the requests of the backup API.
async fn advance(cluster: &Cluster, keyspace: &str, above: u64) -> Result<()> {
    let client = connect(cluster, keyspace).await?;
    let range_id = client.map().lookup(keyspace, 0)?.id.0;
    client.backups().suspend(v1::FillRequest { range_id }).await?;
    client.backups().advance(v1::AdvanceRequest { range_id, above }).await?;
    client.backups().resume(v1::FillRequest { range_id }).await?;
    Ok(())
}

/// A revision that version 0.2.0 advanced to: a time in microseconds.
const MICROSECONDS: u64 = 1_700_000_000_000_000;

#[test]
fn etcd_revisions_grow_and_keep_their_scale() {
    scenario(Options::nodes(1), async |cluster| {
        for (round, above, end) in [("short", 0, LUA_END), ("long", MICROSECONDS, 1 << 53)] {
            advance(cluster, "etcd", above).await?;
            let mut last = write(cluster, "etcd").await?;
            run(cluster, "backup create store").await?;
            run(cluster, &format!("etcd export {round}.db")).await?;
            for (keyspace, line) in [
                ("#-1", "--keyspace #-1 etcd import #.db"),
                ("#-2", "restore store --keyspace etcd --as #-2"),
                ("#-3", "restore store --keyspace etcd --as #-3"),
                ("etcd", "restore store --keyspace etcd --replace"),
                // In the second round, only the replaced keyspace counts in microseconds.
                ("etcd", "keyspace replace etcd --with short-1"),
            ] {
                run(cluster, &format!("{line} --yes").replace('#', round)).await?;
                let next = write(cluster, &keyspace.replace('#', round)).await?;
                ensure!(last + 10 < next && next < end, "{line}: {next} after {last}");
                last = next;
            }
            advance(cluster, "etcd", 0).await?;
            ensure!((last + 10..end).contains(&write(cluster, "etcd").await?), "{round}");
        }
        Ok(())
    });
}

/// Creates an etcd keyspace whose only replica is on node 1, or on another node.
async fn create_unreplicated(cluster: &Cluster, name: &str, is_on_first: bool) -> Result<()> {
    for _ in 0..64 {
        run(cluster, &format!("keyspace create {name} --kind etcd --replication-factor 1")).await?;
        let range = connect(cluster, name).await?.map().lookup(name, 0)?.id.0;
        if (cluster.number_of(cluster.hosts(range).await?[0]).await? == 1) == is_on_first {
            return Ok(());
        }
        run(cluster, &format!("keyspace replace spare-{range} --with {name} --yes")).await?;
    }
    anyhow::bail!("no keyspace was placed on the right node")
}

#[test]
fn recovery_ends_the_leases_of_ranges_that_lost_writes() {
    scenario(Options::nodes(3).set("cluster.dead_after_ms=10000"), async |cluster| {
        create_unreplicated(cluster, "refilled", false).await?;
        create_unreplicated(cluster, "intact", true).await?;
        run(cluster, "keyspace create long --kind etcd").await?;
        advance(cluster, "long", MICROSECONDS).await?;
        let intact = register(&connect(cluster, "intact").await?, "{a}").await?;
        let mut held = Vec::new();
        for (name, end) in
            [("default", 1 << 53), ("long", 1 << 53), ("etcd", LUA_END), ("refilled", LUA_END)]
        {
            held.push((name, end, register(&connect(cluster, name).await?, "{a}").await?, 0));
        }
        run(cluster, "backup create store").await?;
        // Once every replica has the leases, the survivors do.
        until(async || cluster.cli().ok("check")).await?;
        let client = cluster.client().await?;
        cluster.node_mut(1).kill()?;
        for (name, _, lease, last) in &mut held {
            *last = client.keyspace(name).put("{a}/lock", "").lease(lease.id()).await?.revision.0;
        }
        cluster.kill([2, 3])?;
        cluster.node_mut(1).start()?;

        let recover = "cluster recover --lost 2,3 --from store";
        until(async || run(cluster, &format!("{recover} --dry-run")).await).await?;
        run(cluster, &format!("{recover} --yes")).await?;
        intact.renew().await?;
        for (name, end, lease, last) in held {
            let keys = lease.state(true).await?.context("the lease is lost")?.keys;
            ensure!(keys == ["{a}"], "{name}: {keys:?}");
            ensure!(!is_renewable(&lease).await?, "{name}: the lease outlives its lock");
            let next = write(cluster, name).await?;
            ensure!(last + 10 < next && next < end, "{name}: {next} after {last}");
            register(&connect(cluster, name).await?, "later").await?.renew().await?;
        }
        Ok(())
    });
}
