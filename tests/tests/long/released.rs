//! Data of release 5b9a5c7 is still served; see `tests/data/README.md`.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context, Result, ensure};
use holdfast_tests::torture::back_up_as_documented;
use holdfast_tests::{Cluster, Options, PATIENCE, scenario};
use holdfast_wire::etcd::DESCRIPTORS;
use holdfast_wire::etcd::etcdserverpb::kv_client::KvClient;
use holdfast_wire::etcd::etcdserverpb::lease_client::LeaseClient;
use holdfast_wire::etcd::etcdserverpb::{
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, RangeResponse,
};
use prost_reflect::{DescriptorPool, DynamicMessage};
use tonic::Code;

const ARCHIVE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/data/released-5b9a5c7.tar.gz");
/// The native keyspaces in the archive.
const KEYSPACES: [&str; 3] = ["default", "latest", "tiered"];
/// The revision of one recorded answer of etcdctl; the others show the state at that time.
pub const OLD_REVISION: i64 = 5;
/// The newest compacted revision.
const COMPACTED: i64 = 3;
/// The key that the test writes to every keyspace.
const KEY: &str = "written-since";

/// Returns the recorded answer `name`.
pub fn expected(cluster: &Cluster, name: &str) -> Result<String> {
    let path = cluster.folder().join("expected").join(name);
    fs::read_to_string(&path).with_context(|| path.display().to_string())
}

/// Checks that every keyspace contains its recorded entries, and `more`.
fn dumps_are_equal(cluster: &Cluster, more: Option<&str>) -> Result<()> {
    for keyspace in KEYSPACES {
        let old = expected(cluster, &format!("{keyspace}.tsv"))?;
        let old: BTreeSet<&str> = old.lines().chain(more).collect();
        let dump = format!("--keyspace {keyspace} dump --format tsv");
        let dumped = cluster.cli().ok(&dump)?.text();
        let dumped: BTreeSet<&str> = dumped.lines().collect();
        let differs: Vec<&&str> = old.symmetric_difference(&dumped).take(5).collect();
        ensure!(differs.is_empty(), "{keyspace} is another one: {differs:?}");
    }
    Ok(())
}

/// Parses a recorded JSON answer of etcdctl.
pub fn range_of(text: &str) -> Result<RangeResponse> {
    let pool = DescriptorPool::decode(DESCRIPTORS)?;
    let message = pool.get_message_by_name("etcdserverpb.RangeResponse").context("it is there")?;
    let mut json = serde_json::Deserializer::from_str(text);
    Ok(DynamicMessage::deserialize(message, &mut json)?.transcode_to()?)
}

/// Returns a request for all keys at `revision`.
pub fn all_at(revision: i64) -> RangeRequest {
    let (key, range_end) = (vec![0].into(), vec![0].into());
    RangeRequest { key, range_end, revision, ..RangeRequest::default() }
}

/// Returns requests that count all keys at `revision`, and return few or none of them.
pub fn counts_at(revision: i64) -> [RangeRequest; 2] {
    let all = all_at(revision);
    [RangeRequest { count_only: true, ..all.clone() }, RangeRequest { limit: 1, ..all }]
}

/// Checks that the keyspace `etcd` has advanced by `writes` revisions, returns the recorded answers
/// at the old revisions, and still has its lease.
async fn etcd_is_equal(cluster: &Cluster, writes: i64) -> Result<()> {
    let channel = cluster.rpc(2).await?.channel();
    let mut kv = KvClient::new(channel.clone());
    let present = range_of(&expected(cluster, "etcd.json")?)?;
    let then = present.header.context("no header")?;
    let old = range_of(&expected(cluster, "etcd-rev5.json")?)?;
    for (revision, expected) in [(then.revision, &present), (OLD_REVISION, &old)] {
        let found = kv.range(all_at(revision)).await?.into_inner();
        let header = found.header.context("no header")?;
        ensure!(header.cluster_id == then.cluster_id, "another cluster: {header:?}");
        ensure!(header.revision == then.revision + writes, "{header:?} after {then:?}");
        ensure!(found.kvs == expected.kvs, "at {revision}: {:?}", found.kvs);
        ensure!(found.count == expected.count, "at {revision}: {}", found.count);
        for request in counts_at(revision) {
            let count = kv.range(request).await?.into_inner().count;
            ensure!(count == expected.count, "at {revision}: {count} keys are counted");
        }
    }
    let gone = kv.range(all_at(COMPACTED)).await.err().context("it was compacted")?;
    ensure!(gone.code() == Code::OutOfRange, "{gone:?}");
    let lease: serde_json::Value = serde_json::from_str(&expected(cluster, "lease.json")?)?;
    let number = |name: &str| lease[name].as_i64().with_context(|| format!("{name}: {lease}"));
    let asked = LeaseTimeToLiveRequest { id: number("id")?, keys: true };
    let found = LeaseClient::new(channel).lease_time_to_live(asked).await?.into_inner();
    ensure!(found.granted_ttl == number("granted-ttl")?, "{found:?}, not {lease}");
    ensure!((1..=number("ttl")?).contains(&found.ttl), "{found:?}, not {lease}");
    let leased = present.kvs.into_iter().filter(|kv| kv.lease == found.id).map(|kv| kv.key);
    ensure!(!found.keys.is_empty() && found.keys == leased.collect::<Vec<_>>(), "{found:?}");
    Ok(())
}

#[test]
fn data_of_the_released_version_is_served_and_written_on() {
    scenario(Options::kept(3, ARCHIVE), async |cluster| {
        dumps_are_equal(cluster, None)?;
        etcd_is_equal(cluster, 0).await?;
        back_up_as_documented(&cluster.cli(), 1, &cluster.folder())?;
        let client = cluster.client().await?;
        for keyspace in KEYSPACES {
            client.keyspace(keyspace).put(KEY, "yes").await?;
        }
        let put = PutRequest { key: KEY.into(), value: "yes".into(), ..Default::default() };
        KvClient::new(cluster.rpc(1).await?.channel()).put(put).await?;
        for i in 1..=3 {
            cluster.node(i).terminate()?;
        }
        for i in 1..=3 {
            let status = cluster.node_mut(i).ended(PATIENCE).await?;
            ensure!(status.success(), "node {i} ended with {status}");
            cluster.node_mut(i).start()?;
        }
        for i in 1..=3 {
            cluster.answers(i).await?;
        }
        cluster.healthy().await?;
        dumps_are_equal(cluster, Some(&format!("{KEY}\tyes")))?;
        etcd_is_equal(cluster, 1).await
    });
}
