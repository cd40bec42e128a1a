//! Conversions between a Rust type and its protobuf message, from one list of their fields.
//!
//! Nodes forward requests to each other, and return the results of the state machine (the crate
//! `kv`). Its types cannot be messages themselves. They have typed IDs and enums with data, and
//! they may change, while a message must stay readable by nodes of the neighboring release. So
//! [`structs`] and [`enums`] generate both directions of the conversion. For example,
//!
//! ```text
//! structs! { kv::Alarm = peer::ForwardAlarm { kind, member_id as member } }
//! ```
//!
//! pairs the two fields `kind`, and the message's `member_id` with the struct's `member`. Every
//! field of the Rust type must be listed, or the code does not compile. Keys and values are moved,
//! never copied.

use std::convert::identity;

use bytes::Bytes;
use holdfast_kv as kv;
use holdfast_model::{LeaseId, Revision};
use holdfast_wire::v1;

use crate::convert;
use crate::errors::ApiError;

/// A type that is sent as the message or field type `M`.
pub(crate) trait WireForm<M>: Sized {
    fn into_wire(self) -> M;

    /// # Errors
    /// If the message has a value that this version does not know.
    fn from_wire(message: M) -> Result<Self, ApiError>;
}

/// Implements [`WireForm`] for structs whose fields correspond to those of their messages.
macro_rules! structs {
    ($($type:ty = $message:ty { $($name:ident $(as $field:ident)?),* $(,)? })*) => {$(
        impl $crate::wire_form::WireForm<$message> for $type {
            fn into_wire(self) -> $message {
                type Message = $message;
                let Self { $($($field:)? $name),* } = self;
                Message { $($name: $name.into_wire()),* }
            }

            fn from_wire(message: $message) -> Result<Self, $crate::errors::ApiError> {
                $(let $name = $crate::wire_form::WireForm::from_wire(message.$name)?;)*
                Ok(Self { $($($field:)? $name),* })
            }
        }
    )*};
}

/// Implements [`WireForm`] for enums whose message has a field `kind`, with the same names as the
/// variants, and the fields of all variants side by side. `as 0` names the field of a tuple
/// variant. The text after `else` describes the message in the error for an unknown kind.
macro_rules! enums {
    ($($type:ty = $message:ty, $kind:ty {
        $($variant:ident { $($name:ident $(as $field:tt)?),* }),* $(,)?
    } else $what:literal)*) => {$(
        impl $crate::wire_form::WireForm<$message> for $type {
            fn into_wire(self) -> $message {
                type Message = $message;
                match self {
                    $(Self::$variant { $($($field:)? $name),* } => Message {
                        kind: <$kind>::$variant.into(),
                        $($name: $name.into_wire(),)*
                        ..Message::default()
                    },)*
                }
            }

            fn from_wire(message: $message) -> Result<Self, $crate::errors::ApiError> {
                match message.kind() {
                    $(<$kind>::$variant => {
                        $(let $name = $crate::wire_form::WireForm::from_wire(message.$name)?;)*
                        Ok(Self::$variant { $($($field:)? $name),* })
                    })*
                    <$kind>::Unspecified => Err($crate::wire_form::unknown_type($what)),
                }
            }
        }
    )*};
}

/// Implements [`WireForm`] from a pair of functions that cannot fail.
macro_rules! functions {
    ($($type:ty = $message:ty: $into:expr, $from:expr;)*) => {$(
        impl $crate::wire_form::WireForm<$message> for $type {
            fn into_wire(self) -> $message {
                let convert: fn(Self) -> $message = $into;
                convert(self)
            }

            fn from_wire(message: $message) -> Result<Self, $crate::errors::ApiError> {
                let convert: fn($message) -> Self = $from;
                Ok(convert(message))
            }
        }
    )*};
}

pub(crate) use {enums, functions, structs};

functions! {
    bool = bool: identity, identity;
    u32 = u32: identity, identity;
    u64 = u64: identity, identity;
    i64 = i64: identity, identity;
    Bytes = Bytes: identity, identity;
    String = String: identity, identity;
    Revision = u64: |revision| revision.0, Revision;
    LeaseId = u64: |id| id.0, LeaseId;
    kv::Entry = v1::Entry: convert::entry, convert::entry_from;
}

impl<T: WireForm<M>, M> WireForm<Option<M>> for Option<T> {
    fn into_wire(self) -> Option<M> {
        self.map(T::into_wire)
    }

    fn from_wire(message: Option<M>) -> Result<Self, ApiError> {
        message.map(T::from_wire).transpose()
    }
}

impl<T: WireForm<M>, M> WireForm<Vec<M>> for Vec<T> {
    fn into_wire(self) -> Vec<M> {
        self.into_iter().map(T::into_wire).collect()
    }

    fn from_wire(messages: Vec<M>) -> Result<Self, ApiError> {
        messages.into_iter().map(T::from_wire).collect()
    }
}

/// An optional value in a repeated field, which it shares with variants that have several.
impl<T: WireForm<M>, M> WireForm<Vec<M>> for Option<T> {
    fn into_wire(self) -> Vec<M> {
        self.into_iter().map(T::into_wire).collect()
    }

    fn from_wire(messages: Vec<M>) -> Result<Self, ApiError> {
        messages.into_iter().next().map(T::from_wire).transpose()
    }
}

/// Returns the error for an enum value that only a later version knows.
pub(crate) fn unknown_type(what: &str) -> ApiError {
    ApiError::BadResult(format!("a forwarded {what} has an unknown type"))
}
