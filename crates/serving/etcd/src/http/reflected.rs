//! Tests this crate's conversion between protobuf and JSON against that of prost-reflect. The
//! server does not use that library, which takes longer to compile than all of this crate's own
//! code.

use bytes::Bytes;
use holdfast_wire::etcd::DESCRIPTORS;
use holdfast_wire::names::METHODS;
use prost::Message as _;
use prost_reflect::{
    DescriptorPool, DeserializeOptions, DynamicMessage, MethodDescriptor, SerializeOptions,
};
use serde::de::DeserializeSeed as _;
use serde_json::{Deserializer, Serializer};

use super::read::MessageSeed;
use super::write::append;

/// Requests: service, method and text.
const REQUESTS: &[(&str, &str, &str)] = &[
    ("KV", "Range", r#"{"key": "Zm9v", "rangeEnd": "Zm9-", "limit": 7, "keys_only": true}"#),
    (
        "KV",
        "Range",
        r#"{"limit": "-12", "revision": 3.0, "sortOrder": "DESCEND", "count_only": false}"#,
    ),
    ("KV", "Range", r#"{"sort_target": 3, "sort_order": "of a later version", "key": null}"#),
    ("KV", "Range", r#"{"sort_order": -1, "limit": 0, "key": "", "unknown": [{"a": [1]}]}"#),
    ("KV", "Range", r#"{"limit": 5, "limit": 0, "key": "Zg==", "key": "Zm8"}"#),
    ("KV", "Range", r#"{"limit": 9223372036854775807, "revision": 9.2233720368547758e18}"#),
    ("KV", "Range", r#"{"limit": 9223372036854775808}"#),
    ("KV", "Range", r#"{"limit": 1.5}"#),
    ("KV", "Range", r#"{"limit": 1e30}"#),
    ("KV", "Range", r#"{"limit": "x"}"#),
    ("KV", "Range", r#"{"limit": true}"#),
    ("KV", "Range", r#"{"limit": []}"#),
    ("KV", "Range", r#"{"keys_only": "true"}"#),
    ("KV", "Range", r#"{"keys_only": 1}"#),
    ("KV", "Range", r#"{"key": 1}"#),
    ("KV", "Range", r#"{"key": "no base64"}"#),
    ("KV", "Range", r#"{"key": "_-__", "range_end": "_+"}"#),
    ("KV", "Range", r#"{"sort_order": 1.0}"#),
    ("KV", "Range", r#"{"sort_order": 3000000000}"#),
    ("KV", "Range", r#"{"sort_order": -0, "limit": -0}"#),
    ("KV", "Range", r#"{"limit": "+7", "revision": -0.0, "limit": null}"#),
    ("KV", "Range", r#"{"limit": " 7"}"#),
    ("KV", "Range", r#"{"limit": "NaN"}"#),
    ("KV", "Range", r#"{"limit": NaN}"#),
    ("KV", "Range", r#"{"limit": 1e999}"#),
    ("KV", "Range", r#"{"key": "Zm9v\u003d", "range_end": "\u005f_8"}"#),
    ("KV", "Range", r#"{"key": "Z"}"#),
    ("KV", "Range", "null"),
    ("KV", "Range", "[]"),
    ("KV", "Range", r#"{"key": "Zm9v""#),
    (
        "KV",
        "Txn",
        r#"{"compare": [{"result": "EQUAL", "target": "VERSION", "key": "Zm9v", "version": "0"}],
            "success": [{"request_range": {}}, {"requestPut": {"key": "Zg", "ignore_value": true}}],
            "failure": [{"request_txn": {"success": [{"request_delete_range": null}, {}]}}]}"#,
    ),
    ("KV", "Txn", r#"{"compare": [{"version": 1, "value": "Zg=="}]}"#),
    ("KV", "Txn", r#"{"compare": [{"version": 1, "version": 2}]}"#),
    ("KV", "Txn", r#"{"compare": [{"version": null, "value": ""}], "compare": [{"lease": 0}]}"#),
    ("KV", "Txn", r#"{"compare": {}}"#),
    ("KV", "Txn", r#"{"success": [null]}"#),
    ("KV", "Txn", r#"{"success": []}"#),
    (
        "Watch",
        "Watch",
        r#"{"create_request": {"key": "Zg", "filters": ["NOPUT", 1, "unknown"], "watch_id": "8"}}"#,
    ),
    ("Watch", "Watch", r#"{"cancel_request": {}, "progress_request": {}}"#),
    ("Lease", "LeaseGrant", r#"{"TTL": "60", "ID": 7}"#),
    ("Cluster", "MemberAdd", r#"{"peerURLs": ["http://a", "", "\u00fc\n\""], "isLearner": true}"#),
    ("Cluster", "MemberRemove", r#"{"ID": 18446744073709551615}"#),
    ("Cluster", "MemberRemove", r#"{"ID": -1}"#),
    ("Cluster", "MemberRemove", r#"{"ID": 18446744073709551616}"#),
    ("Cluster", "MemberRemove", r#"{"ID": -1.0}"#),
    ("Auth", "UserAdd", r#"{"name": "a\/b", "options": {"no_password": true}, "password": 1}"#),
];

/// Responses: service, method and text.
const RESPONSES: &[(&str, &str, &str)] = &[
    ("KV", "Range", r#"{"header": {"revision": "5"}, "kvs": [{"key": "Zg"}, {}], "more": true}"#),
    ("KV", "Txn", r#"{"succeeded": true, "responses": [{"response_put": {}}, {}]}"#),
    ("Watch", "Watch", r#"{"events": [{"type": "DELETE"}, {"kv": {"lease": -3}}]}"#),
    (
        "Maintenance",
        "Hash",
        r#"{"header": {"cluster_id": 18446744073709551615}, "hash": 4294967295}"#,
    ),
    ("Maintenance", "Hash", r#"{"hash": 4294967296}"#),
    ("Maintenance", "Alarm", r#"{"alarms": [{"memberID": 3, "alarm": "NOSPACE"}, {"alarm": 77}]}"#),
    ("Auth", "RoleGet", r#"{"perm": [{"permType": "READWRITE", "key": "Zm9v"}]}"#),
];

fn reflected(service: &str, name: &str) -> MethodDescriptor {
    let pool = DescriptorPool::decode(DESCRIPTORS).unwrap();
    let service = pool.get_service_by_name(&format!("etcdserverpb.{service}")).unwrap();
    service.methods().find(|method| method.name() == name).unwrap()
}

/// Reads `text` as a request or a response of a method, and writes it again, in both ways.
fn compare(service: &str, name: &str, text: &str, is_request: bool) {
    let full_name = format!("etcdserverpb.{service}");
    let own = METHODS.iter().find(|own| own.service == full_name && own.name == name).unwrap();
    let own = if is_request { own.request } else { own.response };
    let method = reflected(service, name);
    let descriptor = if is_request { method.input() } else { method.output() };

    let options = DeserializeOptions::new().deny_unknown_fields(false);
    let mut input = Deserializer::from_str(text);
    let expected = DynamicMessage::deserialize_with_options(descriptor, &mut input, &options);
    let read = MessageSeed(own).deserialize(&mut Deserializer::from_str(text));
    let (expected, read) = match (expected, read) {
        (Ok(expected), Ok(read)) => (expected, read),
        (expected, read) => {
            let (expected, read) = (expected.map(drop), read.map(drop));
            assert_eq!(format!("{read:?}"), format!("{expected:?}"), "{text}");
            return;
        }
    };
    assert_eq!(read, expected.encode_to_vec(), "{text}");

    let options = SerializeOptions::new()
        .use_proto_field_name(true)
        .skip_default_fields(true)
        .stringify_64_bit_integers(true);
    let (mut expected_text, mut written) = (Vec::new(), Vec::new());
    let mut output = Serializer::new(&mut expected_text);
    expected.serialize_with_options(&mut output, &options).unwrap();
    append(own, Bytes::from(read), &mut written).unwrap();
    assert_eq!(String::from_utf8(written), String::from_utf8(expected_text), "{text}");
}

#[test]
fn messages_are_read_and_written_as_by_reflection() {
    for (service, name, text) in REQUESTS {
        compare(service, name, text, true);
    }
    for (service, name, text) in RESPONSES {
        compare(service, name, text, false);
    }
}

/// Returns a transaction with others in it, each inside the one before.
fn nested(depth: usize) -> String {
    let begin = r#"{"success":[{"request_txn":"#.repeat(depth);
    format!("{begin}{{}}{}", "}]}".repeat(depth))
}

#[test]
fn transactions_in_transactions_are_read_up_to_the_depth_that_a_text_may_have() {
    for depth in [1, 2, 15] {
        compare("KV", "Txn", &nested(depth), true);
    }
    // Reflection has the same limit, 127 levels, but takes too much of a test's stack there.
    let txn = METHODS.iter().find(|method| method.name == "Txn").unwrap().request;
    let read = |depth| MessageSeed(txn).deserialize(&mut Deserializer::from_str(&nested(depth)));
    assert!(read(42).is_ok());
    for depth in [43, 10_000] {
        let refusal = read(depth).unwrap_err().to_string();
        assert!(refusal.starts_with("recursion limit exceeded"), "{refusal}");
    }
}

/// Fields are written in the order in which they are declared, but by reflection in that of their
/// numbers.
#[test]
fn the_fields_of_every_message_are_declared_in_the_order_of_their_numbers() {
    for message in DescriptorPool::decode(DESCRIPTORS).unwrap().all_messages() {
        let declared: Vec<i32> =
            message.descriptor_proto().field.iter().map(|field| field.number()).collect();
        assert!(declared.is_sorted(), "{}: {declared:?}", message.full_name());
    }
}
