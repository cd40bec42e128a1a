//! Renders the metrics of keyspaces with etcd's names, types and labels, for existing dashboards.
//!
//! A series exists only if this node measures its counterpart. So a node without a replica reports
//! no log, size or disk, and a keyspace without a quota reports none.
//!
//! Each keyspace appears as one etcd cluster, and this node's replica of it as a *member*. The
//! `*_figures` methods return current measurements.

mod calls;
mod text;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

use holdfast_gateway::api::Gateway;
use holdfast_gateway::monitoring::{Activity, CODES, LinkFigures, MemberFigures};
use holdfast_model::{KeyspaceDescriptor, KeyspaceKind, NodeId};
use holdfast_wire::v1::Availability;

pub(crate) use calls::MeteredService;
pub(crate) use text::CONTENT_TYPE;
use text::{Labels, Page};

use crate::Options;

/// The status codes, as the gRPC library of Go spells them.
const CODE_NAMES: [&str; CODES] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// The keyspaces on a page.
#[derive(Clone, Debug)]
pub(crate) enum Scope {
    /// One, as if this node were a member of its etcd cluster.
    One(KeyspaceDescriptor),
    /// All, with the label `keyspace`. The series of the node appear once, without that label.
    All,
    /// The same without tenants, the keyspaces with their own CA.
    Public,
}

/// Renders a page. Do not call it on a thread that serves requests: it reads `/proc`, and may cover
/// thousands of keyspaces.
pub(crate) fn render(gateway: &Gateway, options: &Options, scope: &Scope) -> String {
    let map = gateway.known_map();
    let all = map.keyspaces.values().filter(|keyspace| keyspace.kind == KeyspaceKind::Etcd);
    let keyspaces = match scope {
        Scope::One(keyspace) => vec![keyspace],
        Scope::All => all.collect(),
        Scope::Public => all.filter(|keyspace| !gateway.has_private_metrics(keyspace)).collect(),
    };
    let is_one = matches!(scope, Scope::One(_));
    let host = gateway.observer().host_figures();
    let watches = gateway.open_watches();
    let mut page = Page::default();
    let mut links = BTreeMap::new();
    let mut is_member = false;
    for keyspace in keyspaces {
        let labels =
            if is_one { Labels::NONE } else { Labels::NONE.and("keyspace", &keyspace.name) };
        let member = gateway.member_figures(&keyspace.name);
        leadership(
            &mut page,
            &labels,
            gateway.keyspace_availability(&keyspace.name),
            member.as_ref(),
        );
        if let Some(member) = &member {
            is_member = true;
            links.extend(member.peers.keys().filter_map(|node| host.links.get_key_value(node)));
            replication(&mut page, &labels, member);
            let usage = gateway.keyspace_status(&keyspace.name).usage.unwrap_or_default();
            let size = usage.database_size(member, gateway.disk_figures().room_bytes);
            storage(&mut page, &labels, member, size);
        }
        let activity = gateway.activities().get(keyspace.id).unwrap_or_default();
        clients(&mut page, &labels, &activity, watches.get(&keyspace.id).copied().unwrap_or(0));
        methods(&mut page, &labels, &activity, is_one);
    }
    if is_member {
        page.histogram("etcd_disk_wal_fsync_duration_seconds", "Latency of journal syncs")
            .observed(&Labels::NONE, &host.syncs);
    }
    for (node, figures) in links {
        link(&mut page, gateway.node(), *node, figures);
    }
    identity(&mut page, gateway.node(), options);
    page.finish() + &host.process
}

fn identity(page: &mut Page, own: NodeId, options: &Options) {
    page.gauge("etcd_server_id", "1, with the member ID of this node")
        .set(&Labels::NONE.and("server_id", member_id(own)), 1);
    page.gauge("etcd_server_version", "1, with the etcd version that is reported to clients")
        .set(&Labels::NONE.and("server_version", &options.version), 1);
    let minor = options.version.rsplit_once('.').map_or("", |(minor, _)| minor);
    page.gauge("etcd_cluster_version", "1, with that version without its patch number")
        .set(&Labels::NONE.and("cluster_version", minor), 1);
}

fn leadership(
    page: &mut Page,
    labels: &Labels,
    availability: Availability,
    member: Option<&MemberFigures>,
) {
    let has_leader = !matches!(availability, Availability::NoQuorum | Availability::Unspecified);
    page.gauge("etcd_server_has_leader", "1 if this node is in contact with a leader")
        .set(labels, has_leader.into());
    let is_leader = member.is_some_and(|member| member.is_leader);
    page.gauge("etcd_server_is_leader", "1 if this node leads the keyspace")
        .set(labels, is_leader.into());
}

fn replication(page: &mut Page, labels: &Labels, member: &MemberFigures) {
    page.gauge("etcd_server_is_learner", "1 if the replica has no vote")
        .set(labels, member.is_learner.into());
    page.counter("etcd_server_leader_changes_seen_total", "Leaders that the replica has seen")
        .set(labels, member.leaders_seen);
    page.gauge("etcd_server_proposals_committed_total", "Last committed log index")
        .set(labels, member.committed_index);
    page.gauge("etcd_server_proposals_applied_total", "Last applied log index")
        .set(labels, member.applied_index);
    for (node, traffic) in &member.peers {
        page.counter("etcd_network_peer_sent_bytes_total", "Size of the log entries sent")
            .set(&labels.and("To", member_id(*node)), traffic.sent_bytes);
        page.counter("etcd_network_peer_received_bytes_total", "Size of the log entries received")
            .set(&labels.and("From", member_id(*node)), traffic.received_bytes);
    }
}

fn storage(
    page: &mut Page,
    labels: &Labels,
    member: &MemberFigures,
    (bytes, quota): (u64, Option<u64>),
) {
    page.gauge("etcd_debugging_mvcc_current_revision", "Revision of the replica")
        .set(labels, member.revision.0);
    page.gauge("etcd_debugging_mvcc_compact_revision", "Oldest readable revision")
        .set(labels, member.compacted.0);
    if let Some(live) = member.live {
        page.gauge("etcd_debugging_mvcc_keys_total", "Number of keys").set(labels, live.keys);
    }
    if let Some(quota) = quota {
        page.gauge("etcd_server_quota_backend_bytes", "Byte quota").set(labels, quota);
    }
    for name in ["etcd_mvcc_db_total_size_in_bytes", "etcd_mvcc_db_total_size_in_use_in_bytes"] {
        page.gauge(name, "Retained size, or the stored size without a quota").set(labels, bytes);
    }
}

fn clients(page: &mut Page, labels: &Labels, activity: &Activity, watches: u64) {
    page.gauge("etcd_server_proposals_pending", "Writes that wait for their outcome")
        .set(labels, activity.pending_writes.load(Relaxed));
    page.counter("etcd_server_proposals_failed_total", "Writes that were not completed in time")
        .set(labels, activity.unfinished_writes.load(Relaxed));
    page.counter("etcd_network_client_grpc_received_bytes_total", "Size of the requests")
        .set(labels, activity.received_bytes.load(Relaxed));
    page.counter("etcd_network_client_grpc_sent_bytes_total", "Size of the responses")
        .set(labels, activity.sent_bytes.load(Relaxed));
    page.gauge("etcd_debugging_mvcc_watcher_total", "Open client watches").set(labels, watches);
}

/// Adds the methods that were called. Prometheus's `rate` misses the errors with which a series
/// begins, so with `all_codes` a series exists from the start for every status code.
fn methods(page: &mut Page, labels: &Labels, activity: &Activity, all_codes: bool) {
    for (method, counts) in activity.methods() {
        let kind = match (method.takes_stream, method.returns_stream) {
            (false, false) => "unary",
            (false, true) => "server_stream",
            (true, false) => "client_stream",
            (true, true) => "bidi_stream",
        };
        let labels = labels
            .and("grpc_method", method.name)
            .and("grpc_service", method.service)
            .and("grpc_type", kind);
        // Read first, so that no more calls have finished than begun.
        let handled = page.counter("grpc_server_handled_total", "Calls that have finished");
        for (code, count) in CODE_NAMES.into_iter().zip(&counts.handled) {
            let count = count.load(Relaxed);
            if all_codes || count > 0 || code == "OK" {
                handled.set(&labels.and("grpc_code", code), count);
            }
        }
        page.counter("grpc_server_started_total", "Calls that have begun")
            .set(&labels, counts.started.load(Relaxed));
        page.histogram("grpc_server_handling_seconds", "Latency of the finished calls")
            .observed(&labels, &counts.latency.load());
    }
}

fn link(page: &mut Page, own: NodeId, node: NodeId, figures: &LinkFigures) {
    let to = Labels::NONE.and("To", member_id(node));
    page.histogram("etcd_network_peer_round_trip_time_seconds", "Round-trip time to a node")
        .observed(&to, &figures.round_trips);
    page.counter("etcd_network_peer_sent_failures_total", "Failed connections to a node")
        .set(&to, figures.failures);
    let ends = Labels::NONE.and("Local", member_id(own)).and("Remote", member_id(node));
    page.gauge("etcd_network_active_peers", "1 if the other node responds")
        .set(&ends, figures.is_active.into());
}

/// Formats an ID as `etcdctl member list` does.
fn member_id(node: NodeId) -> String {
    format!("{:x}", node.0)
}
