//! etcd's service `Cluster`, which lists the nodes with a replica of the keyspace as its members.
//!
//! Nodes join and leave the Holdfast cluster as a whole. A client that tries to change the members
//! of one keyspace gets an error that says what to do instead.
//!
//! Clients send later requests to the addresses in the member list (`Sync` of etcd's own client).
//! So each address must be that of a port that serves the same keyspace. The clients of a *tenant*,
//! a keyspace with its own CA, may need its server names instead of the nodes' hosts.
//!
//! Each node has a *main* client port, and may have *dedicated* ports for single keyspaces. The
//! `gateway` routes requests, and knows the nodes and their ports. `Service::context` reads a
//! request's keyspace and caller.

use holdfast_gateway::api::{EtcdRead, Header, Operation, RequiredRole};
use holdfast_model::{ClusterMap, NodeDescriptor, NodeId, ReplicaRole};
use holdfast_runtime::net::ConnectionInfo;
use holdfast_runtime::tls::Selector;
use holdfast_wire::etcd::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse, cluster_server,
};
use holdfast_wire::peer::v1::KeyspacePort;
use tonic::{Extensions, Request, Response, Status, async_trait};

use crate::EtcdError;
use crate::call::{RequestContext, RequestError, Service};

/// The error for a client that wants to add a member.
const ADD_INSTEAD: &str = "etcdserver: members cannot be added through the etcd API; start \
                           holdfastd with cluster.seeds, and the node joins automatically";
/// The error for a client that wants to remove a member.
const REMOVE_INSTEAD: &str = "etcdserver: members cannot be removed through the etcd API; use \
                              `holdfast cluster drain`, then `holdfast cluster remove`";
/// The error for a client that wants to change the address of a member.
const UPDATE_INSTEAD: &str = "etcdserver: members cannot be updated through the etcd API; restart \
                              holdfastd with a new advertise.peer";

#[async_trait]
impl cluster_server::Cluster for Service {
    async fn member_add(
        &self,
        request: Request<MemberAddRequest>,
    ) -> Result<Response<MemberAddResponse>, Status> {
        let context = self.context(&request)?;
        let urls = &request.get_ref().peer_ur_ls;
        if urls.is_empty() || !urls.iter().all(|url| is_peer_url(url)) {
            return Err(EtcdError::MemberBadUrls.into());
        }
        self.check_role(&context, RequiredRole::Administrator).await?;
        Err(Status::failed_precondition(ADD_INSTEAD))
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        let context = self.context_with_role(RequiredRole::Administrator, &request).await?;
        self.member(&context, request.get_ref().id)?;
        Err(Status::failed_precondition(REMOVE_INSTEAD))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        let context = self.context_with_role(RequiredRole::Administrator, &request).await?;
        let members = self.for_connection(self.members(&context), request.extensions());
        let MemberUpdateRequest { id, peer_ur_ls } = request.into_inner();
        let member = members.iter().find(|member| member.id == id);
        if member.ok_or(EtcdError::MemberNotFound)?.peer_ur_ls != peer_ur_ls {
            return Err(Status::failed_precondition(UPDATE_INSTEAD));
        }
        // The member has these addresses already.
        let header = Some(self.plain_header(&context));
        Ok(Response::new(MemberUpdateResponse { header, members }))
    }

    async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>, Status> {
        let started = self.gateway.now();
        let context = self.context(&request)?;
        let result = self.list_members(&context, request.get_ref().linearizable).await;
        let result = result.map(|MemberListResponse { header, members }| {
            let members = self.for_connection(members, request.extensions());
            MemberListResponse { header, members }
        });
        self.finish_request(Operation::Cluster, None, started, result)
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        let context = self.context_with_role(RequiredRole::Administrator, &request).await?;
        // The leader makes a learner a voter as soon as it has caught up.
        let is_learner = self.member(&context, request.get_ref().id)?.is_learner;
        let error =
            if is_learner { EtcdError::LearnerNotReady } else { EtcdError::MemberNotLearner };
        Err(error.into())
    }
}

impl Service {
    async fn list_members(
        &self,
        context: &RequestContext,
        linearizable: bool,
    ) -> Result<MemberListResponse, RequestError> {
        if linearizable {
            // An empty linearizable read, which fails without a quorum.
            let nothing = EtcdRead { keyspace: context.keyspace.clone(), ..EtcdRead::default() };
            self.gateway.etcd_read(&context.call, nothing).await?;
        }
        self.check_role(context, RequiredRole::User).await?;
        let header = Some(self.plain_header(context));
        Ok(MemberListResponse { header, members: self.members(context) })
    }

    /// Returns the nodes that hold the keyspace, ordered by id.
    pub(crate) fn members(&self, context: &RequestContext) -> Vec<Member> {
        let map = self.gateway.known_map();
        let here = self.gateway.ports(self.gateway.plain_header().node).unwrap_or_default();
        let address = |node: &NodeDescriptor| {
            let reported = self.gateway.ports(node.id);
            // `names_keyspace`: the request specifies its keyspace, so it does not depend on the
            // port.
            address_of(node, reported.as_deref(), &here, &context.keyspace, context.names_keyspace)
        };
        members_of(&map, &context.keyspace, address)
    }

    /// Returns members with the URLs that are right for the caller's connection.
    fn for_connection(&self, mut members: Vec<Member>, extensions: &Extensions) -> Vec<Member> {
        let tenancy = extensions.get::<ConnectionInfo>().and_then(|ends| ends.tenancy.as_deref());
        // The selector says how the connection chose its tenant.
        match tenancy.map(|tenancy| (tenancy.selector, &tenancy.name)) {
            Some((Selector::ServerName, tenant)) => {
                let names = self.gateway.roles().tenants().server_names(tenant);
                self.at_main_ports(&mut members);
                under_names(&mut members, &names);
            }
            // A dedicated port would present the tenant's certificate instead of the node's.
            Some((Selector::Certificate, _)) => self.at_main_ports(&mut members),
            Some((Selector::Port, _)) | None => {}
        }
        with_scheme(members, extensions)
    }

    /// Gives each member the address of its node's main client port.
    fn at_main_ports(&self, members: &mut [Member]) {
        let map = self.gateway.known_map();
        for member in members {
            if let Some(node) = map.nodes.get(&NodeId(member.id)) {
                member.client_ur_ls = vec![format!("http://{}", node.client_address)];
            }
        }
    }

    fn member(&self, context: &RequestContext, id: u64) -> Result<Member, Status> {
        let found = self.members(context).into_iter().find(|member| member.id == id);
        Ok(found.ok_or(EtcdError::MemberNotFound)?)
    }

    /// Returns the header of a response that is not about keys: it has no revision.
    pub(crate) fn plain_header(
        &self,
        context: &RequestContext,
    ) -> holdfast_wire::etcd::etcdserverpb::ResponseHeader {
        let header = self.gateway.keyspace_status(&context.keyspace).header;
        let header = header.unwrap_or_else(|| self.gateway.plain_header());
        let header = Header { revision: Default::default(), ..header };
        self.response_builder(context).header(&header)
    }
}

/// Gives the members' URLs the scheme of the caller's connection. Clients use the scheme of these
/// URLs, and either all nodes have TLS or none.
fn with_scheme(mut members: Vec<Member>, extensions: &Extensions) -> Vec<Member> {
    if extensions.get::<ConnectionInfo>().is_some_and(|ends| ends.is_encrypted) {
        for member in &mut members {
            for url in member.peer_ur_ls.iter_mut().chain(&mut member.client_ur_ls) {
                *url = url.replacen("http:", "https:", 1);
            }
        }
    }
    members
}

/// Replaces the nodes' hosts, under which a tenant's clients would not accept the certificate, by
/// its server names. Any node may be behind a name, so all are assigned in order.
fn under_names(members: &mut [Member], names: &[String]) {
    let count = members.len();
    for (index, member) in members.iter_mut().enumerate() {
        let Some(first) = index.checked_rem(names.len()) else { return };
        let own = member.client_ur_ls.pop().unwrap_or_default();
        let port = own.rsplit(':').next().unwrap_or_default();
        let url = |name: &String| {
            if name.contains(':') {
                format!("http://{name}")
            } else {
                format!("http://{name}:{port}")
            }
        };
        member.client_ur_ls = names.iter().skip(first).step_by(count).map(url).collect();
    }
}

/// Whether etcd accepts a URL as that of a peer: a scheme it knows, host and port, no path.
fn is_peer_url(url: &str) -> bool {
    let Some((scheme, address)) = url.split_once("://") else { return false };
    match scheme {
        "unix" | "unixs" => !address.is_empty(),
        "http" | "https" => address.rsplit_once(':').is_some_and(|(host, port)| {
            !host.is_empty() && !host.contains('/') && port.parse::<u16>().is_ok()
        }),
        _ => false,
    }
}

/// Returns the address at which a client reaches `keyspace` on `node`, if it selects the keyspace
/// as in this request. `reported` holds the ports that `node` has reported, if any; `here` those of
/// this node. If `node` has no port for the keyspace, or is not known to have one, the result is
/// the port of this node.
fn address_of(
    node: &NodeDescriptor,
    reported: Option<&[KeyspacePort]>,
    here: &[KeyspacePort],
    keyspace: &str,
    names_keyspace: bool,
) -> String {
    let serves = |port: &&KeyspacePort| port.keyspace == keyspace;
    let there = reported.unwrap_or_default().iter().find(serves);
    // The main ports of all nodes have the same keyspace, unless a node says otherwise.
    let is_main = reported.is_none() && here.first().is_none_or(|main| main.keyspace == keyspace);
    match (there, here.iter().find(serves)) {
        (Some(port), _) => port.address.clone(),
        (None, Some(port)) if !names_keyspace && !is_main => port.address.clone(),
        // A client that names the keyspace may do so at any port.
        _ => node.client_address.clone(),
    }
}

fn members_of(
    map: &ClusterMap,
    keyspace: &str,
    address: impl Fn(&NodeDescriptor) -> String,
) -> Vec<Member> {
    let ranges = map.ranges_of(keyspace).unwrap_or_default();
    let Some(range) = ranges.first() else { return Vec::new() };
    let mut members: Vec<Member> = range
        .replicas
        .iter()
        .filter_map(|replica| {
            let node = map.nodes.get(&replica.node)?;
            Some(Member {
                id: node.id.0,
                name: format!("node-{}", node.id.0),
                peer_ur_ls: vec![format!("http://{}", node.peer_address)],
                client_ur_ls: vec![format!("http://{}", address(node))],
                is_learner: replica.role == ReplicaRole::Learner,
            })
        })
        .collect();
    members.sort_unstable_by_key(|member| member.id);
    members
}

#[cfg(test)]
mod tests {
    use holdfast_runtime::net::Ends;

    use super::*;

    #[test]
    fn a_member_is_named_by_a_port_that_serves_the_same_keyspace() {
        let port = |keyspace: &str, address: &str| KeyspacePort {
            keyspace: keyspace.to_owned(),
            address: address.to_owned(),
        };
        let node = NodeDescriptor {
            id: NodeId(2),
            client_address: "b:1".into(),
            peer_address: "b:2".into(),
            http_address: String::new(),
            zone: String::new(),
            weight_milli: 1_000,
        };
        let here = [port("etcd", "a:1"), port("team", "a:9")];
        let both = [port("etcd", "b:1"), port("team", "b:7")];
        let (main, other) = (&both[..1], [port("x", "b:1"), port("etcd", "b:8")]);
        let at = |ports, keyspace, is_named| address_of(&node, ports, &here, keyspace, is_named);
        assert_eq!(at(Some(&both), "team", false), "b:7");
        assert_eq!(at(Some(main), "team", false), "a:9", "it has none: this node's");
        assert_eq!(at(None, "team", false), "a:9", "nothing is known: this node's");
        assert_eq!(at(Some(main), "team", true), "b:1", "the call goes on naming it");
        assert_eq!(at(None, "etcd", false), "b:1");
        assert_eq!(at(Some(&other), "etcd", false), "b:8");
        assert_eq!(at(Some(&other[..1]), "etcd", false), "a:1");
    }

    #[test]
    fn members_are_named_with_the_scheme_of_the_connection_on_which_they_are_asked_for() {
        let member = Member {
            peer_ur_ls: vec!["http://a:1".into()],
            client_ur_ls: vec!["http://a:2".into()],
            ..Member::default()
        };
        let address = "192.0.2.7:9".parse().unwrap();
        for (is_encrypted, scheme) in [(false, "http"), (true, "https")] {
            let mut extensions = Extensions::new();
            extensions.insert(ConnectionInfo::from(Ends {
                is_encrypted,
                ..Ends::plain(address, address)
            }));
            let [member] = with_scheme(vec![member.clone()], &extensions).try_into().unwrap();
            assert_eq!(member.peer_ur_ls, [format!("{scheme}://a:1")]);
            assert_eq!(member.client_ur_ls, [format!("{scheme}://a:2")]);
        }
    }

    #[test]
    fn a_peer_has_a_scheme_a_host_and_a_port_and_no_path() {
        for url in ["http://h:1", "https://[::1]:2380", "unix://a.sock"] {
            assert!(is_peer_url(url), "{url}");
        }
        for url in ["", "h:1", "http://h", "http://h:x", "http://h:1/p", "ftp://h:1", "http://:1"] {
            assert!(!is_peer_url(url), "{url}");
        }
    }
}
