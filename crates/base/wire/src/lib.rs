//! Generated code of `proto/` (public, peer, system, etcd) and checked conversions to `model`.
//!
//! Owns: the messages of the protocols, their conversions, the typed error detail.
//! Must never know: how a request is served.
//! Invariants:
//! * `bytes` fields decode without a copy, into slices of the frame they came in.
//! * A conversion checks every field; an invalid one is an error, never a default.

pub mod cluster_id;
mod codec;
mod convert;
mod error;
mod guard;
pub mod names;
mod owners;
mod secrets;
#[allow(clippy::disallowed_methods)]
mod shape;
mod status_codes;
mod unary;

pub use codec::{Codec, ProtobufDecoder, ProtobufEncoder};
pub use convert::WireError;
pub use error::{ErrorInfoExt, SUSPENDED_KEY, error_info, status_of, status_with};
pub use guard::InvalidGuard;

/// Returns the descriptors of everything here, including stored messages and those between nodes.
pub fn descriptors() -> Vec<u8> {
    // Concatenated protobuf descriptor sets decode as one set.
    [v1::DESCRIPTORS, include_bytes!("generated/internal.bin"), etcd::DESCRIPTORS].concat()
}

/// Names and messages of the public API.
#[allow(clippy::all, clippy::disallowed_methods)]
pub mod v1 {
    include!("generated/holdfast.v1.rs");

    /// The public API's descriptors, for the reflection service.
    pub const DESCRIPTORS: &[u8] = include_bytes!("generated/holdfast.v1.bin");
}

/// Names and messages of the etcd v3 API. Packages, services, messages and numbers are etcd's, so
/// that its clients connect unchanged; a test compares them with `tests/golden/etcd-api.txt`.
pub mod etcd {
    /// Keys and events.
    #[allow(clippy::all, clippy::disallowed_methods)]
    pub mod mvccpb {
        include!("generated/mvccpb.rs");
    }

    /// Users and permissions.
    #[allow(clippy::all, clippy::disallowed_methods)]
    pub mod authpb {
        include!("generated/authpb.rs");
    }

    /// Keys, watches, leases, members, maintenance, users.
    #[allow(clippy::all, clippy::disallowed_methods)]
    pub mod etcdserverpb {
        include!("generated/etcdserverpb.rs");
    }

    /// Locks.
    #[allow(clippy::all, clippy::disallowed_methods)]
    pub mod v3lockpb {
        include!("generated/v3lockpb.rs");
    }

    /// Elections.
    #[allow(clippy::all, clippy::disallowed_methods)]
    pub mod v3electionpb {
        include!("generated/v3electionpb.rs");
    }

    /// The etcd API's descriptors, for the reflection service.
    pub const DESCRIPTORS: &[u8] = include_bytes!("generated/etcd.bin");
}

/// Messages that are stored in the system range (range 0) and in a node's own files.
pub mod system {
    /// Version 1.
    #[allow(clippy::all, clippy::disallowed_methods)]
    pub mod v1 {
        include!("generated/holdfast.system.v1.rs");
    }
}

/// Messages between nodes.
pub mod peer {
    /// Version 1.
    #[allow(clippy::all, clippy::disallowed_methods)]
    pub mod v1 {
        include!("generated/holdfast.peer.v1.rs");
    }
}
