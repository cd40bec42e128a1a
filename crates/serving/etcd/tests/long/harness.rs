//! A node with a directory and an address of its own, and clients of the etcd API.

use std::time::Duration;

use holdfast_etcd::Options;
use holdfast_node::config::{Config, Sources};
use holdfast_node::{Node, Platform};
pub use holdfast_testnode::{CLIENT_PORT, PATIENCE, soon};
use holdfast_testnode::{PEER_PORT, Site, ready, world};
use holdfast_wire::etcd::etcdserverpb::kv_client::KvClient;
use holdfast_wire::etcd::etcdserverpb::lease_client::LeaseClient;
use holdfast_wire::etcd::etcdserverpb::watch_client::WatchClient;
use holdfast_wire::etcd::etcdserverpb::{
    DeleteRangeRequest, PutRequest, PutResponse, RangeRequest, RangeResponse,
};
use holdfast_wire::v1::InitRequest;
use holdfast_wire::v1::cluster_client::ClusterClient;
use tonic::transport::{Channel, Endpoint};

/// A node that ends with the test.
pub struct Running {
    pub node: Node,
    site: Site,
}

impl AsRef<Node> for Running {
    fn as_ref(&self) -> &Node {
        &self.node
    }
}

impl Running {
    /// Starts a single node, founded and serving.
    pub async fn start() -> Self {
        Self::start_with(&[]).await
    }

    /// Starts a single node with settings of its own.
    pub async fn start_with(sets: &[&str]) -> Self {
        let running = Self::begin(sets, true).await;
        ready(&running.node).await;
        running
    }

    /// Starts several nodes that are founded together.
    pub async fn several(sets: &[&[&str]]) -> Vec<Self> {
        let mut nodes = Vec::new();
        for sets in sets {
            nodes.push(Self::begin(sets, false).await);
        }
        let peer_addresses = nodes.iter().map(|node| node.address(PEER_PORT));
        let request =
            InitRequest { peer_addresses: peer_addresses.collect(), ..Default::default() };
        let mut cluster = ClusterClient::new(nodes[0].channel().await);
        soon(cluster.init(request)).await.unwrap();
        for node in &nodes {
            ready(&node.node).await;
        }
        nodes
    }

    async fn begin(sets: &[&str], single: bool) -> Self {
        let site = Site::reserve();
        let others = Options::defaults();
        let config = Config::load(&Sources { others, ..site.sources(sets) }).unwrap();
        let options = Options::of(&config.others).unwrap();
        let world = Platform {
            adapters: vec![holdfast_etcd::adapter(&options)],
            more_ports: options.client_ports(),
            users: options.users(),
            ..world()
        };
        let node = Node::start(config, world, single).await.unwrap();
        Self { node, site }
    }

    /// Returns the address of a port of the node.
    pub fn address(&self, port: u16) -> String {
        self.site.address(port)
    }

    pub async fn channel(&self) -> Channel {
        self.channel_at(CLIENT_PORT).await
    }

    pub async fn channel_at(&self, port: u16) -> Channel {
        let address = format!("http://{}", self.address(port));
        Endpoint::from_shared(address).unwrap().connect().await.unwrap()
    }

    /// Connects from a loopback address other than the usual one.
    pub async fn channel_from(&self, address: &str) -> Channel {
        let node = format!("http://{}", self.address(CLIENT_PORT));
        let endpoint = Endpoint::from_shared(node).unwrap();
        endpoint.local_address(Some(address.parse().unwrap())).connect().await.unwrap()
    }

    pub async fn kv(&self) -> Kv {
        KvClient::new(self.channel().await).max_decoding_message_size(64 << 20)
    }

    pub async fn leases(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.channel().await)
    }

    pub async fn watch(&self) -> WatchClient<Channel> {
        WatchClient::new(self.channel().await)
    }

    pub async fn stop(self) {
        self.node.shutdown(Duration::from_secs(2)).await;
    }
}

/// A client of the service `KV`.
pub type Kv = KvClient<Channel>;

pub fn put_request(key: &str, value: &str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() }
}

pub async fn put(kv: &mut Kv, key: &str, value: &str) -> PutResponse {
    soon(kv.put(put_request(key, value))).await.unwrap().into_inner()
}

pub async fn delete(kv: &mut Kv, key: &str) -> i64 {
    let request = DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() };
    soon(kv.delete_range(request)).await.unwrap().into_inner().deleted
}

pub fn one(key: &str) -> RangeRequest {
    RangeRequest { key: key.to_owned().into(), ..Default::default() }
}

pub fn all() -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }
}

pub async fn range(kv: &mut Kv, request: RangeRequest) -> RangeResponse {
    soon(kv.range(request)).await.unwrap().into_inner()
}

/// Returns the keys of an answer.
pub fn keys(answer: &RangeResponse) -> Vec<String> {
    answer.kvs.iter().map(|kv| String::from_utf8(kv.key.to_vec()).unwrap()).collect()
}
