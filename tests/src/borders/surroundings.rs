//! Valid requests, derived from their descriptors.

use bytes::Bytes;
use holdfast_wire::etcd::v3electionpb::LeaderKey;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value};

/// Placeholder for a session id; every request gets its own.
pub(super) const SESSION: &[u8; 16] = b"a session's id..";
/// Placeholder for an unused name.
pub(super) const NEW_NAME: &str = "new-name-00000000";
/// Placeholder for the id of a lease; every request gets its own.
pub(super) const NEW_LEASE: u64 = 0x4c65_6173_6520_6964;
/// Name of a lock that is held, in native keyspaces.
pub const HELD: &[u8] = b"held";
/// Owner of that lock.
pub const OWNER: &[u8] = b"owner of a lock.";
/// Number of existing keys, `k00` and so on, each with a number as its value.
pub const KEYS: usize = 40;

/// Message fields without which the request has no effect.
const NEEDED: [&str; 4] = [
    "holdfast.v1.AlterKeyspaceRequest.history",
    "v3electionpb.ProclaimRequest.leader",
    "v3electionpb.ResignRequest.leader",
    "etcdserverpb.AuthRoleGrantPermissionRequest.perm",
];

/// Fields that guard a write. No grant matches them, so they keep the rest from running.
const GUARDS: [&str; 2] = ["holdfast.v1.Condition.guarded", "holdfast.v1.Compare.guard"];
/// The compare of an interval, which fails and so keeps the steps from running too.
const INTERVAL: &str = "holdfast.v1.Compare.interval";

/// Objects that exist on the node under test.
#[derive(Clone, Debug)]
pub struct Surroundings {
    /// A keyspace that contains the keys.
    pub keyspace: String,
    /// The ID of that keyspace.
    pub keyspace_id: u64,
    /// The keyspace's only range.
    pub range: u64,
    /// A lease in that range.
    pub lease: u64,
    /// A role, if the keyspace has users.
    pub role: String,
    /// A range that no request changes.
    pub quiet_range: u64,
    /// A range that may split.
    pub splitting_range: u64,
    /// The id of the node.
    pub node: u64,
    /// The node's address for others, as a URL.
    pub peer_url: String,
    /// A revision of the keyspace that is not compacted, for the etcd API.
    pub revision: i64,
    /// The leader of an election, for the etcd API.
    pub leader: LeaderKey,
}

impl Surroundings {
    /// Returns a valid request of a kind, with only the necessary fields.
    pub fn request(&self, message: &MessageDescriptor) -> DynamicMessage {
        let plain = self.of(message).into_iter().next();
        plain.unwrap_or_else(|| DynamicMessage::new(message.clone()))
    }

    /// Returns valid requests of a kind: one with only the necessary fields, and one for each other
    /// message that it can contain. Those with a guard come last, and may be refused.
    pub(super) fn of(&self, message: &MessageDescriptor) -> Vec<DynamicMessage> {
        let mut all = self.filled(message, &[], &[], &mut 0);
        for conditions in [&[INTERVAL][..], &GUARDS] {
            let mut guarded = self.filled(message, conditions, &[], &mut 0);
            guarded.retain(|one| !all.contains(one));
            all.append(&mut guarded);
        }
        all
    }

    /// Returns valid messages of a kind that are nested in messages of the kinds `around`. Of
    /// the [`GUARDS`] and the [`INTERVAL`], they have only those in `guards`.
    fn filled(
        &self,
        descriptor: &MessageDescriptor,
        guards: &[&str],
        around: &[MessageDescriptor],
        key: &mut usize,
    ) -> Vec<DynamicMessage> {
        let here = [around, std::slice::from_ref(descriptor)].concat();
        let mut plain = DynamicMessage::new(descriptor.clone());
        let (mut choices, mut optional) = (Vec::new(), Vec::new());
        for field in descriptor.fields() {
            let Kind::Message(inner) = field.kind() else {
                if let Some(value) = self.value(&field, key) {
                    plain.set_field(&field, value);
                }
                continue;
            };
            let name = field.full_name();
            let is_condition = GUARDS.contains(&name) || name == INTERVAL;
            if here.contains(&inner) || is_condition && !guards.contains(&name) {
                continue;
            }
            let is_choice = field.containing_oneof().is_some();
            let inner = self.filled(&inner, guards, &here, key).into_iter().map(Value::Message);
            match (field.is_list(), is_choice, NEEDED.contains(&field.full_name())) {
                (true, ..) => plain.set_field(&field, Value::List(numbered(inner.collect()))),
                (_, true, _) => choices.extend(inner.map(|value| (field.clone(), value))),
                (.., true) => inner.take(1).for_each(|value| plain.set_field(&field, value)),
                _ => optional.extend(inner.map(|value| (field.clone(), value))),
            }
        }
        if descriptor.full_name() == "holdfast.v1.Compare" && guards == GUARDS {
            // A guard has no key or operator.
            plain = DynamicMessage::new(descriptor.clone());
        }
        let with = |message: &DynamicMessage, (field, value): (FieldDescriptor, Value)| {
            let mut message = message.clone();
            message.set_field(&field, value);
            message
        };
        let mut all = match choices.is_empty() {
            true => vec![plain],
            false => choices.into_iter().map(|choice| with(&plain, choice)).collect(),
        };
        let first = all.first().cloned();
        all.extend(optional.into_iter().filter_map(|one| Some(with(first.as_ref()?, one))));
        all
    }

    /// Returns the value of a field that is necessary, or makes the request reach more code.
    fn value(&self, field: &FieldDescriptor, key: &mut usize) -> Option<Value> {
        let text = |text: &str| Some(Value::String(text.to_owned()));
        let bytes = |bytes: &[u8]| Some(Value::Bytes(Bytes::copy_from_slice(bytes)));
        let message = field.parent_message();
        if let Some(value) = self.existing(message.full_name(), field.name()) {
            return Some(value);
        }
        match (message.full_name(), field.name()) {
            ("holdfast.v1.CreateKeyspaceRequest", "name") => text(NEW_NAME),
            ("holdfast.v1.CreateKeyspaceRequest", "ranges") => Some(Value::U32(1)),
            // Not the keyspace of the other requests: with a small quota it would refuse further
            // writes.
            ("holdfast.v1.AlterKeyspaceRequest", "name") => text("default"),
            ("holdfast.v1.History", "latest") | ("holdfast.v1.Condition", "if_absent") => {
                Some(Value::Bool(true))
            }
            ("holdfast.v1.Compare", "exists") => Some(Value::Bool(true)),
            ("holdfast.v1.Compare", "operator") => Some(Value::EnumNumber(1)),
            ("holdfast.v1.LeaseGrantRequest" | "holdfast.v1.LockAcquireRequest", "ttl_ms") => {
                Some(Value::U64(60_000))
            }
            ("holdfast.v1.TxnExpiringIncrement", "ttl_ms") => Some(Value::U64(3_600_000)),
            ("etcdserverpb.LeaseGrantRequest", "TTL") => Some(Value::I64(60)),
            ("etcdserverpb.LeaseGrantRequest", "ID") => None,
            // It names its range already.
            ("holdfast.v1.SessionOpenRequest", "key") => None,
            // Within the prefix of the other keys, but apart from those that are written.
            ("holdfast.v1.TxnDeleteRange" | "holdfast.v1.TxnGetRange", "start") => bytes(b"ky"),
            ("holdfast.v1.TxnDeleteRange" | "holdfast.v1.TxnGetRange", "end") => bytes(b"kz"),
            ("holdfast.v1.SessionTag", "seq")
            | ("holdfast.v1.Guard", "fencing_token" | "owner_hash") => Some(Value::U64(1)),
            ("holdfast.v1.ReplaceKeyspaceRequest", "name") => text(&self.keyspace),
            // It does not exist: a replacement would take the keys away from the other requests.
            ("holdfast.v1.ReplaceKeyspaceRequest", "with") => text("team-restored"),
            ("holdfast.v1.ReplaceKeyspaceRequest", "with_id") => Some(Value::U64(1_000)),
            ("holdfast.v1.ImportRequest", "cursor") => bytes(&[u8::MAX]),
            ("holdfast.v1.EtcdUser" | "holdfast.v1.EtcdRole", "name") => text(NEW_NAME),
            ("holdfast.v1.EtcdPermission", "read") => Some(Value::Bool(true)),
            ("holdfast.v1.KeyVersion", "revision" | "create_revision" | "version")
            | ("holdfast.v1.SavedLease", "id" | "ttl_ms") => Some(Value::U64(60_000)),
            ("holdfast.v1.ClaimScheduleRequest", "runner_id") => bytes(OWNER),
            ("holdfast.v1.ClaimScheduleRequest" | "holdfast.v1.ForgetScheduleRequest", "name")
            | ("holdfast.v1.UpdateScheduleRequest", "name")
            | ("holdfast.v1.ReleaseMarksRequest", "holder") => text("schedule"),
            ("authpb.Permission", "key") => bytes(b"k"),
            ("etcdserverpb.AuthRoleGrantPermissionRequest", "name") => text(&self.role),
            ("holdfast.v1.ScanRequest" | "holdfast.v1.WatchCreate", "resume_token") => None,
            (_, "keyspace") => text(&self.keyspace),
            (_, "keys") if field.is_list() => {
                Some(Value::List(["k00", "k01"].map(|key| Value::Bytes(key.into())).into()))
            }
            (_, "key") => {
                *key += 1;
                bytes(format!("k{:02}", *key % KEYS).as_bytes())
            }
            (_, "client_id") => bytes(SESSION),
            ("holdfast.v1.Tenant" | "holdfast.v1.Keyspace", "owner")
            | ("holdfast.v1.CreateKeyspaceRequest", "owner") => None,
            (_, "owner") => bytes(OWNER),
            (_, "value") if field.containing_oneof().is_none() => bytes(b"7"),
            ("holdfast.v1.LockKeepAliveRequest", "name") => bytes(HELD),
            // A second request for the same lock or election would wait indefinitely.
            (_, "name") if matches!(field.kind(), Kind::Bytes) => bytes(NEW_NAME.as_bytes()),
            _ => None,
        }
    }

    /// Returns the value of a field that names something which exists.
    fn existing(&self, message: &str, field: &str) -> Option<Value> {
        let bytes = |bytes: &Bytes| Some(Value::Bytes(bytes.clone()));
        let (_, message) = message.rsplit_once('.')?;
        match (message, field) {
            ("LeaseTimeToLiveRequest" | "LeaseKeepAliveRequest", "ID") => {
                Some(Value::I64(self.lease.cast_signed()))
            }
            ("LeaseTimeToLiveRequest" | "LeaseKeepAliveRequest", "lease_id") => {
                Some(Value::U64(self.lease))
            }
            ("LeaseRevokeRequest", "ID") => Some(Value::I64(NEW_LEASE.cast_signed())),
            ("LeaseRevokeRequest", "lease_id") => Some(Value::U64(NEW_LEASE)),
            ("StateHashRequest", "range_id") => Some(Value::U64(self.quiet_range)),
            ("SplitRangeRequest", "range_id") => Some(Value::U64(self.splitting_range)),
            ("BackupReadRequest", "keyspace_id") => Some(Value::U64(self.keyspace_id)),
            ("FillRequest" | "ImportRequest" | "AdvanceRequest", "range_id") => {
                Some(Value::U64(self.range))
            }
            ("CheckRequest" | "TransferLeaderRequest" | "MoveReplicaRequest", "range_id") => {
                Some(Value::U64(self.range))
            }
            (message, "range_id") if message.starts_with("Session") => Some(Value::U64(self.range)),
            ("DrainNodeRequest" | "RemoveNodeRequest" | "MaintainNodeRequest", "node_id")
            | ("MemberRemoveRequest" | "MemberUpdateRequest" | "MemberPromoteRequest", "ID")
            | ("TransferLeaderRequest", "to_node_id")
            | ("MoveReplicaRequest", "from_node_id")
            | ("MoveLeaderRequest", "targetID") => Some(Value::U64(self.node)),
            // The only node cannot leave.
            ("DrainNodeRequest", "cancel") => Some(Value::Bool(true)),
            ("PreferLeadersRequest", "clear") => Some(Value::Bool(true)),
            ("MemberUpdateRequest", "peerURLs") => {
                Some(Value::List(vec![Value::String(self.peer_url.clone())]))
            }
            ("CompactionRequest", "revision") => Some(Value::I64(self.revision)),
            ("LeaderKey", "name") => bytes(&self.leader.name),
            ("LeaderKey", "key") => bytes(&self.leader.key),
            ("LeaderKey", "rev") => Some(Value::I64(self.leader.rev)),
            ("LeaderKey", "lease") => Some(Value::I64(self.leader.lease)),
            _ => None,
        }
    }
}

/// Numbers the items of a batch in ascending order, as sessions require.
fn numbered(mut items: Vec<Value>) -> Vec<Value> {
    for (number, item) in (1..).zip(&mut items) {
        if let Some(item) = item.as_message_mut()
            && item.get_field_by_name("seq").is_some()
        {
            item.set_field_by_name("seq", Value::U64(number));
        }
    }
    items
}
