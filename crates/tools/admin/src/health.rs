//! Collects the statuses of all nodes from outside the cluster, for the health model.
//!
//! Each node is asked at its client port. If it does not respond there, another node asks it over
//! the peer port. So the result describes the cluster, and not the network of the client.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use futures_util::future::{Either, join_all, select};
use holdfast_health::{Assessment, Finding, Kind, Observation, impostor};
use holdfast_model::{ClusterId, ClusterMap, NodeDescriptor, NodeId};
use holdfast_terminal::exit::{Exit, message};
use holdfast_wire::v1::{StatusRequest, StatusResponse};
use tokio::time::timeout;

use crate::requests::{self, Member};

pub use holdfast_health::named;

/// Time for a node to respond at its client port before other nodes are asked for its status.
const HEAD_START: Duration = Duration::from_millis(300);
/// Further time for it to respond there, once its status is known in that way.
const GRACE: Duration = Duration::from_secs(1);
/// Maximum number of nodes, besides the endpoints, that are asked for the status of another.
const RELAYS_MAX: usize = 3;

/// Statuses by node.
pub type Answers = BTreeMap<NodeId, Result<StatusResponse>>;

/// The health of a cluster, as reported by its nodes.
#[derive(Debug, Default)]
pub struct Health {
    /// The reasons why the cluster is not healthy, in sentences for people.
    pub problems: Vec<String>,
    /// Conditions that need attention although the cluster is healthy.
    pub warnings: Vec<String>,
    /// Status of every node in the map.
    pub answers: Answers,
    /// The newest map of the nodes.
    pub map: ClusterMap,
    /// The state of every node and range, and the problems and warnings with their kinds.
    pub assessment: Assessment,
    /// The error, if the cluster rejected the caller's credentials.
    denial: Option<anyhow::Error>,
}

impl Health {
    fn new(map: ClusterMap, answers: Answers, assessment: Assessment) -> Self {
        let mut health = Self { map, answers, assessment, ..Self::default() };
        health.problems = health.findings(|kind| kind != Kind::Warning);
        health.warnings = health.findings(|kind| kind == Kind::Warning);
        health
    }

    /// Returns itself, unless the caller was not allowed to see the cluster.
    ///
    /// # Errors
    /// The rejection of the credentials, which says nothing about the health of the cluster.
    pub fn permitted(mut self) -> Result<Self> {
        self.denial.take().map_or(Ok(self), Err)
    }

    /// Returns the texts of the findings whose kind is wanted.
    pub fn findings(&self, is_wanted: impl Fn(Kind) -> bool) -> Vec<String> {
        let wanted = self.assessment.findings.iter().filter(|finding| is_wanted(finding.kind));
        wanted.map(|finding| finding.text.clone()).collect()
    }

    /// Returns the problems of nodes and replicas. Keyspaces that have reached their quota, and
    /// ranges that are suspended or still gaining voters, are left out.
    pub fn faults(&self) -> Vec<String> {
        self.findings(|kind| {
            !matches!(kind, Kind::Suspended | Kind::Quota | Kind::Growth | Kind::Warning)
        })
    }
}

/// The result of asking one node.
struct Asked {
    /// The status from its client port.
    direct: Result<StatusResponse>,
    /// The status that another node got for it.
    relayed: Option<StatusResponse>,
}

impl Asked {
    fn status(&self) -> Option<&StatusResponse> {
        self.direct.as_ref().ok().or(self.relayed.as_ref())
    }
}

/// Asks all nodes at once, each within `limit`, and assesses their statuses.
pub async fn health(endpoints: &[String], limit: Duration) -> Health {
    let mut map = match requests::map(endpoints, limit).await {
        Ok(map) => map,
        Err(error) => {
            let findings = vec![Finding { kind: Kind::Outage, text: message(&error) }];
            let assessment = Assessment { findings, ..Assessment::default() };
            let denial = (Exit::from(&error) == Exit::Usage).then_some(error);
            let health = Health::new(ClusterMap::default(), Answers::new(), assessment);
            return Health { denial, ..health };
        }
    };
    let known = BTreeMap::new();
    let (mut asked, outsiders) =
        tokio::join!(ask_all(&map, &known, endpoints, limit), outsiders(&map, endpoints, limit));
    if let Some(newer) = newer_map(&map, &asked, limit).await {
        map = newer;
        asked.retain(|node, _| map.nodes.contains_key(node));
        let added = ask_all(&map, &asked, endpoints, limit).await;
        asked.extend(added);
    }
    ask_neighbors(&map, &mut asked, limit).await;
    let observations = asked.iter().map(|(node, asked)| {
        let error = asked.direct.as_ref().err().map(message);
        (*node, Observation { status: asked.status(), error })
    });
    let mut assessment = Assessment::of(&map, &observations.collect());
    assessment.findings.extend(outsiders);
    let answer = |asked: Asked| asked.direct.or_else(|error| asked.relayed.ok_or(error));
    let answers = asked.into_iter().map(|(node, asked)| (node, answer(asked))).collect();
    let denial = denial(&answers, endpoints, limit).await;
    Health { denial, ..Health::new(map, answers, assessment) }
}

/// Returns the rejection of a caller who may read the map, but no status. The endpoints decide,
/// because such a caller may not even trust the certificates at the advertised addresses.
async fn denial(answers: &Answers, endpoints: &[String], limit: Duration) -> Option<anyhow::Error> {
    if answers.values().any(Result::is_ok) {
        return None;
    }
    let asked = join_all(endpoints.iter().map(|address| requests::status(address, limit))).await;
    asked.into_iter().filter_map(Result::err).find(|error| Exit::from(error) == Exit::Usage)
}

/// Asks the nodes of `map` that are not among those `known`.
async fn ask_all(
    map: &ClusterMap,
    known: &BTreeMap<NodeId, Asked>,
    endpoints: &[String],
    limit: Duration,
) -> BTreeMap<NodeId, Asked> {
    let unknown = map.nodes.values().filter(|node| !known.contains_key(&node.id));
    let asked = unknown.map(async |node| (node.id, ask(map, node, endpoints, limit).await));
    join_all(asked).await.into_iter().collect()
}

/// Asks a node directly and, if that fails or takes long, through the endpoints.
async fn ask(
    map: &ClusterMap,
    node: &NodeDescriptor,
    endpoints: &[String],
    limit: Duration,
) -> Asked {
    let mut direct = pin!(async {
        let status = Member::of(map, node).status(limit).await?;
        impostor(node.id, &status).map_or(Ok(status), |reason| bail!(reason))
    });
    let mut relayed = pin!(relay(map.cluster, node.id, endpoints, limit));
    let first = match timeout(HEAD_START, &mut direct).await {
        Ok(direct) => Either::Left(direct),
        Err(_) => match select(&mut direct, &mut relayed).await {
            Either::Left((direct, _)) => Either::Left(direct),
            Either::Right((relayed, _)) => Either::Right(relayed),
        },
    };
    match first {
        Either::Left(Ok(status)) => Asked { direct: Ok(status), relayed: None },
        Either::Left(direct) => Asked { direct, relayed: relayed.await },
        Either::Right(None) => Asked { direct: direct.await, relayed: None },
        Either::Right(relayed) => {
            let late = |_| bail!("{}: no response", node.client_address);
            Asked { direct: timeout(GRACE, direct).await.unwrap_or_else(late), relayed }
        }
    }
}

/// Returns the status of `node` from the first of `relays` that can get it.
async fn relay(
    cluster: ClusterId,
    node: NodeId,
    relays: &[String],
    limit: Duration,
) -> Option<StatusResponse> {
    let through = async |address: &str| {
        let mut client = requests::connect(address, limit).await?;
        let request = requests::within(limit, StatusRequest { node_id: node.0 });
        let status = client.status(request).await?.into_inner();
        let is_wanted = ClusterId::from_bytes(&status.cluster_id) == Some(cluster);
        ensure!(is_wanted && status.node_id == node.0, "{address} reports on another node");
        Ok(status)
    };
    timeout(limit, requests::first_of(relays, through)).await.ok()?.ok()
}

/// Asks for the missing statuses through nodes that are connected to theirs. The endpoints may be
/// on the other side of a partition.
async fn ask_neighbors(map: &ClusterMap, asked: &mut BTreeMap<NodeId, Asked>, limit: Duration) {
    let missing = asked.iter().filter(|(_, asked)| asked.status().is_none());
    let relayed = missing.map(|(node, _)| {
        let is_neighbor = |other: &&NodeDescriptor| {
            let status = asked.get(&other.id).and_then(|asked| asked.direct.as_ref().ok());
            status.is_some_and(|status| status.connected_node_ids.contains(&node.0))
        };
        let neighbors = map.nodes.values().filter(is_neighbor).take(RELAYS_MAX);
        let relays: Vec<String> = neighbors.map(|other| other.client_address.clone()).collect();
        async move { (*node, relay(map.cluster, *node, &relays, limit).await) }
    });
    for (node, relayed) in join_all(relayed).await {
        asked.entry(node).and_modify(|asked| asked.relayed = relayed);
    }
}

/// Returns the map of the node that has the newest one, if that is newer than `map`.
async fn newer_map(
    map: &ClusterMap,
    asked: &BTreeMap<NodeId, Asked>,
    limit: Duration,
) -> Option<ClusterMap> {
    let direct = asked.iter().filter_map(|(id, asked)| Some((asked.direct.as_ref().ok()?, id)));
    let (revision, node) = direct.map(|(status, id)| (status.map_revision, id)).max()?;
    let node = map.nodes.get(node).filter(|_| revision > map.revision.0)?;
    let newer = requests::map_of(&node.client_address, limit).await.ok()?;
    (newer.cluster == map.cluster && newer.revision > map.revision).then_some(newer)
}

/// Describes the endpoints with a node that is about to join: the cluster is not complete yet.
async fn outsiders(map: &ClusterMap, endpoints: &[String], limit: Duration) -> Vec<Finding> {
    let members: BTreeSet<&String> = map.nodes.values().map(|node| &node.client_address).collect();
    let others = endpoints.iter().filter(|address| !members.contains(address));
    let asked = others.map(async |address| {
        let status = requests::status(address, limit.min(GRACE)).await.ok()?;
        let text = format!("the node at {address} has not joined the cluster yet");
        (status.node_id == 0).then_some(Finding { kind: Kind::Growth, text })
    });
    join_all(asked).await.into_iter().flatten().collect()
}
