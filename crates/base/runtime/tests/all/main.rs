//! Tests of the asynchronous interfaces through their public parts.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod alarm;
mod authority;
mod kinds;
mod memory;
mod openssl;
mod revocation;
mod tls;
