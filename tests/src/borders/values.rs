//! Unusual values for the fields of a message.

use std::collections::BTreeSet;

use prost_reflect::{
    DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage, Value,
};

use super::surroundings::NEW_NAME;

/// Values around the boundaries of all integer types; they include -1.
const BORDERS: [u64; 16] = [
    0,
    1,
    2,
    (1 << 31) - 1,
    1 << 31,
    (1 << 31) + 1,
    (1 << 32) - 1,
    1 << 32,
    (1 << 32) + 1,
    (1 << 63) - 1,
    1 << 63,
    (1 << 63) + 1,
    u64::MAX - 2,
    u64::MAX - 1,
    u64::MAX,
    1_000,
];

/// Length of a text that exceeds the limits of all names and keys, including those inside the node.
const LONG_BYTES: usize = 20_000;
/// Maximum length of a value in the description of a request, in characters.
const SHOWN_MAX: usize = 60;

/// Fields that are never changed: a node would look for others at these addresses.
const LEFT_ALONE: [&str; 1] = ["holdfast.v1.InitRequest.peer_addresses"];
/// The number of ranges into which a keyspace splits. It gets [`FEW_RANGES`] instead of 1,000,
/// which is valid too and would keep the node busy for minutes.
const RANGES: &str = "holdfast.v1.AlterKeyspaceRequest.ranges";
const FEW_RANGES: u32 = 9;
/// Names that are never empty, because every request needs its own: a second one for the same lock
/// or election would wait indefinitely.
const NEVER_EMPTY: [&str; 2] = ["v3lockpb.LockRequest.name", "v3electionpb.CampaignRequest.name"];

/// A message with one unusual value.
pub(super) struct Odd {
    /// The full name of the field.
    pub field: String,
    /// The value and its field.
    pub what: String,
    pub message: DynamicMessage,
}

/// Returns the boundary values that a field of `kind` can hold; empty if it is not a number.
fn borders(kind: &Kind) -> Vec<Value> {
    let narrow = |number: u64| number as u32;
    let mut values: Vec<Value> = match kind {
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => {
            BORDERS.iter().map(|n| Value::I32(narrow(*n).cast_signed())).collect()
        }
        Kind::Enum(_) => {
            BORDERS.iter().map(|n| Value::EnumNumber(narrow(*n).cast_signed())).collect()
        }
        Kind::Uint32 | Kind::Fixed32 => BORDERS.iter().map(|n| Value::U32(narrow(*n))).collect(),
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => {
            BORDERS.iter().map(|n| Value::I64(n.cast_signed())).collect()
        }
        Kind::Uint64 | Kind::Fixed64 => BORDERS.iter().map(|n| Value::U64(*n)).collect(),
        _ => Vec::new(),
    };
    let mut seen = BTreeSet::new();
    values.retain(|value| seen.insert(format!("{value:?}")));
    values
}

/// Returns the unusual values for `field`; empty if it holds messages or must be left alone.
fn unusual(field: &FieldDescriptor) -> Vec<Value> {
    let name = field.full_name();
    if LEFT_ALONE.contains(&name) {
        return Vec::new();
    }
    // The first one is smaller than any key that exists, so no interval up to it contains one.
    let odd = [format!("\0{NEW_NAME}é"), format!("{NEW_NAME}{}", "x".repeat(LONG_BYTES))];
    let empty = (!NEVER_EMPTY.contains(&name)).then(String::new);
    let texts = empty.into_iter().chain(odd);
    match field.kind() {
        Kind::Bool => vec![Value::Bool(false), Value::Bool(true)],
        Kind::String => texts.map(Value::String).collect(),
        Kind::Bytes => texts.map(|text| Value::Bytes(text.into())).collect(),
        kind if name == RANGES => {
            let few =
                |value| if value == Value::U32(1_000) { Value::U32(FEW_RANGES) } else { value };
            borders(&kind).into_iter().map(few).collect()
        }
        kind => borders(&kind),
    }
}

fn shown(field: &FieldDescriptor, value: &Value) -> String {
    format!("{}={value:?}", field.name()).chars().take(SHOWN_MAX).collect()
}

/// Returns a copy of `message` for each of its fields and each unusual value.
pub(super) fn varied(message: &DynamicMessage) -> Vec<Odd> {
    let mut found = Vec::new();
    for field in message.descriptor().fields() {
        let with = |value: Value| {
            let mut changed = message.clone();
            changed.set_field(&field, value);
            changed
        };
        for value in unusual(&field) {
            let what = shown(&field, &value);
            let value = if field.is_list() { Value::List(vec![value]) } else { value };
            let field = field.full_name().to_owned();
            found.push(Odd { field, what, message: with(value) });
        }
        if !message.has_field(&field) {
            continue;
        }
        match message.get_field(&field).into_owned() {
            Value::Message(inner) => found.extend(varied(&inner).into_iter().map(|odd| {
                let what = format!("{}.{}", field.name(), odd.what);
                Odd { what, message: with(Value::Message(odd.message)), ..odd }
            })),
            Value::List(items) => {
                for (at, item) in items.iter().enumerate() {
                    let Value::Message(inner) = item else { continue };
                    found.extend(varied(inner).into_iter().map(|odd| {
                        let mut items = items.clone();
                        let what = format!("{}[{at}].{}", field.name(), odd.what);
                        if let Some(item) = items.get_mut(at) {
                            *item = Value::Message(odd.message);
                        }
                        Odd { what, message: with(Value::List(items)), field: odd.field }
                    }));
                }
            }
            _ => {}
        }
    }
    found
}

/// Returns the full names of all fields with unusual values, in a message and in those that it can
/// contain.
pub(super) fn reachable(message: &MessageDescriptor) -> BTreeSet<String> {
    fields(message, |field| !unusual(field).is_empty())
}

/// Whether a message or one that it can contain has a number.
pub(super) fn has_numbers(message: &MessageDescriptor) -> bool {
    !fields(message, |field| !borders(&field.kind()).is_empty()).is_empty()
}

fn fields(
    message: &MessageDescriptor,
    is_wanted: impl Fn(&FieldDescriptor) -> bool,
) -> BTreeSet<String> {
    let (mut found, mut seen) = (BTreeSet::new(), BTreeSet::new());
    let mut open = vec![message.clone()];
    while let Some(message) = open.pop() {
        if !seen.insert(message.full_name().to_owned()) {
            continue;
        }
        for field in message.fields() {
            match field.kind() {
                Kind::Message(inner) => open.push(inner),
                _ if is_wanted(&field) => _ = found.insert(field.full_name().to_owned()),
                _ => {}
            }
        }
    }
    found
}

/// Whether the boolean `field` is true.
pub(super) fn is_set(message: &DynamicMessage, field: &str) -> bool {
    message.get_field_by_name(field).is_some_and(|value| value.as_bool() == Some(true))
}

/// Returns the message in `field`, if it is set.
pub(super) fn message(message: &DynamicMessage, field: &str) -> Option<DynamicMessage> {
    let is_there = message.has_field_by_name(field);
    message.get_field_by_name(field).filter(|_| is_there)?.as_message().cloned()
}
