//! The names of the etcd API, by which its messages are translated from and to JSON.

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
    /// Whether the answer is a stream of responses.
    pub returns_stream: bool,
}

/// A type of messages.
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
    /// Number by which the field is encoded.
    pub number: u32,
    /// Name in the API.
    pub name: &'static str,
    /// The other name that a JSON text may use.
    pub json_name: &'static str,
    /// The type of the value, or of each item of a list.
    pub kind: Kind,
    /// Whether the field is a list.
    pub is_list: bool,
    /// Name of the group of fields of which a message has at most one.
    pub oneof: Option<&'static str>,
}

/// A type of values.
pub enum Kind {
    /// Yes or no.
    Bool,
    /// A signed number.
    Int64,
    /// A short number without a sign.
    Uint32,
    /// A long number without a sign.
    Uint64,
    /// A text.
    Text,
    /// Any bytes.
    Bytes,
    /// One of the values with these numbers and names.
    Enum(&'static [(i32, &'static str)]),
    /// A message.
    Message(&'static Message),
}

#[allow(dead_code, reason = "some messages are only stored")]
mod generated {
    use super::{Field, Kind, Message, Method};

    include!("generated/names.rs");
}

pub use generated::METHODS;
