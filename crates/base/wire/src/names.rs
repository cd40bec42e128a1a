//! Reflection tables of the etcd API: its methods, messages and fields. They are used to translate
//! its messages from and to JSON.

/// A method of the API.
pub struct Method {
    /// Name of the service, with its package.
    pub service: &'static str,
    /// Name within the service.
    pub name: &'static str,
    /// The type of a request.
    pub request: &'static Message,
    /// The type of a response.
    pub response: &'static Message,
    /// Whether a caller sends a stream of requests.
    pub takes_stream: bool,
    /// Whether the server returns a stream of responses.
    pub returns_stream: bool,
}

/// A protobuf message type.
pub struct Message {
    /// The fields in the order in which they are declared, which is that of their numbers.
    pub fields: &'static [Field],
}

impl Message {
    /// Returns the field with this number.
    pub fn field(&self, number: u32) -> Option<&'static Field> {
        self.fields.iter().find(|field| field.number == number)
    }
}

/// A field of a message.
pub struct Field {
    /// The protobuf field number.
    pub number: u32,
    /// Name in the API.
    pub name: &'static str,
    /// The alternative name that JSON may use.
    pub json_name: &'static str,
    /// The type of the value, or of each item of a list.
    pub kind: Kind,
    /// Whether the field is a list.
    pub is_list: bool,
    /// Name of the `oneof` that the field belongs to, if any.
    pub oneof: Option<&'static str>,
}

/// The protobuf type of a field.
pub enum Kind {
    /// `bool`.
    Bool,
    /// `int64`.
    Int64,
    /// `uint32`.
    Uint32,
    /// `uint64`.
    Uint64,
    /// `string`.
    Text,
    /// `bytes`.
    Bytes,
    /// An enum, with the numbers and names of its values.
    Enum(&'static [(i32, &'static str)]),
    /// A nested message.
    Message(&'static Message),
}

#[allow(dead_code, reason = "some messages are only stored")]
mod generated {
    use super::{Field, Kind, Message, Method};

    include!("generated/names.rs");
}

pub use generated::METHODS;
