//! The bytes of the messages between nodes, which nodes of neighboring releases must agree on.
//!
//! `tests/golden/peer.txt` has one line for each field of each message, including each variant of a
//! `oneof`: its name, and the message with only that field set, in hex. The value depends on the
//! field's name, so a line changes if two fields swap their numbers. Enum values have a line too.
//!
//! `BLESS=1` rewrites the file. Lines may be added; a line that changes breaks rolling upgrades.

use std::fmt::Write;

use holdfast_wire::peer::v1 as peer;
use prost::Message;
use prost::encoding::{self, WireType, encode_key, encode_varint};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/golden/peer.txt");

/// Defines `reencode`, which decodes bytes as the Rust type of a message and encodes them again.
macro_rules! messages {
    ($($name:ident)*) => {
        fn reencode(message: &str, bytes: &[u8]) -> Vec<u8> {
            match message {
                $(stringify!($name) => peer::$name::decode(bytes).unwrap().encode_to_vec(),)*
                "Delays.Link" => peer::delays::Link::decode(bytes).unwrap().encode_to_vec(),
                _ => panic!("add {message} to the list of messages"),
            }
        }
    };
}

messages! {
    AppendRequest AppendResponse CreateEmptyStep CreateReplicaRequest CreateReplicaResponse CutClose
    CutFailure CutOpen CutPrepare CutRange CutStepRequest CutStepResponse Delays DigestRequest
    DigestResponse DiscardStep EmptyRange EntryId ForceResult ForceStep ForcedRange ForwardAlarm
    ForwardAlarms ForwardAuth ForwardEtcd ForwardEtcdResult ForwardFilled ForwardFound ForwardGet
    ForwardInterval ForwardLease ForwardLeaseDigest ForwardLeaseDigests ForwardLeaseState
    ForwardLeases ForwardLock ForwardLockState ForwardLocks ForwardMarked ForwardMutation
    ForwardNamedLock ForwardOutcome ForwardPassword ForwardPermission ForwardRead ForwardRenewal
    ForwardRenewed ForwardRequest ForwardResolved ForwardResponse ForwardScan ForwardSize
    ForwardStages ForwardTxn ForwardTxnResult ForwardUnchanged ForwardVersions ForwardWatchRequest
    ForwardRangeScan ForwardScans
    ForwardWatchResponse FoundRequest FoundResponse Frame HandshakeRequest HandshakeResponse Hello
    HighestIds JoinRequest JoinResponse KeyspacePort LedRange LogEntry LogId LogRun Message
    ConfirmRange ConfirmRequest ConfirmResponse ConfirmResult OverQuota RateDemand RateDemands
    NodeReport NodeSilence NodeSurvey Piece RangeSize Reach ReadIndexRequest ReadIndexResponse
    ReadMapRequest RecoverRequest RecoverResponse RecoveryFence RecoveryNotes RecoveryRecord Refusal
    ReleaseStep ReplicaSurvey ReportRequest Rewrite SessionEnd SessionOpen SharedHeartbeat
    SharedHeartbeatResponse ShownRevision SleepingRange SnapshotChunk SnapshotData SnapshotEnd
    SnapshotHeader SnapshotOffer SnapshotResult SplitReport StagedFile Subtree SurveyStep
    SurveyedConfig SurveyedCuts SurveyedMembership TransferLeader TransferLeadershipRequest
    TransferLeadershipResponse TransferResponse TreeLevel Vote VoteRequest VoteResponse VoterSet
}

#[test]
fn peer_messages_match_the_golden_bytes() {
    let set = FileDescriptorSet::decode(holdfast_wire::descriptors().as_slice()).unwrap();
    let mut lines = String::new();
    for file in set.file.iter().filter(|file| file.package() == "holdfast.peer.v1") {
        file.enum_type.iter().for_each(|one| add_enum(&mut lines, "", one));
        file.message_type.iter().for_each(|message| add_message(&mut lines, "", message));
    }
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(GOLDEN, &lines).unwrap();
    }
    let golden = std::fs::read_to_string(GOLDEN).unwrap();
    let difference = golden.lines().zip(lines.lines()).find(|(old, new)| old != new);
    assert_eq!(difference, None, "the golden line, and the current one");
    assert_eq!(golden.lines().count(), lines.lines().count());
}

fn add_enum(lines: &mut String, prefix: &str, one: &EnumDescriptorProto) {
    for value in &one.value {
        writeln!(lines, "{prefix}{}.{} = {}", one.name(), value.name(), value.number()).unwrap();
    }
}

fn add_message(lines: &mut String, prefix: &str, message: &DescriptorProto) {
    let name = format!("{prefix}{}", message.name());
    for field in &message.field {
        let bytes = sample(field);
        assert_eq!(reencode(&name, &bytes), bytes, "{name}.{}", field.name());
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        // The type of a nested message stands for its fields, which have their own lines.
        let nested = field.type_name().rsplit('.').next().unwrap();
        writeln!(lines, "{}", format!("{name}.{} {hex} {nested}", field.name()).trim_end())
            .unwrap();
    }
    let prefix = format!("{name}.");
    message.enum_type.iter().for_each(|one| add_enum(lines, &prefix, one));
    message.nested_type.iter().for_each(|nested| add_message(lines, &prefix, nested));
}

/// Encodes a message in which only `field` is set. A repeated field gets two elements.
fn sample(field: &FieldDescriptorProto) -> Vec<u8> {
    let hash = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    let number = field.name().bytes().fold(0xcbf2_9ce4_8422_2325, hash);
    let varint = |number: u64| {
        let mut bytes = Vec::new();
        encode_varint(number, &mut bytes);
        (WireType::Varint, bytes)
    };
    let (wire_type, value) = match field.r#type() {
        Type::Bool | Type::Enum => varint(1),
        Type::Uint32 => varint(number >> 32),
        Type::Uint64 => varint(number),
        Type::Sint64 => varint(number >> 1),
        Type::Fixed64 => (WireType::SixtyFourBit, number.to_le_bytes().to_vec()),
        Type::String => (WireType::LengthDelimited, format!("{:x}", number >> 48).into_bytes()),
        Type::Bytes => (WireType::LengthDelimited, number.to_le_bytes()[..3].to_vec()),
        Type::Message => (WireType::LengthDelimited, Vec::new()),
        other => panic!("{}: add a sample of {other:?}", field.name()),
    };
    let tag = field.number().unsigned_abs();
    let count = if field.label() == Label::Repeated { 2 } else { 1 };
    let mut bytes = Vec::new();
    if wire_type == WireType::LengthDelimited {
        encoding::bytes::encode_repeated(tag, &vec![value; count], &mut bytes);
    } else if count > 1 {
        // Repeated numbers are packed.
        encoding::bytes::encode(tag, &value.repeat(count), &mut bytes);
    } else {
        encode_key(tag, wire_type, &mut bytes);
        bytes.extend(value);
    }
    bytes
}
